//! Exports a recording from a store to a file, and imports such a file into any store.
//!
//! An import derives its writer's token from the file's hash, so the store recognizes a retry and resumes it.

pub mod completeness;
pub mod container;
pub mod recovery;
pub mod sources;

use crate::delivery::import::ImportWriter;
use crate::delivery::rewrite::events_per_read;
use crate::files::blocks::{BlockCache, image_blocks, images_of, put_missing};
use crate::qemu::shared_folder::blocks_in_log;
use crate::transfer::container::{Attachments, Container, Summary, Writer, blocks_of, snapshot_lister};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::TryStreamExt;
use heddle_archive::format::is_incomplete;
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Hash, Manifest, RecordingId, SnapshotPlace, v1};
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::{StoreClient, StoreError};
use std::io::Write;
use tokio::task::JoinSet;

/// The number of blocks to read per request.
const BLOCKS_PER_REQUEST: usize = 512;
/// The number of blocks to upload at a time. That many pages make enough packs for all concurrent uploads.
const BLOCKS_PER_UPLOAD: usize = 1024;
/// The number of files and snapshots whose lists of blocks are fetched at once.
const LISTINGS_IN_FLIGHT: usize = 32;

/// The summary of an export or import.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferSummary {
    /// The number of events in the recording.
    pub events: u64,
    /// The number of blocks in the recording's files and snapshots.
    pub blocks: u64,
    /// Whether the import was skipped because the store already had the recording.
    pub already_stored: bool,
}

/// Writes a recording to `out`, including all files and snapshots that a replay needs.
pub async fn export(
    store: &StoreClient,
    id: RecordingId,
    attachments: &Attachments,
    out: impl Write,
) -> Result<TransferSummary> {
    let row = store.get(id).await?;
    ensure!(
        row.state != RecordingState::Recording,
        "the recording is still being recorded; end it before exporting"
    );
    let manifest = Manifest::decode(&row.manifest)?;
    let snapshots = row.snapshots.iter().map(SnapshotPlace::try_from);
    let summary = Summary {
        is_cut: row.state == RecordingState::Cut,
        events: row.committed_events,
        icount: row.committed_icount,
        anchor: Hash::from_slice(&row.rewritten_from)?,
        snapshots: snapshots.collect::<Result<_, _>>()?,
    };
    let mut writer = Writer::new(out, &row.manifest, &summary, attachments)?;
    let store = &store.reading(id);
    let mut cache = BlockCache::new(store.clone());
    let entries = summary.snapshots.clone();
    prefetch_listings(&manifest, &entries, &cache).await?;
    let in_log = blocks_in_log(store, &manifest, &row).await?;
    let hashes =
        tokio::task::spawn_blocking(move || blocks_of(&manifest, &entries, in_log, &mut cache)).await??;
    let mut batches = BlockCache::new(store.clone()).read_ahead(&hashes, BLOCKS_PER_REQUEST);
    for part in hashes.chunks(BLOCKS_PER_REQUEST) {
        let blocks = batches.try_next().await?.context("the store sent too few blocks")?;
        for (hash, block) in part.iter().zip(blocks) {
            writer.block(*hash, &block)?;
        }
    }
    let mut from = 0;
    let end = row.committed_events;
    let window = events_per_read(&row);
    while from < end {
        let chunks = store.read(id, from, (from + window).min(end)).await?;
        for chunk in &chunks {
            writer.chunk(chunk)?;
        }
        from = chunks
            .last()
            .with_context(|| format!("the log ends early, at event {from} of {end}"))?
            .header
            .end_event();
    }
    let now = store.get(id).await?;
    ensure!(
        now.last_chunk == row.last_chunk,
        "the recording was compacted during the export; export it again"
    );
    writer.finish()?;
    Ok(TransferSummary { events: end, blocks: hashes.len() as u64, already_stored: false })
}

/// Fills the cache with the blocks that list other blocks. Each level of each tree would otherwise cost a round trip.
async fn prefetch_listings(
    manifest: &Manifest,
    snapshots: &[SnapshotPlace],
    cache: &BlockCache,
) -> Result<()> {
    let mut running = JoinSet::new();
    for image in images_of(manifest) {
        let (image, mut cache) = (image.clone(), cache.clone());
        running.spawn_blocking(move || image_blocks(&image, &mut cache).map(drop));
    }
    let list_blocks = snapshot_lister(manifest);
    let mut roots = snapshots.iter();
    loop {
        while running.len() < LISTINGS_IN_FLIGHT
            && let Some(&SnapshotPlace { root, .. }) = roots.next()
        {
            let mut cache = cache.clone();
            running.spawn_blocking(move || list_blocks(root, &mut cache).map(drop));
        }
        let Some(listed) = running.join_next().await else { return Ok(()) };
        if let Err(error) = listed? {
            // A blocking task cannot be aborted, and must not outlive the runtime that it reads through.
            running.shutdown().await;
            return Err(error);
        }
    }
}

