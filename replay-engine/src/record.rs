//! The steps of the vCPU thread and the iothread during a recording.

use crate::emulator::{Emulator, Log, Step, World};
use crate::timer::TimerClock;
use heddle_proto::ClockKind;

/// The longest virtual time, in nanoseconds, that a busy guest runs between two checkpoints. The guest
/// reaches a checkpoint sooner if the iothread interrupts it to deliver input.
const SLICE_NS: u64 = 10_000_000;

impl Emulator {
    /// Runs one iteration of the vCPU thread's loop. The guest executes up to `instructions` instructions,
    /// plus any that it needs to finish the current basic block.
    pub fn record_vcpu(&mut self, world: &mut dyn World, instructions: u64) -> Step {
        if self.has_ended {
            return Step::Ended;
        }
        if !self.control.is_started {
            return Step::Wait;
        }
        let slice = (SLICE_NS >> self.machine.clock.shift).max(1);
        let is_runnable = !self.machine.is_idle();
        let slice_ended = self.machine.icount >= self.slice_start + slice;
        let runs_again = is_runnable && (self.control.warp.start.is_some() || slice_ended);
        let has_pending_work = self.has_async() || self.control.warp.wake || self.machine.hart.kick_pending;
        if runs_again || has_pending_work {
            self.account_warp_timer(world);
        }
        if self.virtual_timer_is_due() && !self.must_account() {
            self.run_virtual_timers(world);
        }
        if self.machine.is_idle() {
            return if has_pending_work { Step::Continue } else { Step::Wait };
        }
        let soft_limit =
            (self.slice_start + slice).min(self.machine.icount.saturating_add(instructions.max(1)));
        self.run_guest_with_soft_limit(soft_limit, u64::MAX, world);
        if self.has_ended { Step::Ended } else { Step::Continue }
    }

    /// Runs one iteration of the iothread's loop.
    pub fn record_iothread(&mut self, world: &mut dyn World) -> Step {
        if self.has_ended {
            return Step::Ended;
        }
        if !self.control.is_started {
            self.start(world);
            return Step::Continue;
        }
        if let Some(code) = self.queue_shutdown() {
            self.power_off(code, world);
            return Step::Ended;
        }
        let mut step = Step::Wait;
        if self.machine.is_idle() && !self.control.warp.wake {
            let may_start = self.control.warp.start.is_none() && self.may_warp();
            if may_start || self.has_async() {
                self.start_warp_timer(world);
                step = Step::Continue;
            }
        }
        if self.is_due(TimerClock::VirtualRt, ClockKind::VirtualRt, world) {
            self.run_virtual_rt_timers(world);
            step = Step::Continue;
        }
        if self.is_due(TimerClock::Host, ClockKind::Host, world) {
            self.run_host_timers(world);
            step = Step::Continue;
        }
        step
    }

    fn is_due(&self, timers: TimerClock, clock: ClockKind, world: &mut dyn World) -> bool {
        self.machine.timers.deadline(timers).is_some_and(|deadline| deadline <= world.now(clock))
    }

    fn has_async(&self) -> bool {
        let Log::Recorder(recorder) = &self.log else { return false };
        !self.machine.bottom_halves.is_empty() || !recorder.queue.is_empty(self.machine.input_capacity())
    }

    fn queue_shutdown(&self) -> Option<u16> {
        let Log::Recorder(recorder) = &self.log else { return None };
        recorder.queue.shutdown_requested()
    }
}
