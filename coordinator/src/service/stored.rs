//! Reads jobs and batches from the store, and deletes finished ones when their retention expires.

use super::{Coordinator, DAY_MS, Retention, store_unavailable};
use crate::work::batch::{self, decode_results};
use crate::work::job::Job;
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_link::clock::unix_ms;
use heddle_proto::v1;
use heddle_proto::wire::{BatchState, JobState};
use prost::Message as _;
use std::time::Duration;
use tonic::Status;

/// The interval between checks for expired results.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);
/// The delay before the first check for expired results, which avoids extra load while the cluster starts.
const SWEEP_DELAY: Duration = Duration::from_secs(300);

fn read_job(row: &v1::MetaRow) -> Result<Job, Status> {
    serde_json::from_slice(&row.value)
        .map_err(|error| Status::data_loss(format!("cannot parse row {}: {error}", row.key)))
}

impl Coordinator {
    /// Returns the rows of the batches whose ids start with `id`, oldest first.
    pub(super) async fn batch_rows(&self, id: &str) -> Result<Vec<v1::BatchRow>, Status> {
        let rows = self.store.meta_scan(&format!("{}{id}", batch::KEY)).await.map_err(store_unavailable)?;
        let rows = rows.iter().map(|row| {
            v1::BatchRow::decode(&row.value[..])
                .map_err(|error| Status::data_loss(format!("cannot parse row {}: {error}", row.key)))
        });
        let mut rows = rows.collect::<Result<Vec<_>, _>>()?;
        rows.sort_by_key(|row| row.created_unix_ms);
        Ok(rows)
    }

    /// Returns the stored row of a batch. The counts of a running batch are not up to date in that row.
    pub(super) async fn batch_row(&self, id: &str) -> Result<Option<v1::BatchRow>, Status> {
        let rows = self.batch_rows(id).await?;
        Ok(rows.into_iter().find(|row| row.plan.as_ref().is_some_and(|plan| plan.id == id)))
    }

    /// Reads one page of a batch's results from the store, starting at row number `row`. Returns the number
    /// and the jobs of each row.
    pub(super) async fn stored_results(
        &self,
        id: &str,
        row: u32,
    ) -> Result<Vec<(u32, Vec<Option<Job>>)>, Status> {
        let prefix = batch::results_prefix(id);
        let from = row.checked_sub(1).map(|row| batch::results_key(id, row));
        let (rows, _) =
            self.store.meta_page(&prefix, &from.unwrap_or_default()).await.map_err(store_unavailable)?;
        let rows = rows.iter().map(|row| {
            let corrupt =
                |reason: String| Status::data_loss(format!("cannot parse row {}: {reason}", row.key));
            let number = row.key[prefix.len()..]
                .parse()
                .map_err(|_| corrupt("the key does not end in a row number".into()))?;
            decode_results(&row.value).map(|jobs| (number, jobs)).map_err(|error| corrupt(error.to_string()))
        });
        rows.collect()
    }

    /// Returns a running or finished job, from memory or else from the store.
    pub(super) async fn job(&self, id: &str) -> Result<Option<Job>, Status> {
        if let Some(job) = self.read_durable(|scheduler| scheduler.jobs().get(id).cloned()).await? {
            return Ok(Some(job));
        }
        if let Some((batch, number)) = batch::parse_job_id(id) {
            let (row, at) = batch::row_and_index(number);
            let rows = self.stored_results(batch, row).await?;
            let jobs = rows.into_iter().find(|(number, _)| *number == row);
            return Ok(jobs.and_then(|(_, jobs)| jobs.into_iter().nth(at).flatten()));
        }
        let key = format!("job/{id}");
        let rows = self.store.meta_scan(&key).await.map_err(store_unavailable)?;
        rows.iter().find(|row| row.key == key).map(read_job).transpose()
    }

    /// Returns one page of the single jobs whose ids sort after `after`, and whether more pages follow.
    pub(super) async fn single_jobs(&self, after: &str) -> Result<(Vec<Job>, bool), Status> {
        let after = if after.is_empty() { String::new() } else { format!("job/{after}") };
        let (rows, more) = self.store.meta_page("job/", &after).await.map_err(store_unavailable)?;
        let mut jobs = rows.iter().map(read_job).collect::<Result<Vec<Job>, _>>()?;
        // Prefer the state in memory for running jobs, because leases are written asynchronously.
        let scheduler = self.scheduler();
        for job in &mut jobs {
            if let Some(live) = scheduler.jobs().get(&job.id).filter(|live| live.state == JobState::Running) {
                *job = live.clone();
            }
        }
        Ok((jobs, more))
    }

    /// Deletes expired results periodically.
    pub(super) async fn sweep(self, retention: Retention) {
        tokio::time::sleep(SWEEP_DELAY).await;
        while self.stopping.borrow().is_none() {
            if let Err(error) = self.sweep_once(retention).await {
                tracing::warn!(%error, "cannot delete expired results; will retry");
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Deletes the results that exceed the retention policy's age or count. The results of policies are counted
    /// separately, so that they never displace those of users.
    pub async fn sweep_once(&self, retention: Retention) -> Result<(), Status> {
        /// A finished job or batch: its end time, its id, whether it is a batch, and its number of results.
        type Ended = (u64, String, bool, u64);
        let mut ended: Vec<Ended> = vec![];
        for row in self.batch_rows("").await?.into_iter().filter(|row| row.state != BatchState::Running) {
            let results = u64::from(row.matched) + u64::from(row.diverged) + u64::from(row.failed);
            ended.push((row.ended_unix_ms, row.plan.unwrap_or_default().id, true, results));
        }
        let mut after = String::new();
        loop {
            let (jobs, more) = self.single_jobs(&after).await?;
            after = jobs.last().map(|job| job.id.clone()).unwrap_or_default();
            let finished = jobs.iter().filter(|job| job.state != JobState::Running);
            ended.extend(finished.map(|job| (job.ended_unix_ms, job.id.clone(), false, 1)));
            if !more || jobs.is_empty() {
                break;
            }
        }
        self.sweep_notes(retention.days).await?;
        self.sweep_console_index().await?;
        ended.sort_unstable();
        let oldest = unix_ms().saturating_sub(u64::from(retention.days) * DAY_MS);
        let current_steps = self.current_policy_batches();
        let mut of_users = 0_u64;
        let mut of_policies = 0_u64;
        for (at, id, is_batch, results) in ended.into_iter().rev() {
            let kept = if policy_of_batch(&id).is_some() { &mut of_policies } else { &mut of_users };
            *kept += results;
            if (at >= oldest && *kept <= retention.results) || current_steps.contains(&id) {
                continue;
            }
            match is_batch {
                true => self.delete_batch(&id).await?,
                false => self.commits.written(self.commits.delete([format!("job/{id}")].into_iter())).await?,
            }
        }
        Ok(())
    }

    /// Deletes the rows of a batch that has ended.
    pub(super) async fn delete_batch(&self, id: &str) -> Result<(), Status> {
        let mut keys = vec![];
        for prefix in [batch::entries_prefix(id), batch::results_prefix(id)] {
            let rows = self.store.meta_scan(&prefix).await.map_err(store_unavailable)?;
            keys.extend(rows.into_iter().map(|row| row.key));
        }
        self.commits.written(self.commits.delete(keys.into_iter())).await?;
        // Delete the batch's own row last, so that the next coordinator can finish an interrupted deletion.
        self.commits.written(self.commits.delete([format!("{}{id}", batch::KEY)].into_iter())).await
    }
}
