//! The controls of a recording: scripted console input, and the conditions that end a guest early.
//!
//! The controls act only through ordinary events, so a replay does not need to know about them.

use crate::machine::{Machine, TrapLoop, WakeSources};
use crate::queue::AsyncQueue;
use heddle_proto::AsyncEvent;

/// The exit code of a guest that the recorder has ended.
pub(crate) const CUTOFF_CODE: u16 = 1;
/// The recorder takes no more input from a script while this many bytes are waiting for the guest.
const SCRIPTED_BYTES_MAX: usize = 64 << 10;

/// The settings that steer a recording. None of them is needed to replay it.
#[derive(Default)]
pub struct RecordControls {
    /// The seed for chaos scheduling, which needs machine 3 or later. `None` selects the regular schedule.
    pub chaos_seed: Option<u64>,
    /// The icount at which the recorder ends the guest.
    pub max_instructions: Option<u64>,
    /// Console input to deliver at exact icounts.
    pub script: Option<Box<dyn InputScript>>,
}

/// Console input whose timing depends on the guest's output.
pub trait InputScript: Send + Sync {
    /// Receives each console byte in order, with the icount just after the instruction that printed it.
    fn printed(&mut self, icount: u64, byte: u8);
    /// Returns the icount at which the next input is due, or `None` if no input is scheduled. The result may
    /// change after any call of `printed` or `take`.
    fn due_icount(&self) -> Option<u64>;
    /// Removes and returns the next input, which the guest receives at `icount`. That is earlier than the due
    /// icount if the guest is idle and no timer will wake it.
    fn take(&mut self, icount: u64) -> Vec<u8>;
}

/// The reason why the recorder ended a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cutoff {
    /// The guest reached [`RecordControls::max_instructions`].
    InstructionLimit,
    /// A hart traps for ever, and no other hart can make progress.
    TrapLoop(TrapLoop),
    /// Every hart is in WFI, and nothing can wake one.
    Deadlock,
}

/// Applies [`RecordControls`] to a running guest.
#[derive(Default)]
pub(crate) struct Supervisor {
    max_instructions: Option<u64>,
    script: Option<Box<dyn InputScript>>,
    /// The icount of the latest search for a trap loop.
    inspected_icount: u64,
    /// The virtual time of that search.
    inspected_ns: i64,
}

impl Supervisor {
    pub(crate) fn new(controls: RecordControls, machine: &mut Machine) -> Supervisor {
        let RecordControls { max_instructions, script, .. } = controls;
        if script.is_some() {
            machine.stop_after_printing();
        }
        Supervisor { max_instructions, script, ..Supervisor::default() }
    }

    /// Returns the icount that the guest's next run must not pass.
    pub(crate) fn run_limit(&self, icount: u64) -> u64 {
        let due = self.script.as_ref().and_then(|script| script.due_icount()).filter(|due| *due > icount);
        due.into_iter().chain(self.max_instructions).min().unwrap_or(u64::MAX)
    }

    /// Passes new console output to the script, and queues the input that is due. Returns whether it queued
    /// any.
    pub(crate) fn run_script(&mut self, machine: &mut Machine, queue: &AsyncQueue) -> bool {
        let Some(script) = &mut self.script else { return false };
        for (icount, byte) in machine.take_printed() {
            script.printed(icount, byte);
        }
        let icount = machine.icount();
        let mut has_queued = false;
        while let Some(due) = script.due_icount()
            && queue.pending_console_bytes() < SCRIPTED_BYTES_MAX
        {
            // Early input is sent one piece at a time, because the first piece may wake the guest.
            let is_early = due > icount;
            if is_early && (queue.pending_console_bytes() > 0 || !waits_only_for_input(machine)) {
                break;
            }
            let data = script.take(icount);
            if data.is_empty() && script.due_icount() == Some(due) {
                break;
            }
            has_queued |= !data.is_empty();
            queue.push(AsyncEvent::Char { data });
        }
        has_queued
    }

    /// Returns the reason to end the guest at its current icount, if there is one.
    ///
    /// Trap loops are detected only at multiples of `check_every`, where every run ends anyway. The length of
    /// the recording then does not depend on the host's timing.
    pub(crate) fn cutoff(
        &mut self,
        machine: &Machine,
        queue: &AsyncQueue,
        check_every: u64,
    ) -> Option<Cutoff> {
        let icount = machine.icount();
        let now = machine.virtual_now();
        let is_at_limit = self.max_instructions.is_some_and(|limit| icount >= limit);
        if is_at_limit || (icount % check_every == 0 && icount > self.inspected_icount) {
            self.inspected_icount = icount;
            // Faulting instructions take no virtual time, so a trap loop can keep timers from expiring.
            let before = std::mem::replace(&mut self.inspected_ns, now);
            let sources = WakeSources { timers: now != before, ..self.wake_sources(machine, queue) };
            if let Some(trap_loop) = machine.hopeless_trap_loop(sources) {
                return Some(Cutoff::TrapLoop(trap_loop));
            }
        }
        if is_at_limit {
            return Some(Cutoff::InstructionLimit);
        }
        let is_deadlocked = machine.is_idle() && !machine.can_wake(self.wake_sources(machine, queue));
        is_deadlocked.then_some(Cutoff::Deadlock)
    }

    fn wake_sources(&self, machine: &Machine, queue: &AsyncQueue) -> WakeSources {
        let is_scripted = self.script.as_ref().is_some_and(|script| script.due_icount().is_some());
        let has_space = machine.input_capacity().console.is_some();
        WakeSources {
            timers: true,
            console: has_space && (is_scripted || queue.expects_console_input()),
            network: true,
        }
    }
}

/// Returns whether the guest is idle and neither a timer nor a disk will wake it.
fn waits_only_for_input(machine: &Machine) -> bool {
    machine.is_idle() && !machine.can_wake(WakeSources { timers: true, console: false, network: false })
}
