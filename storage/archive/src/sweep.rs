//! Garbage collection for archives and backups.
//!
//! A sweep deletes an entry if its recording has a recorded deletion, or if a verified newer entry replaces it
//! (`retire`). It deletes the objects of such entries once nothing else needs them, and objects that only repeat data
//! stored elsewhere (`duplicates`). Everything else is reported and kept. In particular, a recording is never
//! considered deleted just because the store has no row for it: the cluster may have been restored from an older copy.

mod duplicates;
mod report;
mod retire;

use crate::bases::{all_bases, layouts};
use crate::bucket::ListedObject;
use crate::catalog::Catalog;
use crate::delete::{self, Evidence};
use crate::deletion_log::{DeletionLog, Record};
use crate::entries::ListedEntry;
use crate::fence::Lock;
use crate::names::{DATA, DENSE, Name, RECORDINGS};
use crate::settings::Archive;
use crate::{Warn, quota};
use anyhow::Result;
use heddle_proto::RecordingId;
use retire::Entries;
pub use retire::is_deleted;
use std::collections::{HashMap, HashSet};
use std::time::Duration;

/// The minimum age at which an unreferenced object is deleted. A newer object may belong to a running upload.
pub const GRACE_PERIOD: Duration = Duration::from_secs(3600);
/// The advice for damage that a sweep finds in the cluster's archive.
pub const REPAIR_ADVICE: &str = "run `heddle archive verify -l name`, or delete the damaged recordings";

/// The options of a sweep.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Objects newer than this are kept, because they may belong to a running upload.
    pub grace_period: Duration,
    /// Whether to also delete this cluster's unreferenced recordings and objects. Recordings under legal hold
    /// are always kept.
    pub removes_unreferenced: bool,
    /// Whether to only report the objects that would be deleted.
    pub is_dry_run: bool,
}

/// How long a backup keeps the recordings that the cluster has deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeepDeleted {
    /// The time from the first backup after the deletion.
    pub period: Duration,
    /// The names or ids of the deleted recordings that are removed at once.
    pub erased: Vec<String>,
}

impl Default for KeepDeleted {
    fn default() -> KeepDeleted {
        KeepDeleted { period: Duration::from_secs(heddle_proto::trash::GRACE_SECONDS), erased: vec![] }
    }
}

/// Whether the sweep runs on the archive or on a backup. The store's rows can refer to objects in the
/// archive, but never to objects in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Target<'a> {
    Archive,
    Backup(&'a KeepDeleted),
}

/// The report of a sweep: the objects that it deleted or would delete, and those that it kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SweepReport {
    /// The number of deleted entries.
    pub entries: u64,
    /// The number of deleted data objects.
    pub objects: u64,
    /// The total size of the deleted entries and data objects, in bytes.
    pub bytes: u64,
    /// The deleted recordings that a backup still keeps.
    pub kept_deleted: Vec<RecordingId>,
    /// The items of [`KeepDeleted::erased`] that named a deleted recording.
    pub erased: Vec<String>,
    /// Recordings that the cluster does not have, and whose deletion it has no record of.
    pub unreferenced_recordings: Vec<Unreferenced>,
    /// Objects that nothing refers to, and that are not known to be unnecessary.
    pub unreferenced_objects: Vec<ListedObject>,
    /// The names of objects in Heddle's folders that are not Heddle's.
    pub foreign: Vec<String>,
    /// The first error, if the bucket refused to delete.
    pub refusal: Option<String>,
    /// Damage that kept the sweep from deleting everything that it otherwise would have.
    pub damage: Vec<String>,
}

/// A recording that is in the archive or backup, but not in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unreferenced {
    /// The recording's id.
    pub id: RecordingId,
    /// The recording's name, or an empty string if its entry is damaged.
    pub name: String,
    /// Whether it is under legal hold.
    pub is_held: bool,
}

