//! The catalog: an index of the data in the journal, with an in-memory overlay of unwritten changes.
//!
//! The journal is the source of truth, so the catalog can be deleted and rebuilt at any time. Applying an
//! entry changes only the overlay. The changes of many entries are later written to disk in one batch,
//! together with their applied indexes, so that acknowledgements never wait for the catalog. Most rows of a
//! large catalog are [cold](super::cold), which makes no difference to readers.

mod txn;

pub use txn::Txn;

use crate::error::Error;
use crate::journal::{Location, Segments, object_of};
use crate::state::cold::{AllRows, Tables};
pub use crate::state::overlay::{Changes, key_after};
use crate::state::overlay::{HotRows, Overlay, Page};
use crate::state::rows::Rows;
use crate::state::schema::{
    BlockRow, ChunkRow, GroupRow, Hint, KINDS_WITH_LOCATIONS, Key, MemberRow, NO_GROUP, OWNED_PACKS,
    RecordingRow, chunks_of, decode, locations,
};
use bytes::Bytes;
use heddle_proto::{Hash, RecordingId, SnapshotPlace};
use parking_lot::{RwLock, RwLockReadGuard};
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;

/// The number of rows that a scan reads from disk at a time.
const SCAN_ROWS: usize = 512;

/// The part of the catalog that is in memory.
#[derive(Debug, Default)]
struct State {
    overlay: Overlay,
    /// The approximate size of the overlay's active changes, in bytes.
    bytes: usize,
    /// The number of bytes that rows point at, by segment.
    live: BTreeMap<u64, u64>,
    /// The shard and id of each recording whose row has changed, while a caller tracks them.
    recordings: Option<BTreeSet<(u32, RecordingId)>>,
    /// The number of changes to rows that may become cold, by group.
    mergeable_changes: BTreeMap<u32, usize>,
}

impl State {
    /// Changes a row, and returns its earlier change.
    fn put(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) -> Option<Option<Vec<u8>>> {
        self.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
        if let Some(recordings) = self.recordings.as_mut().filter(|_| Key::is_recording(&key)) {
            recordings.insert((Key::group_of(&key), Key::id_of(&key)));
        }
        let group = (value.is_some() && Key::may_be_cold(&key)).then(|| Key::group_of(&key));
        let earlier = self.overlay.active.insert(key, value);
        if let (None, Some(group)) = (&earlier, group) {
            *self.mergeable_changes.entry(group).or_default() += 1;
        }
        earlier
    }
}

/// The amount of changes that are waiting to be written.
#[derive(Clone, Copy, Debug)]
pub struct PendingChanges {
    /// The number of changed rows.
    pub rows: usize,
    /// Their approximate size in bytes.
    pub bytes: usize,
}

/// A shared handle to a replica's catalog.
///
/// # Invariants
///
/// - A read sees the newest value of a row: an active change hides a frozen one, which hides the stored row,
///   which hides a cold row.
/// - A [`Txn`] excludes all readers, so one `get`, `raw` or `range` sees all of its changes or none. A longer read
///   can span transactions.
/// - At most one batch is frozen. The maintenance job calls [`Catalog::thaw`] only after it has stored the batch.
/// - A group's [`GroupRow`] holds the index of the last entry whose changes the rows include. The group writes
///   both in one transaction, so they are in the same batch. If applying fails, the replica stops before its
///   changes are frozen.
/// - After [`Catalog::count_live`], a segment's live bytes are the bytes that rows point at. Code that changes a
///   location in a row upholds this with [`Txn::retain`] and [`Txn::release`].
#[derive(Clone, Debug)]
pub struct Catalog {
    rows: Arc<dyn Rows>,
    tables: Arc<Tables>,
    state: Arc<RwLock<State>>,
    changed: Arc<Notify>,
}

impl Catalog {
    /// Creates a catalog on top of a key-value store. It cannot have cold rows.
    pub fn new(rows: Arc<dyn Rows>) -> Catalog {
        Catalog { rows, tables: Arc::new(Tables::new(None)), state: Arc::default(), changed: Arc::default() }
    }

    /// Creates a catalog whose cold rows are in a journal.
    pub fn with_journal(rows: Arc<dyn Rows>, segments: Segments) -> Catalog {
        Catalog { tables: Arc::new(Tables::new(Some(segments))), ..Catalog::new(rows) }
    }

