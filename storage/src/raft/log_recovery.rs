//! Rebuilds a group's Raft log from the frames that a journal scan finds.
//!
//! A scan starts at the oldest segment that the newest checkpoint needs, so it usually starts in the middle
//! of a log. The scan may first find an older checkpoint. The entries that directly follow that checkpoint
//! may be in segments that were not scanned, which leaves a gap in the log. The entries after such a gap are
//! kept separately. They become the log only if a later checkpoint has the index and term of one of them, or
//! of the entry just before them.

use crate::journal::{FrameKind, Location, Segments};
use crate::raft::log::{Fit, RaftLog};

/// A Raft log that is being recovered, together with any entries that were found after a gap.
pub(crate) struct RecoveredLog {
    /// The contiguous log that has been recovered so far.
    pub contiguous: RaftLog,
    after_gap: Option<RaftLog>,
    segments: Segments,
    cache_bytes: usize,
}

impl RecoveredLog {
    /// Creates an empty log.
    pub fn new(segments: Segments, cache_bytes: usize) -> RecoveredLog {
        let kept = RaftLog::new(segments.clone(), cache_bytes);
        RecoveredLog { contiguous: kept, after_gap: None, segments, cache_bytes }
    }

    /// Adds an entry, replacing any entry at the same index and all later entries.
    pub fn add_recovered(&mut self, index: u64, term: u64, kind: FrameKind, at: Location) {
        match self.contiguous.add_recovered(index, term, kind, at) {
            Fit::Added => self.after_gap = None,
            Fit::Old => {}
            Fit::Gap => {
                let new = || RaftLog::new(self.segments.clone(), self.cache_bytes);
                let after_gap = self.after_gap.get_or_insert_with(new);
                if after_gap.add_recovered(index, term, kind, at) == Fit::Gap {
                    *after_gap = new();
                    after_gap.add_recovered(index, term, kind, at);
                }
            }
        }
    }

    /// Applies a checkpoint at `index` and `term`. Keeps only the entries that follow on from it.
    pub fn start_after(&mut self, index: u64, term: u64) {
        if !self.contiguous.leads_to(index, term) {
            match self.after_gap.take() {
                Some(mut after_gap) if after_gap.leads_to(index, term) => {
                    after_gap.set_hard_state(self.contiguous.hard_state().clone());
                    self.contiguous = after_gap;
                }
                // Keep the entries that were found after a gap, if a later checkpoint could still make them
                // part of the log.
                other => self.after_gap = other.filter(|after_gap| after_gap.before().index > index),
            }
        }
        self.contiguous.start_after(index, term);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::disk::Directory;
    use crate::journal::{Journal, JournalConfig};
    use raft::Storage as _;
    use std::sync::Arc;

    fn log() -> RecoveredLog {
        let dir = tempfile::tempdir().unwrap();
        let config = JournalConfig { segment_bytes: 256 << 10, reserve_bytes: 0, in_background: false };
        let disk = Arc::new(Directory::open(dir.path()).unwrap());
        RecoveredLog::new(Journal::open(disk, config, |_| {}).unwrap().segments(), 1 << 20)
    }

    fn entries(log: &mut RecoveredLog, term: u64, indexes: std::ops::RangeInclusive<u64>) {
        indexes.for_each(|index| log.add_recovered(index, term, FrameKind::Entry, Location::NONE));
    }

    fn bounds(log: &RecoveredLog) -> ((u64, u64), u64) {
        let before = log.contiguous.before();
        ((before.index, before.term), log.contiguous.last())
    }

    #[test]
    fn keeps_entries_after_a_gap_once_a_checkpoint_reaches_them() {
        for checkpoint in [177, 180, 190] {
            let mut log = log();
            log.start_after(130, 6);
            entries(&mut log, 7, 178..=185);
            entries(&mut log, 8, 186..=190);
            assert_eq!(bounds(&log), ((130, 6), 130));
            let term = if checkpoint < 186 { 7 } else { 8 };
            log.start_after(checkpoint, term);
            entries(&mut log, 9, 191..=200);
            assert_eq!(bounds(&log), ((checkpoint, term), 200));
            assert_eq!(log.contiguous.term(200).unwrap(), 9);
        }
    }

    #[test]
    fn later_leader_replaces_entries_after_a_gap() {
        let mut log = log();
        log.start_after(130, 6);
        entries(&mut log, 7, 178..=190);
        entries(&mut log, 8, 185..=186);
        log.start_after(180, 7);
        assert_eq!(bounds(&log), ((180, 7), 186));
        // If a new leader appends to the part of the log before the gap, the entries after the gap are
        // discarded.
        let mut log = self::log();
        log.start_after(130, 6);
        entries(&mut log, 7, 178..=190);
        entries(&mut log, 8, 131..=132);
        log.start_after(132, 8);
        assert_eq!(bounds(&log), ((132, 8), 132));
    }

    #[test]
    fn discards_entries_after_a_gap_that_no_checkpoint_reaches() {
        let mut log = log();
        log.start_after(130, 6);
        entries(&mut log, 6, 131..=135);
        entries(&mut log, 7, 178..=190);
        assert_eq!(bounds(&log), ((130, 6), 135));
        // A fetched snapshot has a different term than the entries after the gap.
        log.start_after(180, 9);
        assert_eq!(bounds(&log), ((180, 9), 180));
        entries(&mut log, 9, 181..=181);
        assert_eq!(bounds(&log), ((180, 9), 181));
    }
}