/// Sweeps a cluster's archive.
pub async fn sweep(catalog: &Catalog, archive: &Archive, options: Options) -> Result<SweepReport> {
    if let Some(recovery) = catalog.recovery().await?.filter(|_| !options.is_dry_run) {
        anyhow::bail!(recovery.explain("sweeps"));
    }
    let lock = match options.is_dry_run {
        true => archive.check_ours().await.map(|_| None)?,
        false => Some(Lock::take(archive).await?),
    };
    Sweep { catalog, archive, target: Target::Archive, options }.run(lock.as_ref()).await
}

/// Sweeps a cluster's archive, stores its new size in the cluster, and warns about the items that were kept.
pub async fn sweep_and_measure(
    catalog: &Catalog,
    archive: &Archive,
    options: Options,
    warn: Warn,
) -> Result<SweepReport> {
    let swept = sweep(catalog, archive, options).await?;
    if !options.is_dry_run {
        quota::measure(catalog, archive).await?;
    }
    swept.warn_about_kept(&format!("heddle archive take-over {}", archive.settings.url), REPAIR_ADVICE, warn);
    Ok(swept)
}

/// A data object in a listing, in a smaller form than a [`ListedObject`].
struct DataObject {
    number: u64,
    bytes: u64,
    age_ms: u64,
    is_compacted: bool,
}

impl DataObject {
    fn new(listed: ListedObject) -> Option<DataObject> {
        let is_compacted = matches!(listed.name, Name::Compacted(_));
        let age_ms = listed.age.as_millis() as u64;
        Some(DataObject { number: listed.name.object()?, bytes: listed.bytes, age_ms, is_compacted })
    }

    fn listed(&self) -> ListedObject {
        let name = if self.is_compacted { Name::Compacted(self.number) } else { Name::Data(self.number) };
        ListedObject { name, bytes: self.bytes, age: Duration::from_millis(self.age_ms) }
    }
}

pub(crate) struct Sweep<'a> {
    pub catalog: &'a Catalog,
    pub archive: &'a Archive,
    pub target: Target<'a>,
    pub options: Options,
}

