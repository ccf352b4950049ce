//! A complete, incremental copy of a store in a location of its own, in the archive's format.

pub mod destination;
mod packs;

use crate::backup_runs::{Runs, label_difference, lost_labels};
use crate::bucket::Bucket;
use crate::catalog::{Catalog, NOTE_ROWS};
use crate::deletion_log::DeletionLog;
use crate::entries::{self, ListedEntry, PAGE_RECORDINGS};
use crate::fence::Lock;
use crate::format::{Entry, PackPart, object_number, revision_of};
use crate::holds;
use crate::names::{DATA, DENSE};
use crate::objects::Objects;
use crate::settings::Archive;
use crate::source::Source;
use crate::sweep::{KeepDeleted, Options, Sweep, SweepReport, Target};
use crate::write::{build_entry, own_entry};
use anyhow::{Result, ensure};
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{DELETED_NOTES, was_resumed};
use heddle_proto::{Hash, RecordingId, v1};
use lru::LruCache;
use packs::Packs;
use parking_lot::Mutex;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::num::NonZeroUsize;

/// The number of packs whose locations a backup remembers. If it has forgotten a pack that a new recording shares, it
/// stores a second copy. Packs that many recordings share are the last to be forgotten.
const PACKS_MAX: NonZeroUsize = NonZeroUsize::new(1 << 19).expect("the capacity is not zero");

/// An open backup, to which several recordings can be added concurrently.
pub struct Backup<'a> {
    catalog: &'a Catalog,
    archive: &'a Archive,
    lock: Lock<'a>,
    runs: Runs,
    /// The copies that the backup had when it was opened, sorted by recording.
    copies: Vec<RecordingCopy>,
    packs: Packs,
    /// The damage of each recording that has not been repaired: the first fault of its entry or log, and of each
    /// object with its packs.
    damage: Mutex<HashMap<RecordingId, Vec<String>>>,
}

/// The backup's copy of a recording.
struct RecordingCopy {
    /// The newest entry, which may be damaged.
    listed: ListedEntry,
    /// The entry's fields, unless it is damaged.
    summary: Option<Summary>,
}

#[derive(Clone, Copy)]
struct Summary {
    revision: Hash,
    archived_unix_ms: u64,
    is_held: bool,
    has_intact_log: bool,
    /// Whether this cluster wrote the entry, and the deletion log does not list it.
    is_ours: bool,
}

/// Checks the data that entries refer to.
struct Checker<'a> {
    bucket: &'a Bucket,
    lengths: HashMap<u64, u64>,
    /// The reader of the data, if it is verified.
    reader: Option<Objects>,
    damaged_packs: HashMap<PackPart, String>,
}

/// The result of backing up one recording.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupResult {
    /// The number of bytes of data that were written.
    pub bytes: u64,
    /// Whether the backup's copy was damaged and has been replaced.
    pub is_repaired: bool,
}

