//! Decides which writes a replica accepts while its disk is full.
//!
//! Commands without bulk data, such as deletions and evictions, are always accepted. Archiving also needs to
//! write metadata and labels, which are accepted as long as they leave space for deletions and a checkpoint.

use crate::journal::{Frame, Location, Segments};
use crate::raft::links::DiskState;
use crate::raft::reclaim::Budget;
use crate::state::command::{Command, Proposal};
use raft::{Raft, Storage};

/// A follower with a full disk always accepts entries that are no larger than a segment's length divided by
/// this number.
const SMALL_ENTRY_FRACTION: u64 = 256;
/// Metadata writes below this many bytes may use more of the reserved disk space than larger ones.
const SMALL_ROW_BYTES: u64 = 64 << 10;
/// The disk space that must remain free after each kind of write, in eighths of a segment.
const LEFT_BY_SMALL_ROWS: u64 = 1;
const LEFT_BY_SNAPSHOTS: u64 = 3;
const LEFT_BY_LARGE_ROWS: u64 = 4;
const LEFT_BY_RECORDED_DATA: u64 = 6;
/// The space that any disk has until it counts as full, in eighths of a segment. It excludes the reserve and unused files.
const ROOM_UNLESS_FULL: u64 = 2;
/// The estimate of a disk's capacity varies by this many segments as the journal grows and shrinks.
const CAPACITY_ERROR_SEGMENTS: u64 = 2;

/// Returns whether a leader could commit an entry only with a follower whose disk is full. `disk` returns `None` for a
/// replica that is unreachable.
///
/// Such a leader refuses recording data, because an entry that cannot be committed blocks all deletions after it.
pub(crate) fn is_quorum_full(leader: &Raft<impl Storage>, disk: impl Fn(u64) -> Option<DiskState>) -> bool {
    let is_full = |id: u64| disk(id) == Some(DiskState::Full);
    if !leader.prs().iter().any(|(id, _)| is_full(*id)) {
        return false;
    }
    let first = leader.raft_log.first_index();
    let following =
        leader.prs().iter().filter(|(id, progress)| disk(**id).is_some() && progress.next_idx >= first);
    let following = Vec::from_iter(following.map(|(id, _)| *id));
    leader.prs().has_quorum(&following.iter().copied().collect())
        && !leader.prs().has_quorum(&following.into_iter().filter(|id| !is_full(*id)).collect())
}

/// The space on a replica's disk, and how much of it the next checkpoint needs.
pub(crate) struct DiskSpace {
    segments: Segments,
    is_full: bool,
    /// Whether the replica still needs a snapshot that it has deferred for lack of space.
    has_deferred_snapshot: bool,
    /// The journal's capacity when a snapshot filled the disk, until another one fits or none is needed.
    insufficient_capacity: Option<u64>,
    /// The size of the newest checkpoint, in bytes.
    checkpoint_size: u64,
    /// The bytes of the proposals and entries that were accepted in this round.
    accepted_bytes: u64,
    /// The bytes that the core is writing.
    writing_bytes: u64,
}

impl DiskSpace {
    pub(crate) fn new(segments: Segments, checkpoint_size: u64) -> DiskSpace {
        segments.set_checkpoint_bytes(checkpoint_size);
        DiskSpace {
            segments,
            is_full: false,
            has_deferred_snapshot: false,
            insufficient_capacity: None,
            checkpoint_size,
            accepted_bytes: 0,
            writing_bytes: 0,
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Returns whether the disk is full, or may be once the accepted data has been written. A write that does not fit
    /// would block all later ones, including those that free space.
    pub(crate) fn is_filling(&self) -> bool {
        let burst = self.pending_bytes().saturating_sub(self.eighths(ROOM_UNLESS_FULL));
        self.is_full
            || (burst > 0
                && !self.leaves(0, LEFT_BY_RECORDED_DATA)
                && burst > self.segments.unused_file_bytes())
    }

    /// Counts data that the end of this round will write.
    pub(crate) fn record_accepted(&mut self, bytes: usize) {
        self.accepted_bytes += bytes as u64;
    }

    pub(crate) fn end_round(&mut self) {
        self.accepted_bytes = 0;
    }

    pub(crate) fn record_write(&mut self, frames: &[Frame]) {
        self.writing_bytes += frames.iter().map(|frame| frame.data.len() as u64).sum::<u64>();
    }

    pub(crate) fn record_durable(&mut self, places: &[Location]) {
        self.writing_bytes -= places.iter().map(|at| u64::from(at.bytes)).sum::<u64>();
    }

    /// Returns whether the disk has no room for a second copy of the journal, or has not grown since a snapshot filled it.
    pub(crate) fn is_tight(&self) -> bool {
        let error = CAPACITY_ERROR_SEGMENTS * self.segments.segment_bytes();
        self.segments.writable_bytes() < self.segments.total_bytes()
            || self.insufficient_capacity.is_some_and(|capacity| self.capacity() <= capacity + error)
    }

    pub(crate) fn state(&self) -> DiskState {
        if self.is_full {
            DiskState::Full
        } else if self.has_deferred_snapshot && self.is_tight() {
            DiskState::Tight
        } else {
            DiskState::Roomy
        }
    }

    pub(crate) fn set_full(&mut self, is_full: bool) {
        self.is_full = is_full;
    }

    /// Notes that a snapshot has filled the disk.
    pub(crate) fn record_overflow(&mut self) {
        self.insufficient_capacity = Some(self.capacity());
    }

    /// Notes that a shard's snapshot has fitted. The others may now fit too, because data may have been deleted.
    pub(crate) fn forget_overflow(&mut self) {
        self.insufficient_capacity = None;
    }

    pub(crate) fn set_has_deferred_snapshot(&mut self, has_one: bool) {
        self.has_deferred_snapshot = has_one;
        self.insufficient_capacity.take_if(|_| !has_one);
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
            is_full: self.state() != DiskState::Roomy,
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

    /// Returns whether a follower whose disk is full accepts a snapshot page with `bytes` new bytes. It may do so
    /// even if it refuses entries, because installing the snapshot frees outdated data.
    pub(crate) fn takes_page_when_full(&self, group: u32, bytes: u64) -> bool {
        self.follows_when_full(group, bytes) || self.leaves(bytes, LEFT_BY_SNAPSHOTS)
    }

    /// Returns whether, after writing the accepted data and `bytes`, the disk still has space for a checkpoint plus `eighths`
    /// eighths of a segment.
    fn leaves(&self, bytes: u64, eighths: u64) -> bool {
        self.segments.writable_bytes()
            > self.pending_bytes() + bytes + self.eighths(eighths) + 2 * self.checkpoint_size
    }

    /// Returns the approximate size to which the journal can grow.
    fn capacity(&self) -> u64 {
        self.segments.total_bytes().saturating_add(self.segments.writable_bytes())
    }

    fn pending_bytes(&self) -> u64 {
        self.accepted_bytes + self.writing_bytes
    }

    fn eighths(&self, count: u64) -> u64 {
        self.segments.segment_bytes() / 8 * count
    }
}

#[cfg(test)]
pub(super) mod sparse_disk;
#[cfg(test)]
mod tests;
