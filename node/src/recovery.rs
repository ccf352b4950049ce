//! What recorders that died left behind: outboxes and QEMU's rings, brought to the store.

use crate::delivery::chunker::CHUNK_BYTES_MAX;
use crate::delivery::heartbeat::SignsOfLife;
use crate::delivery::outbox::{LeftBehind, left_behind, read_left_behind, writer_of};
use crate::delivery::rewrite::{append, compact};
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, ChunkBuilder, Hash, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use std::fs::File;
use std::path::{Path, PathBuf};

/// What dead recorders left in one directory, theirs to write until it is delivered.
pub struct Recovery {
    outboxes: Vec<Outbox>,
}

struct Outbox {
    path: PathBuf,
    file: File,
    /// What the store has of it, and signs of life until its turn is over; or why the store does
    /// not let it write.
    opened: Result<(v1::OpenReply, SignsOfLife), StoreError>,
}

/// Delivers outboxes that dead recorders left in `dir`, and seals what they recorded
/// as cut. One that the store refuses is kept aside. What was done with each.
#[boxed]
pub async fn recover(
    store: &StoreClient,
    coordinator: &CoordinatorClient<Channel>,
    dir: &Path,
) -> Vec<String> {
    Recovery::begin(store, coordinator, dir).await.finish(store).await
}

impl Recovery {
    /// Shows life for every recorder whose outbox is in `dir`: delivering one may take longer
    /// than the coordinator waits before it cuts the others.
    #[boxed]
    pub async fn begin(
        store: &StoreClient,
        coordinator: &CoordinatorClient<Channel>,
        dir: &Path,
    ) -> Recovery {
        let mut outboxes = vec![];
        for (path, file) in left_behind(dir) {
            let opened = match writer_of(&path, &file) {
                Ok((id, token)) => store.open(id, &token, &[], true).await.map(|opened| {
                    let life = SignsOfLife::show(coordinator, id, opened.epoch, || {});
                    (opened, life)
                }),
                Err(error) => Err(StoreError::Corrupt(error.to_string())),
            };
            outboxes.push(Outbox { path, file, opened });
        }
        Recovery { outboxes }
    }

    /// Delivers them all. What was done with each.
    #[boxed]
    pub async fn finish(self, store: &StoreClient) -> Vec<String> {
        let mut said = vec![];
        for Outbox { path, file, opened } in self.outboxes {
            let left = match read_left_behind(&path, &file) {
                Ok(left) => left,
                Err(error) => {
                    said.push(aside(&path, &format!("{error:#}")));
                    continue;
                }
            };
            let recording = left.recording;
            let ring = path.with_extension("ring");
            let delivered = match &opened {
                Ok((opened, _life)) => {
                    deliver(store, opened, left, &ring).await.map(|events| (events, opened.epoch))
                }
                Err(error) => Err(error.clone()),
            };
            match delivered {
                Ok((events, epoch)) => {
                    let _ = std::fs::remove_file(&path);
                    let _ = std::fs::remove_file(&ring);
                    compact(store, recording, epoch).await;
                    said.push(format!(
                        "recording {} sealed as cut at event {events}: its recorder had died",
                        recording.short()
                    ));
                }
                // Only what no retry can mend: the store may be away, or another one.
                Err(error @ (StoreError::Fenced(_) | StoreError::Sealed | StoreError::Conflict(_))) => {
                    said.push(aside(&path, &error.to_string()));
                }
                Err(error) => said.push(format!("{} is left for later: {error}", path.display())),
            }
        }
        said
    }
}

fn aside(path: &Path, why: &str) -> String {
    let aside = path.with_extension("outbox.refused");
    let _ = std::fs::rename(path, &aside);
    let ring = path.with_extension("ring");
    if ring.exists() {
        let _ = std::fs::rename(&ring, path.with_extension("ring.refused"));
    }
    format!("{} is kept: {why}", aside.display())
}

/// What a QEMU had written and its node not taken, as more chunks.
fn from_ring(ring: &Path, id: RecordingId, row: &v1::RecordingRow) -> Vec<Chunk> {
    if !ring.exists() {
        return vec![];
    }
    let last = Hash::from_slice(&row.last_chunk).unwrap_or(Hash::ZERO);
    let events = crate::qemu::process::event_reader::left_in_ring(ring, row.committed_events).unwrap_or_else(
        |error| {
            let aside = ring.with_extension("ring.refused");
            let _ = std::fs::rename(ring, &aside);
            tracing::warn!("{} is kept: {error:#}", aside.display());
            vec![]
        },
    );
    let mut builder = ChunkBuilder::resume(id, row.committed_events, last);
    let mut chunks = vec![];
    for event in events {
        let is_async = event.body.is_async();
        builder.push(&event);
        if builder.bytes() >= CHUNK_BYTES_MAX && !is_async {
            chunks.extend(builder.take());
        }
    }
    chunks.extend(builder.take());
    chunks
}

/// The events sealed.
async fn deliver(
    store: &StoreClient,
    opened: &v1::OpenReply,
    left: LeftBehind,
    ring: &Path,
) -> Result<u64, StoreError> {
    let id = left.recording;
    if store.get(id).await?.state != RecordingState::Recording {
        return Err(StoreError::Sealed);
    }
    let missing = left.chunks.into_iter().filter(|chunk| chunk.header.end_event() > opened.committed_events);
    append(store, id, opened.epoch, missing.collect()).await?;
    let row = store.get(id).await?;
    append(store, id, opened.epoch, from_ring(ring, id, &row)).await?;
    let row = store.get(id).await?;
    let last = Hash::from_slice(&row.last_chunk).map_err(|e| StoreError::Corrupt(e.to_string()))?;
    store.seal(id, opened.epoch, row.committed_events, last, true).await?;
    Ok(row.committed_events)
}
