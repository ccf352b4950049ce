//! Adapts the coordinator client to the signatures that the batch commands call.
// TEMPORARY: callers should use `heddle_coordinator_client` directly.

use anyhow::Result;
pub use heddle_coordinator_client::Entry;
pub use heddle_coordinator_client::batches::is_over;
use heddle_coordinator_client::{Connection, Follower, Request, batches};
use heddle_proto::{RecordingId, v1};
use std::collections::HashSet;

/// Submits a batch.
pub async fn submit(coordinator: &Connection, plan: v1::BatchPlan, entries: Vec<Entry>) -> Result<()> {
    heddle_coordinator_client::submit(coordinator, Request::Batch(plan, entries)).await?;
    Ok(())
}

/// A stream of the results of a batch.
pub struct Following(Follower);

impl Following {
    /// Follows the batch with this id.
    pub fn new(coordinator: &Connection, id: &str) -> Following {
        Following(Follower::batch(coordinator, id))
    }

    /// Returns the jobs that have ended since the last call and the state of the batch, or `None` at its end.
    pub async fn next(&mut self) -> Result<Option<(Vec<v1::JobRow>, Option<v1::BatchRow>)>> {
        Ok(self.0.next().await?.map(|update| (update.ended, update.batch)))
    }
}

/// Returns the numbers of a batch's successful jobs, and the number, recording and build of every job.
pub async fn results(
    coordinator: &Connection,
    id: &str,
) -> Result<(HashSet<u32>, Vec<(u32, RecordingId, String)>)> {
    let jobs: Vec<_> = (0..).zip(batches::submitted_jobs(coordinator, id).await?).collect();
    let succeeded = jobs.iter().filter(|(_, job)| job.has_succeeded).map(|(number, _)| *number).collect();
    Ok((succeeded, jobs.into_iter().map(|(number, job)| (number, job.recording, job.against)).collect()))
}

/// Returns the current state of a batch.
pub async fn find(coordinator: &Connection, id: &str) -> Result<v1::BatchRow> {
    Ok(batches::find(coordinator, id).await?)
}
