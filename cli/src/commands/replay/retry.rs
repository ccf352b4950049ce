//! `heddle retry`: runs the jobs of a finished batch again, in a new batch.

use crate::args::{Format, Retry};
use crate::cluster::{Cluster, user_work};
use crate::exit::{NOTHING, USAGE, coded};
use crate::output::counted;
use crate::work::batch::{self, WaitOptions};
use anyhow::Result;
use heddle_coordinator_client::batches::{self, NotRetryable};
use heddle_coordinator_client::{JobSpec, Recording};
use heddle_proto::finding::ReplayOptions;
use heddle_store::StoreError;

/// Submits the new batch and reports its results. With `--failed`, skips the jobs that succeeded.
pub async fn run(cluster: &Cluster, command: Retry, format: Format) -> Result<u8> {
    let name = &command.batch;
    let work = user_work(JobSpec::Replay { spans: 0 }, &command.scheduling);
    let plan = batches::retry_plan(&cluster.batch(name).await?, &work).map_err(|error| {
        coded(if matches!(error, NotRetryable::GuestDeleted(_)) { NOTHING } else { USAGE }, error.to_string())
    })?;
    let jobs = cluster.call(|client| async move { batches::submitted_jobs(&client, name).await }).await?;
    let mut entries = vec![];
    let mut recordings = vec![];
    let mut deleted = 0;
    for job in jobs.iter().filter(|job| !(command.failed && job.has_succeeded)) {
        match cluster.store.get(job.recording).await {
            Ok(row) => {
                let recording = Recording::from_row(row)?;
                entries.push(job.to_entry(&recording));
                recordings.push(recording);
            }
            Err(StoreError::NotFound(_)) => deleted += 1,
            Err(error) => return Err(error.into()),
        }
    }
    if deleted > 0 {
        eprintln!("heddle: skipping {} of {name}", counted(deleted, "deleted recording"));
    }
    if entries.is_empty() {
        return Err(coded(NOTHING, format!("{name} has no jobs to retry")));
    }
    let ReplayOptions { hunts, .. } = ReplayOptions::from_plan(&plan);
    let options = WaitOptions { hunts, cancels_on_timeout: true, ..WaitOptions::default() };
    batch::run(cluster, plan, entries, recordings, &options, format).await
}
