//! Drives the scheduler: applies each change, queues its rows for the store, and starts the work that follows from it.

mod hunts;

use super::commits::Commits;
use super::findings::Findings;
use super::idle_nodes::IdleNodes;
use super::job_rows::CHANGES;
use super::jobs::Jobs;
use super::planner::Planner;
use super::stop::StopSignal;
use super::store_unavailable;
use super::stored::batch_rows;
use super::stored_recordings::read_recording;
use crate::schedule::{Scheduler, SurplusRun};
use crate::work::batch::{self, Batch};
use anyhow::{Context, Result};
use heddle_link::clock::unix_ms;
use heddle_proto::manifest::{HOLD, Manifest};
use heddle_proto::run::TEMPLATE;
use heddle_proto::wire::{BatchState, JobState};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The maximum time for which a lease request waits for work.
const LEASE_WAIT_MS_MAX: u64 = 5000;
/// The label that a node sets on each recording that it makes for a job. The label's value is the job's id.
const JOB_LABEL: &str = "job";

/// The only part of the coordinator that changes the scheduler.
///
/// Once [`Dispatcher::take_over`] has loaded the stored work, every change goes through [`Dispatcher::apply`]. That method
/// queues the change's rows before it unlocks the scheduler, so an old version of a row never replaces a newer one. The tasks
/// that it spawns act only after those rows are durable.
pub(super) struct Dispatcher {
    store: StoreClient,
    commits: Commits,
    stop: StopSignal,
    scheduler: Arc<Mutex<Scheduler>>,
    jobs: Arc<Jobs>,
    planner: Arc<Planner>,
    findings: Arc<Findings>,
    idle_nodes: IdleNodes,
}

impl Dispatcher {
    pub(super) fn new(
        store: StoreClient,
        commits: Commits,
        stop: StopSignal,
        scheduler: Arc<Mutex<Scheduler>>,
        jobs: Arc<Jobs>,
        planner: Arc<Planner>,
        findings: Arc<Findings>,
    ) -> Dispatcher {
        Dispatcher {
            store,
            commits,
            stop,
            scheduler,
            jobs,
            planner,
            findings,
            idle_nodes: IdleNodes::default(),
        }
    }

    /// Loads the jobs and batches that the previous coordinator left unfinished. Finished work is not loaded.
    pub(super) async fn take_over(&self) -> Result<()> {
        self.take_over_jobs().await?;
        let hunting = self
            .store
            .meta_scan(batch::HUNTING_KEY)
            .await
            .context("cannot list the batches with pending hunts")?;
        let mut hunting: HashMap<String, _> = hunting.into_iter().map(|row| (row.key, row.value)).collect();
        for row in
            batch_rows(&self.store, "").await?.into_iter().filter(|row| row.state == BatchState::Running)
        {
            let id = row.plan.clone().map(|plan| plan.id).unwrap_or_default();
            let mut batch =
                self.load_batch(&id, row).await.with_context(|| format!("cannot load batch {id}"))?;
            if let Some(record) = hunting.remove(&format!("{}{id}", batch::HUNTING_KEY)) {
                batch.resume_hunting(
                    serde_json::from_slice(&record).with_context(|| format!("cannot resume batch {id}"))?,
                );
            }
            let planned = self
                .planner
                .plan_entries(&mut batch, &[])
                .await
                .with_context(|| format!("cannot plan batch {id}"))?;
            self.scheduler.lock().take_over_batch(batch, planned, self.jobs.now());
        }
        // Delete the remaining `Hunting` records, because their batches have already ended.
        self.commits.delete(hunting.into_keys());
        Ok(())
    }

    async fn take_over_jobs(&self) -> Result<()> {
        let changes = self.store.meta_scan(CHANGES).await.context("cannot read the jobs")?;
        let mut pages = self.store.meta_pages("job/");
        while let Some(rows) = pages.next_page().await.context("cannot read the jobs")? {
            for row in &rows {
                let job = self.commits.job_rows().lock().load(row, &changes)?;
                if job.state == JobState::Running {
                    self.scheduler.lock().take_over([job], self.jobs.now());
                }
            }
        }
        let mut obsolete = Vec::from_iter(changes.into_iter().map(|row| row.key));
        obsolete.retain(|key| self.commits.job_rows().lock().is_obsolete(key));
        self.commits.delete(obsolete.into_iter());
        Ok(())
    }

    /// Rebuilds an unfinished batch from its stored submission and results.
    async fn load_batch(&self, id: &str, row: v1::BatchRow) -> Result<Batch> {
        let requests = self.store.meta_scan(&batch::entries_prefix(id)).await?;
        let requests = requests.iter().map(|row| prost::Message::decode(&row.value[..]));
        let mut batch =
            Batch::new(&requests.collect::<Result<Vec<v1::BatchRequest>, _>>()?, row.created_unix_ms)?;
        batch.row.cut_above = row.cut_above;
        batch.row.only = row.only;
        let prefix = batch::results_prefix(id);
        for row in self.store.meta_scan(&prefix).await? {
            let number =
                row.key[prefix.len()..].parse().with_context(|| format!("invalid row key {}", row.key))?;
            batch.restore(number, batch::decode_results(&row.value)?);
        }
        Ok(batch)
    }

    /// Handles a node's heartbeat, and returns the keys of the tasks that the node must abandon.
    pub(super) fn heartbeat(self: &Arc<Self>, request: &v1::HeartbeatRequest) -> Vec<String> {
        let now = self.jobs.now();
        let handle = |scheduler: &mut Scheduler| scheduler.handle_heartbeat(request, now);
        let (cancelled, _) = if request.leaves { self.apply_and_wake(handle) } else { self.apply(handle) };
        cancelled
    }

