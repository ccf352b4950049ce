//! The catalog: an index of the data in the journal, with an in-memory overlay of unwritten changes.
//!
//! The journal is the source of truth, so the catalog can be deleted and rebuilt at any time. Applying an
//! entry changes only the overlay. The changes of many entries are later written to disk in one batch,
//! together with their applied indexes, so that acknowledgements never wait for the catalog.

use crate::error::Error;
use crate::journal::{Location, object_of};
use crate::state::rows::{Row, Rows};
use crate::state::schema::{
    BlockRow, ChunkRow, GroupRow, Hint, KINDS_WITH_LOCATIONS, Key, MemberRow, NO_GROUP, OWNED_PACKS,
    RecordingRow, chunks_of, decode, encode, locations, relocated,
};
use heddle_proto::{Hash, RecordingId, SnapshotPlace};
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::Notify;

/// The number of rows that a scan reads from disk at a time.
const SCAN_ROWS: usize = 512;

/// Changed rows by key. A value of `None` means that the row was removed.
pub type Changes = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

#[derive(Debug, Default)]
struct Overlay {
    active: Changes,
    /// The changes that are currently being written to disk.
    frozen: Option<Arc<Changes>>,
    /// The approximate size of `active`, in bytes.
    bytes: usize,
    /// The number of bytes that rows point at, by segment.
    live: BTreeMap<u64, u64>,
    /// The shard and id of each recording whose row changed since `take_changed_recordings` was last called.
    recordings: BTreeSet<(u32, RecordingId)>,
}

impl Overlay {
    fn get(&self, key: &[u8]) -> Option<&Option<Vec<u8>>> {
        self.active.get(key).or_else(|| self.frozen.as_ref().and_then(|frozen| frozen.get(key)))
    }

    fn put(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.bytes += key.len() + value.as_ref().map_or(0, Vec::len);
        if Key::is_recording(&key) {
            self.recordings.insert((Key::group_of(&key), Key::id_of(&key)));
        }
        self.active.insert(key, value);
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
/// - A read sees the newest value of a row: an active change hides a frozen one, which hides the stored row.
/// - A [`Txn`] excludes all readers, so one `get`, `raw` or `range` sees all of its changes or none. A longer read
///   can span transactions. A transaction cannot be rolled back.
/// - At most one batch is frozen. The maintenance job calls [`Catalog::thaw`] only after it has stored the batch.
/// - A group's [`GroupRow`] holds the index of the last entry whose changes the rows include. The group writes
///   both in one transaction, so they are in the same batch. If applying fails, the replica stops before its
///   changes are frozen.
/// - After [`Catalog::count_live`], a segment's live bytes are the bytes that rows point at. Code that changes a
///   location in a row upholds this with [`Txn::retain`] and [`Txn::release`].
#[derive(Clone, Debug)]
pub struct Catalog {
    rows: Arc<dyn Rows>,
    overlay: Arc<RwLock<Overlay>>,
    changed: Arc<Notify>,
}

impl Catalog {
    /// Creates a catalog on top of a key-value store.
    pub fn new(rows: Arc<dyn Rows>) -> Catalog {
        Catalog { rows, overlay: Arc::default(), changed: Arc::default() }
    }

    /// Returns the underlying key-value store, which lacks the changes in the overlay.
    pub fn rows(&self) -> &Arc<dyn Rows> {
        &self.rows
    }

    fn read(&self) -> RwLockReadGuard<'_, Overlay> {
        self.overlay.read()
    }

    /// Starts a transaction. Readers are blocked until the transaction is dropped.
    pub fn begin(&self) -> Txn<'_> {
        Txn { rows: &self.rows, overlay: self.overlay.write() }
    }

    /// Returns the decoded value of a row.
    pub fn get<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>, Error> {
        let value = get_in(&*self.rows, &self.read(), &key.0)?;
        let row = value.map(|value| decode(&key.0, &value)).transpose();
        row.inspect_err(|error| self.rows.record_fault(error))
    }

    /// Returns the encoded value of a row.
    pub fn raw(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        get_in(&*self.rows, &self.read(), key)
    }

