//! Runs a guest on one thread without recording it or reading a host clock.
//!
//! Idle time is skipped, and the wall clock advances with the virtual clock from a given start time, so every
//! run of a program is identical. Disks and optional devices are not supported.

use crate::machine::hart::Hart;
use crate::machine::{HostInterface, Machine};
use crate::queue::CONSOLE_INPUT_BYTES_MAX;
use crate::timer::TimerClock;
use heddle_proto::{AsyncEvent, ClockKind};

/// The reason why a guest stopped running.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The guest has reached the requested icount.
    IcountReached,
    /// The guest is waiting in WFI, and no timer is armed to wake it.
    Stuck,
    /// The guest has powered off.
    PoweredOff,
}

/// A guest that runs without a recorder or replayer.
pub struct Standalone {
    machine: Machine,
    /// The wall-clock time at which the virtual clock reads zero, in nanoseconds.
    epoch_ns: i64,
}

impl Standalone {
    /// Creates a guest whose wall clock starts at `epoch_ns`.
    pub fn new(mut machine: Machine, epoch_ns: i64) -> Standalone {
        machine.ram.drop_loaded_images();
        Standalone { machine, epoch_ns }
    }

    /// Returns the machine.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Returns the machine mutably, for example to take its console output.
    pub fn machine_mut(&mut self) -> &mut Machine {
        &mut self.machine
    }

    /// Runs the guest until icount reaches `until`, or until the guest gets stuck or powers off.
    pub fn run(&mut self, until: u64) -> StopReason {
        loop {
            if let Some(pause) = self.advance(until) {
                return pause;
            }
        }
    }

    /// Runs the guest up to its next timer deadline, or skips one idle period. Returns `None` if the guest
    /// can continue towards icount `until`.
    pub fn advance(&mut self, until: u64) -> Option<StopReason> {
        self.run_timers();
        if self.machine.shutdown().is_some() {
            return Some(StopReason::PoweredOff);
        }
        if self.machine.icount() >= until {
            return Some(StopReason::IcountReached);
        }
        let deadline = self.deadline();
        if self.machine.is_idle() {
            let Some(deadline) = deadline else { return Some(StopReason::Stuck) };
            let idle = deadline.saturating_sub(self.machine.virtual_now()).max(0);
            let clock = &mut self.machine.clock;
            clock.bias = clock.bias.saturating_add(idle);
            return None;
        }
        let due = deadline.map_or(until, |deadline| self.machine.clock.icount_at(deadline));
        self.machine.run(due.min(until), &mut VirtualClocks { epoch_ns: self.epoch_ns });
        None
    }

    /// Returns whether the UART can buffer more console input.
    pub fn accepts_input(&self) -> bool {
        self.machine.uart.backlog() < CONSOLE_INPUT_BYTES_MAX
    }

    /// Sends `data` to the guest as console input.
    pub fn send_input(&mut self, data: Vec<u8>) {
        self.machine.run_async(&AsyncEvent::Char { data });
    }

    /// Returns the virtual time at which the next timer expires.
    fn deadline(&self) -> Option<i64> {
        let timers = &self.machine.timers;
        let alarm = timers.deadline(TimerClock::Host).map(|at| at.saturating_sub(self.epoch_ns));
        [timers.deadline(TimerClock::Virtual), alarm].into_iter().flatten().min()
    }

    fn run_timers(&mut self) {
        self.machine.run_virtual_timers();
        let now = self.machine.virtual_now().saturating_add(self.epoch_ns);
        while self.machine.timers.take_expired(TimerClock::Host, now).is_some() {
            self.machine.expire_alarm();
        }
    }
}

/// Answers the guest's clock reads with values derived from the virtual clock.
struct VirtualClocks {
    epoch_ns: i64,
}

impl HostInterface for VirtualClocks {
    fn read_clock(&mut self, clock: ClockKind, now: i64, _: u64, _: &Hart) -> i64 {
        match clock {
            ClockKind::Host => now.saturating_add(self.epoch_ns),
            ClockKind::VirtualRt => now,
        }
    }

    fn must_stop(&mut self) -> bool {
        false
    }
}