impl<'a> Backup<'a> {
    /// Opens the backup: reads its entries, and checks that their objects exist and are long enough. With
    /// `verifies`, also reads the data.
    pub async fn open(catalog: &'a Catalog, archive: &'a Archive, verifies: bool) -> Result<Backup<'a>> {
        let bucket = &archive.bucket;
        catalog.ensure_recordings_checked().await?;
        let lock = Lock::take(archive).await?;
        let newest = entries::list_newest(bucket).await?;
        let log = DeletionLog::read(bucket).await?;
        let runs = Runs::start(catalog).await?;
        let mut checker = Checker::new(bucket, verifies).await?;
        let mut packs = LruCache::unbounded();
        packs.resize(PACKS_MAX);
        let mut copies = Vec::with_capacity(newest.len());
        let mut damage = HashMap::new();
        for page in newest.chunks(PAGE_RECORDINGS) {
            let mut read = vec![];
            entries::read(bucket, page.iter().map(ListedEntry::name), |name, entry| match entry {
                Ok(entry) => read.push((name, entry)),
                Err(error) => drop(damage.insert(name.recording, vec![error])),
            })
            .await?;
            // In the order in which the entries were written, verification rarely has to read an object twice.
            read.sort_by_key(|(_, entry)| entry.archived_unix_ms);
            let mut summaries = HashMap::new();
            for (name, entry) in read {
                let log_fault = checker.check_log(&entry).await?;
                let summary = Summary {
                    revision: entry.revision,
                    archived_unix_ms: entry.archived_unix_ms,
                    is_held: entry.hold().is_some(),
                    has_intact_log: log_fault.is_none(),
                    is_ours: name.owner == archive.settings.owner
                        && !log.has_entry(&name, entry.archived_unix_ms),
                };
                summaries.insert(name.recording, summary);
                let faults = Vec::from_iter(
                    log_fault.into_iter().chain(checker.check_packs(&entry, &mut packs).await?),
                );
                damage.extend((!faults.is_empty()).then_some((name.recording, faults)));
            }
            copies.extend(page.iter().map(|listed| RecordingCopy {
                listed: *listed,
                summary: summaries.remove(&listed.recording),
            }));
        }
        Ok(Backup {
            catalog,
            archive,
            lock,
            runs,
            copies,
            packs: Packs::new(packs),
            damage: Mutex::new(damage),
        })
    }

    fn copy(&self, id: RecordingId) -> Option<&RecordingCopy> {
        self.copies.binary_search_by_key(&id, |copy| copy.listed.recording).ok().map(|at| &self.copies[at])
    }

    /// Returns whether the backup has an intact copy that matches this row.
    pub fn has(&self, row: &v1::RecordingRow) -> bool {
        let id =
            RecordingId::from_slice(&row.recording).ok().filter(|id| !self.damage.lock().contains_key(id));
        id.and_then(|id| self.copy(id)?.summary).is_some_and(|summary| summary.revision == revision_of(row))
    }

    /// Returns the recordings among these rows for which [`Backup::add`] is certain to do nothing.
    pub async fn unchanged(&self, rows: &[v1::RecordingRow]) -> Result<HashSet<RecordingId>> {
        let mut unchanged = HashSet::new();
        for row in rows.iter().filter(|row| self.has(row)) {
            let id = RecordingId::from_slice(&row.recording)?;
            let is_plain =
                |copy: Summary| copy.is_ours && !copy.is_held && self.runs.knows(id, copy.archived_unix_ms);
            unchanged.extend(self.copy(id).and_then(|copy| copy.summary).is_some_and(is_plain).then_some(id));
        }
        let prefix = format!("{NOTE_ROWS}{DELETED_NOTES}");
        let deletions = Vec::from_iter(unchanged.iter().map(|id| format!("{prefix}{id}")));
        for deletion in self.catalog.store.meta_get(&deletions).await? {
            unchanged.remove(&deletion.key[prefix.len()..].parse()?);
        }
        Ok(unchanged)
    }

    /// Backs up a recording that has ended, at most once. All its blocks must be in packs. After an error the previous copy remains.
    pub async fn add(&self, row: &v1::RecordingRow) -> Result<BackupResult> {
        let store = &self.catalog.store;
        let id = RecordingId::from_slice(&row.recording)?;
        let mut is_current = self.has(row);
        let mut previous = None;
        if let Some(RecordingCopy { listed, summary: Some(summary) }) = self.copy(id) {
            previous = Some((entries::read_one(&self.archive.bucket, &listed.name()).await?, *summary));
        }
        if let Some((entry, Summary { is_ours, .. })) = &previous {
            ensure!(
                !entry.exceeds(row),
                "the cluster has only part of it, but the backup has the complete recording; run `heddle restore {} \
                 -l id={id} --include-deleted`",
                self.archive.settings.url
            );
            // If another cluster wrote the entry before this cluster took over the backup, write the entry
            // again. A cluster deletes only the entries that it wrote, so this cluster could otherwise never
            // delete the recording from the backup.
            is_current &= *is_ours;
            // If the recording was deleted and then restored, write an entry that is newer than the record of
            // the deletion. Otherwise a sweep would delete the backup's copy. Likewise, write a new entry if
            // the recording's legal hold was removed and then set again.
            if is_current && let Some(deletion) = self.catalog.deletion(id).await? {
                is_current = deletion.at_unix_ms < entry.archived_unix_ms;
            }
            if is_current && entry.hold().is_some() {
                is_current = self.catalog.hold_released_unix_ms(id).await? < entry.archived_unix_ms;
            }
            holds::reinstate(self.catalog, row, entry).await?;
            // Write an entry again if a rollback made the cluster forget it. Otherwise a later change of the labels
            // would look like a loss.
            if *is_ours && !self.runs.knows(id, entry.archived_unix_ms) {
                is_current = false;
                holds::undelete_if_lost(self.catalog, row, entry).await?;
                if self.catalog.is_for_policy
                    && let Some(difference) = label_difference(entry, row)
                {
                    return Err(lost_labels(&self.archive.settings.url, &difference));
                }
            }
        }
        if is_current {
            return Ok(BackupResult::default());
        }
        let read_unix_ms = unix_ms();
        let listed = row;
        let row = &store.get(id).await?;
        ensure!(!was_resumed(listed, row), "its recorder has resumed it");
        let source = Source { store, id, copies: &[] };
        let bucket = &self.archive.bucket;
        let (parts, mut bytes) = self.packs.find_or_copy(&source, bucket).await?;
        let log = match previous.filter(|(entry, summary)| summary.has_intact_log && entry.has_log_of(row)) {
            Some((entry, _)) => entry.log,
            None => {
                bytes += row.bytes_stored;
                source.copy_log(bucket, row).await?
            }
        };
        let entry = build_entry(row, read_unix_ms, parts, log)?;
        self.runs.extend(self.catalog, read_unix_ms).await;
        let generation = self.copy(id).map_or(0, |copy| copy.listed.generation) + 1;
        self.lock.ensure_held().await?;
        bucket.create_sealed(&own_entry(self.archive, id, generation).into(), &entry.encode()).await?;
        let faults = self.damage.lock().remove(&id).unwrap_or_default();
        for fault in &faults {
            tracing::warn!(recording = %id, "repaired damage in the backup {}: {fault}", self.archive.settings.url);
        }
        Ok(BackupResult { bytes, is_repaired: !faults.is_empty() })
    }

    /// Fails if the location cannot be reached, or if another cluster or process has taken it over.
    pub async fn ensure_usable(&self) -> Result<()> {
        self.lock.ensure_held().await
    }

    /// Describes the damage of a recording's copy, if it is damaged and has not been repaired.
    pub fn damage(&self, id: RecordingId) -> Option<String> {
        self.damage.lock().get(&id)?.first().cloned()
    }

    /// Deletes replaced entries, the deleted recordings that are no longer kept, and their data.
    pub async fn sweep(&self, options: Options, deleted: &KeepDeleted) -> Result<SweepReport> {
        let sweep =
            Sweep { catalog: self.catalog, archive: self.archive, target: Target::Backup(deleted), options };
        sweep.run(Some(&self.lock)).await
    }
}