    /// Returns the notification that is signalled after entries have been applied.
    pub fn changed(&self) -> &Notify {
        &self.changed
    }

    /// Returns about `limit` rows with keys in `from..=to`, and the key to continue at if more may follow.
    pub fn range(&self, from: &[u8], to: &[u8], limit: usize) -> Result<(Vec<Row>, Option<Vec<u8>>), Error> {
        range_in(&*self.rows, &self.read(), from, to, limit)
    }

    /// Calls `visit` for every row in an inclusive key range. The scan can observe concurrent changes.
    pub fn visit(
        &self,
        (from, to): (Vec<u8>, Vec<u8>),
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let mut next = Some(from);
        while let Some(from) = next {
            let (rows, resume_at) = self.range(&from, &to, SCAN_ROWS)?;
            for (key, value) in &rows {
                visit(key, value)?;
            }
            next = resume_at;
        }
        Ok(())
    }

    /// Calls `visit` for the rows of the given kinds in all groups, without reading rows of other kinds.
    pub fn visit_kinds(
        &self,
        kinds: &[u8],
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let last = last_in(&*self.rows, &self.read(), &[], &Key::span_of_group(NO_GROUP - 1).1)?;
        for group in 0..=last.map_or(0, |(key, _)| Key::group_of(&key)) {
            kinds.iter().try_for_each(|kind| self.visit(Key::span_of(group, *kind, &[]), &mut visit))?;
        }
        Ok(())
    }

    /// Returns a group's applied index and membership.
    pub fn group(&self, group: u32) -> Result<GroupRow, Error> {
        Ok(self.get(&Key::group(group))?.unwrap_or_default())
    }

    /// Returns all recordings of a group.
    pub fn recordings(&self, group: u32) -> Result<Vec<(RecordingId, RecordingRow)>, Error> {
        let mut rows = vec![];
        self.visit(Key::span_of(group, b'r', &[]), |key, value| {
            rows.push((Key::id_of(key), decode(key, value)?));
            Ok(())
        })?;
        Ok(rows)
    }

    /// Returns the shard and id of each recording whose row has changed since the last call.
    pub fn take_changed_recordings(&self) -> BTreeSet<(u32, RecordingId)> {
        std::mem::take(&mut self.begin().overlay.recordings)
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
        let page = last_in(&*self.rows, &self.read(), &first, &Key::page(group, b'c', id, event).0)?;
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
        Ok(get_in(&*self.rows, &self.read(), &Key::hints_of(group, hash).0)?.is_some())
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
        let live = &self.read().live;
        live.iter().filter(|(segment, _)| object_of(**segment).is_none()).map(|(at, n)| (*at, *n)).collect()
    }

    /// Returns the archive objects that rows point at.
    pub fn live_objects(&self) -> BTreeSet<u64> {
        let live = &self.read().live;
        live.iter().filter(|(_, bytes)| **bytes > 0).filter_map(|(segment, _)| object_of(*segment)).collect()
    }

    /// Recomputes the live bytes of each segment by scanning the rows.
    pub fn count_live(&self) -> Result<(), Error> {
        let mut live: BTreeMap<u64, u64> = BTreeMap::new();
        self.visit_kinds(&KINDS_WITH_LOCATIONS, |key, value| {
            for at in locations(key, value)? {
                *live.entry(at.segment).or_default() += u64::from(at.bytes);
            }
            Ok(())
        })?;
        self.begin().overlay.live = live;
        Ok(())
    }

    /// Returns the amount of changes that are waiting to be written.
    pub fn pending_changes(&self) -> PendingChanges {
        let overlay = self.read();
        PendingChanges { rows: overlay.active.len(), bytes: overlay.bytes }
    }

    /// Sets the pending changes aside as an immutable (frozen) batch, and returns the batch for writing to
    /// disk. Returns `None` if the previous batch is still being written.
    pub fn freeze(&self) -> Option<Arc<Changes>> {
        let mut overlay = self.overlay.write();
        if overlay.frozen.is_some() {
            return None;
        }
        overlay.bytes = 0;
        let frozen = Arc::new(std::mem::take(&mut overlay.active));
        overlay.frozen = Some(frozen.clone());
        Some(frozen)
    }

