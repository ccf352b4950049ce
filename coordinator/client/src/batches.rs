//! Looks up batches that were submitted earlier.

use crate::{Connection, Error, Result};
use heddle_proto::wire::{BatchState, JobOutcome};
use heddle_proto::{RecordingId, v1};
use std::collections::HashSet;

/// One job of a batch as it was submitted, and whether it succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubmittedJob {
    /// The recording that the job works on.
    pub recording: RecordingId,
    /// The emulator build that was requested for the job.
    pub against: String,
    /// Whether the job matched or passed. False for a job that diverged, failed or never started.
    pub has_succeeded: bool,
}

/// Returns the current state of the batch with this id.
pub async fn find(coordinator: &Connection, id: &str) -> Result<v1::BatchRow> {
    let request = v1::BatchesRequest { id: id.into() };
    let reply = coordinator.clone().batches(request).await.map_err(Error::Coordinator)?;
    reply.into_inner().batches.into_iter().next().ok_or_else(|| Error::BatchNotFound(id.into()))
}

/// Returns whether the batch has finished or was cancelled.
pub fn is_over(batch: &v1::BatchRow) -> bool {
    batch.state != BatchState::Running
}

/// Waits until a batch has ended, and returns all of its jobs in the order of their numbers.
pub async fn submitted_jobs(coordinator: &Connection, id: &str) -> Result<Vec<SubmittedJob>> {
    let request = v1::ResultsRequest { batch: id.into(), told: true };
    let mut stream = coordinator.clone().results(request).await.map_err(Error::Coordinator)?.into_inner();
    let (mut jobs, mut builds, mut succeeded) = (vec![], vec![], HashSet::new());
    while let Some(reply) = stream.message().await.map_err(Error::Coordinator)? {
        let submitted = reply.told.unwrap_or_default();
        builds.extend(submitted.builds);
        for entry in submitted.entries {
            let recording = RecordingId::from_slice(&entry.recording)?;
            let against = builds.get(entry.against as usize).cloned().unwrap_or_default();
            jobs.push(SubmittedJob { recording, against, has_succeeded: false });
        }
        let has_succeeded =
            |job: &&v1::JobRow| job.outcome == JobOutcome::Match || job.outcome == JobOutcome::Passed;
        succeeded.extend(reply.jobs.iter().filter(has_succeeded).filter_map(job_number));
    }
    for (number, job) in jobs.iter_mut().enumerate() {
        job.has_succeeded = succeeded.contains(&number);
    }
    Ok(jobs)
}

/// Returns the id of a batch's job. Jobs are numbered from 0.
pub fn job_id(batch: &str, number: u32) -> String {
    format!("{batch}.{number:06}")
}

fn job_number(job: &v1::JobRow) -> Option<usize> {
    job.id.rsplit_once('.')?.1.parse().ok()
}
