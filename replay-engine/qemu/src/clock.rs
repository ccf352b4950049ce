//! Reconstructs the guest's virtual clock from QEMU's log.
//!
//! With `shift=auto`, QEMU keeps the virtual clock close to VirtualRt (elapsed real time), whose values are
//! in the log. With a fixed shift, the virtual clock is the time taken by instructions plus the duration of
//! all clock warps, which advance the clock while the guest is idle. A warp appears in the log in one of two
//! ways:
//!
//! ```text
//! ended by a wake-up:  WarpStart, VirtualRt (start) ... WarpAccount, VirtualRt (end)
//! ended by its timer:  WarpStart, VirtualRt (start) ... ClockVirtualRt, VirtualRt twice (end) ... WarpAccount
//! ```

use crate::command::pairs;
use heddle_proto::{Body, CheckpointKind, ClockKind, Event, Role};

/// Tracks the guest's virtual clock while reading a log from its first event.
#[derive(Debug)]
pub struct GuestClock {
    shift: Option<u32>,
    /// The icount of the last event.
    icount: u64,
    /// The total duration of all completed clock warps (idle periods), in nanoseconds.
    idle: i64,
    /// Two VirtualRt times of the current clock warp: when the warp started, and when its timer was last
    /// checked.
    warp: Option<(i64, Option<i64>)>,
    /// The kind of the last checkpoint event, and the number of reads of the VirtualRt clock since that
    /// event.
    last_checkpoint: Option<(CheckpointKind, u32)>,
}

impl GuestClock {
    /// Creates the clock of a guest that was recorded with the `-icount` options in `icount`.
    pub fn new(icount: &str) -> GuestClock {
        let shift = pairs(icount).into_iter().find(|(key, _)| key == "shift");
        let shift = shift.and_then(|(_, shift)| shift.parse().ok()).filter(|shift| *shift < u64::BITS);
        // With a fixed icount shift, a clock warp is already in progress when QEMU starts.
        GuestClock { shift, icount: 0, idle: 0, warp: Some((0, None)), last_checkpoint: None }
    }

    /// Returns whether the clock is computed from icount, which requires the whole log from power-on.
    pub fn needs_whole_log(&self) -> bool {
        self.shift.is_some()
    }

    /// Processes the next event of the log. If the guest's clock has reached `target_ns` by that event,
    /// returns the icount at which the clock reached that time.
    pub fn reaches(&mut self, event: &Event, target_ns: i64) -> Option<u64> {
        let read = match event.body {
            Body::Clock { clock: ClockKind::VirtualRt, value } => Some(value),
            _ => None,
        };
        let Some(shift) = self.shift else { return (read? >= target_ns).then_some(event.icount) };
        self.track_warp(event, read);
        // If a clock warp has just ended, the clock reached its new value at the previous event's icount,
        // because no instructions run during a warp.
        let before = std::mem::replace(&mut self.icount, event.icount);
        let left = u64::try_from(target_ns.saturating_sub(self.idle)).unwrap_or(0);
        Some(left.div_ceil(1 << shift).max(before)).filter(|icount| *icount <= event.icount)
    }

    fn track_warp(&mut self, event: &Event, read: Option<i64>) {
        use CheckpointKind::{ClockVirtualRt, ClockWarpAccount, ClockWarpStart};
        match (self.last_checkpoint, read) {
            (Some((ClockWarpAccount, 0)), Some(now)) if event.role == Role::Vcpu => self.end_warp(Some(now)),
            // The vCPU did not read the clock after this checkpoint. If a clock warp was in progress, the
            // warp's timer has therefore already ended it.
            (Some((ClockWarpAccount, 0)), _) => self.end_warp(None),
            (Some((ClockWarpStart, 0)), Some(now)) => drop(self.warp.get_or_insert((now, None))),
            (Some((ClockVirtualRt, 0 | 1)), Some(now)) => {
                self.warp = self.warp.map(|(start, _)| (start, Some(now)))
            }
            _ => {}
        }
        self.last_checkpoint = match event.body {
            Body::Checkpoint(kind) => Some((kind, 0)),
            _ => self
                .last_checkpoint
                .map(|(kind, reads)| (kind, reads.saturating_add(u32::from(read.is_some())))),
        };
    }

    fn end_warp(&mut self, now: Option<i64>) {
        if let Some((start, last_timer_check)) = self.warp.take() {
            self.idle =
                self.idle.saturating_add(now.or(last_timer_check).map_or(0, |end| end.saturating_sub(start)));
        }
    }
}
