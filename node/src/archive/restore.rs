//! Stores the recordings of an archive or a backup in a cluster.

use super::pack_loose_blocks;
use crate::delivery::import::ImportWriter;
use crate::files::blocks::BlockCache;
use crate::transfer::completeness;
use anyhow::{Context, Result, ensure};
use heddle_archive::format::{
    Entry, PackPart, is_current, is_incomplete, labels_of, object_number, rechained,
};
use heddle_archive::history::History;
use heddle_archive::objects::Objects;
use heddle_archive::push::push;
use heddle_archive::verify::verify_and_supersede;
use heddle_archive::{Archive, Catalog, holds, verdicts};
use heddle_link::boxed;
use heddle_proto::archive::{HoldRelease, RELEASED_NOTES};
use heddle_proto::manifest::HOLD;
use heddle_proto::query::SymbolFile;
use heddle_proto::recovery::INCOMPLETE;
use heddle_proto::trash::{TrashMark, is_in_trash};
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, Manifest, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use serde_json::Value;
use std::collections::{BTreeSet, HashSet};

/// The location of a recording's data after the restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Residence {
    /// The data is copied to the storage replicas' disks. The recording then needs neither the archive or
    /// backup that it came from, nor the cluster's own archive.
    Replicas,
    /// The data stays in the archive from which the recording is restored.
    Archive,
}

/// Copies a recording to the replicas' disks. Returns false if the store already has the complete recording.
/// `entry` must be the current entry of `history`.
pub async fn copy(catalog: &Catalog, objects: &Objects, history: &History, entry: &Entry) -> Result<bool> {
    let is_new = store_entry(catalog, objects, entry, Residence::Replicas).await?;
    holds::reinstate_from(catalog, history).await.map(|()| is_new)
}

#[boxed]
async fn store_entry(
    catalog: &Catalog,
    objects: &Objects,
    entry: &Entry,
    residence: Residence,
) -> Result<bool> {
    let store = &catalog.store;
    let id = entry.recording;
    let token = Hash::of(&entry.encode()).0[..16].to_vec();
    let mut manifest = entry.manifest.clone();
    match store.get(id).await {
        Ok(row) if entry.exceeds(&row) => {
            // Add only the lost blocks if that is enough, because the row's labels may be newer than the entry's.
            if is_incomplete(&row.manifest)
                && row.state == entry.state
                && row.committed_events == entry.events
            {
                copy_packs(store, objects, entry, residence).await?;
                if completeness::check(store, None, &row).await? {
                    return Ok(true);
                }
            }
            // The cluster has an incomplete copy of the recording. That copy may be the only usable data, so
            // check that the archived copy is intact before deleting it.
            objects.check(entry).await?;
            manifest = with_added_labels(&manifest, &row)?;
            verdicts::forget_partial(catalog, id, entry.events, Some(row.committed_events)).await?;
            discard(catalog, id, &token).await.context("cannot delete the incomplete copy in the cluster")?;
        }
        Ok(row) if row.state != RecordingState::Recording => return Ok(false),
        Ok(_) | Err(StoreError::NotFound(_)) => {
            verdicts::forget_partial(catalog, id, entry.events, None).await?
        }
        Err(error) => return Err(error.into()),
    }
    let mut writer = ImportWriter::open(store, &catalog.coordinator, id, &token, manifest.as_bytes()).await?;
    let transfer = async {
        copy_packs(store, objects, entry, residence).await?;
        let mut log = objects.log(entry);
        while let Some(chunks) = log.next().await? {
            for chunk in chunks {
                writer.add(rechained(&chunk, writer.last())?).await?;
            }
        }
        anyhow::Ok(())
    };
    if let Err(error) = transfer.await {
        // Delete the partial copy, because it would look like a short recording. There are two exceptions. If
        // the error came from the store, keep the copy so that the next attempt can resume it. If a label
        // was added to its manifest above, keep it because that label may be recorded nowhere else.
        if error.downcast_ref::<StoreError>().is_none() && manifest == entry.manifest {
            let opened = store.open(id, &token, manifest.as_bytes(), false).await?;
            store
                .seal(id, opened.epoch, opened.committed_events, Hash::from_slice(&opened.last_chunk)?, true)
                .await?;
            discard(catalog, id, &token).await?;
        }
        return Err(error);
    }
    writer.seal(&entry.snapshots, entry.events, entry.state == RecordingState::Cut).await.map(|()| true)
}

