//! Storing a recording once more that another store has had. What an earlier try has stored is not sent again.

use crate::delivery::heartbeat::SignsOfLife;
use crate::delivery::rewrite::append;
use anyhow::{Result, bail};
use heddle_link::channel::Channel;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{Chunk, Hash, RecordingId, SnapshotPlace};
use heddle_store::{StoreClient, StoreError};

/// Chunks sent at a time.
const CHUNKS: usize = 8;

/// A recording that is being stored.
pub struct Again<'a> {
    store: &'a StoreClient,
    id: RecordingId,
    epoch: u64,
    committed_events: u64,
    last: Hash,
    batch: Vec<Chunk>,
    _life: SignsOfLife,
}

impl Again<'_> {
    /// Opens it. The token is the same for the same recording, so that a later try goes on.
    pub async fn open<'a>(
        store: &'a StoreClient,
        coordinator: &CoordinatorClient<Channel>,
        id: RecordingId,
        token: &[u8],
        manifest: &[u8],
    ) -> Result<Again<'a>> {
        let opened = match store.open(id, token, manifest, false).await {
            Err(StoreError::Fenced(_)) => bail!(
                "it is being recorded, restored or imported in this store; if that was interrupted, try again in a minute"
            ),
            opened => opened?,
        };
        let _life = SignsOfLife::show(coordinator, id, opened.epoch, || {});
        let (epoch, committed_events) = (opened.epoch, opened.committed_events);
        Ok(Again { store, id, epoch, committed_events, last: Hash::ZERO, batch: vec![], _life })
    }

    /// The next chunk names this one as the one before.
    pub fn last(&self) -> Hash {
        self.last
    }

    /// Adds the next chunk.
    pub async fn add(&mut self, chunk: Chunk) -> Result<()> {
        self.last = chunk.id();
        if chunk.header.end_event() > self.committed_events {
            self.batch.push(chunk);
        }
        if self.batch.len() >= CHUNKS {
            append(self.store, self.id, self.epoch, std::mem::take(&mut self.batch)).await?;
        }
        Ok(())
    }

    /// Ends it, with its snapshots.
    pub async fn seal(self, snapshots: &[SnapshotPlace], events: u64, is_cut: bool) -> Result<()> {
        append(self.store, self.id, self.epoch, self.batch).await?;
        for snapshot in snapshots {
            self.store.add_snapshot(self.id, self.epoch, snapshot.into()).await?;
        }
        self.store.seal(self.id, self.epoch, events, self.last, is_cut).await?;
        Ok(())
    }
}
