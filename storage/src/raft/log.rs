//! Implements the `Storage` trait of raft-rs on top of the journal, with a cache of recent entries.

use crate::error::Error;
use crate::journal::{Frame, FrameKind, Location, Segments, StoredHardState};
use crate::state::checkpoint::CarriedEntry;
use bytes::Bytes;
use raft::eraftpb::{ConfState, Entry, EntryType, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError, util};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

/// The entry after which every log of a new cluster starts. Because the log does not start at 1, a
/// replica that joins later receives a snapshot, which contains the initial membership.
pub const FIRST: EntryId = EntryId { index: 1, term: 1 };

/// Identifies a log entry. Raft guarantees that two entries of one group with the same index and term are equal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntryId {
    /// The entry's position in the log.
    pub index: u64,
    /// The term of the leader that created the entry.
    pub term: u64,
}

/// The entries of one group's Raft log that have not been truncated.
///
/// The log keeps each entry's term and journal location in memory, and the data of recent entries. It never
/// writes: its `Group` appends entries here, has them written to the journal, and then calls [`RaftLog::persisted`].
///
/// For example, after a checkpoint at index 10 and while entry 13 is being written:
///
/// ```text
/// index | term | location | data   |
/// ------|------|----------|--------|
///    10 |    2 | -        | -      | `before`: only its index and term remain
///    11 |    2 | journal  | -      | read from the journal when it is needed
///    12 |    3 | journal  | cached | `cached_from`
///    13 |    3 | -        | cached | `last()`, not durable yet
/// ```
///
/// If a leader of term 4 now sends its own entry 12, `append` replaces entries 12 and 13. When the write of the
/// old entry 13 completes, `persisted(13, 3, ..)` finds no entry with that index and term, and records nothing.
///
/// # Invariants
///
/// - Indexes have no gaps: `slots[i]` is the entry at `before.index + 1 + i`. `add_recovered` refuses a gap, and
///   raft-rs passes none to `append`.
/// - Adding an entry removes the entry with the same index and all later ones. Raft ensures that none of them
///   is committed.
/// - Every entry has a location or cached data, because only durable entries leave the cache. The cache can
///   therefore exceed its limit.
/// - No entry before `cached_from` has cached data.
/// - Entries leave the front only through `truncate` and `start_after`. The caller ensures that they have been
///   applied, or that a checkpoint or snapshot covers them. If the log lacks the entry that `start_after` names, all
///   of it is discarded.
#[derive(Debug)]
pub struct RaftLog {
    segments: Segments,
    hard_state: HardState,
    conf_state: ConfState,
    /// The entry that precedes the first retained entry.
    before: EntryId,
    slots: VecDeque<Slot>,
    /// Whether the start of the log is still unknown, because recovery has not found a checkpoint yet.
    is_start_unknown: bool,
    /// The index of the first entry whose data is cached in memory.
    cached_from: u64,
    cached_bytes: usize,
    cache_bytes_max: usize,
    /// The last applied index. A snapshot can replace the entries up to it.
    applied: u64,
    /// The last entry and the membership of the snapshot that is available for lagging followers.
    offer: Option<(EntryId, ConfState)>,
    /// Whether a follower needs a newer snapshot than the one in `offer`.
    needs_snapshot: Cell<bool>,
    /// The first error that occurred while reading an entry.
    failed: RefCell<Option<Error>>,
}

/// The result of adding a recovered entry to a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// The entry was added to the log.
    Added,
    /// The entry was ignored because it precedes the start of the log.
    Old,
    /// The entry was not added because earlier entries are missing.
    Gap,
}

#[derive(Clone, Debug)]
struct Slot {
    term: u64,
    kind: FrameKind,
    /// The location of the entry's data, or `None` until the entry is durable.
    at: Option<Location>,
    data: Option<Bytes>,
}

impl RaftLog {
    /// Creates an empty log. Recovery determines where it starts.
    pub fn new(segments: Segments, cache_bytes_max: usize) -> RaftLog {
        RaftLog {
            segments,
            hard_state: HardState::default(),
            conf_state: ConfState::default(),
            before: EntryId::default(),
            slots: VecDeque::new(),
            is_start_unknown: true,
            cached_from: 1,
            cached_bytes: 0,
            cache_bytes_max,
            applied: 0,
            offer: None,
            needs_snapshot: Cell::new(false),
            failed: RefCell::new(None),
        }
    }

    /// Adds an entry that recovery found, replacing any entry at the same index and all later entries.
    pub fn add_recovered(&mut self, index: u64, term: u64, kind: FrameKind, at: Location) -> Fit {
        if self.is_start_unknown && (self.slots.is_empty() || index <= self.before.index) {
            // The journal scan started in the middle of this log.
            self.slots.clear();
            self.before = EntryId { index: index - 1, term: 0 };
        }
        if index <= self.before.index {
            return Fit::Old;
        }
        let keep = (index - self.before.index - 1) as usize;
        if keep > self.slots.len() {
            return Fit::Gap;
        }
        self.slots.truncate(keep);
        self.slots.push_back(Slot { term, kind, at: Some(at), data: None });
        self.cached_from = self.last() + 1;
        Fit::Added
    }

