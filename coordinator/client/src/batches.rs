//! Looks up batches that were submitted earlier, and plans their retries.

use crate::policies::policy_of_batch;
use crate::{Connection, Entry, Error, Recording, Result, Work};
use heddle_proto::archive::{ARCHIVER, Maintenance};
use heddle_proto::run::GuestPlan;
use heddle_proto::wire::{BatchState, JobKind, JobOutcome};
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

impl SubmittedJob {
    /// Returns the entry that repeats this job in a new batch.
    pub fn to_entry(&self, recording: &Recording) -> Entry {
        match self.against == ARCHIVER {
            true => Entry::for_archive(recording),
            false => Entry::new(recording, Some(&self.against)),
        }
    }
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
    let mut jobs = vec![];
    let mut builds = vec![];
    let mut succeeded = HashSet::new();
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

/// The reason why a batch cannot be submitted again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotRetryable {
    /// The batch with this id has not ended.
    #[error("{0} is still running; run `heddle wait {0}` or `heddle cancel {0}` first")]
    Running(String),
    /// Only a policy may start the jobs of the batch.
    #[error(
        "cannot retry {batch}, because only a policy may start its jobs; run `heddle policy run {policy}`"
    )]
    Maintenance {
        /// The id of the batch.
        batch: String,
        /// The name of the policy.
        policy: String,
    },
    /// The cluster no longer has the guest that the batch with this id ran.
    #[error(
        "cannot retry {0}: the cluster stores the guest of `record --on-cluster` only while its batch runs; run that \
         command again, or run the guest of a kept recording with `heddle rerun NAME`"
    )]
    GuestDeleted(String),
}

/// Returns the plan of a new batch that performs the same operation as `old`, with the same waivers. Only the scheduling
/// options of `work` are used.
pub fn retry_plan(old: &v1::BatchRow, work: &Work) -> Result<v1::BatchPlan, NotRetryable> {
    let v1::BatchPlan { id, kind, snapshots, spans, guest, waived, min_compared_ppm, .. } =
        old.plan.clone().unwrap_or_default();
    if !is_over(old) {
        return Err(NotRetryable::Running(id));
    }
    if let Some(policy) = policy_of_batch(&id)
        && serde_json::from_slice::<Maintenance>(&guest).is_ok()
    {
        return Err(NotRetryable::Maintenance { policy: policy.into(), batch: id });
    }
    if kind == JobKind::Record
        && serde_json::from_slice::<GuestPlan>(&guest).is_ok_and(|guest| guest.is_template)
    {
        return Err(NotRetryable::GuestDeleted(id));
    }
    Ok(v1::BatchPlan {
        kind,
        snapshots,
        spans,
        guest,
        waived,
        min_compared_ppm,
        ..work.batch_plan(format!("batch={id}"))
    })
}

/// Returns the id of a batch's job. Jobs are numbered from 0.
pub fn job_id(batch: &str, number: u32) -> String {
    format!("{batch}.{number:06}")
}

fn job_number(job: &v1::JobRow) -> Option<usize> {
    job.id.rsplit_once('.')?.1.parse().ok()
}
