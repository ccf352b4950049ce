//! Gives work to the cluster: runs a single job with a timeout and a progress display, or connects to the policies.

use super::Cluster;
use crate::args::{Format, Scheduling};
use crate::exit::{TIMEOUT, coded};
use crate::output::progress::Progress;
use crate::output::{self, counted};
use anyhow::Result;
use heddle_coordinator_client::policies::Policies;
use heddle_coordinator_client::{JobSpec, Request, Work, submit};
use heddle_link::channel::connect;
use heddle_proto::v1;
use heddle_proto::wire::TaskState;
use std::time::Duration;

/// Returns the `Work` that runs `spec` for the current user, with the `--priority` and `--slots` from the
/// command line.
pub fn user_work(spec: JobSpec, share: &Scheduling) -> Work {
    let user = std::env::var("USER").unwrap_or_default();
    Work { user, priority: share.priority, slots: share.slots, ..Work::new(spec) }
}

impl Cluster {
    /// Returns a client of the cluster's policies.
    pub fn policies(&self) -> Result<Policies> {
        Ok(Policies::new(connect(&self.file.coordinator)?))
    }

    /// Submits a job, waits until it ends, and returns its final state. Shows progress unless `format` is
    /// machine-readable. After a timeout the job keeps running on the cluster.
    pub async fn run_job(
        &self,
        request: Request,
        timeout_seconds: Option<u64>,
        format: Format,
    ) -> Result<v1::JobRow> {
        let id = request.id().to_string();
        let mut progress = (!output::is_machine_readable(format)).then(|| Progress::new(request.kind(), 0));
        let show_progress = |job: &v1::JobRow| {
            let Some(progress) = &mut progress else { return };
            let done = job.tasks.iter().filter(|task| task.state == TaskState::Done).count();
            progress.update(
                done as u64,
                &format!("{}: {done} of {}", job.phase, counted(job.tasks.len(), "span")),
            );
        };
        let job = async { submit(&self.coordinator, request).await?.finish(show_progress).await };
        let Some(seconds) = timeout_seconds else { return Ok(job.await?) };
        if let Ok(result) = tokio::time::timeout(Duration::from_secs(seconds), job).await {
            return Ok(result?);
        }
        let state = self.describe_unfinished_work();
        Err(coded(TIMEOUT, format!("job {id} did not finish within {seconds} s; it {state}")))
    }

    /// Describes what happens to an unfinished job or batch after this command exits. The caller adds the subject.
    pub fn describe_unfinished_work(&self) -> &'static str {
        match self.is_embedded() {
            true => "continues whenever a heddle command is running on this machine",
            false => "is still running on the cluster",
        }
    }
}
