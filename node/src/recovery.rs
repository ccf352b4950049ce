//! Recovers the events of crashed recorders: uploads the outboxes and QEMU ring buffers that they left on
//! disk.

use crate::delivery::chunker::CHUNK_BYTES_MAX;
use crate::delivery::heartbeat::Heartbeat;
use crate::delivery::outbox::{AbandonedOutbox, lock_abandoned, read_abandoned, read_header};
use crate::delivery::rewrite::{append, compact};
use heddle_link::boxed;
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, ChunkBuilder, Hash, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use std::fs::File;
use std::path::{Path, PathBuf};

/// The abandoned outboxes of one directory. Each stays locked by this process until it has been processed.
pub struct Recovery {
    outboxes: Vec<Outbox>,
}

struct Outbox {
    path: PathBuf,
    file: File,
    /// The reopened recording, with a heartbeat that runs until this outbox has been processed, or the error
    /// from reopening it.
    opened: Result<(v1::OpenReply, Heartbeat), StoreError>,
}

/// Uploads the outboxes that crashed recorders left in `dir`, and seals their recordings as truncated.
///
/// An outbox that the store rejects is renamed to `*.outbox.refused`. Returns one status message per outbox.
#[boxed]
pub async fn recover(
    store: &StoreClient,
    coordinator: &CoordinatorClient<Channel>,
    dir: &Path,
) -> Vec<String> {
    Recovery::start(store, coordinator, dir).await.finish(store).await
}

impl Recovery {
    /// Reopens the recording of every abandoned outbox in `dir` and starts a heartbeat for each.
    ///
    /// The heartbeats all start before the first upload, because an upload may take a long time. Without
    /// heartbeats, the coordinator would meanwhile truncate the recordings that are still waiting.
    #[boxed]
    pub async fn start(
        store: &StoreClient,
        coordinator: &CoordinatorClient<Channel>,
        dir: &Path,
    ) -> Recovery {
        let mut outboxes = vec![];
        for (path, file) in lock_abandoned(dir) {
            let opened = match read_header(&path, &file) {
                Ok((id, token)) => store.open(id, &token, &[], true).await.map(|opened| {
                    let heartbeat = Heartbeat::spawn(coordinator, id, opened.epoch, || {});
                    (opened, heartbeat)
                }),
                Err(error) => Err(StoreError::Corrupt(error.to_string())),
            };
            outboxes.push(Outbox { path, file, opened });
        }
        Recovery { outboxes }
    }

    /// Uploads all outboxes and seals their recordings. Returns one status message per outbox.
    #[boxed]
    pub async fn finish(self, store: &StoreClient) -> Vec<String> {
        let mut messages = vec![];
        for Outbox { path, file, opened } in self.outboxes {
            let contents = match read_abandoned(&path, &file) {
                Ok(contents) => contents,
                Err(error) => {
                    messages.push(set_aside(&path, &format!("{error:#}")));
                    continue;
                }
            };
            let recording = contents.recording;
            let ring = path.with_extension("ring");
            let delivered = match &opened {
                Ok((opened, _heartbeat)) => {
                    deliver(store, opened, contents, &ring).await.map(|events| (events, opened.epoch))
                }
                Err(error) => Err(error.clone()),
            };
            match delivered {
                Ok((events, epoch)) => {
                    let _ = std::fs::remove_file(&path);
                    let _ = std::fs::remove_file(&ring);
                    compact(store, recording, epoch).await;
                    messages.push(format!(
                        "recording {} was sealed as truncated at event {events} because its recorder had died",
                        recording.short()
                    ));
                }
                // Rename the outbox, so that recovery ignores it, only if the error is permanent. Any other
                // error may mean that the store is temporarily unavailable, or that the outbox belongs to
                // another cluster.
                Err(error @ (StoreError::Fenced(_) | StoreError::Sealed | StoreError::Conflict(_))) => {
                    messages.push(set_aside(&path, &error.to_string()));
                }
                Err(error) => messages
                    .push(format!("cannot recover {} now, so it is left for later: {error}", path.display())),
            }
        }
        messages
    }
}

/// Renames an outbox and its ring buffer so that recovery ignores them from now on. Returns a status message.
fn set_aside(path: &Path, reason: &str) -> String {
    let renamed = path.with_extension("outbox.refused");
    let _ = std::fs::rename(path, &renamed);
    let ring = path.with_extension("ring");
    if ring.exists() {
        let _ = std::fs::rename(&ring, path.with_extension("ring.refused"));
    }
    format!("cannot recover an outbox, so it is kept as {}: {reason}", renamed.display())
}

/// Builds chunks from the events in QEMU's ring buffer that come after the last committed event.
fn from_ring(ring: &Path, id: RecordingId, row: &v1::RecordingRow) -> Vec<Chunk> {
    if !ring.exists() {
        return vec![];
    }
    let last = Hash::from_slice(&row.last_chunk).unwrap_or(Hash::ZERO);
    let events = crate::qemu::process::event_reader::recover_events(ring, row.committed_events)
        .unwrap_or_else(|error| {
            let renamed = ring.with_extension("ring.refused");
            let _ = std::fs::rename(ring, &renamed);
            tracing::warn!(
                "cannot recover a QEMU ring buffer, so it is kept as {}: {error:#}",
                renamed.display()
            );
            vec![]
        });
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

/// Appends the uncommitted events of an outbox and its ring buffer, and seals the recording as truncated.
/// Returns the total number of events.
async fn deliver(
    store: &StoreClient,
    opened: &v1::OpenReply,
    contents: AbandonedOutbox,
    ring: &Path,
) -> Result<u64, StoreError> {
    let id = contents.recording;
    if store.get(id).await?.state != RecordingState::Recording {
        return Err(StoreError::Sealed);
    }
    let missing =
        contents.chunks.into_iter().filter(|chunk| chunk.header.end_event() > opened.committed_events);
    append(store, id, opened.epoch, missing.collect()).await?;
    let row = store.get(id).await?;
    append(store, id, opened.epoch, from_ring(ring, id, &row)).await?;
    let row = store.get(id).await?;
    let last = Hash::from_slice(&row.last_chunk).map_err(|e| StoreError::Corrupt(e.to_string()))?;
    store.seal(id, opened.epoch, row.committed_events, last, true).await?;
    Ok(row.committed_events)
}