impl Sweep<'_> {
    /// Runs the sweep. Without a lock, this is a dry run.
    pub(crate) async fn run(&self, lock: Option<&Lock<'_>>) -> Result<SweepReport> {
        let bucket = &self.archive.bucket;
        let mut swept = SweepReport::default();
        // List the objects first, then the entries, then the store's rows. In this order, a recording that is
        // archived during the sweep can make the sweep keep more objects, but cannot make it delete a needed
        // object.
        let mut objects = vec![];
        let mut temporary = vec![];
        for folder in [DATA, DENSE] {
            let mut listing = bucket.scan(folder, DataObject::new).await?;
            objects.append(&mut listing.objects);
            temporary.extend(listing.temporary);
            swept.foreign.extend(listing.foreign);
        }
        objects.sort_unstable_by_key(|object| object.number);
        let listing = bucket.scan(RECORDINGS, ListedEntry::new).await?;
        temporary.extend(listing.temporary);
        swept.foreign.extend(listing.foreign);
        let mut log = DeletionLog::read(bucket).await?;
        let is_present = |number: u64| objects.binary_search_by_key(&number, |object| object.number).is_ok();
        let entries = self.sort_entries(listing.objects, &is_present, &log, &mut swept).await?;

        let record = new_record(&entries, &log);
        let records = log.records.iter().map(|(_, record)| record).chain([&record]);
        let released = records.flat_map(Record::object_numbers).collect();
        let unlisted = objects.iter().filter(|object| !entries.kept_objects.contains(&object.number));
        let candidates = Vec::from_iter(unlisted.map(DataObject::listed).chain(temporary));
        let unneeded = self.unneeded_objects(&objects, &candidates, &entries, &released, &mut swept).await?;

        let retired = entries.retired.iter().map(|(entry, evidence)| (entry.name.clone().into(), *evidence));
        let retired: Vec<(Name, Evidence)> = retired.collect();
        let deleted = match lock {
            None => retired.iter().chain(&unneeded).map(|(name, _)| name.clone()).collect(),
            Some(lock) => {
                lock.ensure_held().await?;
                log.append(bucket, record).await?;
                let deleted = self.delete(lock, &entries, &retired, unneeded, &mut swept).await?;
                delete::data(lock, None, &finished_records(&log, &entries, &candidates, &deleted)).await?;
                deleted
            }
        };
        for (entry, _) in
            entries.retired.iter().filter(|(entry, _)| deleted.contains(&entry.name.clone().into()))
        {
            swept.entries += 1;
            swept.bytes += u64::from(entry.bytes);
        }
        for object in candidates.iter().filter(|object| deleted.contains(&object.name)) {
            swept.objects += 1;
            swept.bytes += object.bytes;
        }
        Ok(swept)
    }

    /// Chooses the objects to delete among `candidates`, which no kept entry refers to. `released` are the objects of deleted and replaced entries.
    async fn unneeded_objects(
        &self,
        objects: &[DataObject],
        candidates: &[ListedObject],
        entries: &Entries,
        released: &HashSet<u64>,
        swept: &mut SweepReport,
    ) -> Result<Vec<(Name, Evidence)>> {
        if let Some(damage) = &entries.first_damage {
            swept.damage.push(format!(
                "{damage}; no data is deleted, because this entry may refer to any of it. If it cannot be \
                 repaired, pass --remove-unreferenced if its recording was deleted, or else remove the entry yourself"
            ));
            return Ok(vec![]);
        }
        if candidates.is_empty() {
            return Ok(vec![]);
        }
        let bucket = &self.archive.bucket;
        let numbers = |is_compacted: bool| {
            let with_form = objects.iter().filter(|object| object.is_compacted == is_compacted);
            HashSet::<u64>::from_iter(with_form.map(|object| object.number))
        };
        let plain = numbers(false);
        let compacted = numbers(true);
        let mut needed = entries.kept_objects.clone();
        if self.target == Target::Archive {
            let numbers = Vec::from_iter(candidates.iter().filter_map(|object| object.name.object()));
            needed.extend(self.catalog.store.named_objects(&numbers).await?);
        }
        let known = layouts(bucket, &compacted, &needed).await?;
        let is_unknown =
            |object: &&u64| !plain.contains(object) && known.get(object).is_none_or(Option::is_none);
        let with_unknown_bases = needed.iter().filter(is_unknown).min().copied();
        needed.extend(all_bases(&known));

        let is_unused =
            |object: &&ListedObject| object.name.object().is_none_or(|number| !needed.contains(&number));
        let is_released =
            |object: &&ListedObject| object.name.object().is_some_and(|number| released.contains(&number));
        // Only a backup erases, and its lock excludes a running upload.
        let is_old = |object: &&ListedObject| {
            object.age >= self.options.grace_period || !swept.erased.is_empty() && is_released(object)
        };
        let (old, new): (Vec<&ListedObject>, _) = candidates.iter().filter(is_unused).partition(is_old);
        let (released, orphans): (Vec<&ListedObject>, _) = old.into_iter().partition(is_released);
        let mut unneeded: HashMap<Name, Evidence> =
            released.iter().map(|object| (object.name.clone(), Evidence::RecordedDeletion)).collect();
        let duplicates = self.duplicates(&orphans, entries).await?;
        for orphan in orphans {
            if duplicates.contains(&orphan.name) {
                unneeded.insert(orphan.name.clone(), Evidence::VerifiedReplacement);
            } else if self.options.removes_unreferenced && self.has_our_format(&orphan.name).await? {
                unneeded.insert(orphan.name.clone(), Evidence::OperatorRequest);
            } else {
                swept.unreferenced_objects.push(orphan.clone());
            }
        }

        // An object that is kept must stay readable, so also keep the objects that it is compressed against.
        // This applies even to an unreferenced object, because an operator may still recover a deleted entry
        // that refers to it.
        let staying = swept.unreferenced_objects.iter().chain(new).filter_map(|object| object.name.object());
        let bases: HashSet<u64> =
            all_bases(&layouts(bucket, &compacted, &staying.collect()).await?).collect();
        unneeded.retain(|name, _| name.object().is_none_or(|number| !bases.contains(&number)));
        if let Some(object) = with_unknown_bases
            && unneeded.keys().any(|name| matches!(name, Name::Compacted(_)))
        {
            unneeded.retain(|name, _| name.object().is_none_or(|number| !compacted.contains(&number)));
            swept.damage.push(format!(
                "object {object:016x} is missing or corrupt; no compacted data is deleted, because this object may be \
                 compressed against any other compacted object"
            ));
        }
        Ok(unneeded.into_iter().collect())
    }

    /// Deletes entries before objects, so that no entry outlives its data. Returns the deleted names.
    async fn delete(
        &self,
        lock: &Lock<'_>,
        entries: &Entries,
        retired: &[(Name, Evidence)],
        unneeded: Vec<(Name, Evidence)>,
        swept: &mut SweepReport,
    ) -> Result<HashSet<Name>> {
        let mut outcome = delete::data(lock, None, retired).await?;
        let stuck =
            entries.retired.iter().filter(|(entry, _)| !outcome.deleted.contains(&entry.name.clone().into()));
        let mut still_needed: HashSet<u64> = stuck.flat_map(|(entry, _)| entry.objects()).collect();
        let compacted = unneeded.iter().filter(|(name, _)| matches!(name, Name::Compacted(_)));
        let compacted = compacted.filter_map(|(name, _)| name.object()).collect();
        still_needed.extend(
            all_bases(&layouts(&self.archive.bucket, &compacted, &still_needed).await?).collect::<Vec<_>>(),
        );
        let is_free =
            |(name, _): &(Name, Evidence)| name.object().is_none_or(|object| !still_needed.contains(&object));
        let unneeded: Vec<(Name, Evidence)> = unneeded.into_iter().filter(is_free).collect();
        let store = (self.target == Target::Archive).then_some(&self.catalog.store);
        let objects = delete::data(lock, store, &unneeded).await?;
        outcome.deleted.extend(objects.deleted);
        swept.refusal = outcome.refusal.or(objects.refusal);
        Ok(outcome.deleted)
    }
}

