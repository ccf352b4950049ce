//! A complete, incremental copy of a store in a location of its own, in the archive's format.

pub mod destination;

use crate::backup_runs::{Runs, label_difference, lost_labels};
use crate::catalog::Catalog;
use crate::deletion_log::DeletionLog;
use crate::fence::Lock;
use crate::format::{Entry, PackPart, object_number, revision_of};
use crate::names::{DATA, DENSE};
use crate::objects::Objects;
use crate::settings::Archive;
use crate::source::Source;
use crate::sweep::{KeepDeleted, Options, Sweep, SweepReport, Target};
use crate::write::{build_entry, own_entry, to_pack_part};
use crate::{entries, holds};
use anyhow::{Result, ensure};
use heddle_link::clock::unix_ms;
use heddle_proto::archive::was_resumed;
use heddle_proto::{Hash, RecordingId, v1};
use std::collections::{HashMap, HashSet};

/// An open backup, which is updated one recording at a time.
pub struct Backup<'a> {
    catalog: &'a Catalog,
    archive: &'a Archive,
    lock: Lock<'a>,
    runs: Runs,
    /// The generation of each recording's newest entry, even if that entry is damaged.
    generations: HashMap<RecordingId, u64>,
    copies: HashMap<RecordingId, RecordingCopy>,
    /// The packs in the backup that passed the checks.
    packs: HashMap<Hash, PackPart>,
    /// The damage of each recording that has not been repaired: the first fault of its entry or log, and of each
    /// object with its packs.
    damage: HashMap<RecordingId, Vec<String>>,
}

