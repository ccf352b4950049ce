//! Reads a recording back from the archive, and repairs whatever is missing or corrupt.

use crate::catalog::Catalog;
use crate::format::{Entry, to_pack_part};
use crate::history::History;
use crate::lost_entry::Rebuilt;
use crate::objects::Objects;
use crate::owner::Ownership;
use crate::request::{Failure, failure_of};
use crate::settings::Archive;
use crate::source::Source;
use crate::write::{Damage, list_packs, own_entry, write};
use crate::{entries, holds, reuse};
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{Archived, DAMAGED_NOTES, Damaged};
use heddle_proto::{RecordingId, v1};
use std::collections::HashSet;

/// Reads everything that the archive has of a recording. Damaged parts are written again from the backups, from another
/// entry in the archive, or from the replicas. Fails if none of them has an intact copy, and leaves a [`Damaged`] note
/// in the cluster until a later call succeeds.
pub async fn verify(
    catalog: &Catalog,
    archive: &Archive,
    backups: &[Archive],
    id: RecordingId,
) -> Result<Archived> {
    check_and_repair(catalog, archive, backups, id, false).await
}

/// Like [`verify`], but always writes a new entry. This supersedes entries that the store does not know of.
pub async fn verify_and_supersede(
    catalog: &Catalog,
    archive: &Archive,
    backups: &[Archive],
    id: RecordingId,
) -> Result<Archived> {
    check_and_repair(catalog, archive, backups, id, true).await
}

