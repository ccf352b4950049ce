//! Reads the rows and manifests of recordings from the store.

use heddle_coordinator_client::Recording;
use heddle_proto::manifest::Manifest;
use heddle_proto::wire::RecordingState;
use heddle_proto::{RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use tokio::task::JoinSet;
use tonic::{Code, Status};

/// The maximum number of recordings whose rows are read concurrently.
const READS: usize = 16;

pub(super) async fn read_recording(store: &StoreClient, id: RecordingId) -> Result<Recording, Status> {
    let row = store.get(id).await.map_err(|error| match error {
        StoreError::NotFound(what) => Status::not_found(what),
        error @ StoreError::Corrupt(_) => Status::data_loss(error.to_string()),
        other => Status::unavailable(other.to_string()),
    })?;
    let manifest = Manifest::decode(&row.manifest).map_err(|e| Status::data_loss(e.to_string()))?;
    Ok(Recording { row, manifest })
}

/// Reads the rows and manifests of `recordings` concurrently, and calls `each` for every recording, in no
/// particular order. `each` receives the key that the caller paired with the recording's id, and `None`
/// if the recording was deleted or is corrupt.
pub(super) async fn read_recordings<K: Send + 'static>(
    store: &StoreClient,
    recordings: Vec<(K, RecordingId)>,
    mut each: impl FnMut(K, Option<Recording>) -> Result<(), Status>,
) -> Result<(), Status> {
    read_recordings_or_errors(store, recordings, move |key, recording| each(key, recording.ok())).await
}

/// Like [`read_recordings`], but `each` receives the error `NotFound` for a recording that was deleted, and
/// `DataLoss` for one that is corrupt.
pub(super) async fn read_recordings_or_errors<K: Send + 'static>(
    store: &StoreClient,
    recordings: Vec<(K, RecordingId)>,
    mut each: impl FnMut(K, Result<Recording, Status>) -> Result<(), Status>,
) -> Result<(), Status> {
    let mut reads = JoinSet::new();
    let mut recordings = recordings.into_iter();
    loop {
        while reads.len() < READS
            && let Some((key, id)) = recordings.next()
        {
            let store = store.clone();
            reads.spawn(async move { (key, read_recording(&store, id).await) });
        }
        let Some(read) = reads.join_next().await else { return Ok(()) };
        match read.map_err(|error| Status::internal(error.to_string()))? {
            (key, Ok(recording)) => each(key, Ok(recording))?,
            (key, Err(status)) if matches!(status.code(), Code::NotFound | Code::DataLoss) => {
                each(key, Err(status))?
            }
            (_, Err(status)) => return Err(status),
        }
    }
}

/// Fails if the recording is still open or has no events.
pub(super) fn ensure_replayable(row: &v1::RecordingRow) -> Result<(), Status> {
    if row.state == RecordingState::Recording {
        return Err(Status::failed_precondition("the recording has not ended yet"));
    }
    if row.committed_events == 0 {
        return Err(Status::not_found(
            "the recording has no events: its recorder stopped before any were committed",
        ));
    }
    Ok(())
}
