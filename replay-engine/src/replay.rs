//! The steps of the vCPU thread and the iothread during a replay.

use crate::emulator::{Emulator, Log, Step, World};
use crate::timer::TimerClock;
use heddle_proto::verdict::Side;
use heddle_proto::{Body, CheckpointKind, ClockKind, DivergenceKind, Event, Role};

/// A stub [`World`] for replays, which take all their input from the log.
pub struct NoWorld;

impl World for NoWorld {
    fn now(&mut self, _: ClockKind) -> i64 {
        0
    }
    fn entropy(&mut self, _: &mut [u8]) {}
    fn must_exit(&mut self) -> bool {
        false
    }
}

impl Emulator {
    fn next_event(&mut self) -> Option<Event> {
        let Log::Replayer(replayer) = &mut self.log else { return None };
        let next = replayer.peek().cloned();
        if next.is_none() {
            self.has_ended = true;
        }
        next
    }

    /// Runs one iteration of the vCPU thread's loop, executing at most `instructions` instructions.
    pub fn replay_vcpu(&mut self, instructions: u64) -> Step {
        let Some(next) = self.next_event() else { return Step::Ended };
        if self.has_ended {
            return Step::Ended;
        }
        let icount = self.machine.icount;
        if !self.control.is_started {
            return self.offer(&[]);
        }
        if icount < next.icount {
            return self.run_towards(next.icount.min(icount + instructions.max(1)));
        }
        if let Log::Replayer(replayer) = &mut self.log
            && let Some((event, action)) = replayer.next_chaos_action(icount)
        {
            self.checks.event(&event, &self.machine.hart);
            self.machine.apply_chaos(action);
            return Step::Continue;
        }
        match next.body {
            // The log says that the instruction at this icount reads the host clock or powers the machine
            // off, so execute that one instruction.
            Body::Clock { clock: ClockKind::Host, .. } if next.role == Role::Vcpu => self.run_one(&next),
            Body::Shutdown { .. } if next.role == Role::Vcpu => self.run_one(&next),
            Body::Checkpoint(_) => self.offer(&self.runnable_checkpoints(Role::Vcpu)),
            _ => self.run_one(&next),
        }
    }

    /// Runs one iteration of the iothread's loop.
    pub fn replay_iothread(&mut self) -> Step {
        let Some(next) = self.next_event() else { return Step::Ended };
        if self.has_ended {
            return Step::Ended;
        }
        // Wait for the vCPU to reach the event's icount, unless the log's first checkpoint has not run yet.
        // The vCPU cannot execute instructions before that checkpoint. The iothread must then still report
        // the checkpoints that it can run, because the replayer detects a wrong first event only once both
        // threads have reported.
        if self.control.is_started && self.machine.icount < next.icount {
            return Step::Wait;
        }
        self.offer(&self.runnable_checkpoints(Role::Iothread))
    }

    /// Returns the checkpoints that the thread `role` (vCPU or iothread) can run now. After
    /// `Replayer::unpin`, the list also includes the other thread's checkpoints.
    fn runnable_checkpoints(&self, role: Role) -> Vec<CheckpointKind> {
        let is_pinned = match &self.log {
            Log::Replayer(replayer) => replayer.is_pinned(),
            Log::Recorder(_) => true,
        };
        let timers = &self.machine.timers;
        let is_started = self.control.is_started;
        let is_idle = self.machine.is_idle();
        let has_virtual_rt = timers.deadline(TimerClock::VirtualRt).is_some();
        let has_host = timers.deadline(TimerClock::Host).is_some();
        [
            (Role::Vcpu, is_started, CheckpointKind::ClockWarpAccount),
            (Role::Vcpu, self.virtual_timer_is_due(), CheckpointKind::ClockVirtual),
            (Role::Iothread, !is_started, CheckpointKind::Init),
            (Role::Iothread, is_started && is_idle, CheckpointKind::ClockWarpStart),
            (Role::Iothread, has_virtual_rt, CheckpointKind::ClockVirtualRt),
            (Role::Iothread, has_host, CheckpointKind::ClockHost),
            (Role::Iothread, is_started, CheckpointKind::Shutdown),
        ]
        .into_iter()
        .filter(|(owner, is_offered, _)| *is_offered && (*owner == role || !is_pinned))
        .map(|(_, _, kind)| kind)
        .collect()
    }

