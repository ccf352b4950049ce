//! Decides which entries a sweep deletes.
//!
//! The record of a recording's deletion does not allow deleting an entry in any of these cases:
//!
//! - Another cluster wrote the entry.
//! - The entry is newer than the record.
//! - The entry has a legal hold that no user has removed.
//! - The archived copy has a part of the recording that the store lacked when it deleted the recording.

use super::{Options, Sweep, SweepReport, Target, Unreferenced};
use crate::catalog::Catalog;
use crate::delete::Evidence;
use crate::deletion_log::DeletionLog;
use crate::entries::{self, ListedEntry, PAGE_RECORDINGS};
use crate::format::{Entry, ManifestSummary, object_number};
use crate::history::History;
use crate::names::EntryName;
use crate::objects::Objects;
use crate::settings::Archive;
use anyhow::Result;
use heddle_proto::archive::{Deletion, Extent};
use heddle_proto::manifest::HOLD;
use heddle_proto::{RecordingId, v1};
use heddle_store::wire::TrashScope;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// The fields of an entry that a sweep keeps in memory.
#[derive(Clone, Debug, Default)]
pub(super) struct Summary {
    name: String,
    archived_unix_ms: u64,
    is_held: bool,
    extent: Extent,
    objects: BTreeSet<u64>,
}

/// An entry in the bucket.
pub(super) struct Stored {
    pub name: EntryName,
    pub bytes: u32,
    /// Whether the entry is old enough to be deleted.
    is_eligible: bool,
    /// The summary, or a description of the entry's damage.
    pub summary: Result<Summary, String>,
}

/// All entries, divided into those to keep and those to delete.
#[derive(Default)]
pub(super) struct Entries {
    pub kept: Vec<ListedEntry>,
    /// The damage of the first kept entry that cannot be read.
    pub first_damage: Option<String>,
    /// The objects that kept entries refer to.
    pub kept_objects: HashSet<u64>,
    /// The entries to delete, the oldest of each recording first.
    pub retired: Vec<(Stored, Evidence)>,
    /// The last entry of each deleted recording, with its `archived_unix_ms`.
    pub deleted: HashMap<EntryName, u64>,
}

impl Summary {
    fn from_entry(entry: &Entry) -> Summary {
        let ManifestSummary { name, labels } = ManifestSummary::from_manifest(entry.manifest.as_bytes());
        Summary {
            name,
            archived_unix_ms: entry.archived_unix_ms,
            is_held: labels.contains_key(HOLD),
            extent: entry.extent(),
            objects: entry.objects(),
        }
    }

    /// Returns whether `deletion` applies to the copy of the recording that this entry describes.
    fn is_covered_by(&self, deletion: &Deletion, hold_released_unix_ms: u64) -> bool {
        let is_held = self.is_held && hold_released_unix_ms < self.archived_unix_ms;
        let was_known = deletion.archived_unix_ms == self.archived_unix_ms;
        // If the entry was written after the deletion, the recording has since been imported or restored. The
        // deletion then does not apply to the entry.
        let is_later = !was_known && self.archived_unix_ms > deletion.at_unix_ms;
        !is_held && !is_later && !deletion.extent.is_part_of(self.extent)
    }
}

impl Stored {
    pub(super) fn objects(&self) -> impl Iterator<Item = u64> {
        self.summary.iter().flat_map(|summary| summary.objects.iter().copied())
    }

    fn archived_unix_ms(&self) -> u64 {
        self.summary.as_ref().map_or(0, |summary| summary.archived_unix_ms)
    }
}

/// Returns whether a recording that the store lacks has a recorded deletion.
pub async fn is_deleted(
    catalog: &Catalog,
    archive: &Archive,
    log: &DeletionLog,
    history: &History,
) -> Result<bool> {
    let sweep = Sweep { catalog, archive, target: Target::Archive, options: Options::default() };
    let stored = |(name, entry): (&EntryName, &Entry)| Stored {
        name: name.clone(),
        bytes: 0,
        is_eligible: true,
        summary: Ok(Summary::from_entry(entry)),
    };
    Ok(sweep.evidence_of_deletion(&Vec::from_iter(history.intact().map(stored)), log).await?.is_some())
}