/// The backup's copy of a recording.
struct RecordingCopy {
    entry: Entry,
    has_intact_log: bool,
    /// Whether this cluster wrote the entry, and the deletion log does not list it.
    is_ours: bool,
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
        let names = entries::newest(bucket).await?;
        let log = DeletionLog::read(bucket).await?;
        let generations = names.iter().map(|name| (name.recording, name.generation)).collect();
        let mut read = vec![];
        let mut damage = HashMap::new();
        entries::read(bucket, names, |name, entry| match entry {
            Ok(entry) => {
                let is_ours =
                    name.owner == archive.settings.owner && !log.has_entry(&name, entry.archived_unix_ms);
                read.push((entry, is_ours));
            }
            Err(error) => drop(damage.insert(name.recording, vec![error])),
        })
        .await?;
        // Sort the entries by the time at which they were written, so that verification rarely has to read an
        // object twice.
        read.sort_by_key(|(entry, _)| entry.archived_unix_ms);
        let copies = HashMap::new();
        let packs = HashMap::new();
        let runs = Runs::start(catalog).await?;
        let mut backup = Backup { catalog, archive, lock, runs, generations, copies, packs, damage };
        backup.check(read, verifies).await?;
        Ok(backup)
    }

    async fn check(&mut self, entries: Vec<(Entry, bool)>, verifies: bool) -> Result<()> {
        let bucket = &self.archive.bucket;
        let mut lengths = HashMap::new();
        lengths.extend(bucket.list(DATA).await?.iter().map(|object| (object.name.object(), object.bytes)));
        // Give compacted objects an unlimited length, so that they pass the length check. The offsets in
        // entries refer to the uncompacted form, so they cannot be compared with the compacted length.
        lengths.extend(bucket.list(DENSE).await?.iter().map(|object| (object.name.object(), u64::MAX)));
        let check_length = |object: &str, from: u32, bytes: u32| {
            let length = lengths.get(&object_number(object));
            let is_there = length.is_some_and(|length| u64::from(from) + u64::from(bytes) <= *length);
            is_there.then_some(()).ok_or_else(|| format!("object {object} is missing or truncated"))
        };
        let reader = Objects::new(bucket.clone());
        let mut checked = HashMap::new();
        for (entry, is_ours) in entries {
            let mut log =
                entry.log.iter().try_for_each(|part| check_length(&part.object, part.from, part.bytes));
            if verifies
                && log.is_ok()
                && let Err(error) = reader.check_log(&entry).await
            {
                log = Err(bucket.damage(error).await?);
            }
            let mut faults = Vec::from_iter(log.clone().err());
            let mut damaged_objects = HashSet::new();
            for part in entry.packs_in_stored_order() {
                if !checked.contains_key(part) {
                    let mut pack = check_length(&part.object, part.from, part.bytes);
                    if verifies
                        && pack.is_ok()
                        && let Err(error) = reader.pack(part).await
                    {
                        pack = Err(bucket.damage(error).await?);
                    }
                    self.packs.extend(pack.is_ok().then(|| (part.pack, part.clone())));
                    checked.insert(part.clone(), pack);
                }
                if let Err(fault) = checked[part].clone()
                    && damaged_objects.insert(part.object.clone())
                {
                    faults.push(fault);
                }
            }
            if !faults.is_empty() {
                self.damage.insert(entry.recording, faults);
            }
            self.copies
                .insert(entry.recording, RecordingCopy { entry, has_intact_log: log.is_ok(), is_ours });
        }
        Ok(())
    }

    /// Returns whether the backup has an intact copy that matches this row.
    pub fn has(&self, row: &v1::RecordingRow) -> bool {
        let id = RecordingId::from_slice(&row.recording).ok().filter(|id| !self.damage.contains_key(id));
        id.and_then(|id| self.copies.get(&id)).is_some_and(|copy| copy.entry.revision == revision_of(row))
    }

    /// Backs up a recording that has ended. All its blocks must be in packs. After an error the previous copy remains.
    pub async fn add(&mut self, row: &v1::RecordingRow) -> Result<BackupResult> {
        let store = &self.catalog.store;
        let id = RecordingId::from_slice(&row.recording)?;
        let mut is_current = self.has(row);
        if let Some(RecordingCopy { entry, is_ours, .. }) = self.copies.get(&id) {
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
            if *is_ours && !self.runs.knows(entry) {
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
        let mut bytes = 0;
        let mut parts = vec![];
        let mut missing = vec![];
        for pack in store.packs(id).await?.0 {
            match self.packs.get(&Hash::from_slice(&pack.pack)?) {
                Some(part) => parts.push(part.clone()),
                None => missing.push(pack),
            }
        }
        for written in source.copy_packs(bucket, missing).await? {
            bytes += u64::from(written.bytes);
            parts.push(to_pack_part(&written)?);
        }
        let log = match self.copies.get(&id).filter(|copy| copy.has_intact_log && copy.entry.has_log_of(row))
        {
            Some(copy) => copy.entry.log.clone(),
            None => {
                bytes += row.bytes_stored;
                source.copy_log(bucket, row).await?
            }
        };
        let entry = build_entry(row, read_unix_ms, parts, log)?;
        self.runs.extend(self.catalog, read_unix_ms).await;
        let generation = self.generations.entry(id).or_default();
        *generation += 1;
        self.lock.ensure_held().await?;
        bucket.create_sealed(&own_entry(self.archive, id, *generation).into(), &entry.encode()).await?;
        self.packs.extend(entry.packs.iter().map(|part| (part.pack, part.clone())));
        self.copies.insert(id, RecordingCopy { entry, has_intact_log: true, is_ours: true });
        let faults = self.damage.remove(&id).unwrap_or_default();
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
    pub fn damage(&self, id: RecordingId) -> Option<&str> {
        self.damage.get(&id)?.first().map(String::as_str)
    }

    /// Deletes replaced entries, the deleted recordings that are no longer kept, and their data.
    pub async fn sweep(&self, options: Options, deleted: &KeepDeleted) -> Result<SweepReport> {
        let sweep =
            Sweep { catalog: self.catalog, archive: self.archive, target: Target::Backup(deleted), options };
        sweep.run(Some(&self.lock)).await
    }
}