impl Checker<'_> {
    async fn new(bucket: &Bucket, verifies: bool) -> Result<Checker<'_>> {
        let plain = bucket.scan(DATA, |object| Some((object.name.object()?, object.bytes))).await?;
        let mut lengths = HashMap::from_iter(plain.objects);
        // Give compacted objects an unlimited length, so that they pass the length check. The offsets in
        // entries refer to the uncompacted form, so they cannot be compared with the compacted length.
        lengths.extend(bucket.scan(DENSE, |object| Some((object.name.object()?, u64::MAX))).await?.objects);
        let reader = verifies.then(|| Objects::new(bucket.clone()));
        Ok(Checker { bucket, lengths, reader, damaged_packs: HashMap::new() })
    }

    fn check_length(&self, object: &str, from: u32, bytes: u32) -> Option<String> {
        let length = object_number(object).and_then(|object| self.lengths.get(&object));
        let is_there = length.is_some_and(|length| u64::from(from) + u64::from(bytes) <= *length);
        (!is_there).then(|| format!("object {object} is missing or truncated"))
    }

    /// Returns the first fault of an entry's log.
    async fn check_log(&self, entry: &Entry) -> Result<Option<String>> {
        let fault = entry.log.iter().find_map(|part| self.check_length(&part.object, part.from, part.bytes));
        if let (None, Some(reader)) = (&fault, &self.reader)
            && let Err(error) = reader.check_log(entry).await
        {
            return self.bucket.damage(error).await.map(Some);
        }
        Ok(fault)
    }

    /// Returns the first fault of each object with an entry's packs, and adds the other packs to `intact`.
    async fn check_packs(
        &mut self,
        entry: &Entry,
        intact: &mut LruCache<Hash, PackPart>,
    ) -> Result<Vec<String>> {
        let mut faults = BTreeMap::new();
        for part in entry.packs_in_stored_order() {
            if intact.get(&part.pack) == Some(part) {
                continue;
            }
            let mut fault = self.damaged_packs.get(part).cloned();
            fault = fault.or_else(|| self.check_length(&part.object, part.from, part.bytes));
            if let (None, Some(reader)) = (&fault, &self.reader)
                && let Err(error) = reader.pack(part).await
            {
                fault = Some(self.bucket.damage(error).await?);
            }
            match fault {
                None => drop(intact.put(part.pack, part.clone())),
                Some(fault) => {
                    self.damaged_packs.insert(part.clone(), fault.clone());
                    faults.entry(&part.object).or_insert(fault);
                }
            }
        }
        Ok(faults.into_values().collect())
    }
}