    /// Leases tasks to a node. Waits for work for as long as the request allows.
    pub(super) async fn lease(self: &Arc<Self>, request: &v1::LeaseRequest, epoch: u64) -> Vec<v1::Task> {
        let wait = Duration::from_millis(request.wait_ms.min(LEASE_WAIT_MS_MAX));
        let builds = [&request.builds[..], &request.former_builds].concat();
        let lease = || {
            // Lease nothing while the store rejects writes, because the results could not be stored.
            self.commits.can_write().ok()?;
            // Read the clock only after locking the scheduler. The lease need not be durable before the
            // reply, because after a failover the node's heartbeat reports the lease to the new coordinator.
            let (tasks, _) = self.apply(|scheduler| scheduler.lease(request, epoch, self.jobs.now()));
            (!tasks.is_empty()).then_some(tasks)
        };
        self.idle_nodes.wait(&builds, wait, lease).await.unwrap_or_default()
    }

    /// Fails a job for a truncated recording if that has been resumed.
    pub(super) async fn fail_if_outdated(self: &Arc<Self>, job: &str) -> Result<(), Status> {
        let recording =
            self.scheduler.lock().jobs().get(job).and_then(|job| job.cut_at.map(|_| job.recording));
        let Some(id) = recording else { return Ok(()) };
        match read_recording(&self.store, id).await {
            Ok(now) => self.change(|scheduler| scheduler.fail_outdated(id, &now.row)).await,
            Err(status) if status.code() == tonic::Code::Unavailable => Err(status),
            Err(_) => Ok(()),
        }
    }

    pub(super) async fn expire_leases(self: Arc<Self>) {
        let mut interval = tokio::time::interval(Duration::from_millis((self.jobs.lease_ms() / 8).max(20)));
        while !self.stop.is_raised() {
            interval.tick().await;
            // Do not expire leases while the store rejects writes, because nodes cannot deliver their results
            // then.
            if self.commits.can_write().is_ok() {
                let now = self.jobs.now();
                self.apply_and_wake(|scheduler| scheduler.expire(now));
            }
        }
    }

    /// Changes the scheduler and waits until the change is durable.
    pub(super) async fn change<T>(
        self: &Arc<Self>,
        change: impl FnOnce(&mut Scheduler) -> T,
    ) -> Result<T, Status> {
        self.commits.can_write()?;
        let (value, group) = self.apply_and_wake(change);
        self.commits.written(group).await.map(|()| value)
    }

    /// Changes the scheduler like [`Self::apply`], and wakes idle nodes if there is work for them.
    pub(super) fn apply_and_wake<T>(self: &Arc<Self>, change: impl FnOnce(&mut Scheduler) -> T) -> (T, u64) {
        let changed = self.apply(change);
        self.idle_nodes.wake(&self.scheduler.lock());
        changed
    }

    /// Changes the scheduler and queues the resulting writes. Returns the closure's value and the commit
    /// group of the writes. Does not wake idle nodes, so use it only for changes that create no work.
    fn apply<T>(self: &Arc<Self>, change: impl FnOnce(&mut Scheduler) -> T) -> (T, u64) {
        let mut scheduler = self.scheduler.lock();
        scheduler.set_unix_ms(unix_ms());
        let value = change(&mut scheduler);
        let mut changes = scheduler.take_changed();
        let templates = std::mem::take(&mut changes.templates);
        let to_hunt = std::mem::take(&mut changes.to_hunt);
        let surplus_runs = std::mem::take(&mut changes.surplus_runs);
        for (row, summaries) in std::mem::take(&mut changes.summaries) {
            self.jobs.indexes().insert(&row.into(), summaries);
        }
        let group = self.commits.add(changes);
        for run in surplus_runs {
            tokio::spawn(self.clone().delete_surplus_run(run, group));
        }
        for row in to_hunt {
            tokio::spawn(self.clone().conclude_batch(row, group));
        }
        for id in templates {
            tokio::spawn(self.clone().delete_template(id, group));
        }
        (value, group)
    }

    /// Deletes a batch's guest template once the end of the batch is durable. The id comes from the client
    /// and could name any recording, so the recording is deleted only if it really is a template.
    async fn delete_template(self: Arc<Self>, id: RecordingId, group: u64) {
        if self.commits.written(group).await.is_err() {
            return;
        }
        let Ok(row) = self.store.get(id).await else { return };
        let is_template = row.committed_events == 0
            && Manifest::decode(&row.manifest).is_ok_and(|manifest| manifest.labels.contains_key(TEMPLATE));
        if is_template && let Err(error) = self.store.delete(id).await {
            tracing::warn!(recording = %id, %error, "cannot delete the batch's template recording");
        }
    }

    /// Deletes the recording of a passing run that its batch does not keep, once the run's result is durable.
    /// The id comes from a node and could name any recording, so the recording is deleted only if its `job`
    /// label matches. The deletion is not retried after an error or a failover.
    async fn delete_surplus_run(self: Arc<Self>, run: SurplusRun, group: u64) {
        if self.commits.written(group).await.is_err() {
            return;
        }
        let deleted = async {
            let labels = read_recording(&self.store, run.recording).await?.manifest.labels;
            // The store checks the legal hold again, in case a user sets one after this read.
            if labels.get(JOB_LABEL) == Some(&run.job) && !labels.contains_key(HOLD) {
                self.store.delete(run.recording).await.map_err(store_unavailable)?;
            }
            Ok::<(), Status>(())
        };
        if let Err(status) = deleted.await {
            tracing::warn!(recording = %run.recording, error = status.message(), "cannot delete a passing run");
        }
    }
}