    /// Returns whether the entry with this index and term is in the log, or immediately precedes it.
    pub fn leads_to(&self, index: u64, term: u64) -> bool {
        self.term_at(index) == Some(term) || (self.is_start_unknown && index == self.before.index)
    }

    /// Makes the log start after `index`. Later entries are kept only if the entry at `index` has this term.
    pub fn start_after(&mut self, index: u64, term: u64) {
        if index < self.before.index && !self.slots.is_empty() {
            return;
        }
        if self.is_start_unknown && index == self.before.index {
            self.before.term = term;
        }
        self.is_start_unknown = false;
        if self.term_at(index) == Some(term) {
            self.truncate(index);
        } else {
            self.slots.clear();
            self.before = EntryId { index, term };
            self.cached_from = index + 1;
            self.cached_bytes = 0;
        }
    }

    /// Drops the entries up to and including `index`.
    pub fn truncate(&mut self, index: u64) {
        let Some(term) = self.term_at(index) else { return };
        while self.before.index < index {
            if let Some(data) = self.slots.pop_front().and_then(|slot| slot.data) {
                self.cached_bytes -= data.len();
            }
            self.before.index += 1;
        }
        self.before.term = term;
        self.cached_from = self.cached_from.max(index + 1);
    }

    fn slot(&self, index: u64) -> Option<&Slot> {
        self.slots.get(index.checked_sub(self.before.index + 1)? as usize)
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        if index == self.before.index {
            return Some(self.before.term);
        }
        self.slot(index).map(|slot| slot.term)
    }

    /// Returns the index of the last entry.
    pub fn last(&self) -> u64 {
        self.before.index + self.slots.len() as u64
    }

    /// Returns the entry that precedes the first retained entry.
    pub fn before(&self) -> EntryId {
        self.before
    }

    /// Returns the location of an entry's data, if the entry is durable.
    pub fn location(&self, index: u64) -> Option<Location> {
        self.slot(index)?.at
    }

    /// Returns the durable entries after `index`, without their data.
    pub fn durable_after(&self, index: u64) -> impl Iterator<Item = CarriedEntry> {
        (index.max(self.before.index) + 1..).map_while(|index| {
            let Slot { term, kind, at, .. } = *self.slot(index)?;
            Some(CarriedEntry { index, term, is_conf_change: kind == FrameKind::ConfChange, at: at? })
        })
    }

    /// Returns the total size of the durable entries after `index`, in bytes.
    pub fn bytes_after(&self, index: u64) -> u64 {
        self.durable_after(index).map(|entry| u64::from(entry.at.bytes)).sum()
    }

    /// Returns the current term, vote and commit index.
    pub fn hard_state(&self) -> &HardState {
        &self.hard_state
    }

    /// Updates the hard state in memory. The caller is responsible for writing it to the journal.
    pub fn set_hard_state(&mut self, hard_state: HardState) {
        self.hard_state = hard_state;
    }

    /// Returns the group's membership.
    pub fn conf_state(&self) -> &ConfState {
        &self.conf_state
    }

    /// Updates the group's membership.
    pub fn set_conf_state(&mut self, conf_state: ConfState) {
        self.conf_state = conf_state;
    }

    /// Records that the entries up to `index` have been applied.
    pub fn set_applied(&mut self, index: u64) {
        self.applied = index;
    }

    /// Sets the last entry and the membership of the snapshot that is available for lagging followers.
    pub fn set_offer(&mut self, offer: Option<(EntryId, ConfState)>) {
        self.offer = offer;
    }

    /// Returns whether a follower has needed a new snapshot since the last call.
    pub fn take_snapshot_request(&self) -> bool {
        self.needs_snapshot.replace(false)
    }

    /// Returns and clears the error of a failed entry read, if there was one.
    pub fn take_failed(&self) -> Option<Error> {
        self.failed.take()
    }

