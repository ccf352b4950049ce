//! Stores the recordings of an archive or a backup in a cluster.

use super::pack;
use crate::blocks::BlockCache;
use crate::delivery::again::Again;
use anyhow::{Context, Result};
use heddle_archive::format::{Entry, PackPart, labels_of, object_number, rechained, revision_of};
use heddle_archive::objects::Objects;
use heddle_archive::push::push;
use heddle_archive::verify::verify_and_supersede;
use heddle_archive::{Archive, Catalog, holds};
use heddle_link::boxed;
use heddle_proto::manifest::HOLD;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, Manifest, v1};
use heddle_store::{StoreClient, StoreError};
use std::collections::HashSet;

/// Where a restored recording's data will be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Residence {
    /// On the replicas' disks, so that it does not depend on the source or on the cluster's archive.
    Replicas,
    /// In the archive that it is restored from.
    Archive,
}

/// Copies a recording to the replicas' disks, unless the store already has all of it.
pub async fn copy(catalog: &Catalog, objects: &Objects, entry: &Entry) -> Result<()> {
    store_entry(catalog, objects, entry, Residence::Replicas).await
}

#[boxed]
async fn store_entry(
    catalog: &Catalog,
    objects: &Objects,
    entry: &Entry,
    residence: Residence,
) -> Result<()> {
    let (store, id) = (&catalog.store, entry.recording);
    let label = |set, remove| store.label(v1::LabelRequest { recording: id.to_vec().into(), set, remove });
    let mut hold = None;
    match store.get(id).await {
        Ok(row) if entry.exceeds(&row) => {
            // The store does not delete a held recording. The hold moves to the complete copy.
            hold = labels_of(&row.manifest).remove(HOLD);
            if hold.is_some() {
                label([].into(), vec![HOLD.into()]).await?;
            }
            store.delete(id).await.context("delete the incomplete copy in the cluster")?;
        }
        Ok(row) if row.state != RecordingState::Recording => {
            return holds::reinstate(catalog, &row, entry).await;
        }
        Ok(_) | Err(StoreError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let token = Hash::of(&entry.encode()).0[..16].to_vec();
    let mut writer = Again::open(store, &catalog.coordinator, id, &token, entry.manifest.as_bytes()).await?;
    copy_packs(store, objects, entry, residence).await?;
    let mut log = objects.log(entry);
    while let Some(chunks) = log.next().await? {
        for chunk in chunks {
            writer.add(rechained(&chunk, writer.last())?).await?;
        }
    }
    writer.seal(&entry.snapshots, entry.events, entry.state == RecordingState::Cut).await?;
    if let Some(hold) = hold {
        label([(HOLD.into(), hold)].into(), vec![]).await?;
    }
    Ok(())
}

async fn copy_packs(
    store: &StoreClient,
    objects: &Objects,
    entry: &Entry,
    residence: Residence,
) -> Result<()> {
    let (id, parts) = (entry.recording, entry.packs_in_stored_order());
    let names: Vec<Hash> = parts.iter().map(|part| part.pack).collect();
    let missing = store.pin_packs(id, &names).await?;
    // The store may share a pack with a recording whose only copy, in the archive, is damaged.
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

/// Makes a recording of the archive this cluster's: stores it if necessary, and writes an entry that the store knows
/// of. `entry` is the recording's newest one.
#[boxed]
pub async fn adopt(catalog: &Catalog, archive: &Archive, objects: &Objects, entry: &Entry) -> Result<()> {
    let (store, id) = (&catalog.store, entry.recording);
    if let Ok(row) = store.get(id).await
        && let Some(archived) = &row.archived
        && archived.revision == revision_of(&row).0[..]
        && archived.unix_ms < entry.archived_unix_ms
    {
        take_labels(store, &row, entry).await?;
    }
    store_entry(catalog, objects, entry, Residence::Archive).await?;
    let row = store.get(id).await?;
    if row.archived.is_some() {
        // The cluster was rolled back or fenced, so its rows may refer to objects that have been swept since.
        return verify_and_supersede(catalog, archive, id).await.map(drop);
    }
    pack(store, &BlockCache::new(store.clone()), &row, Manifest::decode(&row.manifest)?).await?;
    // The packs stay where they are. Only the store has to learn their places.
    let place = |part: &PackPart| {
        let object = object_number(&part.object).context("an object has no number")?;
        Ok(v1::PackPlace {
            pack: part.pack.to_vec().into(),
            bytes: part.bytes,
            object,
            from: part.from,
            shelved: false,
        })
    };
    // A pack that the store knows from another entry keeps that place, because it was read there.
    let (packs, _) = store.packs(id).await?;
    let unplaced: HashSet<&[u8]> =
        packs.iter().filter(|pack| pack.object == 0).map(|pack| &pack.pack[..]).collect();
    let new = entry.packs.iter().filter(|part| unplaced.contains(&part.pack.0[..]));
    store.set_packs_archived(new.map(place).collect::<Result<_>>()?).await?;
    push(catalog, archive, id, false).await.map(drop)
}

/// Gives a recording the labels of a newer entry. A legal hold is never removed this way.
async fn take_labels(store: &StoreClient, row: &v1::RecordingRow, entry: &Entry) -> Result<()> {
    let (mut old, mut new) = (labels_of(&row.manifest), labels_of(entry.manifest.as_bytes()));
    old.remove(HOLD);
    new.remove(HOLD);
    if old != new {
        let remove = old.into_keys().filter(|key| !new.contains_key(key)).collect();
        store
            .label(v1::LabelRequest {
                recording: row.recording.clone(),
                set: new.into_iter().collect(),
                remove,
            })
            .await?;
    }
    Ok(())
}