    /// Returns the underlying key-value store, which lacks the changes in the overlay.
    pub fn rows(&self) -> &Arc<dyn Rows> {
        &self.rows
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    /// Calls `read` while no transaction runs.
    pub(super) fn with_rows<T>(
        &self,
        read: impl FnOnce(AllRows<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        read(self.view(&self.state()))
    }

    fn view<'a>(&'a self, state: &'a State) -> AllRows<'a> {
        AllRows { hot: HotRows { rows: &*self.rows, overlay: &state.overlay }, tables: &self.tables }
    }

    /// Starts a transaction. Readers are blocked until the transaction is dropped.
    pub fn begin(&self) -> Txn<'_> {
        Txn::new(self)
    }

    /// Returns the decoded value of a row.
    pub fn get<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>, Error> {
        let value = self.raw(&key.0)?;
        let row = value.map(|value| decode(&key.0, &value)).transpose();
        row.inspect_err(|error| self.rows.record_fault(error))
    }

    /// Returns the encoded value of a row.
    pub fn raw(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        self.with_rows(|rows| rows.get(key))
    }

    /// Reads the data at `at`, which the row `key` points at, from the journal or from the row's table.
    pub fn read(&self, key: &[u8], at: Location) -> Result<Bytes, Error> {
        let segments = self.tables.segments()?;
        if !at.is_in_table() {
            return segments.read(at);
        }
        let data = self.with_rows(|rows| rows.cold(key))?.map(|row| row.data);
        // The copy keeps a reader from holding the whole block in memory.
        data.filter(|data| crc32c::crc32c(data) == at.crc)
            .map(|data| Bytes::copy_from_slice(&data))
            .ok_or(Error::Outdated)
    }

    /// Returns the key and the location of the last table that was found corrupt since the last call.
    pub fn take_damaged_table(&self) -> Option<(Vec<u8>, Location)> {
        self.tables.take_damaged().map(|table| (table.key, table.row.at))
    }

    /// Returns the notification that is signalled after entries have been applied.
    pub fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Returns up to `limit` rows with keys in `from..=to`, and the key to continue at if more may follow. Both keys
    /// must be of one group and kind.
    pub fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Page, Error> {
        self.with_rows(|rows| rows.range(from, to, limit))
    }

    /// Like [`Catalog::range`], but for any keys. Returns tables and tombstones in place of the cold rows.
    pub fn stored_range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<Page, Error> {
        self.with_rows(|rows| rows.hot.range(from, to, limit))
    }

    /// Calls `visit` for every row in an inclusive key range of one group and kind. The scan can observe concurrent
    /// changes.
    pub fn visit(
        &self,
        (from, to): (Vec<u8>, Vec<u8>),
        visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        visit_pages(from, |from| self.range(from, &to, SCAN_ROWS), visit)
    }

    /// Like [`Catalog::visit`], but for the rows that [`Catalog::stored_range`] returns.
    pub fn visit_stored(
        &self,
        (from, to): (Vec<u8>, Vec<u8>),
        visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        visit_pages(from, |from| self.stored_range(from, &to, SCAN_ROWS), visit)
    }

    /// Returns a group's applied index and membership.
    pub fn group(&self, group: u32) -> Result<GroupRow, Error> {
        Ok(self.get(&Key::group(group))?.unwrap_or_default())
    }

    /// Returns the shard and id of each recording whose row has changed since the last call. Returns `None` if
    /// that call did not set `keeps_tracking`, or if a snapshot was installed since.
    pub fn take_changed_recordings(&self, keeps_tracking: bool) -> Option<BTreeSet<(u32, RecordingId)>> {
        std::mem::replace(&mut self.state.write().recordings, keeps_tracking.then(BTreeSet::new))
    }

    /// Returns a counter that grows at least as much as the number of a group's hot rows that may become cold.
    pub fn mergeable_changes(&self, group: u32) -> usize {
        self.state().mergeable_changes.get(&group).copied().unwrap_or(0)
    }

    /// Returns the archive objects of a recording, or `None` unless it is detached.
    pub fn detached_objects(&self, group: u32, id: RecordingId) -> Result<Option<Vec<u64>>, Error> {
        let mut objects: Option<Vec<u64>> = None;
        self.visit(Key::span_of(group, b'D', &id.0), |key, page| {
            objects.get_or_insert_default().extend(decode::<Vec<u64>>(key, page)?);
            Ok(())
        })?;
        Ok(objects)
    }

    /// Returns a recording's snapshots, ordered by icount.
    pub fn snapshots(&self, group: u32, id: RecordingId) -> Result<Vec<SnapshotPlace>, Error> {
        let mut rows = vec![];
        self.visit(Key::span_of(group, b's', &id.0), |key, value| {
            rows.push(decode(key, value)?);
            Ok(())
        })?;
        Ok(rows)
    }

    /// Returns the key of the page that contains `event`, and that page's chunks from `event` onward. Returns
    /// no chunks if `event` is past the end of the recording.
    pub fn chunks_at(
        &self,
        group: u32,
        id: RecordingId,
        event: u64,
    ) -> Result<(Vec<u8>, Vec<ChunkRow>), Error> {
        let first = Key::page(group, b'c', id, 0).0;
        let page = self.with_rows(|rows| rows.hot.last(&first, &Key::page(group, b'c', id, event).0))?;
        let (key, page) = page.unwrap_or_default();
        let chunks = chunks_of(&page).filter(|chunk| chunk.end_event() > event).collect();
        Ok((key, chunks))
    }

    /// Returns the first event of the earliest chunk that reaches `icount`, or the event count if none does.
    pub fn event_at(&self, group: u32, id: RecordingId, icount: u64) -> Result<u64, Error> {
        // Chunks are ordered by icount as well as by event, so a binary search over events finds the chunk.
        let row: Option<RecordingRow> = self.get(&Key::recording(group, id))?;
        let mut low = 0;
        let mut high = row.map_or(0, |row| row.chain.events);
        while low < high {
            let middle = low + (high - low) / 2;
            let (_, page) = self.chunks_at(group, id, middle)?;
            let Some(chunk) = page.first() else { break };
            if chunk.last_icount < icount {
                low = chunk.end_event();
            } else if chunk.first_icount > icount && chunk.first_event > low {
                high = chunk.first_event;
            } else if chunk.first_event > low {
                // This chunk contains the icount, but an earlier chunk may contain it too.
                high = chunk.first_event;
            } else {
                return Ok(chunk.first_event);
            }
        }
        Ok(low)
    }

    /// Returns the keys and locations of the first metadata values whose keys start with `prefix` and sort after
    /// `after`. The list is empty only if there are no such values.
    pub fn meta(&self, prefix: &str, after: &str) -> Result<Vec<(String, Location)>, Error> {
        let (from, to) = Key::meta(prefix).span();
        let mut next = Some(from.max(Key::meta(&format!("{after}\0")).0));
        let mut rows = vec![];
        while let Some(from) = next.filter(|from| rows.is_empty() && *from <= to) {
            (rows, next) = self.range(&from, &to, SCAN_ROWS)?;
        }
        let name = |key: &[u8]| String::from_utf8_lossy(Key::rest(key)).into_owned();
        rows.iter().map(|(key, value)| Ok((name(key), decode(key, value)?))).collect()
    }

    /// Returns all replicas that the cluster knows of, including removed ones.
    pub fn members(&self) -> Result<BTreeMap<u64, MemberRow>, Error> {
        let mut rows = BTreeMap::new();
        self.visit(Key::span_of(0, b'n', &[]), |key, value| {
            let id = Key::rest(key).try_into().map_or(0, u64::from_be_bytes);
            rows.insert(id, decode(key, value)?);
            Ok(())
        })?;
        Ok(rows)
    }

    /// Returns whether `owner` references the block or pack `hash`.
    pub fn owns(&self, group: u32, hash: Hash, owner: RecordingId) -> Result<bool, Error> {
        Ok(self.owned(group, hash, owner)?.is_some())
    }

    /// Returns whether `hash` identifies a pack.
    pub fn is_pack(&self, group: u32, hash: Hash) -> Result<bool, Error> {
        Ok(self.raw(&Key::hints_of(group, hash).0)?.is_some())
    }

    /// Returns the row of a block or pack, but only if `owner` references it.
    pub fn owned(&self, group: u32, hash: Hash, owner: RecordingId) -> Result<Option<BlockRow>, Error> {
        let Some(row) = self.get::<BlockRow>(&Key::block(group, hash))? else { return Ok(None) };
        let refers = row.owner == owner
            || self.raw(&Key::owner(group, hash, owner).0)?.is_some()
            || self.raw(&Key::evicted_owner(group, hash, owner).0)?.is_some();
        Ok(refers.then_some(row))
    }

    /// Returns a group's feature level.
    pub fn level(&self, group: u32) -> Result<u32, Error> {
        Ok(self.get(&Key::level(group))?.unwrap_or(0))
    }

    /// Returns the packs in a group that `owner` references.
    pub fn packs_of(&self, group: u32, owner: RecordingId) -> Result<Vec<Hash>, Error> {
        let mut packs = vec![];
        self.visit(Key::span_of(group, OWNED_PACKS, &owner.0), |_, page| {
            packs.extend(page.as_chunks().0.iter().copied().map(Hash));
            Ok(())
        })?;
        Ok(packs)
    }

    /// Returns the pack that is indexed under `hint`, a prefix of the hash of one of its blocks.
    pub fn pack_for_hint(&self, group: u32, hint: Hint) -> Result<Option<Hash>, Error> {
        let name = self.raw(&Key::hint(group, hint).0)?;
        Ok(name.and_then(|name| Hash::from_slice(&name).ok()))
    }

    /// Returns the number of bytes that rows point at in each journal segment.
    pub fn live(&self) -> BTreeMap<u64, u64> {
        let live = &self.state().live;
        live.iter().filter(|(segment, _)| object_of(**segment).is_none()).map(|(at, n)| (*at, *n)).collect()
    }

    /// Returns the archive objects that the rows of packs and chunks point at.
    pub fn live_objects(&self) -> BTreeSet<u64> {
        let live = &self.state().live;
        live.iter().filter(|(_, bytes)| **bytes > 0).filter_map(|(segment, _)| object_of(*segment)).collect()
    }

    /// Recomputes the live bytes of each segment by scanning the rows.
    pub fn count_live(&self) -> Result<(), Error> {
        let mut live: BTreeMap<u64, u64> = BTreeMap::new();
        let last = self.with_rows(|rows| rows.hot.last(&[], &Key::span_of_group(NO_GROUP - 1).1))?;
        for group in 0..=last.map_or(0, |(key, _)| Key::group_of(&key)) {
            for kind in KINDS_WITH_LOCATIONS {
                self.visit_stored(Key::span_of(group, kind, &[]), |key, value| {
                    for at in locations(key, value)?.into_iter().filter(|at| !at.is_in_table()) {
                        *live.entry(at.segment).or_default() += u64::from(at.bytes);
                    }
                    Ok(())
                })?;
            }
        }
        self.state.write().live = live;
        Ok(())
    }

    /// Returns the amount of changes that are waiting to be written.
    pub fn pending_changes(&self) -> PendingChanges {
        let state = self.state();
        PendingChanges { rows: state.overlay.active.len(), bytes: state.bytes }
    }

    /// Sets the pending changes aside as an immutable (frozen) batch, and returns the batch for writing to
    /// disk. Returns `None` if the previous batch is still being written.
    pub fn freeze(&self) -> Option<Arc<Changes>> {
        let State { overlay, bytes, .. } = &mut *self.state.write();
        if overlay.frozen.is_some() {
            return None;
        }
        *bytes = 0;
        let frozen = Arc::new(std::mem::take(&mut overlay.active));
        overlay.frozen = Some(frozen.clone());
        Some(frozen)
    }

    /// Drops the batch that `freeze` returned from memory. Call this once the batch has been written to disk.
    pub fn thaw(&self) {
        self.state.write().overlay.frozen = None;
    }
}

/// Calls `visit` for each row of the pages that `read` returns, starting at the key `from`.
fn visit_pages(
    from: Vec<u8>,
    read: impl Fn(&[u8]) -> Result<Page, Error>,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut next = Some(from);
    while let Some(from) = next {
        let (rows, resume_at) = read(&from)?;
        rows.iter().try_for_each(|(key, value)| visit(key, value))?;
        next = resume_at;
    }
    Ok(())
}
