//! Runs a guest on one thread without recording it or reading a host clock.
//!
//! Idle time is skipped, and the wall clock advances with the virtual clock from a given start time, so every
//! run of a program is identical. Disks and optional devices are not supported.

use crate::machine::hart::Hart;
use crate::machine::inputs::CONSOLE_INPUT_BYTES_MAX;
use crate::machine::{HostInterface, Machine};
use crate::timer::TimerClock;
use heddle_proto::{AsyncEvent, ClockKind};

/// A guest that looks for console input this many times without printing anything is waiting for input. A single
/// poll proves nothing, because drivers read the same status register while they initialize and before they print.
const POLLS_OF_WAITING_GUEST: u32 = 20;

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
    host: VirtualHost,
}

impl Standalone {
    /// Creates a guest whose wall clock starts at `epoch_ns`.
    pub fn new(mut machine: Machine, epoch_ns: i64) -> Standalone {
        machine.ram.drop_loaded_images();
        Standalone { machine, host: VirtualHost { epoch_ns, ..VirtualHost::default() } }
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

    /// Runs like [`Standalone::run`], but returns `None` as soon as the guest waits for console input: it polls the
    /// console repeatedly, or is idle with the receive interrupt enabled.
    ///
    /// The icount at which this happens depends only on the guest and on its earlier input.
    pub fn run_until_input_wait(&mut self, until: u64) -> Option<StopReason> {
        self.host.stops_at_input_wait = true;
        let stop = loop {
            let is_idle = self.machine.is_idle() && self.awaits_input_interrupt();
            if is_idle || self.host.polls >= POLLS_OF_WAITING_GUEST {
                self.host.polls = 0;
                break None;
            }
            if let Some(stop) = self.advance(until) {
                break Some(stop);
            }
        };
        self.host.stops_at_input_wait = false;
        stop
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
        self.machine.run(due.min(until), &mut self.host);
        None
    }

    /// Returns whether the UART can buffer more console input.
    pub fn accepts_input(&self) -> bool {
        self.machine.uart.backlog() < CONSOLE_INPUT_BYTES_MAX
    }

    /// Returns whether the guest has read all console input, and has enabled the interrupt that announces more.
    pub fn awaits_input_interrupt(&self) -> bool {
        self.machine.uart.awaits_input()
    }

    /// Sends `data` to the guest as console input.
    pub fn send_input(&mut self, data: Vec<u8>) {
        self.host.polls = 0;
        self.machine.run_async(&AsyncEvent::Char { data });
    }

    /// Returns the virtual time at which the next timer expires.
    fn deadline(&self) -> Option<i64> {
        let timers = &self.machine.timers;
        let alarm = timers.deadline(TimerClock::Host).map(|at| at.saturating_sub(self.host.epoch_ns));
        [timers.deadline(TimerClock::Virtual), alarm].into_iter().flatten().min()
    }

    fn run_timers(&mut self) {
        self.machine.run_virtual_timers();
        let now = self.machine.virtual_now().saturating_add(self.host.epoch_ns);
        while self.machine.timers.take_expired(TimerClock::Host, now).is_some() {
            self.machine.expire_alarm();
        }
    }
}

/// Answers the guest's clock reads with values derived from the virtual clock, and counts its polls of the console.
#[derive(Default)]
struct VirtualHost {
    /// The wall-clock time at which the virtual clock reads zero, in nanoseconds.
    epoch_ns: i64,
    stops_at_input_wait: bool,
    /// The number of polls since the guest last printed or received something.
    polls: u32,
    /// The length of the console output at the last poll.
    printed_bytes: u64,
}

impl HostInterface for VirtualHost {
    fn read_clock(&mut self, clock: ClockKind, now: i64, _: u64, _: &Hart) -> i64 {
        match clock {
            ClockKind::Host => now.saturating_add(self.epoch_ns),
            ClockKind::VirtualRt => now,
        }
    }

    fn must_stop(&mut self) -> bool {
        false
    }

    fn note_console_poll(&mut self, printed_bytes: u64) -> bool {
        let has_printed = std::mem::replace(&mut self.printed_bytes, printed_bytes) != printed_bytes;
        self.polls = if has_printed { 1 } else { self.polls.saturating_add(1) };
        self.stops_at_input_wait && self.polls >= POLLS_OF_WAITING_GUEST
    }
}
