//! Storing what an archive has, in a cluster that has taken it over.

use crate::delivery::again::Again;
use anyhow::{Context, Result};
use heddle_archive::Archive;
use heddle_archive::format::{Entry, PackPart, object_number};
use heddle_archive::objects::Objects;
use heddle_archive::push::push;
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, ChunkHeader, Hash, v1};
use heddle_store::{StoreClient, StoreError};
use std::collections::HashSet;

/// Archives a recording that was copied from this entry again, as this cluster's. It lies in the archive alone then.
#[boxed]
pub async fn adopt(store: &StoreClient, archive: &Archive, entry: &Entry) -> Result<()> {
    // The packs are where they were; this store only has to know it.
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
    // One that it knows by another entry was read there, and this entry's place was not.
    let (known, _) = store.packs(entry.recording).await?;
    let known: HashSet<&[u8]> =
        known.iter().filter(|pack| pack.object > 0).map(|pack| &pack.pack[..]).collect();
    let new = entry.packs.iter().filter(|part| !known.contains(&part.pack.0[..]));
    store.set_packs_archived(new.map(place).collect::<Result<_>>()?).await?;
    push(store, archive, entry.recording, false).await.map(drop)
}

/// Stores a recording under its id, unless the store has it.
#[boxed]
pub async fn copy(
    store: &StoreClient,
    coordinator: &CoordinatorClient<Channel>,
    objects: &Objects,
    entry: &Entry,
) -> Result<()> {
    let id = entry.recording;
    match store.get(id).await {
        Ok(row) if entry.exceeds(&row) => {
            store.delete(id).await.context("delete what an earlier restore has left")?;
        }
        Ok(row) if row.state != RecordingState::Recording => return Ok(()),
        Ok(_) | Err(StoreError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let token = Hash::of(&entry.encode()).0[..16].to_vec();
    let mut again = Again::open(store, coordinator, id, &token, entry.manifest.as_bytes()).await?;
    let names: Vec<Hash> = entry.packs.iter().map(|part| part.pack).collect();
    for (part, is_missing) in entry.packs.iter().zip(store.pin_packs(id, &names).await?) {
        if is_missing {
            store.put_pack_as_it_is(id, objects.pack(part).await?).await?;
        }
    }
    // The chain begins anew, with the same payloads.
    let mut log = objects.log(entry);
    while let Some(chunks) = log.next().await? {
        for chunk in chunks {
            let header = ChunkHeader { previous: again.last(), ..chunk.header };
            let bytes = [&header.encode()[..], &chunk.bytes[HEADER_BYTES..]].concat();
            again.add(Chunk::parse(bytes.into())?).await?;
        }
    }
    let is_cut = entry.state == RecordingState::Cut.as_str();
    again.seal(&entry.snapshots, entry.events, is_cut).await
}