/// Adds the labels that only the incomplete copy `row` has to `manifest`, because they may protect the recording.
fn with_added_labels(manifest: &str, row: &v1::RecordingRow) -> Result<String> {
    let known = labels_of(manifest.as_bytes());
    let mut added = labels_of(&row.manifest);
    added.retain(|key, _| {
        !known.contains_key(key) && ![INCOMPLETE, TrashMark::LABEL, SymbolFile::LABEL].contains(&key.as_str())
    });
    if added.is_empty() {
        return Ok(manifest.into());
    }
    let mut fields: Value = serde_json::from_str(manifest)?;
    for (key, value) in added {
        fields["labels"][key] = value.into();
    }
    Ok(fields.to_string())
}

/// Deletes an incomplete copy of a recording from the store, even if it has a legal hold.
async fn discard(catalog: &Catalog, id: RecordingId, token: &[u8]) -> Result<()> {
    if labels_of(&catalog.store.get(id).await?.manifest).contains_key(HOLD) {
        // The hold label must be removed before the recording can be deleted. The cluster then stores the
        // current time as the time at which the hold was released. No user released the hold, so write the
        // previous release time back afterwards.
        let release = HoldRelease { recording: id, at_unix_ms: catalog.hold_released_unix_ms(id).await? };
        let remove = vec![HOLD.into()];
        catalog
            .store
            .label(v1::LabelRequest { recording: id.to_vec().into(), remove, ..Default::default() })
            .await?;
        catalog.set_note(&format!("{RELEASED_NOTES}{id}"), &release).await?;
    }
    Ok(catalog.store.delete_as(id, token).await?)
}

async fn copy_packs(
    store: &StoreClient,
    objects: &Objects,
    entry: &Entry,
    residence: Residence,
) -> Result<()> {
    let id = entry.recording;
    let parts = entry.packs_in_stored_order();
    let names: Vec<Hash> = parts.iter().map(|part| part.pack).collect();
    let missing = store.pin_packs(id, &names).await?;
    // Copy a pack not only if it is missing, but also if the store has evicted it to the archive, where it
    // may be damaged. The store can have such a pack because another recording shares it.
    let (known, _) =
        if residence == Residence::Replicas { store.packs(id).await? } else { Default::default() };
    let evicted: HashSet<&[u8]> =
        known.iter().filter(|pack| pack.shelved).map(|pack| &pack.pack[..]).collect();
    for (part, is_missing) in parts.into_iter().zip(missing) {
        if is_missing || evicted.contains(&part.pack.0[..]) {
            store.put_pack_as_it_is(id, objects.pack(part).await?).await?;
        }
    }
    Ok(())
}

