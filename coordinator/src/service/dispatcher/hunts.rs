//! Runs the last phase of a batch of replays, which hunts the divergences and stores the findings.
//!
//! The phase survives a failover because each step can be repeated. The analysis is computed from the stored results,
//! and each hunt is a single job whose id is derived from its divergence, so a new coordinator finds the hunts that
//! its predecessor started.
//!
//! A hunt runs with the batch's user, priority and waivers. Cancelling the batch stops its hunts, but the findings
//! are still stored.

use super::Dispatcher;
use crate::findings::{CONCURRENT_HUNTS, Hunt};
use crate::service::findings::hunted;
use crate::work::job::Job;
use crate::work::spec::{JobSpec, Submission};
use heddle_link::backoff::Backoff;
use heddle_link::caller::Caller;
use heddle_proto::finding::Share;
use heddle_proto::v1;
use heddle_proto::verdict::Waivers;
use heddle_proto::wire::JobState;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tonic::{Code, Status};

impl Dispatcher {
    /// Hunts the divergences of a batch whose replays have ended, stores its findings and ends the batch. `group` is
    /// the commit group that contains the batch's last results.
    pub(super) async fn conclude_batch(self: Arc<Self>, row: v1::BatchRow, group: u64) {
        let id = row.plan.as_ref().map(|plan| plan.id.clone()).unwrap_or_default();
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        loop {
            let Err(status) = self.hunt_and_store(&row, group).await else { break };
            if self.stop.is_raised() {
                return;
            }
            if status.code() != Code::Unavailable {
                tracing::warn!(
                    batch = id,
                    error = status.message(),
                    "cannot store the findings of the batch"
                );
                break;
            }
            tracing::debug!(
                batch = id,
                error = status.message(),
                "cannot compute or store the batch's findings; retrying"
            );
            backoff.wait().await;
        }
        self.apply_and_wake(|scheduler| scheduler.finish_hunting(&id));
    }

    async fn hunt_and_store(self: &Arc<Self>, row: &v1::BatchRow, group: u64) -> Result<(), Status> {
        self.commits.written(group).await?;
        let plan = row.plan.clone().unwrap_or_default();
        let mut analysis = self.findings.analyze(row, &None).await?;
        let mut running = JoinSet::new();
        loop {
            while running.len() < CONCURRENT_HUNTS
                && let Some(hunt) = analysis.next_hunt()
            {
                let dispatcher = self.clone();
                let plan = plan.clone();
                running.spawn(async move { dispatcher.run_hunt(&plan, &hunt).await.map(|job| (hunt, job)) });
            }
            let Some(ended) = running.join_next().await else { break };
            let (hunt, job) = ended.map_err(|error| Status::internal(error.to_string()))??;
            analysis.apply_hunt(&hunt, hunted(job));
        }
        self.findings.store(&plan, &analysis).await
    }

    /// Starts a hunt unless its job already exists, and waits for the job to end. Returns `None` if the hunt cannot
    /// run, for example because the batch was cancelled or the recording was deleted.
    async fn run_hunt(self: &Arc<Self>, plan: &v1::BatchPlan, hunt: &Hunt) -> Result<Option<Job>, Status> {
        let id = hunt.job.clone();
        let mut written = self.commits.subscribe();
        if self.jobs.job(&id).await?.is_none() && self.jobs.scheduler().may_hunt(&plan.id) {
            let submission = Submission {
                spec: JobSpec::hunt_from(hunt.from_icount, hunt.until),
                batch: plan.id.clone(),
                user: plan.user.clone(),
                priority: plan.priority,
                waived: Waivers::from_wire(&plan.waived)
                    .map_err(|error| Status::internal(error.to_string()))?,
                min_compared: Share::ALL,
            };
            // The submitter's access to the recording was checked when the batch was submitted.
            let caller = Caller::default();
            let against = hunt.against.clone().unwrap_or_default();
            match self.planner.plan_job(&caller, id.clone(), &submission, hunt.recording, against).await {
                Ok(job) => self.change(|scheduler| scheduler.submit_hunt(job)).await?,
                Err(status) if status.code() == Code::Unavailable => return Err(status),
                Err(status) => tracing::warn!(
                    job = id,
                    error = status.message(),
                    "cannot start the job that locates a divergence"
                ),
            }
        }
        loop {
            written.mark_unchanged();
            let is_running =
                self.jobs.scheduler().jobs().get(&id).is_some_and(|job| job.state == JobState::Running);
            if !is_running {
                return self.jobs.job(&id).await;
            }
            tokio::select! {
                _ = written.changed() => {}
                reason = self.stop.raised() => return Err(Status::unavailable(reason)),
            }
        }
    }
}