    /// Appends entries that are about to be written, replacing any conflicting entries.
    pub fn append(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            let Some(keep) = entry.index.checked_sub(self.before.index + 1) else { continue };
            while self.slots.len() as u64 > keep {
                if let Some(data) = self.slots.pop_back().and_then(|slot| slot.data) {
                    self.cached_bytes -= data.len();
                }
            }
            self.cached_from = self.cached_from.min(entry.index);
            self.cached_bytes += entry.data.len();
            let kind = frame_kind(&entry);
            self.slots.push_back(Slot { term: entry.term, kind, at: None, data: Some(entry.data) });
        }
    }

    /// Records the location of an entry that has become durable, and shrinks the cache to its limit.
    pub fn persisted(&mut self, index: u64, term: u64, at: Location) {
        let before = self.before.index;
        let slot = index.checked_sub(before + 1).and_then(|i| self.slots.get_mut(i as usize));
        if let Some(slot) = slot.filter(|slot| slot.term == term) {
            slot.at = Some(at);
        }
        while self.cached_bytes > self.cache_bytes_max
            && self.cached_from < self.last()
            && self.uncache_first()
        {}
    }

    /// Drops the durable entries up to and including `index` from the cache.
    pub fn uncache(&mut self, index: u64) {
        while self.cached_from <= index && self.uncache_first() {}
    }

    /// Drops the first cached entry's data if the entry is durable, and returns whether it did.
    fn uncache_first(&mut self) -> bool {
        let slot = self.slots.get_mut((self.cached_from - self.before.index - 1) as usize);
        let Some(slot) = slot.filter(|slot| slot.at.is_some()) else { return false };
        self.cached_bytes -= slot.data.take().map_or(0, |data| data.len());
        self.cached_from += 1;
        true
    }

    /// Reads an entry. The outer result is an error if the entry is not in the log. The inner result is an
    /// error if reading the entry from disk fails.
    pub(super) fn entry(&self, index: u64) -> raft::Result<Result<Entry, Error>> {
        let unavailable = || raft::Error::Store(StorageError::Unavailable);
        let slot = self.slot(index).ok_or_else(unavailable)?;
        let data = match (&slot.data, slot.at) {
            (Some(data), _) => data.clone(),
            (None, Some(at)) => match self.segments.read(at) {
                Ok(data) => data,
                Err(error) => return Ok(Err(error)),
            },
            (None, None) => return Err(unavailable()),
        };
        let mut entry = Entry { index, term: slot.term, data, ..Entry::default() };
        if slot.kind == FrameKind::ConfChange {
            entry.set_entry_type(EntryType::EntryConfChangeV2);
        }
        Ok(Ok(entry))
    }
}

fn frame_kind(entry: &Entry) -> FrameKind {
    if entry.get_entry_type() == EntryType::EntryNormal { FrameKind::Entry } else { FrameKind::ConfChange }
}

/// Returns the journal frame that stores an entry.
pub fn entry_frame(group: u32, entry: &Entry) -> Frame {
    Frame { kind: frame_kind(entry), group, term: entry.term, index: entry.index, data: entry.data.clone() }
}

/// Returns the journal frame that stores a hard state.
pub fn hard_state_frame(group: u32, hard_state: &HardState) -> Frame {
    let HardState { term, vote, commit, .. } = *hard_state;
    Frame::from_hard_state(group, StoredHardState { term, vote, commit })
}

/// Decodes the hard state in a frame.
pub fn decode_hard_state(frame: &Frame) -> HardState {
    let StoredHardState { term, vote, commit } = frame.hard_state();
    HardState { term, vote, commit, ..HardState::default() }
}

impl Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.hard_state.clone(), self.conf_state.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        context: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        if low <= self.before.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        if high > self.last() + 1 {
            return Err(raft::Error::Store(StorageError::Unavailable));
        }
        let max_size = max_size.into();
        let mut size = 0;
        let mut entries = vec![];
        for index in low..high {
            let entry = match self.entry(index)? {
                Ok(entry) => entry,
                // The entry is corrupt but has already been applied, so the follower can be sent a snapshot
                // instead.
                Err(error @ Error::Corrupt { .. }) if context.can_async() && index <= self.applied => {
                    if !entries.is_empty() {
                        break;
                    }
                    tracing::error!(%error, index, "a log entry is corrupt; sending the follower a snapshot instead");
                    return Err(raft::Error::Store(StorageError::Compacted));
                }
                // raft-rs panics on storage errors, so save the error for `take_failed`.
                Err(error) => {
                    self.failed.borrow_mut().get_or_insert(error);
                    break;
                }
            };
            size += entry.data.len() as u64;
            if !entries.is_empty() && max_size.is_some_and(|max| size > max) {
                break;
            }
            entries.push(entry);
        }
        util::limit_size(&mut entries, max_size);
        Ok(entries)
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index < self.before.index {
            return Err(raft::Error::Store(StorageError::Compacted));
        }
        self.term_at(index).ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.before.index + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.last())
    }

    fn snapshot(&self, request_index: u64, _: u64) -> raft::Result<Snapshot> {
        if let Some((last, conf)) = &self.offer
            && last.index >= request_index
            && last.index >= self.before.index
        {
            let mut snapshot = Snapshot::default();
            let metadata = snapshot.mut_metadata();
            metadata.index = last.index;
            metadata.term = last.term;
            metadata.set_conf_state(conf.clone());
            return Ok(snapshot);
        }
        self.needs_snapshot.set(true);
        Err(raft::Error::Store(StorageError::SnapshotTemporarilyUnavailable))
    }
}