/// Imports a verified export file. The recording keeps its id.
///
/// Retrying an interrupted import resumes it. If the coordinator has truncated the partial copy in the
/// meantime, the import deletes that copy and starts over.
#[boxed]
pub async fn import(
    store: &StoreClient,
    coordinator: &CoordinatorClient<Channel>,
    mut container: Container,
) -> Result<TransferSummary> {
    let id = container.id;
    let summary = container.summary.clone();
    let hashes = container.block_hashes();
    let moved =
        TransferSummary { events: summary.events, blocks: hashes.len() as u64, already_stored: false };
    let token = container.hash.0[..16].to_vec();
    match store.get(id).await {
        // The recording lost blocks in a recovery. Keep its row, whose labels may be newer than the file's.
        Ok(row) if is_incomplete(&row.manifest) && is_same_recording(&row.manifest, &container.manifest) => {
            put_blocks(store, &mut container, &hashes).await?;
            let is_whole = completeness::check(store, None, &row).await?;
            ensure!(
                is_whole,
                "the file lacks blocks that recording {} has lost; delete it and import again",
                id.short()
            );
            return import(store, coordinator, container).await.map(|_| moved);
        }
        Ok(row) if row.state != RecordingState::Recording => {
            let is_same = is_same_recording(&row.manifest, &container.manifest);
            // Equal event counts do not prove that the stored copy is complete. If an import was interrupted
            // after its last event, the copy is sealed as truncated and may lack snapshots.
            let is_complete = row.committed_events == summary.events
                && (row.state != RecordingState::Cut
                    || summary.is_cut && row.snapshots.len() >= summary.snapshots.len());
            if is_same && is_complete {
                return Ok(TransferSummary { already_stored: true, ..moved });
            }
            let is_partial = is_same
                && row.state == RecordingState::Cut
                && !is_relabelled(&row.manifest, &container.manifest)
                && is_partial_import(&row, &container)?;
            let advice = if is_same && row.state == RecordingState::Cut {
                "; it is truncated, so delete it to import this one"
            } else {
                ""
            };
            ensure!(is_partial, "the store already has a different recording with id {}{advice}", id.short());
            store.delete_as(id, &token).await?;
        }
        Ok(_) | Err(StoreError::NotFound(_)) => {}
        Err(error) => return Err(error.into()),
    }
    let mut writer = ImportWriter::open(store, coordinator, id, &token, &container.manifest).await?;
    put_blocks(store, &mut container, &hashes).await?;
    for chunk in container.chunks() {
        writer.add(chunk?).await?;
    }
    writer.seal(&summary.snapshots, summary.events, summary.is_cut).await?;
    Ok(moved)
}

/// Uploads the blocks of an export file that the recording lacks.
async fn put_blocks(store: &StoreClient, container: &mut Container, hashes: &[Hash]) -> Result<()> {
    let id = container.id;
    let read = |part: Vec<Hash>| {
        let blocks = container.blocks(&part).map_err(|error| anyhow::anyhow!(error));
        std::future::ready(blocks.map(|blocks| blocks.into_iter().map(Bytes::from).collect::<Vec<_>>()))
    };
    put_missing(store, id, hashes, BLOCKS_PER_UPLOAD, read).await?;
    Ok(())
}

/// Compares two manifests, except for the owner, which the store adds, and the labels, which users change.
fn is_same_recording(stored: &[u8], imported: &[u8]) -> bool {
    let (Ok(stored), Ok(imported)) = (Manifest::decode(stored), Manifest::decode(imported)) else {
        return stored == imported;
    };
    Manifest { labels: imported.labels.clone(), ..stored } == imported
}

/// Returns whether a user has changed the labels of the stored copy, so that replacing the copy would lose them. The labels
/// of a recording in the trash do not count, because its user regards it as deleted.
fn is_relabelled(stored: &[u8], imported: &[u8]) -> bool {
    let (Ok(stored), Ok(imported)) = (Manifest::decode(stored), Manifest::decode(imported)) else {
        return false;
    };
    stored.labels != imported.labels && !heddle_proto::trash::is_in_trash(&stored.labels)
}

/// Returns whether the stored recording is a prefix of `container`, as left by an interrupted import.
fn is_partial_import(row: &v1::RecordingRow, container: &Container) -> Result<bool> {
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
