//! A writer's handle to its open recording, which outlasts the truncation that follows an outage.

use heddle_proto::{Chunk, Hash, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The time within which a healthy store answers.
pub const QUICK_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before a step is repeated. The store's client has already backed off within the step.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// An open recording in the store.
#[derive(Clone)]
pub(super) struct Destination {
    pub(super) store: StoreClient,
    pub(super) id: RecordingId,
    pub(super) epoch: u64,
    pub(super) token: Vec<u8>,
    /// Whether an unreachable store is an error. Clones share this.
    has_given_up: Arc<AtomicBool>,
}

impl Destination {
    pub(super) fn new(store: &StoreClient, id: RecordingId, epoch: u64, token: &[u8]) -> Destination {
        Destination { store: store.clone(), id, epoch, token: token.into(), has_given_up: Arc::default() }
    }

    /// Returns a clone with its own connections, for another runtime.
    pub(super) fn apart(&self) -> Destination {
        Destination { store: self.store.apart(), ..self.clone() }
    }

    /// Makes all uploads fail once they find the store unreachable.
    pub(super) fn stop_waiting(&self) {
        self.has_given_up.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_patient(&self) -> bool {
        !self.has_given_up.load(Ordering::Relaxed)
    }

    /// Repeats `step` while the store is unreachable, until [`Destination::stop_waiting`] is called.
    pub(super) async fn patiently<T, F>(&self, step: impl Fn() -> F) -> anyhow::Result<T>
    where
        F: Future<Output = anyhow::Result<T>>,
    {
        loop {
            match step().await {
                Err(error) if is_outage(&error) && self.is_patient() => tokio::time::sleep(RETRY_DELAY).await,
                done => return done,
            }
        }
    }

    /// Reopens the recording if the coordinator has truncated it, and returns its row.
    pub(super) async fn resume(&self) -> Result<v1::RecordingRow, StoreError> {
        let row = self.store.resume(self.id, &self.token).await?;
        match row.epoch == self.epoch {
            true => Ok(row),
            false => Err(StoreError::Fenced("another writer has taken over the recording".into())),
        }
    }

    pub(super) async fn append(&self, mut chunks: &[Chunk]) -> Result<(), StoreError> {
        loop {
            match self.store.append(self.id, self.epoch, chunks).await {
                Err(StoreError::Sealed) => {
                    let committed = self.resume().await?.committed_events;
                    chunks = &chunks[chunks.partition_point(|chunk| chunk.header.end_event() <= committed)..];
                }
                done => return done,
            }
        }
    }

    pub(super) async fn seal(&self, events: u64, last_chunk: Hash, is_cut: bool) -> Result<(), StoreError> {
        loop {
            match self.store.seal(self.id, self.epoch, events, last_chunk, is_cut).await {
                Err(StoreError::Sealed) => drop(self.resume().await?),
                done => return done,
            }
        }
    }
}

/// Checks within a few seconds whether the store answers for a recording, which need not exist.
pub async fn is_reachable(store: &StoreClient, id: RecordingId) -> bool {
    !matches!(store.with_retry_timeout(QUICK_TIMEOUT).get(id).await, Err(StoreError::Unavailable(_)))
}

/// Returns whether an error means that the store is unreachable.
pub fn is_outage(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StoreError::Unavailable(_)))
}

/// Returns whether an error means that someone has deleted, archived or replaced the writer's recording.
pub(super) fn is_displacement(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(StoreError::Sealed | StoreError::Fenced(_) | StoreError::NotFound(_)))
}