/// Builds the deletion log record for the entries that this sweep deletes, omitting items that are already
/// logged.
fn new_record(entries: &Entries, log: &DeletionLog) -> Record {
    let logged: HashSet<u64> = log.records.iter().flat_map(|(_, record)| record.object_numbers()).collect();
    let mut record = Record::default();
    for (name, archived_unix_ms) in &entries.deleted {
        if !log.has_entry(name, *archived_unix_ms) {
            record.entries.insert(name.to_string(), *archived_unix_ms);
        }
    }
    for object in entries.retired.iter().flat_map(|(entry, _)| entry.objects()) {
        // Skip an object that a remaining entry refers to. The sweep that deletes that entry will log the
        // object.
        if !logged.contains(&object) && !entries.kept_objects.contains(&object) {
            record.add_object(object);
        }
    }
    record
}

/// Returns the records of the deletion log that are no longer needed. A record is no longer needed once each
/// entry and object that it lists has been deleted or is in use again.
fn finished_records(
    log: &DeletionLog,
    entries: &Entries,
    candidates: &[ListedObject],
    deleted: &HashSet<Name>,
) -> Vec<(Name, Evidence)> {
    let pending_entries = entries.deleted.keys().filter(|name| !deleted.contains(&(*name).clone().into()));
    let pending_entries: HashSet<String> = pending_entries.map(ToString::to_string).collect();
    let left = candidates.iter().filter(|object| !deleted.contains(&object.name));
    let pending_objects: HashSet<u64> = left.filter_map(|object| object.name.object()).collect();
    let is_finished = |record: &Record| {
        !record.entries.keys().any(|name| pending_entries.contains(name))
            && !record.object_numbers().any(|object| pending_objects.contains(&object))
    };
    let finished = log.records.iter().filter(|(_, record)| is_finished(record));
    finished.map(|(name, _)| (name.clone(), Evidence::RecordedDeletion)).collect()
}
