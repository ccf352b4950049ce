//! Reconstructs the guest's virtual clock from its log.
//!
//! The virtual clock is the time taken by instructions plus the duration of all clock warps, which advance the clock
//! while the guest is idle. The log has the values of VirtualRt (elapsed real time), and shows a warp in one of two ways:
//!
//! ```text
//! ended by a wake-up:  WarpStart, VirtualRt (start) ... WarpAccount, VirtualRt (end)
//! ended by its timer:  WarpStart, VirtualRt (start) ... ClockVirtualRt, VirtualRt twice (end) ... WarpAccount
//! ```
//!
//! The second way occurs only in QEMU. With `shift=auto`, QEMU also changes the time per instruction to keep the virtual
//! clock close to VirtualRt, and lets no warp take the clock beyond VirtualRt. Each `ClockVirtualRt` is then followed by
//! two reads, by one more if the warp's timer has fired, and by two more if the shift is adjusted.

use crate::event::output::Output;
use crate::manifest::{EmulatorSpec, Manifest, Sleep};
use crate::{Body, CheckpointKind, ClockKind, Event, Role, v1};

/// The first shift with `shift=auto`, and the largest.
const AUTO_SHIFT_FIRST: u32 = 3;
const AUTO_SHIFT_MAX: u32 = 10;
/// The error of the virtual clock that QEMU tolerates before it changes the shift.
const TOLERANCE_NS: i64 = 100_000_000;

/// The guest's clock at one point of an execution. Times count from the start of the recording.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Reading {
    /// The guest's time in nanoseconds.
    pub ns: u64,
    /// The number of instructions executed.
    pub icount: u64,
    /// The part of `ns` during which the guest was idle.
    pub idle_ns: u64,
}

/// The way in which the time per instruction is chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pace {
    Fixed,
    /// `shift=auto`, with the clock's lead over VirtualRt at the last adjustment.
    Adaptive {
        lead_ns: i64,
    },
    /// `shift=auto` in a recording that starts after power-on. The shift is unknown, so the clock follows VirtualRt,
    /// whose value at the start is `origin_ns`.
    Unknown {
        origin_ns: Option<i64>,
    },
}

/// Tracks the guest's virtual clock while reading a log from its first event.
#[derive(Clone, Copy, Debug)]
pub struct GuestClock {
    now: Reading,
    /// The number of events that the log still has before the recording's first snapshot.
    leading_events: u64,
    shift: u32,
    pace: Pace,
    is_qemu: bool,
    starts_at_power_on: bool,
    skips_idle_time: bool,
    /// The VirtualRt time at which the current warp has started.
    warp: Option<i64>,
    /// The VirtualRt time at which the iothread has last run its timers.
    timers_ns: i64,
    /// The last two reads of VirtualRt.
    recent_ns: [i64; 2],
    /// Whether the warp's timer and an adjustment have been due at once. The log does not show which came first.
    has_guessed: bool,
    /// The kind of the last checkpoint, and the number of reads of VirtualRt since then.
    last_checkpoint: Option<(CheckpointKind, u32)>,
}

impl GuestClock {
    /// Creates the clock at the start of a recording.
    pub fn new(manifest: &Manifest, snapshots: &[v1::SnapshotRow]) -> GuestClock {
        let has_state = manifest.qemu().is_some_and(|spec| spec.state.is_some());
        let starts_at_power_on = !manifest.is_tail && !has_state;
        let fixed = match &manifest.emulator {
            EmulatorSpec::Builtin { machine, .. } => Some(machine.shift),
            EmulatorSpec::Qemu(spec) => fixed_shift(&spec.icount),
        };
        let (shift, pace) = match fixed.filter(|shift| *shift < u64::BITS) {
            Some(shift) => (shift, Pace::Fixed),
            None if starts_at_power_on => (AUTO_SHIFT_FIRST, Pace::Adaptive { lead_ns: 0 }),
            None => (0, Pace::Unknown { origin_ns: None }),
        };
        let is_qemu = manifest.qemu().is_some();
        let beginning = manifest.beginning(snapshots);
        GuestClock {
            now: Reading { icount: beginning.map_or(0, |first| first.icount), ..Reading::default() },
            leading_events: beginning.map_or(0, |first| first.event),
            shift,
            pace,
            is_qemu,
            starts_at_power_on,
            skips_idle_time: manifest.builtin().is_some_and(|(machine, _)| machine.sleep == Sleep::Off),
            // With a fixed shift, a warp is already in progress when QEMU starts.
            warp: (is_qemu && starts_at_power_on && pace == Pace::Fixed).then_some(0),
            timers_ns: 0,
            recent_ns: [0; 2],
            has_guessed: false,
            last_checkpoint: None,
        }
    }

    /// Returns the clock after the last event.
    pub fn now(&self) -> Reading {
        self.now
    }

    /// Returns whether the next event belongs to the recorded time. A QEMU recording whose start was discarded keeps the
    /// events with which QEMU starts up.
    pub fn has_started(&self) -> bool {
        self.leading_events == 0
    }

    /// Returns whether the recording starts at power-on, so that its times are those of the guest's own clock.
    pub fn starts_at_power_on(&self) -> bool {
        self.starts_at_power_on
    }

    /// Returns whether every instruction takes the same time.
    pub fn has_fixed_shift(&self) -> bool {
        self.pace == Pace::Fixed
    }

