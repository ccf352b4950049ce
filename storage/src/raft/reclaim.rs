//! Decides when freeing the space of deleted and evicted data justifies an extra checkpoint, and which
//! segments to compact for it.

use std::collections::{BTreeMap, BTreeSet};

/// One compaction pass moves at most this many segments' worth of live bytes.
const MOVED_SEGMENTS: u64 = 4;
/// A compaction pass is worthwhile only if it frees this many times the size of the checkpoint that it
/// writes.
const GAIN_RATIO: u64 = 4;
/// The value that replaces `GAIN_RATIO` on a full disk. It must exceed 1. Otherwise, a replica could write a
/// new checkpoint only to free the space of the previous one.
const GAIN_RATIO_WHEN_FULL: u64 = 2;

/// How much of a segment is in use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    pub(crate) length: u64,
    /// The number of bytes in the segment that catalog rows point at.
    pub(crate) live: u64,
}

impl Usage {
    /// Returns whether compaction empties the segment: less than half of it is live data, or less than three quarters on
    /// a full disk.
    fn is_sparse(self, is_full: bool) -> bool {
        self.live < self.length / 4 * if is_full { 3 } else { 2 }
    }

    /// Returns the disk space that the segment's data needs once compaction has caught up.
    pub(crate) fn kept_bytes(self) -> u64 {
        if self.is_sparse(false) { self.live } else { self.length }
    }
}

/// The state of a replica's disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Budget {
    pub(crate) is_full: bool,
    pub(crate) segment_bytes: u64,
    /// The size of the last checkpoint.
    pub(crate) checkpoint_bytes: u64,
    /// The number of bytes that can still be written, including the reserved disk space.
    pub(crate) writable_bytes: u64,
}

/// One compaction pass. It moves the live bytes out of the chosen segments (the victims), writes a
/// checkpoint, and recycles the segments that have no live bytes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) victims: BTreeSet<u64>,
    /// The number of bytes that the pass frees, minus the number that it has to move.
    pub(crate) gain: u64,
}

impl Budget {
    /// Plans a compaction pass over the segments that no Raft log needs. The emptiest segments are compacted
    /// first.
    pub(crate) fn plan(&self, segments: &BTreeMap<u64, Usage>) -> Plan {
        let mut sparse: Vec<_> = segments.iter().filter(|(_, usage)| usage.is_sparse(self.is_full)).collect();
        sparse.sort_by_key(|(_, usage)| usage.live);
        let mut movable = self.movable_bytes();
        let mut plan = Plan::default();
        for (number, usage) in sparse {
            let Some(left) = movable.checked_sub(usage.live) else { break };
            movable = left;
            plan.gain += usage.length - usage.live;
            if usage.live > 0 {
                plan.victims.insert(*number);
            }
        }
        plan
    }

    /// Returns whether a compaction pass should run now, rather than wait for the next regular checkpoint.
    pub(crate) fn is_worthwhile(&self, plan: &Plan) -> bool {
        let ratio = if self.is_full { GAIN_RATIO_WHEN_FULL } else { GAIN_RATIO };
        plan.gain > ratio * self.checkpoint_bytes && self.fits_checkpoint()
    }

    /// Returns whether to close the current segment early so that it can be reclaimed. `written` is its used
    /// size in bytes. Closing a segment that is less than half used would gain nothing, because a replacement
    /// segment would have to be allocated first.
    pub(crate) fn should_close(&self, current: Usage, written: u64) -> bool {
        written >= current.length / 2
            && current.live < current.length / 3
            && written - current.live > GAIN_RATIO * self.checkpoint_bytes
    }

    /// Returns whether the disk has space for a checkpoint.
    pub(crate) fn fits_checkpoint(&self) -> bool {
        self.writable_bytes > self.checkpoint_bytes
    }

    /// Returns how many live bytes one compaction pass may move. The limit leaves disk space for the
    /// checkpoint that follows, and for concurrent writes.
    fn movable_bytes(&self) -> u64 {
        let available = self.writable_bytes.saturating_sub(2 * self.checkpoint_bytes);
        // Recorded data stops arriving at three quarters of a segment, and only small writes need the last eighth.
        let uncontested = available.min(self.segment_bytes / 4 * 3).saturating_sub(self.segment_bytes / 8);
        (available / 3 * 2).max(uncontested).min(MOVED_SEGMENTS * self.segment_bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOMY: Budget =
        Budget { is_full: false, segment_bytes: 64, checkpoint_bytes: 1, writable_bytes: 1000 };
    const FULL: Budget = Budget { is_full: true, writable_bytes: 80, ..ROOMY };

    #[test]
    fn plans_passes_that_fit_and_pay_off() {
        // Each case has the disk's state, the live bytes of each segment, and the segments that should be
        // compacted (`None` if compaction is not worthwhile).
        let cases: [(Budget, &[u64], Option<&[u64]>); 10] = [
            (ROOMY, &[64, 40], None),
            (ROOMY, &[0, 64], Some(&[])),
            (ROOMY, &[1, 64, 31], Some(&[0, 2])),
            (Budget { checkpoint_bytes: 20, ..ROOMY }, &[0], None),
            (FULL, &[40], Some(&[0])),
            (FULL, &[40, 30, 1], Some(&[1, 2])),
            (Budget { checkpoint_bytes: 20, ..FULL }, &[1], Some(&[0])),
            (Budget { writable_bytes: 46, ..FULL }, &[36], Some(&[0])),
            (Budget { writable_bytes: 2, ..FULL }, &[0, 1], Some(&[])),
            (Budget { writable_bytes: 1, ..FULL }, &[0], None),
        ];
        for (budget, live, expected) in cases {
            let plan = budget.plan(&(0..).zip(live.iter().map(|&live| Usage { length: 64, live })).collect());
            let victims = budget.is_worthwhile(&plan).then(|| Vec::from_iter(plan.victims));
            assert_eq!(victims.as_deref(), expected, "{budget:?}, {live:?}");
        }
    }

    #[test]
    fn closes_the_current_segment_only_if_little_of_it_is_live() {
        for (live, written, expected) in [(1, 40, true), (17, 33, true), (30, 40, false), (0, 10, false)] {
            assert_eq!(
                ROOMY.should_close(Usage { length: 64, live }, written),
                expected,
                "{live} of {written}"
            );
        }
    }
}
