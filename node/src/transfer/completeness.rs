//! Finds the recordings that lost blocks when the store was recovered from one replica.
//!
//! A recording's row and log are in one shard, so they agree. Its blocks are spread over all shards, and the survivor
//! may have been further behind in some of them.

use crate::qemu::shared_folder::blocks_in_log;
use crate::transfer::container::blocks_of;
use anyhow::Result;
use heddle_archive::Archive;
use heddle_archive::format::is_current;
use heddle_archive::history::History;
use heddle_link::boxed;
use heddle_proto::recovery::INCOMPLETE;
use heddle_proto::trash::TrashMark;
use heddle_proto::{Hash, Manifest, SnapshotPlace, v1};
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::{StoreClient, StoreError};
use std::collections::HashSet;
use tokio::runtime::Handle;

/// The number of blocks to read per request.
const BLOCKS_PER_REQUEST: usize = 256;

/// Returns whether the store has all blocks of a recording, and sets or removes the label [`INCOMPLETE`] accordingly.
#[boxed]
pub async fn check(store: &StoreClient, archive: Option<&Archive>, row: &v1::RecordingRow) -> Result<bool> {
    let manifest = Manifest::decode(&row.manifest)?;
    let was_whole = !manifest.labels.contains_key(INCOMPLETE);
    if let Some(archive) = archive.filter(|_| was_whole && is_current(row))
        && has_archived_packs(store, archive, row, &manifest).await?
    {
        return Ok(true);
    }
    let mut change = v1::LabelRequest { recording: row.recording.clone(), ..Default::default() };
    // Without its mark, the change would take the recording out of the trash.
    change.set.extend(TrashMark::of(&manifest.labels).map(|mark| (TrashMark::LABEL.into(), mark.to_label())));
    match has_all_blocks(store, row, manifest).await? {
        is_whole if is_whole == was_whole => return Ok(is_whole),
        true => change.remove.push(INCOMPLETE.into()),
        false => drop(change.set.insert(INCOMPLETE.into(), "blocks-missing".into())),
    }
    store.label(change).await?;
    Ok(!was_whole)
}

/// Returns whether the recording has all packs that its archive entry lists. This reads no archived data.
async fn has_archived_packs(
    store: &StoreClient,
    archive: &Archive,
    row: &v1::RecordingRow,
    manifest: &Manifest,
) -> Result<bool> {
    let history = History::read(&archive.bucket, manifest.id).await?;
    let Some((_, entry)) = history.intact().find(|(_, entry)| entry.is_known_to(row)) else {
        return Ok(false);
    };
    let (packs, _) = store.packs(manifest.id).await?;
    let owned: HashSet<&[u8]> = packs.iter().map(|pack| &pack.pack[..]).collect();
    Ok(entry.packs.iter().all(|part| owned.contains(&part.pack.0[..])))
}

async fn has_all_blocks(store: &StoreClient, row: &v1::RecordingRow, manifest: Manifest) -> Result<bool> {
    let id = manifest.id;
    let snapshots = row.snapshots.iter().map(SnapshotPlace::try_from).collect::<Result<Vec<_>, _>>()?;
    let in_log = blocks_in_log(store, &manifest, row).await?;
    let mut source = OwnBlocks { store: store.reading(id), runtime: Handle::current(), has_missed: false };
    let check = move || {
        let read = blocks_of(&manifest, &snapshots, in_log, &mut source).and_then(|hashes| {
            // This also restores lost references to packs that other recordings have. Only the blocks that are in no
            // pack must be read, because release 0.4.0 stored them individually.
            let claim = source.runtime.block_on(source.store.claim_blocks(id, &hashes))?;
            let mut parts = claim.missing().chunks(BLOCKS_PER_REQUEST);
            parts.try_for_each(|part| source.blocks(part).map(drop)).map_err(anyhow::Error::msg)
        });
        if read.is_err() && source.has_missed { Ok(false) } else { read.map(|()| true) }
    };
    tokio::task::spawn_blocking(check).await?
}

/// Reads a recording's blocks without a cache, and tells a missing block from other failures.
struct OwnBlocks {
    store: StoreClient,
    runtime: Handle,
    /// Whether the last read failed because a block is missing or corrupt.
    has_missed: bool,
}

impl BlockSource for OwnBlocks {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        let read = self.runtime.block_on(self.store.get_blocks(hashes));
        self.has_missed = matches!(read, Err(StoreError::NotFound(_) | StoreError::Corrupt(_)));
        Ok(read.map_err(|error| error.to_string())?.into_iter().map(Vec::from).collect())
    }
}
