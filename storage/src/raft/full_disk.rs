//! Decides which writes a replica accepts while its disk is full.
//!
//! Commands without bulk data, such as deletions and evictions, are always accepted. Archiving also needs to
//! write metadata and labels, which are accepted as long as they leave space for deletions and a checkpoint.

use crate::journal::Segments;
use crate::raft::reclaim::Budget;
use crate::state::command::{Command, Proposal};

/// A follower with a full disk always accepts entries that are no larger than a segment's length divided by
/// this number.
const SMALL_ENTRY_FRACTION: u64 = 256;
/// Metadata writes below this many bytes may use more of the reserved disk space than larger ones.
const SMALL_ROW_BYTES: u64 = 64 << 10;
/// The disk space that must remain free after each kind of write, in eighths of a segment.
const LEFT_BY_SMALL_ROWS: u64 = 1;
const LEFT_BY_LARGE_ROWS: u64 = 4;
const LEFT_BY_RECORDED_DATA: u64 = 6;

/// The space on a replica's disk, and how much of it the next checkpoint needs.
pub(crate) struct DiskSpace {
    segments: Segments,
    is_full: bool,
    /// The size of the newest checkpoint, in bytes.
    checkpoint_size: u64,
}

impl DiskSpace {
    pub(crate) fn new(segments: Segments, checkpoint_size: u64) -> DiskSpace {
        segments.set_checkpoint_bytes(checkpoint_size);
        DiskSpace { segments, is_full: false, checkpoint_size }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Returns whether the disk has no room for a second copy of the journal.
    pub(crate) fn is_tight(&self) -> bool {
        self.segments.writable_bytes() < self.segments.total_bytes()
    }

    pub(crate) fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    pub(crate) fn checkpoint_size(&self) -> u64 {
        self.checkpoint_size
    }

    pub(crate) fn set_checkpoint_size(&mut self, bytes: u64) {
        self.checkpoint_size = bytes;
        self.segments.set_checkpoint_bytes(bytes);
    }

    /// Returns the space that compaction can work with.
    pub(crate) fn budget(&self) -> Budget {
        Budget {
            is_full: self.is_full,
            segment_bytes: self.segments.segment_bytes(),
            checkpoint_bytes: self.checkpoint_size,
            writable_bytes: self.segments.writable_bytes(),
        }
    }

    /// Returns whether a leader whose disk is full accepts a proposal.
    pub(crate) fn fits_when_full(&self, proposal: &Proposal) -> bool {
        let bytes = proposal.bulk.len() as u64;
        match proposal.command {
            _ if bytes == 0 => true,
            Command::MetaWrite { .. } | Command::Relabel { .. } if bytes < SMALL_ROW_BYTES => {
                self.segments.remaining_capacity() > self.eighths(LEFT_BY_SMALL_ROWS)
                    || self.leaves(bytes, LEFT_BY_SMALL_ROWS)
            }
            Command::MetaWrite { .. } => self.leaves(bytes, LEFT_BY_LARGE_ROWS),
            _ => false,
        }
    }

    /// Returns whether a follower whose disk is full accepts entries of `bytes` bytes.
    ///
    /// The follower still accepts some recording data, because the leader keeps accepting such data until its
    /// own disk is full, which may happen slightly later. If followers rejected those entries, the entries
    /// would stay uncommitted and block any deletions that follow them in the log.
    pub(crate) fn follows_when_full(&self, group: u32, bytes: u64) -> bool {
        let left = if group == 0 { LEFT_BY_SMALL_ROWS } else { LEFT_BY_RECORDED_DATA };
        bytes <= self.segments.segment_bytes() / SMALL_ENTRY_FRACTION || self.leaves(bytes, left)
    }

    /// Returns whether, after writing `bytes`, the disk still has space for a checkpoint plus `eighths`
    /// eighths of a segment.
    fn leaves(&self, bytes: u64, eighths: u64) -> bool {
        self.segments.writable_bytes() > bytes + self.eighths(eighths) + 2 * self.checkpoint_size
    }

    fn eighths(&self, count: u64) -> u64 {
        self.segments.segment_bytes() / 8 * count
    }
}