    /// Drops the batch that `freeze` returned from memory. Call this once the batch has been written to disk.
    pub fn thaw(&self) {
        self.overlay.write().frozen = None;
    }
}

fn get_in(rows: &dyn Rows, overlay: &Overlay, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
    match overlay.get(key) {
        Some(value) => Ok(value.clone()),
        None => rows.get(key),
    }
}

fn range_in(
    rows: &dyn Rows,
    overlay: &Overlay,
    from: &[u8],
    to: &[u8],
    limit: usize,
) -> Result<(Vec<Row>, Option<Vec<u8>>), Error> {
    let stored = rows.range(from, to, limit)?;
    let is_truncated = stored.len() == limit;
    let end = if is_truncated { stored.last().map_or(to, |(key, _)| &key[..]).to_vec() } else { to.to_vec() };
    let mut merged: Changes = stored.into_iter().map(|(key, value)| (key, Some(value))).collect();
    let layers = overlay.frozen.iter().map(|frozen| &**frozen).chain([&overlay.active]);
    for layer in layers {
        let changed = layer.range(from.to_vec()..=end.clone());
        merged.extend(changed.map(|(key, value)| (key.clone(), value.clone())));
    }
    let next = is_truncated.then(|| [&end[..], &[0]].concat());
    Ok((merged.into_iter().filter_map(|(key, value)| Some((key, value?))).collect(), next))
}

fn last_in(rows: &dyn Rows, overlay: &Overlay, from: &[u8], to: &[u8]) -> Result<Option<Row>, Error> {
    let mut to = to.to_vec();
    loop {
        let mut newest: Option<Row> = rows.last(from, &to)?;
        let mut is_removed = false;
        let layers = overlay.frozen.iter().map(|frozen| &**frozen).chain([&overlay.active]);
        for layer in layers {
            if let Some((key, value)) = layer.range(from.to_vec()..=to.clone()).next_back()
                && newest.as_ref().is_none_or(|(found, _)| key >= found)
            {
                is_removed = value.is_none();
                newest = Some((key.clone(), value.clone().unwrap_or_default()));
            }
        }
        match newest {
            Some((key, _)) if is_removed => {
                // This row was removed, so continue the search from the preceding key.
                to = key;
                match to.pop() {
                    Some(0) | None => {}
                    Some(byte) => {
                        to.push(byte - 1);
                        to.extend_from_slice(&[0xff; 8]);
                    }
                }
                if to[..] < *from {
                    return Ok(None);
                }
            }
            found => return Ok(found),
        }
    }
}

/// A transaction on the catalog. Its changes become visible together when it is dropped.
pub struct Txn<'a> {
    rows: &'a Arc<dyn Rows>,
    overlay: RwLockWriteGuard<'a, Overlay>,
}

