//! The checkpoints: the places at which timers run, clock warps start and end, and async events reach the guest.

use super::{Emulator, Log, LoggedClocks, World};
use crate::machine::HostInterface;
use crate::timer::{TimerClock, TimerId};
use crate::warp::Warp;
use heddle_proto::manifest::Sleep;
use heddle_proto::{Body, CheckpointKind, ClockKind, Event, QemuEvent};

impl Emulator {
    /// Records or consumes a checkpoint event, and then runs the pending async events on the calling thread.
    pub(crate) fn pass_checkpoint(&mut self, kind: CheckpointKind, world: &mut dyn World) {
        let icount = self.machine.icount;
        let event = match &mut self.log {
            Log::Recorder(recorder) => recorder.event(icount, Body::Checkpoint(kind)),
            Log::Replayer(replayer) => replayer.take_checkpoint(),
        };
        self.add_to_checks(&event);
        self.flush_async_events(world);
    }

    fn flush_async_events(&mut self, world: &mut dyn World) {
        while let Some(event) = self.next_async() {
            let has_run = match &event.body {
                Body::Async(body) => self.machine.run_async(body),
                Body::Qemu(body) => self.machine.receive(body),
                _ => false,
            };
            if let Some(error) = self.machine.disk_error() {
                return self.abort(&error);
            } else if has_run {
                self.add_to_checks(&event);
                self.feed_entropy(world);
            } else {
                let pc = self.pc();
                match &mut self.log {
                    // Ignore the event, because it completes a request that a device reset has discarded.
                    Log::Recorder(_) => {}
                    Log::Replayer(replayer) => return replayer.diverge_on_unmatched_async(&event, pc),
                }
            }
        }
    }

    /// Immediately supplies the random bytes that the entropy device has requested, on the calling thread.
    fn feed_entropy(&mut self, world: &mut dyn World) {
        while let Some(bytes) = self.machine.entropy_wanted() {
            let icount = self.machine.icount;
            let pc = self.pc();
            let event = match &mut self.log {
                Log::Recorder(recorder) => {
                    let mut data = vec![0; bytes];
                    world.entropy(&mut data);
                    recorder.event(icount, Body::Qemu(QemuEvent::Random { result: 0, data }))
                }
                Log::Replayer(replayer) => match replayer.read_entropy(bytes, icount, pc) {
                    Some(event) => event,
                    None => return,
                },
            };
            if let Body::Qemu(QemuEvent::Random { data, .. }) = &event.body {
                self.machine.give_entropy(data);
            }
            self.add_to_checks(&event);
        }
    }

    fn next_async(&mut self) -> Option<Event> {
        let icount = self.machine.icount;
        let pc = self.pc();
        match &mut self.log {
            Log::Recorder(recorder) => recorder.next_async(&self.machine),
            Log::Replayer(replayer) => replayer.next_async(icount, pc),
        }
    }

    /// Reads `clock` and records the value, or replays the recorded value. The event has the vCPU's icount,
    /// whichever thread reads the clock.
    fn read_clock(&mut self, clock: ClockKind, world: &mut dyn World) -> i64 {
        let icount = self.machine.icount;
        let mut clocks = LoggedClocks { log: &mut self.log, checks: &mut self.checks, world };
        clocks.read_clock(clock, self.machine.virtual_now(), icount, &self.machine.hart)
    }

    /// Runs the `Init` checkpoint, which is the first event of every log. Called on the iothread.
    pub(crate) fn start(&mut self, world: &mut dyn World) {
        self.pass_checkpoint(CheckpointKind::Init, world);
        self.control.is_started = true;
    }

