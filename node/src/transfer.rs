//! Recordings out of a store into a file, and back into any store.

use crate::blocks::BlockCache;
use crate::container::{Container, Summary, Writer, blocks_of};
use crate::delivery::import::Again;
use crate::delivery::rewrite::window_of;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, Manifest, RecordingId, SnapshotPlace, v1};
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::{StoreClient, StoreError};
use std::io::Write;

/// Blocks asked for, or sent, at a time.
const BLOCKS: usize = 64;

/// What went through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moved {
    /// Events.
    pub events: u64,
    /// Blocks.
    pub blocks: u64,
    /// It was there already, and nothing was done.
    pub was_there: bool,
}

/// Writes a recording to `out`, with all that a replay of it needs.
pub async fn export(store: &StoreClient, id: RecordingId, out: impl Write) -> Result<Moved> {
    let row = store.get(id).await?;
    ensure!(row.state != RecordingState::Recording, "it is being recorded; end the recording first");
    let manifest = Manifest::decode(&row.manifest)?;
    let snapshots = row.snapshots.iter().map(SnapshotPlace::try_from);
    let summary = Summary {
        is_cut: row.state == RecordingState::Cut,
        events: row.committed_events,
        icount: row.committed_icount,
        anchor: Hash::from_slice(&row.rewritten_from)?,
        snapshots: snapshots.collect::<Result<_, _>>()?,
    };
    let mut writer = Writer::new(out, &row.manifest, &summary)?;
    let store = &store.reading(id);
    let mut cache = BlockCache::new(store.clone());
    let entries = summary.snapshots.clone();
    let named = tokio::task::spawn_blocking(move || blocks_of(&manifest, &entries, &mut cache)).await??;
    for part in named.chunks(BLOCKS) {
        for (hash, block) in part.iter().zip(store.get_blocks(part).await?) {
            writer.block(*hash, &block)?;
        }
    }
    let (mut from, end, window) = (0, row.committed_events, window_of(&row));
    while from < end {
        let chunks = store.read(id, from, (from + window).min(end)).await?;
        for chunk in &chunks {
            writer.chunk(chunk)?;
        }
        from = chunks.last().context("the log ends early")?.header.end_event();
    }
    let now = store.get(id).await?;
    ensure!(now.last_chunk == row.last_chunk, "its chunks were written anew meanwhile; export it again");
    writer.finish()?;
    Ok(Moved { events: end, blocks: named.len() as u64, was_there: false })
}

/// Stores what a verified container holds, under the same id. Tried again, it goes on
/// where it stopped, or, if the coordinator has cut what was there by then, begins anew.
#[boxed]
pub async fn import(
    store: &StoreClient,
    coordinator: &CoordinatorClient<Channel>,
    mut container: Container,
) -> Result<Moved> {
    let (id, summary) = (container.id, container.summary.clone());
    let hashes = container.block_hashes();
    let moved = Moved { events: summary.events, blocks: hashes.len() as u64, was_there: false };
    match store.get(id).await {
        Ok(row) if row.state != RecordingState::Recording => {
            let is_same = row.manifest == container.manifest;
            // One that broke off behind its last event was cut, too, and may lack snapshots.
            let is_whole = row.committed_events == summary.events
                && (row.state != RecordingState::Cut
                    || summary.is_cut && row.snapshots.len() >= summary.snapshots.len());
            if is_same && is_whole {
                return Ok(Moved { was_there: true, ..moved });
            }
            let is_part = is_same && row.state == RecordingState::Cut && is_part_of(&row, &container)?;
            ensure!(is_part, "another recording of this id is in the store: {}", id.short());
            store.delete(id).await?;
        }
        Ok(_) | Err(StoreError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let token = container.hash.0[..16].to_vec();
    let mut again = Again::open(store, coordinator, id, &token, &container.manifest).await?;
    for part in hashes.chunks(BLOCKS) {
        let blocks = container.blocks(part).map_err(|error| anyhow::anyhow!(error))?;
        let blocks: Vec<(Hash, Bytes)> =
            part.iter().copied().zip(blocks.into_iter().map(Bytes::from)).collect();
        store.put_blocks(id, blocks).await?;
    }
    for chunk in container.chunks() {
        again.add(chunk?).await?;
    }
    again.seal(&summary.snapshots, summary.events, summary.is_cut).await?;
    Ok(moved)
}

/// Whether all that is stored is in the container, too: an import that broke off left it.
fn is_part_of(row: &v1::RecordingRow, container: &Container) -> Result<bool> {
    let has_snapshot =
        |root: &[u8]| container.summary.snapshots.iter().any(|ours| ours.root.to_vec() == root);
    if !row.snapshots.iter().all(|snapshot| has_snapshot(&snapshot.root)) {
        return Ok(false);
    }
    if row.committed_events == 0 {
        return Ok(true);
    }
    let last = Hash::from_slice(&row.last_chunk)?;
    for chunk in container.chunks() {
        if chunk?.id() == last {
            return Ok(true);
        }
    }
    Ok(false)
}