impl Txn<'_> {
    /// Returns the encoded value of a row.
    pub fn get_raw(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        get_in(&**self.rows, &self.overlay, key)
    }

    /// Returns the decoded value of a row.
    pub fn get<T: DeserializeOwned>(&self, key: &Key) -> Result<Option<T>, Error> {
        self.get_raw(&key.0)?.map(|value| decode(&key.0, &value)).transpose()
    }

    /// Returns whether a row exists.
    pub fn has(&self, key: &Key) -> Result<bool, Error> {
        Ok(self.get_raw(&key.0)?.is_some())
    }

    /// Encodes `value` and inserts or replaces the row.
    pub fn put<T: Serialize>(&mut self, key: &Key, value: &T) {
        self.put_raw(key.0.clone(), encode(value));
    }

    /// Inserts or replaces a row whose value is already encoded.
    pub fn put_raw(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.overlay.put(key, Some(value));
    }

    /// Removes a row.
    pub fn remove(&mut self, key: Vec<u8>) {
        self.overlay.put(key, None);
    }

    /// Lets `append` add bytes to a row's value. Creates the row if it does not exist.
    pub fn extend(&mut self, key: &Key, append: impl FnOnce(&mut Vec<u8>)) -> Result<(), Error> {
        if !matches!(self.overlay.active.get(&key.0), Some(Some(_))) {
            let value = self.get_raw(&key.0)?.unwrap_or_default();
            self.put_raw(key.0.clone(), value);
        }
        if let Some(Some(value)) = self.overlay.active.get_mut(&key.0) {
            let before = value.len();
            append(value);
            let grown = value.len() - before;
            self.overlay.bytes += grown;
        }
        Ok(())
    }

    /// Calls `inspect` on a row's value and returns the result. This avoids copying a value in the overlay.
    pub fn inspect<T>(&self, key: &Key, inspect: impl FnOnce(&[u8]) -> T) -> Result<Option<T>, Error> {
        Ok(match self.overlay.get(&key.0) {
            Some(value) => value.as_deref().map(inspect),
            None => self.rows.get(&key.0)?.as_deref().map(inspect),
        })
    }

    /// Returns the first row in an inclusive key range.
    pub fn first(&self, (from, to): (Vec<u8>, Vec<u8>)) -> Result<Option<Row>, Error> {
        let mut next = Some(from);
        while let Some(from) = next {
            let (rows, resume_at) = range_in(&**self.rows, &self.overlay, &from, &to, 1)?;
            if let Some(first) = rows.into_iter().next() {
                return Ok(Some(first));
            }
            next = resume_at;
        }
        Ok(None)
    }

    /// Returns all rows in an inclusive key range.
    pub fn scan(&self, (from, to): (Vec<u8>, Vec<u8>)) -> Result<Vec<Row>, Error> {
        let mut found = vec![];
        let mut next = Some(from);
        while let Some(from) = next {
            let (rows, resume_at) = range_in(&**self.rows, &self.overlay, &from, &to, SCAN_ROWS)?;
            found.extend(rows);
            next = resume_at;
        }
        Ok(found)
    }

    /// Returns the last row with a key in `from..=to`.
    pub fn last(&self, from: &Key, to: &Key) -> Result<Option<Row>, Error> {
        last_in(&**self.rows, &self.overlay, &from.0, &to.0)
    }

    /// Counts the bytes at `at` as live, because a row now points at them.
    pub fn retain(&mut self, at: Location) {
        *self.overlay.live.entry(at.segment).or_default() += u64::from(at.bytes);
    }

    /// Stops counting the bytes at `at` as live, because a row no longer points at them.
    pub fn release(&mut self, at: Location) {
        if let Some(live) = self.overlay.live.get_mut(&at.segment) {
            *live = live.saturating_sub(u64::from(at.bytes));
        }
    }

    /// Removes a row and releases the bytes that it points at.
    pub fn drop_row(&mut self, key: Vec<u8>, value: &[u8]) -> Result<(), Error> {
        for at in locations(&key, value)? {
            self.release(at);
        }
        self.remove(key);
        Ok(())
    }

    /// Replaces all rows of a group with `rows`.
    pub fn replace_group(&mut self, group: u32, rows: Vec<Row>) -> Result<(), Error> {
        for (key, value) in self.scan(Key::span_of_group(group))? {
            self.drop_row(key, &value)?;
        }
        for (key, value) in rows {
            for at in locations(&key, &value)? {
                self.retain(at);
            }
            self.put_raw(key, value);
        }
        Ok(())
    }

    /// Updates a row's locations after their bytes were moved. `moved` maps an old (segment, offset) to the
    /// new location. A location is left unchanged if the row now points at different bytes.
    pub fn relocate(&mut self, key: &[u8], moved: &BTreeMap<(u64, u32), Location>) -> Result<(), Error> {
        let Some(value) = self.get_raw(key)? else { return Ok(()) };
        let mut changes = vec![];
        let value = relocated(key, &value, |at| match moved.get(&(at.segment, at.offset)) {
            Some(to) if to.bytes == at.bytes && to.crc == at.crc => {
                changes.push((at, *to));
                *to
            }
            _ => at,
        })?;
        if changes.is_empty() {
            return Ok(());
        }
        for (from, to) in changes {
            self.release(from);
            self.retain(to);
        }
        self.put_raw(key.to_vec(), value);
        Ok(())
    }
}