    /// Explains how this clock differs from the guest's, if the events so far do not determine it.
    pub fn caveat(&self) -> Option<&'static str> {
        if self.skips_idle_time {
            Some(
                "this run skipped its idle time, whose length is not in the log; times count only instructions",
            )
        } else if matches!(self.pace, Pace::Unknown { .. }) {
            Some(
                "this recording starts after power-on; these times count from its start and follow the host's clock, unlike those of commands",
            )
        } else if !self.starts_at_power_on {
            Some(
                "this recording starts after power-on; these times count from its start, unlike those of commands",
            )
        } else if self.has_guessed {
            Some("times may be slightly off, because QEMU's log does not show the order of two of its timers")
        } else {
            None
        }
    }

    /// Processes the next event of the log. Returns the clock when the instructions before the event started, and the
    /// clock after the event. Between consecutive readings, the clock advances evenly.
    pub fn advance(&mut self, event: &Event) -> [Reading; 2] {
        if !self.has_started() {
            self.leading_events -= 1;
            return [self.now; 2];
        }
        // The record of an overdue timer can lie between the reads that follow a checkpoint.
        if event.icount == self.now.icount
            && matches!(Output::from_event(&event.body), Some(Output::Action(_)))
        {
            return [self.now; 2];
        }
        let read = match event.body {
            Body::Clock { clock: ClockKind::VirtualRt, value } => Some(value),
            _ => None,
        };
        match self.last_checkpoint {
            // The vCPU does not read the clock, so no warp is in progress. With a fixed shift, its timer has ended it.
            Some((CheckpointKind::ClockWarpAccount, 0))
                if self.is_qemu && (read.is_none() || event.role != Role::Vcpu) =>
            {
                if self.pace == Pace::Fixed {
                    self.end_warp(self.timers_ns);
                }
                self.warp = None;
            }
            Some((CheckpointKind::ClockVirtualRt, reads))
                if self.pace != Pace::Fixed && !matches!(event.body, Body::Clock { .. }) =>
            {
                self.last_checkpoint = None;
                if reads > 2 && reads % 2 == 1 {
                    self.end_warp(self.timers_ns);
                }
                if reads > 3 {
                    self.has_guessed |= reads % 2 == 1;
                    self.adjust_shift(self.recent_ns[0]);
                }
            }
            _ => {}
        }
        let start = self.now;
        let instructions = event.icount.saturating_sub(start.icount);
        self.now.icount += instructions;
        self.now.ns = start.ns.saturating_add(instructions.saturating_mul(1 << self.shift));
        if let Some(real_ns) = read {
            self.read_real_time(real_ns, event.role);
        }
        if let Body::Checkpoint(kind) = event.body {
            self.last_checkpoint = Some((kind, 0));
        }
        [start, self.now]
    }

    fn read_real_time(&mut self, real_ns: i64, role: Role) {
        use CheckpointKind::{ClockVirtual, ClockVirtualRt, ClockWarpAccount, ClockWarpStart};
        let Some((checkpoint, reads)) = self.last_checkpoint else { return };
        self.last_checkpoint = Some((checkpoint, reads.saturating_add(1)));
        self.recent_ns = [self.recent_ns[1], real_ns];
        if let Pace::Unknown { origin_ns } = &mut self.pace {
            let origin_ns = *origin_ns.get_or_insert(real_ns.saturating_sub_unsigned(self.now.ns));
            if self.warp.is_none() {
                self.now.ns = self.now.ns.max(real_ns.saturating_sub(origin_ns).max(0) as u64);
            }
        }
        match (checkpoint, reads, role) {
            (ClockWarpAccount, 0, Role::Vcpu) => self.end_warp(real_ns),
            (ClockWarpStart, 0, _) => self.warp = self.warp.or(Some(real_ns)),
            (ClockVirtualRt, 0 | 1, _) => self.timers_ns = real_ns,
            // A timer of the virtual clock adjusts the shift too. In QEMU 7.2, it may start a warp first.
            (ClockVirtual | ClockWarpStart, _, Role::Vcpu) => self.adjust_shift(real_ns),
            _ => {}
        }
    }

    fn adjust_shift(&mut self, real_ns: i64) {
        let Pace::Adaptive { lead_ns } = &mut self.pace else { return };
        let lead = real_ns.saturating_sub_unsigned(self.now.ns).saturating_neg();
        let before = std::mem::replace(lead_ns, lead);
        let doubled = lead.saturating_mul(2);
        if lead > 0 && doubled > before.saturating_add(TOLERANCE_NS) {
            self.shift = self.shift.saturating_sub(1);
        } else if lead < 0 && doubled < before.saturating_sub(TOLERANCE_NS) {
            self.shift = AUTO_SHIFT_MAX.min(self.shift + 1);
        }
    }

    /// Ends the current warp at the VirtualRt time `end`. An earlier time than its start adds nothing.
    fn end_warp(&mut self, end: i64) {
        let Some(start) = self.warp.take() else { return };
        let lag = |origin_ns: i64| end.saturating_sub(origin_ns).saturating_sub_unsigned(self.now.ns);
        let limit = match self.pace {
            Pace::Fixed => i64::MAX,
            Pace::Adaptive { .. } => lag(0),
            Pace::Unknown { origin_ns } => lag(origin_ns.unwrap_or(start)),
        };
        let idle_ns = end.saturating_sub(start).min(limit).max(0) as u64;
        self.now.ns = self.now.ns.saturating_add(idle_ns);
        self.now.idle_ns = self.now.idle_ns.saturating_add(idle_ns);
    }
}

/// Returns the `shift` value in the options of `-icount`, or `None` if it is absent or `auto`.
pub fn fixed_shift(icount: &str) -> Option<u32> {
    icount.split(',').find_map(|option| option.strip_prefix("shift=")?.parse().ok())
}
