//! The steps of the vCPU thread and the iothread during a recording.

use crate::controls::{Cutoff, RecordControls};
use crate::emulator::{Emulator, Log, Step, World};
use crate::timer::TimerClock;
use heddle_proto::ClockKind;

/// The longest virtual time, in nanoseconds, that a busy guest runs between two checkpoints. The guest
/// reaches a checkpoint sooner if the iothread interrupts it to deliver input.
const SLICE_NS: u64 = 10_000_000;

impl Emulator {
    /// Applies `controls` to a recording, and makes the recorder end a guest that can never continue. Must be
    /// called before the first step.
    ///
    /// # Panics
    /// Panics if `controls` has a chaos seed and the machine's version has no chaos scheduling.
    pub fn set_controls(&mut self, controls: RecordControls) {
        if let Log::Recorder(recorder) = &mut self.log {
            recorder.set_controls(controls, &mut self.machine);
        }
    }

    /// Returns the reason why the recorder ends the guest, if it does.
    pub fn cutoff(&self) -> Option<Cutoff> {
        let Log::Recorder(recorder) = &self.log else { return None };
        recorder.cutoff()
    }

    /// Returns the error that ended the recording, if there was one.
    pub fn failure(&self) -> Option<&str> {
        let Log::Recorder(recorder) = &self.log else { return None };
        recorder.failure()
    }

    /// Runs one iteration of the vCPU thread's loop. The guest executes up to `instructions` instructions,
    /// plus any that it needs to finish the current basic block.
    pub fn record_vcpu(&mut self, world: &mut dyn World, instructions: u64) -> Step {
        if self.has_ended {
            return Step::Ended;
        }
        if !self.control.is_started {
            return Step::Wait;
        }
        self.direct_chaos();
        self.queue_due_input();
        if let Log::Recorder(recorder) = &mut self.log
            && recorder.decide_cutoff(&self.machine, self.positions.check_every).is_some()
        {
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
        let has_run_timers = self.virtual_timer_is_due() && !self.must_account();
        if has_run_timers {
            self.run_virtual_timers(world);
        }
        // The checkpoints above can print or submit block requests. Input that this makes due must arrive
        // before the guest runs.
        if self.queue_due_input() {
            return Step::Continue;
        }
        if self.machine.is_idle() {
            return if has_pending_work || has_run_timers { Step::Continue } else { Step::Wait };
        }
        let soft_limit =
            (self.slice_start + slice).min(self.machine.icount.saturating_add(instructions.max(1)));
        self.run_guest_with_soft_limit(soft_limit, self.run_limit(), world);
        if self.has_ended {
            return Step::Ended;
        }
        self.direct_chaos();
        Step::Continue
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
        if let Log::Recorder(recorder) = &mut self.log
            && let Some(code) = recorder.shutdown_code()
        {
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
        matches!(&self.log, Log::Recorder(recorder) if recorder.has_async(&self.machine))
    }

    /// Records and applies the chaos actions for the current icount, unless that has already been done.
    fn direct_chaos(&mut self) {
        let Log::Recorder(recorder) = &mut self.log else { return };
        for action in recorder.decide_chaos(&mut self.machine) {
            let event = recorder.event(self.machine.icount, action.to_event());
            self.checks.event(&event, &self.machine.hart);
            self.machine.apply_chaos(action);
        }
    }

    fn queue_due_input(&mut self) -> bool {
        let Log::Recorder(recorder) = &mut self.log else { return false };
        recorder.queue_due_input(&mut self.machine)
    }

    fn run_limit(&self) -> u64 {
        let Log::Recorder(recorder) = &self.log else { return u64::MAX };
        recorder.run_limit(&self.machine)
    }
}