#[boxed]
async fn check_and_repair(
    catalog: &Catalog,
    archive: &Archive,
    backups: &[Archive],
    id: RecordingId,
    always_writes: bool,
) -> Result<Archived> {
    let store = &catalog.store;
    let bucket = &archive.bucket;
    let row = store.get(id).await?;
    let archived = row.archived.clone().context("the recording is not in the archive")?;
    let objects = Objects::new(bucket.clone());
    let mut damage = Damage::default();
    let mut faults = vec![];
    // The first fault of the log, and of each object with packs.
    let mut warnings = vec![];
    // A server error is a reason to try a repair, but the object may be readable again later.
    let mut certain_fault = None;
    let mut note_if_certain = |error: &anyhow::Error| {
        if failure_of(error) != Some(Failure::Other) {
            certain_fault.get_or_insert_with(|| format!("{error:#}"));
        }
    };
    let entry = entries::read_one(bucket, &own_entry(archive, id, archived.generation)).await;
    let has_entry = entry.as_ref().is_ok_and(|entry| entry.is_known_to(&row));
    let read_entry = async {
        let entry = entry?;
        objects.check_log(&entry).await.map(|()| entry.packs)
    };
    let entry_packs = match read_entry.await {
        Ok(packs) => packs,
        Err(error) => {
            note_if_certain(&error);
            faults.push(bucket.damage(error).await?);
            warnings.extend(faults.last().cloned());
            damage.has_log = true;
            vec![]
        }
    };
    let readers: Vec<Objects> = backups.iter().map(|backup| Objects::new(backup.bucket.clone())).collect();
    let locations = || backups.iter().zip(&readers).chain([(archive, &objects)]).collect();
    let mut rebuilt = None;
    let mut unlisted = Ok(());
    let located = if has_entry { Default::default() } else { store.locate(id).await? };
    if located.detached {
        let found = rebuilt.insert(Rebuilt::read(bucket, &row, &located.objects).await?);
        let copies = copies(locations(), id).await;
        let packs = damage.unlisted_packs.insert(vec![]);
        unlisted = found.packs(&row, copies.iter().map(|(_, entry)| entry)).map(|found| *packs = found);
    }
    // Replays use the locations in the store's rows, and restores use the locations in the archive entry, so
    // the two must agree.
    let mut parts = HashSet::new();
    let mut packs = list_packs(store, id, &damage).await?;
    packs.sort_by_key(|pack| (pack.object, pack.from));
    for pack in packs.iter().filter(|pack| pack.object > 0) {
        let part = to_pack_part(pack)?;
        if let Err(error) = objects.pack(&part).await {
            note_if_certain(&error);
            faults.push(bucket.damage(error).await?);
            if damage.objects.insert(pack.object) {
                warnings.extend(faults.last().cloned());
            }
        }
        parts.insert(part);
    }
    let generation = archived.generation;
    let bytes = archived.bytes;
    let mut done = Archived { generation, bytes, ..Archived::default() };
    if always_writes
        || located.detached
        || !faults.is_empty()
        || !entry_packs.iter().all(|part| parts.contains(part))
    {
        // If the archive is completely empty, fail instead of repairing it. Its disk may only be unmounted,
        // which looks the same as losing every object.
        if archive.ownership().await? == Ownership::Empty {
            archive.check_ours().await?;
        }
        let repair = async {
            archive.ensure_ours().await?;
            holds::reinstate_from(catalog, &History::read(bucket, id).await?).await?;
            unlisted?;
            let mut sources = copies(locations(), id).await;
            sources.extend(rebuilt.map(|rebuilt| (&objects, rebuilt.entry)));
            for other in reuse::with_same_files(store, &row).await? {
                sources.extend(copies(vec![(archive, &objects)], other).await.into_iter().take(1));
            }
            write(catalog, &Source { store, id, copies: &sources }, archive, &damage).await
        };
        let repaired = Box::pin(repair).await;
        let mut advice = String::new();
        // The objects of an archive that another cluster has taken over are that cluster's concern.
        if repaired.is_err()
            && let Some(reason) = certain_fault
            && archive.check_ours().await.is_ok()
        {
            advice.extend(advise_older_copy(backups, id, &row).await);
            let note = Damaged { recording: id, at_unix_ms: unix_ms(), reason };
            if let Err(error) = catalog.set_note(&format!("{DAMAGED_NOTES}{id}"), &note).await {
                tracing::warn!(recording = %id, "cannot record that the archived copy is damaged: {error:#}");
            }
        }
        (done, _) = repaired.with_context(|| match faults.first() {
            Some(fault) => format!("it is damaged in the archive ({fault}) and cannot be repaired{advice}"),
            None => "cannot write a new archive entry for the recording".into(),
        })?;
        for fault in warnings {
            tracing::warn!(recording = %id, "repaired damage in the archive {}: {fault}", archive.settings.url);
        }
    }
    if let Err(error) = catalog.delete_note(&format!("{DAMAGED_NOTES}{id}")).await {
        tracing::warn!(recording = %id, "cannot record that the archived copy is intact: {error:#}");
    }
    Ok(Archived { moved_bytes: bytes, mended: faults.len() as u64, ..done })
}

/// Explains how to return to a backup's copy of a recording, if one is intact and complete except for later snapshots.
async fn advise_older_copy(backups: &[Archive], id: RecordingId, row: &v1::RecordingRow) -> Option<String> {
    let is_older =
        |entry: &Entry| entry.events == row.committed_events && entry.snapshots.len() < row.snapshots.len();
    for backup in backups {
        let Ok(history) = History::read(&backup.bucket, id).await else { continue };
        if let Some((_, entry)) = history.current()
            && is_older(entry)
            && Objects::new(backup.bucket.clone()).check(entry).await.is_ok()
        {
            let url = &backup.settings.url;
            return Some(format!(
                " (a backup has it without its newer snapshots; to return to that copy, note the labels, delete the \
                 recording, and run `heddle restore {url} -l id={id} --include-deleted`)"
            ));
        }
    }
    None
}

/// Returns all readable entries of a recording in these archives, newest first within each.
async fn copies<'a>(locations: Vec<(&Archive, &'a Objects)>, id: RecordingId) -> Vec<(&'a Objects, Entry)> {
    let mut copies = vec![];
    for (location, objects) in locations {
        for name in entries::list_for_recording(&location.bucket, id).await.unwrap_or_default().iter().rev() {
            if let Ok(entry) = entries::read_one(&location.bucket, name).await {
                copies.push((objects, entry));
            }
        }
    }
    copies
}
