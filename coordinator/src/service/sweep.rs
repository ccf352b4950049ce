//! Deletes finished jobs and batches, notes and console output when their retention expires.

use super::stored::batch_rows;
use super::{Coordinator, DAY_MS, Retention};
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_link::clock::unix_ms;
use heddle_proto::wire::{BatchState, JobState};
use std::time::Duration;
use tonic::Status;

/// The interval between checks for expired results.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// The delay before the first check for expired results, which avoids extra load while the cluster starts.
const SWEEP_DELAY: Duration = Duration::from_secs(300);

/// A finished job or batch. The order of the fields sorts the oldest first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Ended {
    at_unix_ms: u64,
    id: String,
    is_batch: bool,
    results: u64,
}

impl Coordinator {
    /// Deletes expired results periodically.
    pub(super) async fn sweep(self, retention: Retention) {
        tokio::time::sleep(SWEEP_DELAY).await;
        while !self.stop.is_raised() {
            if let Err(error) = self.sweep_once(retention).await {
                tracing::warn!(%error, "cannot delete expired results; will retry");
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Deletes the results that exceed the retention policy's age or count. The results of policies are counted
    /// separately, so that they never displace those of users.
    pub async fn sweep_once(&self, retention: Retention) -> Result<(), Status> {
        let mut ended: Vec<Ended> = vec![];
        for row in
            batch_rows(&self.store, "").await?.into_iter().filter(|row| row.state != BatchState::Running)
        {
            let results = u64::from(row.matched) + u64::from(row.diverged) + u64::from(row.failed);
            ended.push(Ended {
                at_unix_ms: row.ended_unix_ms,
                id: row.plan.unwrap_or_default().id,
                is_batch: true,
                results,
            });
        }
        let mut after = String::new();
        loop {
            let (jobs, more) = self.jobs.single_jobs(&after).await?;
            after = jobs.last().map(|job| job.id.clone()).unwrap_or_default();
            let finished = jobs.iter().filter(|job| job.state != JobState::Running);
            ended.extend(finished.map(|job| Ended {
                at_unix_ms: job.ended_unix_ms,
                id: job.id.clone(),
                is_batch: false,
                results: 1,
            }));
            if !more || jobs.is_empty() {
                break;
            }
        }
        self.notes.sweep_notes(retention.days).await?;
        self.console_index.sweep().await?;
        ended.sort_unstable();
        let oldest = unix_ms().saturating_sub(u64::from(retention.days) * DAY_MS);
        let current_steps = self.policies.current_policy_batches();
        let mut of_users = 0_u64;
        let mut of_policies = 0_u64;
        for Ended { at_unix_ms, id, is_batch, results } in ended.into_iter().rev() {
            let kept = if policy_of_batch(&id).is_some() { &mut of_policies } else { &mut of_users };
            *kept += results;
            if (at_unix_ms >= oldest && *kept <= retention.results) || current_steps.contains(&id) {
                continue;
            }
            match is_batch {
                true => self.jobs.delete_batch(&id).await?,
                false => self.commits.written(self.commits.delete([format!("job/{id}")].into_iter())).await?,
            }
        }
        Ok(())
    }
}