    /// Runs the log's next event if it is among `offered`, the checkpoints that the calling thread can run
    /// now.
    fn offer(&mut self, offered: &[CheckpointKind]) -> Step {
        let icount = self.machine.icount;
        let pc = self.pc();
        let Log::Replayer(replayer) = &mut self.log else { return Step::Ended };
        match replayer.checkpoint(offered, icount, pc) {
            Some(kind) => self.run_checkpoint(kind),
            _ if replayer.outcome().is_some() => {
                self.has_ended = true;
                return Step::Ended;
            }
            _ => return Step::Wait,
        }
        self.step_result()
    }

    fn run_checkpoint(&mut self, kind: CheckpointKind) {
        let world = &mut NoWorld;
        match kind {
            CheckpointKind::Init => self.start(world),
            CheckpointKind::ClockWarpStart => self.start_warp_timer(world),
            CheckpointKind::ClockWarpAccount => self.account_warp_timer(world),
            CheckpointKind::ClockVirtual => self.run_virtual_timers(world),
            CheckpointKind::ClockVirtualRt => self.run_virtual_rt_timers(world),
            CheckpointKind::ClockHost => self.run_host_timers(world),
            // These checkpoints exist only in QEMU, and the built-in machine never runs them.
            CheckpointKind::ResetRequested | CheckpointKind::SuspendRequested | CheckpointKind::Reset => {}
            CheckpointKind::Shutdown => {
                self.pass_checkpoint(kind, world);
                // The host requested this shutdown, so the exit code comes from the log.
                let Log::Replayer(replayer) = &mut self.log else { return };
                let code = match replayer.peek().map(|event| &event.body) {
                    Some(Body::Shutdown { code }) => *code,
                    _ => 0,
                };
                self.end(code);
            }
        }
    }

    fn step_result(&mut self) -> Step {
        let Log::Replayer(replayer) = &self.log else { return Step::Ended };
        self.has_ended |= replayer.outcome().is_some();
        if self.has_ended { Step::Ended } else { Step::Continue }
    }

    /// Runs the guest to icount `until`. If the guest cannot run, it can never reach the log's next event, so
    /// the replay has diverged.
    fn run_towards(&mut self, until: u64) -> Step {
        let icount = self.machine.icount;
        if let Some(found) = self.blocked_reason() {
            return self.diverge(DivergenceKind::WrongIcount, found);
        }
        self.run_guest(until, &mut NoWorld);
        if self.machine.icount == icount && !self.has_ended && self.machine.is_idle() {
            return self.diverge(DivergenceKind::WrongIcount, "the vCPU idle");
        }
        self.step_result()
    }

    /// Returns the reason why guest code cannot run now, if there is one.
    fn blocked_reason(&self) -> Option<&'static str> {
        if self.must_account() {
            Some("checkpoint ClockWarpAccount due")
        } else if self.virtual_timer_is_due() {
            Some("checkpoint ClockVirtual due")
        } else if self.machine.is_idle() {
            Some("the vCPU idle")
        } else {
            None
        }
    }

    /// Executes the single instruction that should produce the log's next event.
    fn run_one(&mut self, expected: &Event) -> Step {
        let before = self.position();
        if let Some(found) = self.blocked_reason() {
            return self.diverge(DivergenceKind::WrongKind, found);
        }
        // While the hart is waking up from WFI, `run_guest` can return several times without executing the
        // instruction, so call it again.
        for _ in 0..4 {
            self.run_guest(before.icount + 1, &mut NoWorld);
            if self.position() != before || self.has_ended {
                break;
            }
            // The debugger has stopped the vCPU before the instruction, which executes when the debugger
            // resumes.
            if self.machine.is_stopped_by_debugger() {
                return Step::Continue;
            }
        }
        let is_consumed = self.position().event > before.event;
        if !is_consumed && !self.has_ended {
            let kind = match expected.body {
                Body::Clock { .. } | Body::Shutdown { .. } => DivergenceKind::WrongIcount,
                _ => DivergenceKind::WrongKind,
            };
            return self.diverge(kind, "an instruction without an event");
        }
        self.step_result()
    }

    fn diverge(&mut self, kind: DivergenceKind, what: &str) -> Step {
        let pc = self.pc();
        let icount = self.machine.icount;
        if let Log::Replayer(replayer) = &mut self.log {
            let found = Side { what: what.into(), role: Some(Role::Vcpu), icount };
            replayer.diverge_from_next(kind, found, pc);
        }
        self.has_ended = true;
        Step::Ended
    }
}