impl Sweep<'_> {
    /// Reads all entries and decides for each whether it stays. `is_present` tells whether a data object exists.
    pub(super) async fn sort_entries(
        &self,
        mut listed: Vec<ListedEntry>,
        is_present: &(dyn Fn(u64) -> bool + Sync),
        log: &DeletionLog,
        swept: &mut SweepReport,
    ) -> Result<Entries> {
        listed.sort_unstable();
        if self.target == Target::Archive {
            self.report_lost_entries(&listed, swept).await?;
        }
        let mut entries = Entries::default();
        let mut rest = &listed[..];
        while !rest.is_empty() {
            let recordings = rest.chunk_by(|a, b| a.recording == b.recording).take(PAGE_RECORDINGS);
            let page;
            (page, rest) = rest.split_at(recordings.map(<[_]>::len).sum());
            self.sort_page(page, is_present, log, &mut entries, swept).await?;
        }
        let retired: HashSet<&EntryName> = entries.retired.iter().map(|(entry, _)| &entry.name).collect();
        listed.retain(|entry| !retired.contains(&entry.name()));
        Ok(Entries { kept: listed, ..entries })
    }

    /// Sorts all entries of some recordings into `entries`.
    async fn sort_page(
        &self,
        listed: &[ListedEntry],
        is_present: &(dyn Fn(u64) -> bool + Sync),
        log: &DeletionLog,
        entries: &mut Entries,
        swept: &mut SweepReport,
    ) -> Result<()> {
        let by_name: HashMap<EntryName, &ListedEntry> =
            listed.iter().map(|entry| (entry.name(), entry)).collect();
        let mut recordings: BTreeMap<RecordingId, Vec<Stored>> = BTreeMap::new();
        entries::read(&self.archive.bucket, Vec::from_iter(by_name.keys().cloned()), |name, entry| {
            let ListedEntry { bytes, age, .. } = *by_name[&name];
            // A backup logs a deletion however new the entry is, so that a restore does not bring the recording back.
            let is_eligible = self.target != Target::Archive || age >= self.options.grace_period;
            let summary = entry.map(|entry| Summary::from_entry(&entry));
            recordings.entry(name.recording).or_default().push(Stored { name, bytes, is_eligible, summary });
        })
        .await?;
        let mut rows = HashMap::new();
        for row in self.catalog.store.get_many(&Vec::from_iter(recordings.keys().copied())).await? {
            rows.insert(RecordingId::from_slice(&row.recording)?, row);
        }
        for (id, mut generations) in recordings {
            generations.sort_by(|a, b| a.name.cmp(&b.name));
            let Some(newest) = generations.last() else { continue };
            let (retired, evidence) = match rows.get(&id) {
                Some(row) => (
                    self.count_replaced(&generations, row, is_present, swept).await?,
                    Evidence::VerifiedReplacement,
                ),
                None if !newest.is_eligible => (0, Evidence::RecordedDeletion),
                None => match self.evidence_of_deletion(&generations, log).await? {
                    Some(evidence) => {
                        entries.deleted.insert(newest.name.clone(), newest.archived_unix_ms());
                        (self.count_expired(&generations, evidence, log, swept), evidence)
                    }
                    None => {
                        let Summary { name, is_held, .. } = generations
                            .iter()
                            .rev()
                            .find_map(|entry| entry.summary.clone().ok())
                            .unwrap_or_default();
                        swept.unreferenced_recordings.push(Unreferenced { id, name, is_held });
                        (0, Evidence::RecordedDeletion)
                    }
                },
            };
            for kept in generations.split_off(retired) {
                entries.kept_objects.extend(kept.objects());
                entries.first_damage = entries.first_damage.take().or(kept.summary.err());
            }
            entries.retired.extend(generations.into_iter().map(|entry| (entry, evidence)));
        }
        Ok(())
    }

    /// Returns how many of a deleted recording's oldest entries are removed now.
    fn count_expired(
        &self,
        generations: &[Stored],
        evidence: Evidence,
        log: &DeletionLog,
        swept: &mut SweepReport,
    ) -> usize {
        let (Target::Backup(keep), Some(Stored { name, summary: Ok(summary), .. })) =
            (self.target, generations.last())
        else {
            return generations.len();
        };
        let id = name.recording;
        let is_named = |text: &&String| {
            **text == summary.name || text.starts_with(&id.short()) && id.to_string().starts_with(*text)
        };
        let erased: Vec<String> = keep.erased.iter().filter(is_named).cloned().collect();
        let age = log.age_of(name, summary.archived_unix_ms).unwrap_or_default();
        if !erased.is_empty() || evidence == Evidence::OperatorRequest || age >= keep.period {
            swept.erased.extend(erased);
            return generations.len();
        }
        swept.kept_deleted.push(id);
        // A damaged entry would keep every sweep from deleting data.
        generations.iter().rposition(|entry| entry.summary.is_err()).map_or(0, |index| index + 1)
    }

    /// Looks for evidence that a recording without a row was deleted. `generations` are its entries, oldest first.
    async fn evidence_of_deletion(
        &self,
        generations: &[Stored],
        log: &DeletionLog,
    ) -> Result<Option<Evidence>> {
        let Some(newest) = generations.last() else { return Ok(None) };
        let intact = generations.iter().filter_map(|entry| entry.summary.as_ref().ok());
        // Check the deletion against two entries: the one with the highest generation and the one that was
        // written last. They can be different entries (see `History::held`).
        let latest = intact.clone().max_by_key(|summary| summary.archived_unix_ms);
        let last: Vec<&Summary> = latest.into_iter().chain(intact.clone().next_back()).collect();
        let is_latest = latest.is_none_or(|latest| latest.archived_unix_ms == newest.archived_unix_ms());
        if is_latest && log.has_entry(&newest.name, newest.archived_unix_ms()) {
            return Ok(Some(Evidence::RecordedDeletion));
        }
        // Keep an entry that another cluster wrote. In that case this cluster has deleted only its own copy
        // of the recording, for example a copy that it restored as a test.
        if newest.name.owner != self.archive.settings.owner {
            return Ok(None);
        }
        let id = newest.name.recording;
        let is_held = last.iter().any(|summary| summary.is_held);
        if let Some(deletion) = self.catalog.deletion(id).await? {
            let released = if is_held { self.catalog.hold_released_unix_ms(id).await? } else { 0 };
            // A damaged entry could contain a legal hold. Delete it only if the store knew of that entry when
            // it deleted the recording, or if the operator passed `--remove-unreferenced`.
            let covers_damaged = newest.summary.is_ok()
                || self.options.removes_unreferenced
                || self.target == Target::Archive && deletion.generation >= newest.name.generation;
            if covers_damaged && last.iter().all(|summary| summary.is_covered_by(&deletion, released)) {
                return Ok(Some(Evidence::RecordedDeletion));
            }
        }
        let is_removable = newest.summary.is_ok() && !is_held;
        Ok((self.options.removes_unreferenced && is_removable).then_some(Evidence::OperatorRequest))
    }

    /// Reports the recordings that the store lists as archived but that have no entry in the archive.
    async fn report_lost_entries(&self, listed: &[ListedEntry], swept: &mut SweepReport) -> Result<()> {
        let mut pages = self.catalog.store.pages_by_id(Default::default(), TrashScope::Included);
        while let Some(rows) = pages.next_page().await? {
            for row in rows.iter().filter(|row| row.archived.is_some()) {
                let id = RecordingId::from_slice(&row.recording)?;
                // List this recording's entries again, because it may have been archived after the first listing.
                if listed.binary_search_by_key(&id, |entry| entry.recording).is_err()
                    && entries::list_for_recording(&self.archive.bucket, id).await?.is_empty()
                {
                    let name = ManifestSummary::from_manifest(&row.manifest).name;
                    swept.damage.push(format!(
                        "recording {name:?} ({}) is damaged: its entry is missing",
                        id.short()
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns how many of a recording's oldest entries can be deleted because its current entry replaces
    /// them.
    async fn count_replaced(
        &self,
        generations: &[Stored],
        row: &v1::RecordingRow,
        is_present: &(dyn Fn(u64) -> bool + Sync),
        swept: &mut SweepReport,
    ) -> Result<usize> {
        let is_current = |entry: &Stored| {
            let is_known = |archived: &v1::ArchivedRow| archived.generation == entry.name.generation;
            entry.name.owner == self.archive.settings.owner
                && (self.target != Target::Archive || row.archived.as_ref().is_some_and(is_known))
        };
        let Some(index) = generations.iter().rposition(is_current) else { return Ok(0) };
        let Ok(current) = &generations[index].summary else { return Ok(0) };
        let is_replaceable = |older: &&Stored| {
            older.is_eligible
                && !older.summary.as_ref().is_ok_and(|older| current.extent.is_part_of(older.extent))
        };
        let older: Vec<&Stored> = generations[..index].iter().take_while(is_replaceable).collect();
        if older.is_empty() || !current.objects.iter().all(|object| is_present(*object)) {
            return Ok(0);
        }
        // Before deleting the older entries, verify the objects that are new in the current entry. Skip
        // objects that all the older entries also refer to, because deleting those entries does not affect
        // them.
        let is_shared = |object: &u64| {
            older
                .iter()
                .all(|entry| entry.summary.as_ref().is_ok_and(|summary| summary.objects.contains(object)))
        };
        let new_objects: HashSet<u64> =
            current.objects.iter().copied().filter(|object| !is_shared(object)).collect();
        if !new_objects.is_empty()
            && let Err(error) = self.read_parts(&generations[index].name, &new_objects).await
        {
            let damage = self.archive.bucket.damage(error).await?;
            let id = generations[index].name.recording.short();
            swept.damage.push(format!("recording {id} is damaged ({damage}); its older entries are kept"));
            return Ok(0);
        }
        Ok(older.len())
    }

    /// Reads and checks the parts of an entry that are in these objects.
    async fn read_parts(&self, name: &EntryName, objects: &HashSet<u64>) -> Result<()> {
        let bucket = &self.archive.bucket;
        let entry = entries::read_one(bucket, name).await?;
        let reader = Objects::new(bucket.clone());
        let is_wanted = |object: &str| object_number(object).is_some_and(|number| objects.contains(&number));
        if entry.log.iter().any(|part| is_wanted(&part.object)) {
            reader.check_log(&entry).await?;
        }
        for part in entry.packs_in_stored_order().into_iter().filter(|part| is_wanted(&part.object)) {
            reader.pack(part).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_covers_only_what_the_user_deleted() {
        let whole = Extent { events: 100, snapshots: 2, is_truncated: false };
        let part = Extent { events: 40, snapshots: 0, is_truncated: true };
        // The entry was written at time 20. `at_unix_ms` is the time of the deletion, `archived_unix_ms` is
        // the time of the last entry that the store knew of, and `released` is the time at which the legal
        // hold was removed.
        for (case, is_held, at_unix_ms, archived_unix_ms, released, extent, expected) in [
            ("an ordinary deletion", false, 30, 20, 0, whole, true),
            ("a backup's entry", false, 30, 0, 0, whole, true),
            ("a replica whose clock is slow", false, 10, 20, 0, whole, true),
            ("imported again after the deletion", false, 10, 5, 0, whole, false),
            ("the remainder of an interrupted restore", false, 30, 0, 0, part, false),
            ("a hold that a rollback made the cluster forget", true, 30, 5, 0, whole, false),
            ("a hold that was set again after its release", true, 30, 5, 15, whole, false),
            ("a hold that was released", true, 30, 0, 25, whole, true),
            ("a hold whose release was not recorded", true, 30, 20, 0, whole, false),
        ] {
            let entry = Summary { archived_unix_ms: 20, is_held, extent: whole, ..Summary::default() };
            let deletion = Deletion {
                recording: RecordingId::default(),
                at_unix_ms,
                generation: 1,
                archived_unix_ms,
                extent,
            };
            assert_eq!(entry.is_covered_by(&deletion, released), expected, "{case}");
        }
    }
}
