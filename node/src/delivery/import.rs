//! Writes an existing recording into the store, for imports and restores. A retry skips the chunks that an
//! earlier attempt has stored.

use crate::delivery::destination::Destination;
use crate::delivery::heartbeat::Heartbeat;
use anyhow::Result;
use futures_util::future::try_join_all;
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{Chunk, Hash, RecordingId, SnapshotPlace};
use heddle_store::{StoreClient, StoreError};
use std::collections::BTreeMap;

/// The size of the chunks that are appended per batch.
const BATCH_BYTES: usize = 8 << 20;
/// The number of snapshots that are registered at once.
const BATCH_SNAPSHOTS: usize = 64;

/// A resumable writer for a recording that is being imported or restored.
pub struct ImportWriter {
    to: Destination,
    committed_events: u64,
    last: Hash,
    batch: Vec<Chunk>,
    batch_bytes: usize,
    _heartbeat: Heartbeat,
}

impl ImportWriter {
    /// Opens the recording for writing. To resume an interrupted attempt, the caller must pass the same
    /// `token`.
    pub async fn open(
        store: &StoreClient,
        coordinator: &CoordinatorClient<Channel>,
        id: RecordingId,
        token: &[u8],
        manifest: &[u8],
    ) -> Result<ImportWriter> {
        let opened = match store.open(id, token, manifest, false).await {
            Err(StoreError::Fenced(_)) => Err(StoreError::Fenced(
                "the recording is already being recorded, restored or imported; if that was interrupted, try again in a minute".into()
)),
            opened => opened,
}?;
        let _heartbeat = Heartbeat::spawn(coordinator, id, opened.epoch);
        let to = Destination::new(store, id, opened.epoch, token);
        let committed_events = opened.committed_events;
        Ok(ImportWriter { to, committed_events, last: Hash::ZERO, batch: vec![], batch_bytes: 0, _heartbeat })
    }

    pub(super) fn epoch(&self) -> u64 {
        self.to.epoch
    }

    /// Skips the stored chunks up to the one with the id `last`.
    pub(super) fn continue_after(&mut self, last: Hash) {
        self.last = last;
    }

    /// Returns the id of the last chunk added, which must be the `previous` hash of the next chunk.
    pub fn last(&self) -> Hash {
        self.last
    }

    /// Adds the next chunk. Skips the upload if the store already has the chunk.
    pub async fn add(&mut self, chunk: Chunk) -> Result<()> {
        self.last = chunk.id();
        if chunk.header.end_event() > self.committed_events {
            self.batch_bytes += chunk.bytes.len();
            self.batch.push(chunk);
        }
        if self.batch_bytes >= BATCH_BYTES {
            self.batch_bytes = 0;
            self.to.append(&std::mem::take(&mut self.batch)).await?;
        }
        Ok(())
    }

    /// Uploads the remaining chunks, registers the snapshots, and seals the recording.
    pub async fn seal(self, snapshots: &[SnapshotPlace], events: u64, is_cut: bool) -> Result<()> {
        let to = &self.to;
        to.append(&self.batch).await?;
        // Of two snapshots at one instruction count, the store keeps the one that it receives last.
        let by_icount = BTreeMap::from_iter(snapshots.iter().map(|snapshot| (snapshot.icount, snapshot)));
        for batch in Vec::from_iter(by_icount.into_values()).chunks(BATCH_SNAPSHOTS) {
            let adding = Vec::from_iter(
                batch.iter().map(|snapshot| to.store.add_snapshot(to.id, to.epoch, (*snapshot).into())),
            );
            try_join_all(adding).await?;
        }
        to.seal(events, self.last, is_cut).await?;
        Ok(())
    }
}