    /// Starts a clock warp (an idle period) by reading the VirtualRt clock and arming the warp timer. Called
    /// on the iothread when all vCPUs are idle.
    pub(crate) fn start_warp_timer(&mut self, world: &mut dyn World) {
        self.pass_checkpoint(CheckpointKind::ClockWarpStart, world);
        if !self.machine.is_idle() {
            return;
        }
        let deadline = self.machine.timers.deadline(TimerClock::Virtual);
        match self.sleep {
            Sleep::On => {
                let now = self.read_clock(ClockKind::VirtualRt, world);
                let start = *self.control.warp.start.get_or_insert(now);
                if let Some(deadline) = deadline {
                    let due =
                        start.saturating_add(deadline.saturating_sub(self.machine.virtual_now()).max(0));
                    self.machine.timers.arm(TimerClock::VirtualRt, TimerId::Warp, due);
                }
            }
            Sleep::Off if self.machine.has_outstanding_io() => {}
            Sleep::Off => {
                self.control.warp.start = Some(self.machine.virtual_now());
                self.control.warp.jump = deadline;
                self.control.warp.wake = deadline.is_some();
            }
        }
    }

    /// Ends a clock warp by adding the idle time to the virtual clock's bias. Called on the vCPU thread
    /// before guest code runs again.
    pub(crate) fn account_warp_timer(&mut self, world: &mut dyn World) {
        self.pass_checkpoint(CheckpointKind::ClockWarpAccount, world);
        if let Some(start) = self.control.warp.start {
            let idle = match self.sleep {
                Sleep::On => self.read_clock(ClockKind::VirtualRt, world).saturating_sub(start),
                Sleep::Off => {
                    self.control.warp.jump.map_or(0, |to| to.saturating_sub(self.machine.virtual_now()))
                }
            };
            // The virtual clock never goes backwards.
            self.machine.clock.bias = self.machine.clock.bias.saturating_add(idle.max(0));
        }
        self.machine.timers.disarm(TimerClock::VirtualRt, TimerId::Warp);
        self.control.warp = Warp::default();
        self.machine.take_kick();
        self.slice_start = self.machine.icount;
    }

    /// Runs the expired timers of the virtual clock. Called on the vCPU thread.
    pub(crate) fn run_virtual_timers(&mut self, world: &mut dyn World) {
        self.pass_checkpoint(CheckpointKind::ClockVirtual, world);
        self.machine.run_virtual_timers();
        // Start a new time slice here. Ending a slice otherwise needs a checkpoint of its own, which a guest
        // with a frequent periodic timer thus avoids.
        self.slice_start = self.machine.icount;
    }

    /// Runs the expired timers of the VirtualRt clock. Called on the iothread.
    pub(crate) fn run_virtual_rt_timers(&mut self, world: &mut dyn World) {
        self.pass_checkpoint(CheckpointKind::ClockVirtualRt, world);
        let now = self.read_clock(ClockKind::VirtualRt, world);
        while let Some(TimerId::Warp) = self.machine.timers.take_expired(TimerClock::VirtualRt, now) {
            self.control.warp.wake = true;
        }
    }

    /// Runs the expired timers of the host clock. Called on the iothread.
    pub(crate) fn run_host_timers(&mut self, world: &mut dyn World) {
        self.pass_checkpoint(CheckpointKind::ClockHost, world);
        let now = self.read_clock(ClockKind::Host, world);
        while let Some(TimerId::RtcAlarm) = self.machine.timers.take_expired(TimerClock::Host, now) {
            self.machine.expire_alarm();
        }
    }

    /// Powers the machine off at the host's request. Called on the iothread.
    pub(crate) fn power_off(&mut self, code: u16, world: &mut dyn World) {
        self.pass_checkpoint(CheckpointKind::Shutdown, world);
        self.end(code);
    }

    /// Returns whether a clock warp may start now.
    pub(crate) fn may_warp(&self) -> bool {
        self.sleep == Sleep::On || !self.machine.has_outstanding_io()
    }

    /// Returns whether the vCPU must run the `ClockWarpAccount` checkpoint before it executes more guest
    /// code.
    pub(crate) fn must_account(&self) -> bool {
        self.control.warp.start.is_some() || self.control.warp.wake || self.machine.hart.kick_pending
    }

    pub(crate) fn virtual_timer_is_due(&self) -> bool {
        let deadline = self.machine.timers.deadline(TimerClock::Virtual);
        deadline.is_some_and(|deadline| deadline <= self.machine.virtual_now())
    }
}
