//! Submits the jobs of a batch again, as `heddle retry` does.

use super::ResultPages;
use crate::service::scope::read_scope;
use crate::service::stored::stored_submission;
use crate::service::stored_recordings::read_recordings;
use heddle_coordinator_client::batches::{SubmittedJob, retry_plan};
use heddle_coordinator_client::{JobSpec, Work, batch_messages};
use heddle_link::caller::Caller;
use heddle_proto::RecordingId;
use serde::Serialize;
use std::collections::HashSet;
use tonic::Status;

/// The result of a retry.
#[derive(Serialize)]
pub struct Retried {
    /// The id of the new batch.
    batch: String,
    /// The number of jobs that were left out, because their recordings have been deleted or are corrupt.
    skipped: usize,
}

impl ResultPages {
    /// Starts a batch that repeats the jobs of the batch `id`. With `only_failed`, skips the jobs that succeeded.
    pub async fn retry_batch(&self, caller: &Caller, id: &str, only_failed: bool) -> Result<Retried, Status> {
        let row = self.visible_batch(caller, id).await?;
        let work =
            Work { user: caller.name().unwrap_or("web").into(), ..Work::new(JobSpec::Replay { spans: 0 }) };
        let plan = retry_plan(&row, &work).map_err(|error| Status::failed_precondition(error.to_string()))?;
        let index = self.jobs.index(&row.into()).await?;
        let succeeded: HashSet<u32> =
            index.iter().filter(|job| job.verdict.is_success()).map(|job| job.number).collect();
        let submission = stored_submission(&self.store, id, &read_scope(&self.store, caller).await?).await?;
        let builds: Vec<&String> = submission.iter().flat_map(|part| &part.builds).collect();
        let mut jobs = vec![];
        for (number, entry) in (0..).zip(submission.iter().flat_map(|part| &part.entries)) {
            let recording = RecordingId::from_slice(&entry.recording)
                .map_err(|error| Status::data_loss(error.to_string()))?;
            let against = builds.get(entry.against as usize).map_or_else(String::new, ToString::to_string);
            let job = SubmittedJob { recording, against, has_succeeded: succeeded.contains(&number) };
            if !(only_failed && job.has_succeeded) {
                jobs.push((job, recording));
            }
        }
        let wanted = jobs.len();
        let mut entries = vec![];
        read_recordings(&self.store, jobs, |job: SubmittedJob, recording| {
            entries.extend(recording.map(|recording| job.to_entry(&recording)));
            Ok(())
        })
        .await?;
        if entries.is_empty() {
            let reason = if wanted > 0 { ", because their recordings have been deleted" } else { "" };
            return Err(Status::failed_precondition(format!("{id} has no jobs to retry{reason}")));
        }
        let skipped = wanted - entries.len();
        Ok(Retried {
            batch: self.submitter.submit_batch_as(caller, batch_messages(&plan, entries)).await?,
            skipped,
        })
    }
}