/// Adopts an archived recording into this cluster: stores the recording if necessary, writes an archive entry
/// for it, and registers that entry in the store. `entry` must be the current entry of `history`.
#[boxed]
pub async fn adopt(
    catalog: &Catalog,
    archive: &Archive,
    objects: &Objects,
    history: &History,
    entry: &Entry,
) -> Result<()> {
    let store = &catalog.store;
    let id = entry.recording;
    store_entry(catalog, objects, entry, Residence::Archive).await?;
    let before = store.get(id).await?;
    holds::reinstate_from(catalog, history).await?;
    if entry.is_newer_than(&before) {
        merge_labels(store, &before, history, entry).await?;
    }
    let row = store.get(id).await?;
    if row.archived.is_some() {
        // The store already lists the recording as archived, but the archive objects may be gone. Garbage
        // collection may have deleted them if the cluster has since been rolled back, or if another cluster
        // took over the archive. Verify them.
        return verify_and_supersede(catalog, archive, &catalog.reachable_backups().await?, id)
            .await
            .map(drop);
    }
    pack_loose_blocks(store, &BlockCache::new(store.clone()), &row, Manifest::decode(&row.manifest)?).await?;
    // The packs stay in their archive objects. The store only needs to record their locations.
    let locate = |part: &PackPart| {
        let object = object_number(&part.object)
            .with_context(|| format!("invalid archive object name {:?}", part.object))?;
        Ok(v1::PackPlace {
            pack: part.pack.to_vec().into(),
            bytes: part.bytes,
            object,
            from: part.from,
            shelved: false,
        })
    };
    // Set the archive location only for packs that have none yet. If a pack already has a location, another
    // archive entry provided it, and the pack has been read successfully from that location.
    let (packs, _) = store.packs(id).await?;
    let unplaced: HashSet<&[u8]> =
        packs.iter().filter(|pack| pack.object == 0).map(|pack| &pack.pack[..]).collect();
    let new = entry.packs.iter().filter(|part| unplaced.contains(&part.pack.0[..]));
    store.set_packs_archived(new.map(locate).collect::<Result<_>>()?).await?;
    // The recording is in the archive already, so the quota must not keep it from being restored.
    let mut unlimited = archive.clone();
    unlimited.settings.quota_bytes = None;
    push(catalog, &unlimited, id, false).await.map(drop)
}

/// Applies the label changes in a newer archive entry to a recording, except for changes to the legal hold.
///
/// Fails if the cluster and the archive have changed the same label in different ways. Retention rules select
/// recordings by label, so choosing the wrong value could cause the recording to be deleted.
async fn merge_labels(
    store: &StoreClient,
    row: &v1::RecordingRow,
    history: &History,
    entry: &Entry,
) -> Result<()> {
    let ours = labels_of(&row.manifest);
    let theirs = labels_of(entry.manifest.as_bytes());
    // The recording's labels at the time when this cluster last archived it, if they are known.
    let has_archived =
        |revision: Hash| row.archived.as_ref().is_some_and(|archived| archived.revision == revision.0[..]);
    let archived = history.intact().find(|(_, entry)| has_archived(entry.revision));
    let base = archived.map(|(_, entry)| labels_of(entry.manifest.as_bytes()));
    let base = base.or_else(|| is_current(row).then(|| ours.clone())).unwrap_or_default();
    let mut change = v1::LabelRequest { recording: row.recording.clone(), ..Default::default() };
    let mut conflicts = vec![];
    // A recording stays in the trash only if both sides have it there.
    if is_in_trash(&ours) && !is_in_trash(&theirs) {
        change.remove.push(TrashMark::LABEL.into());
    }
    let is_merged = |key: &&String| *key != HOLD && *key != TrashMark::LABEL;
    for key in ours.keys().chain(theirs.keys()).filter(is_merged).collect::<BTreeSet<_>>() {
        let our = ours.get(key);
        let their = theirs.get(key);
        let old = base.get(key);
        match their {
            _ if their == our || their == old => {}
            Some(value) if our == old => drop(change.set.insert(key.clone(), value.clone())),
            None if our == old => change.remove.push(key.clone()),
            _ => conflicts.push(format!(
                "the recording's label {key:?} is {:?} in the cluster and {:?} in the archive",
                our.map_or("", String::as_str),
                their.map_or("", String::as_str)
            )),
        }
    }
    if !change.set.is_empty() || !change.remove.is_empty() {
        store.label(change).await?;
    }
    ensure!(
        conflicts.is_empty(),
        "{}; set the right value with `heddle label`, then run `heddle archive push {}`",
        conflicts.join(", and "),
        entry.recording.short()
    );
    Ok(())
}
