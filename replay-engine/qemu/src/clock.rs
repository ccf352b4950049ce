//! The guest's clock, worked out from QEMU's log.
//!
//! With `shift=auto` QEMU keeps it beside VirtualRt, which the log has. With a fixed shift it is the time of the
//! instructions, and of the warps:
//!
//! ```text
//! WarpStart, VirtualRt (its beginning) ... WarpAccount, VirtualRt (its end)         something woke the guest
//! WarpStart, VirtualRt ... ClockVirtualRt, VirtualRt twice (its end) ... WarpAccount    a timer was due
//! ```

use crate::command::pairs;
use heddle_proto::{Body, CheckpointKind, ClockKind, Event, Role};

/// Follows a log from its first event on.
#[derive(Debug)]
pub struct GuestClock {
    shift: Option<u32>,
    /// Of the last event.
    icount: u64,
    /// Nanoseconds of all warps that have ended.
    idle: i64,
    /// VirtualRt at the beginning of the warp that is under way, and when its timer was last looked at.
    warp: Option<(i64, Option<i64>)>,
    /// The last checkpoint, and how often VirtualRt was read since.
    site: Option<(CheckpointKind, u32)>,
}

impl GuestClock {
    /// That of a guest with these options of `-icount`.
    pub fn new(icount: &str) -> GuestClock {
        let shift = pairs(icount).into_iter().find(|(key, _)| key == "shift");
        let shift = shift.and_then(|(_, shift)| shift.parse().ok()).filter(|shift| *shift < u64::BITS);
        // With a fixed shift QEMU begins in a warp.
        GuestClock { shift, icount: 0, idle: 0, warp: Some((0, None)), site: None }
    }

    /// Whether it needs the log from power-on.
    pub fn is_counted(&self) -> bool {
        self.shift.is_some()
    }

    /// Takes the next event. If the clock has come to `wanted` nanoseconds by then: at which icount.
    pub fn reaches(&mut self, event: &Event, wanted: i64) -> Option<u64> {
        let read = match event.body {
            Body::Clock { clock: ClockKind::VirtualRt, value } => Some(value),
            _ => None,
        };
        let Some(shift) = self.shift else { return (read? >= wanted).then_some(event.icount) };
        self.follow(event, read);
        // A warp that has ended now lay at the event before.
        let before = std::mem::replace(&mut self.icount, event.icount);
        let left = u64::try_from(wanted.saturating_sub(self.idle)).unwrap_or(0);
        Some(left.div_ceil(1 << shift).max(before)).filter(|icount| *icount <= event.icount)
    }

    fn follow(&mut self, event: &Event, read: Option<i64>) {
        use CheckpointKind::{ClockVirtualRt, ClockWarpAccount, ClockWarpStart};
        match (self.site, read) {
            (Some((ClockWarpAccount, 0)), Some(now)) if event.role == Role::Vcpu => self.end_warp(Some(now)),
            // The vCPU has found no warp under way: its timer has ended it, if there was one.
            (Some((ClockWarpAccount, 0)), _) => self.end_warp(None),
            (Some((ClockWarpStart, 0)), Some(now)) => drop(self.warp.get_or_insert((now, None))),
            (Some((ClockVirtualRt, 0 | 1)), Some(now)) => {
                self.warp = self.warp.map(|(began, _)| (began, Some(now)))
            }
            _ => {}
        }
        self.site = match event.body {
            Body::Checkpoint(kind) => Some((kind, 0)),
            _ => self.site.map(|(kind, reads)| (kind, reads.saturating_add(u32::from(read.is_some())))),
        };
    }

    fn end_warp(&mut self, now: Option<i64>) {
        if let Some((began, timed)) = self.warp.take() {
            self.idle =
                self.idle.saturating_add(now.or(timed).map_or(0, |ended| ended.saturating_sub(began)));
        }
    }
}
