//! Writes an existing recording into the store, for imports and restores. A retry skips the chunks that an
//! earlier attempt has stored.

use crate::delivery::heartbeat::Heartbeat;
use crate::delivery::rewrite::append;
use anyhow::{Result, bail};
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{Chunk, Hash, RecordingId, SnapshotPlace};
use heddle_store::{StoreClient, StoreError};

/// The number of chunks to append per batch.
const BATCH_CHUNKS: usize = 8;

/// A resumable writer for a recording that is being imported or restored.
pub struct ImportWriter<'a> {
    store: &'a StoreClient,
    id: RecordingId,
    epoch: u64,
    committed_events: u64,
    last: Hash,
    batch: Vec<Chunk>,
    _heartbeat: Heartbeat,
}

impl ImportWriter<'_> {
    /// Opens the recording for writing. To resume an interrupted attempt, the caller must pass the same
    /// `token`.
    pub async fn open<'a>(
        store: &'a StoreClient,
        coordinator: &CoordinatorClient<Channel>,
        id: RecordingId,
        token: &[u8],
        manifest: &[u8],
    ) -> Result<ImportWriter<'a>> {
        let opened = match store.open(id, token, manifest, false).await {
            Err(StoreError::Fenced(_)) => bail!(
                "the recording is already being recorded, restored or imported; if that was interrupted, try again in a minute"
            ),
            opened => opened?,
        };
        let _heartbeat = Heartbeat::spawn(coordinator, id, opened.epoch, || {});
        let epoch = opened.epoch;
        let committed_events = opened.committed_events;
        Ok(ImportWriter { store, id, epoch, committed_events, last: Hash::ZERO, batch: vec![], _heartbeat })
    }

    /// Returns the id of the last chunk added, which must be the `previous` hash of the next chunk.
    pub fn last(&self) -> Hash {
        self.last
    }

    /// Adds the next chunk. Skips the upload if the store already has the chunk.
    pub async fn add(&mut self, chunk: Chunk) -> Result<()> {
        self.last = chunk.id();
        if chunk.header.end_event() > self.committed_events {
            self.batch.push(chunk);
        }
        if self.batch.len() >= BATCH_CHUNKS {
            append(self.store, self.id, self.epoch, std::mem::take(&mut self.batch)).await?;
        }
        Ok(())
    }

    /// Uploads the remaining chunks, registers the snapshots, and seals the recording.
    pub async fn seal(self, snapshots: &[SnapshotPlace], events: u64, is_cut: bool) -> Result<()> {
        append(self.store, self.id, self.epoch, self.batch).await?;
        for snapshot in snapshots {
            self.store.add_snapshot(self.id, self.epoch, snapshot.into()).await?;
        }
        self.store.seal(self.id, self.epoch, events, self.last, is_cut).await?;
        Ok(())
    }
}
