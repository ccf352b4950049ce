//! The coordinator's gRPC service. It keeps its state in the store, and writes the jobs and results that a
//! request changes before it replies.

mod batch_index;
mod commits;
mod console;
mod ended;
mod findings;
mod idle_nodes;
mod leadership;
mod metrics;
mod note_summary;
mod notes;
pub mod pages;
mod planner;
mod policies;
mod queries;
mod recorders;
mod rows;
mod rpc;
mod scope;
mod stored;
mod stored_notes;
mod submissions;
mod submit;
mod tunnel;

use crate::schedule::{Scheduler, SurplusRun};
use crate::work::batch::{self, Batch};
use crate::work::job::Job;
use anyhow::{Context, Result};
use commits::Commits;
use heddle_link::boxed;
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_link::serve::{ForwardTarget, Ready};
use heddle_proto::manifest::{HOLD, Manifest};
use heddle_proto::run::TEMPLATE;
use heddle_proto::v1::coordinator_server::CoordinatorServer;
use heddle_proto::v1::policies_server::PoliciesServer;
use heddle_proto::v1::queries_server::QueriesServer;
use heddle_proto::v1::tunnel_server::TunnelServer;
use heddle_proto::wire::{BatchState, JobState, RecordingState};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use idle_nodes::IdleNodes;
use leadership::Leadership;
use parking_lot::{Mutex, MutexGuard};
use planner::BuildFinder;
use recorders::Recorders;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use submissions::Submissions;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::service::Routes;

const DAY_MS: u64 = 24 * 3600 * 1000;
/// The maximum number of trace contexts to remember. At this limit all of them are dropped.
const TRACES_MAX: usize = 10_000;
/// The label that a node sets on each recording that it makes for a job. The label's value is the job's id.
const JOB_LABEL: &str = "job";

/// Converts an error of the store to the status `Unavailable`.
fn store_unavailable(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// The settings of a coordinator.
#[derive(Clone, Debug)]
pub struct CoordinatorConfig {
    /// The coordinator's display name.
    pub name: String,
    /// The addresses of the store's replicas.
    pub replicas: Vec<String>,
    /// The time without a heartbeat after which a lease expires or a recorder is considered dead.
    pub lease_ms: u64,
    /// The address that this coordinator advertises to standby coordinators, or `None` if it runs without
    /// standbys.
    pub address: Option<String>,
    /// The retention policy for results.
    pub retention: Retention,
}

/// The retention policy for the results of jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The number of days for which a result is kept after its job has ended.
    pub days: u32,
    /// The maximum number of results. The oldest results are deleted first.
    pub results: u64,
}

impl Default for Retention {
    fn default() -> Retention {
        Retention { days: 400, results: 1_000_000 }
    }
}

/// A running coordinator.
#[derive(Clone)]
pub struct Coordinator {
    store: StoreClient,
    epoch: u64,
    lease_ms: u64,
    started: tokio::time::Instant,
    started_unix_ms: u64,
    scheduler: Arc<Mutex<Scheduler>>,
    recorders: Arc<tokio::sync::Mutex<Recorders>>,
    commits: Commits,
    idle_nodes: IdleNodes,
    pages: Arc<pages::PageState>,
    policies: Arc<policies::Policies>,
    queries: Arc<queries::QueryState>,
    submissions: Submissions,
    tunnels: tunnel::Tunnels,
    build_finder: Arc<OnceLock<BuildFinder>>,
    /// The W3C trace context of each traced job or batch, by id.
    traces: Arc<Mutex<HashMap<String, String>>>,
    /// The reason why this coordinator must stop, or `None` while it is running.
    stopping: Arc<watch::Sender<Option<String>>>,
    /// The task that writes the leader's heartbeat, if this coordinator has standbys.
    heartbeat: Option<AbortHandle>,
    /// The name to verify in the certificate of a node that advertises an IP address.
    node_tls_name: Option<Arc<str>>,
    /// The URL at which users open the web UI.
    public_url: Option<Arc<str>>,
}

impl Coordinator {
    /// Waits until no other coordinator is the leader. Meanwhile, `ready` and `target` name the current
    /// leader, and `store_state` reports whether the store answers.
    pub async fn stand_by(
        config: &CoordinatorConfig,
        ready: &watch::Sender<Ready>,
        target: &watch::Sender<ForwardTarget>,
        store_state: &watch::Sender<Ready>,
    ) {
        let store = StoreClient::new(config.replicas.clone());
        leadership::stand_by(&store, ready, target, store_state).await;
    }

    /// Lets a standby take over immediately. The process must exit afterwards.
    #[boxed]
    pub async fn resign(&self) {
        if let Some(heartbeat) = &self.heartbeat {
            heartbeat.abort();
            leadership::resign(&self.store, self.epoch).await;
        }
    }

    /// Takes over as coordinator: acquires a new epoch, loads the unfinished work from the store and starts
    /// the background tasks.
    pub async fn start(config: CoordinatorConfig) -> Result<Coordinator> {
        Coordinator::start_with(config, false).await
    }

    /// Like [`Coordinator::start`]. With `pauses_policies`, stores every policy as paused before any of them runs.
    #[boxed]
    pub async fn start_with(config: CoordinatorConfig, pauses_policies: bool) -> Result<Coordinator> {
        let store = StoreClient::new(config.replicas).with_patience(Duration::from_secs(60));
        let tunnels = tunnel::Tunnels::start(&store);
        let epoch = leadership::warn_if_slow(&store, store.meta_acquire(&config.name)).await;
        let epoch = epoch.context("cannot take over as coordinator")?;
        let stopping = Arc::new(watch::channel(None).0);
        let is_store_full = Arc::<AtomicBool>::default();
        let mut heartbeat = None;
        if let Some(address) = &config.address {
            // Start the leader's heartbeat first, because loading the jobs can take a long time.
            let leadership = Leadership::announce(&store, epoch, address, is_store_full.clone())
                .await
                .context("cannot write the leader's heartbeat")?;
            let stopping = stopping.clone();
            let beating = async move { drop(stopping.send_replace(Some(leadership.run().await))) };
            heartbeat = Some(tokio::spawn(beating).abort_handle());
        }
        let started_unix_ms = unix_ms();
        let scheduler = Scheduler::new(config.lease_ms).with_epoch(epoch);
        let coordinator = Coordinator {
            commits: Commits::new(store.clone(), epoch, stopping.clone()),
            store,
            epoch,
            lease_ms: config.lease_ms,
            started: tokio::time::Instant::now(),
            started_unix_ms,
            scheduler: Arc::new(Mutex::new(scheduler)),
            recorders: Arc::default(),
            idle_nodes: IdleNodes::default(),
            pages: Arc::default(),
            policies: Arc::default(),
            queries: Arc::default(),
            submissions: Submissions::default(),
            tunnels,
            build_finder: Arc::default(),
            traces: Arc::default(),
            stopping,
            heartbeat,
            node_tls_name: None,
            public_url: None,
        };
        coordinator.take_over().await?;
        coordinator.load_policies().await?;
        if pauses_policies {
            coordinator.pause_policies().await.context("cannot pause the policies")?;
        }
        tokio::spawn(coordinator.clone().run_policies());
        tokio::spawn(coordinator.clone().run_trash());
        tokio::spawn(coordinator.clone().expire_leases());
        tokio::spawn(coordinator.clone().truncate_abandoned_recordings(is_store_full));
        tokio::spawn(coordinator.clone().update_metrics());
        tokio::spawn(coordinator.clone().sweep(config.retention));
        Ok(coordinator)
    }

    /// Loads the jobs and batches that the previous coordinator left unfinished. Finished work is not loaded.
    async fn take_over(&self) -> Result<()> {
        let mut after = String::new();
        loop {
            let (rows, more) = self.store.meta_page("job/", &after).await.context("cannot read the jobs")?;
            after = rows.last().map(|row| row.key.clone()).unwrap_or_default();
            let jobs = rows.iter().map(|row| {
                serde_json::from_slice::<Job>(&row.value)
                    .with_context(|| format!("cannot parse row {}", row.key))
            });
            let jobs = jobs.collect::<Result<Vec<Job>>>()?;
            let running = jobs.into_iter().filter(|job| job.state == JobState::Running);
            self.scheduler().take_over(running, self.now());
            if !more || rows.is_empty() {
                break;
            }
        }
        let hunting = self
            .store
            .meta_scan(batch::HUNTING_KEY)
            .await
            .context("cannot list the batches with pending hunts")?;
        let mut hunting: HashMap<String, _> = hunting.into_iter().map(|row| (row.key, row.value)).collect();
        for row in self.batch_rows("").await?.into_iter().filter(|row| row.state == BatchState::Running) {
            let id = row.plan.clone().map(|plan| plan.id).unwrap_or_default();
            let mut batch =
                self.load_batch(&id, row).await.with_context(|| format!("cannot load batch {id}"))?;
            if let Some(record) = hunting.remove(&format!("{}{id}", batch::HUNTING_KEY)) {
                batch.resume_hunting(
                    serde_json::from_slice(&record).with_context(|| format!("cannot resume batch {id}"))?,
                );
            }
            let planned = self
                .plan_entries(&mut batch, &[])
                .await
                .with_context(|| format!("cannot plan batch {id}"))?;
            self.scheduler().take_over_batch(batch, planned, self.now());
        }
        // Delete the remaining `Hunting` records, because their batches have already ended.
        self.commits.delete(hunting.into_keys());
        Ok(())
    }

    /// Rebuilds an unfinished batch from its stored submission and results.
    async fn load_batch(&self, id: &str, row: v1::BatchRow) -> Result<Batch> {
        let requests = self.store.meta_scan(&batch::entries_prefix(id)).await?;
        let requests = requests.iter().map(|row| prost::Message::decode(&row.value[..]));
        let mut batch =
            Batch::new(&requests.collect::<Result<Vec<v1::BatchRequest>, _>>()?, row.created_unix_ms)?;
        (batch.row.cut_above, batch.row.only) = (row.cut_above, row.only);
        let prefix = batch::results_prefix(id);
        for row in self.store.meta_scan(&prefix).await? {
            let number =
                row.key[prefix.len()..].parse().with_context(|| format!("invalid row key {}", row.key))?;
            batch.restore(number, batch::decode_results(&row.value)?);
        }
        Ok(batch)
    }

    /// Adds the coordinator's gRPC service to a server's routes.
    pub fn add_to(&self, routes: Routes) -> Routes {
        routes
            .add_service(CoordinatorServer::new(self.clone()))
            .add_service(PoliciesServer::new(self.clone()))
            .add_service(QueriesServer::new(self.clone()))
            .add_service(TunnelServer::new(self.clone()))
    }

    /// Returns a channel that reports whether the coordinator is ready, which requires a majority of the
    /// store to answer.
    pub fn watch_readiness(&self) -> watch::Receiver<Ready> {
        let (ready, is_ready) = watch::channel(Ok(()));
        tokio::spawn(leadership::watch_store(self.store.clone(), ready));
        is_ready
    }

    /// Waits until this coordinator must stop, for example because another has taken over, and returns the
    /// reason.
    #[boxed]
    pub async fn stopped(&self) -> String {
        let mut stopping = self.stopping.subscribe();
        match stopping.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => String::new(),
        }
    }

    fn traces(&self) -> MutexGuard<'_, HashMap<String, String>> {
        self.traces.lock()
    }

    /// Returns the monotonic time in milliseconds, which leases and heartbeats use. The clock starts from the
    /// Unix time at which the coordinator started, so that the lease expiry times in stored rows read as Unix
    /// times.
    fn now(&self) -> u64 {
        self.started_unix_ms + self.started.elapsed().as_millis() as u64
    }

    /// Locks the scheduler. Never hold the guard across an await; wait for a write only after releasing it.
    fn scheduler(&self) -> MutexGuard<'_, Scheduler> {
        self.scheduler.lock()
    }

    /// Changes the scheduler and queues the resulting writes. Returns the closure's value and the commit
    /// group of the writes. Does not wake idle nodes, so use it only for changes that create no work.
    fn apply<T>(&self, change: impl FnOnce(&mut Scheduler) -> T) -> (T, u64) {
        let mut scheduler = self.scheduler();
        scheduler.set_unix_ms(unix_ms());
        let value = change(&mut scheduler);
        let mut changes = scheduler.take_changed();
        let templates = std::mem::take(&mut changes.templates);
        let to_hunt = std::mem::take(&mut changes.to_hunt);
        let surplus_runs = std::mem::take(&mut changes.surplus_runs);
        for (row, summaries) in std::mem::take(&mut changes.summaries) {
            self.pages.indexes.insert(&row.into(), summaries);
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

    /// Changes the scheduler like [`Self::apply`], and wakes idle nodes if there is work for them.
    fn apply_and_wake<T>(&self, change: impl FnOnce(&mut Scheduler) -> T) -> (T, u64) {
        let changed = self.apply(change);
        self.idle_nodes.wake(&self.scheduler());
        changed
    }

    /// Deletes a batch's guest template once the end of the batch is durable. The id comes from the client
    /// and could name any recording, so the recording is deleted only if it really is a template.
    async fn delete_template(self, id: RecordingId, group: u64) {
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
    async fn delete_surplus_run(self, run: SurplusRun, group: u64) {
        if self.commits.written(group).await.is_err() {
            return;
        }
        let deleted = async {
            let labels = self.recording_row(run.recording).await?.1.labels;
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

    /// Changes the scheduler and waits until the change is durable.
    async fn change<T>(&self, change: impl FnOnce(&mut Scheduler) -> T) -> Result<T, Status> {
        self.commits.can_write()?;
        let (value, group) = self.apply_and_wake(change);
        self.commits.written(group).await.map(|()| value)
    }

    /// Reads from the scheduler, and waits until the state that was read is durable.
    async fn read_durable<T>(&self, read: impl FnOnce(&Scheduler) -> T) -> Result<T, Status> {
        self.commits.can_write()?;
        let (value, group) = {
            let scheduler = self.scheduler();
            (read(&scheduler), self.commits.add(Default::default()))
        };
        self.commits.written(group).await.map(|()| value)
    }

    async fn expire_leases(self) {
        let mut interval = tokio::time::interval(Duration::from_millis((self.lease_ms / 8).max(20)));
        while self.stopping.borrow().is_none() {
            interval.tick().await;
            // Do not expire leases while the store rejects writes, because nodes cannot deliver their results
            // then.
            if self.commits.can_write().is_ok() {
                let now = self.now();
                self.apply_and_wake(|scheduler| scheduler.expire(now));
            }
        }
    }

    /// Returns the recordings that a label-scoped caller may access, or `None` if the caller has no label
    /// scope.
    async fn scope(&self, caller: &Caller) -> Result<Option<HashSet<RecordingId>>, Status> {
        let Some(only) = caller.only() else { return Ok(None) };
        let labels = only.iter().map(|(key, value)| (key.clone(), value.clone())).collect();
        let rows = self.store.find(v1::ListRequest { labels, ..Default::default() }).await;
        let rows = rows.map_err(store_unavailable)?;
        // Check the labels again here. If the store cannot read a recording's manifest, it lists that
        // recording regardless of the label filter.
        let manifests = rows.iter().filter_map(|row| Manifest::decode(&row.manifest).ok());
        let visible = manifests.filter(|manifest| caller.may(&manifest.labels).is_ok());
        Ok(Some(visible.map(|manifest| manifest.id).collect()))
    }

    async fn truncate_abandoned_recordings(self, is_store_full: Arc<AtomicBool>) {
        let token: [u8; 16] = rand::random();
        let mut interval = tokio::time::interval(Duration::from_millis((self.lease_ms / 2).max(100)));
        loop {
            interval.tick().await;
            // While the store is full, several coordinators can be active. Do not truncate any recording
            // then, because its recorder may be sending heartbeats to another coordinator.
            if is_store_full.load(Ordering::Relaxed) {
                continue;
            }
            let open = v1::ListRequest { state: RecordingState::Recording.into(), ..Default::default() };
            let Ok(rows) = self.store.find(open).await else { continue };
            let open: Vec<(RecordingId, u64)> = rows
                .iter()
                .filter(|row| row.state == RecordingState::Recording)
                .filter_map(|row| Some((RecordingId::from_slice(&row.recording).ok()?, row.committed_events)))
                .collect();
            let unresponsive =
                self.recorders.lock().await.poll_unresponsive(&open, self.now(), self.lease_ms);
            for id in unresponsive {
                match recorders::truncate(&self.store, id, &token).await {
                    Ok(epoch) => {
                        tracing::warn!(recording = %id, "the recorder sent no heartbeat; truncated the recording to its committed events");
                        self.recorders.lock().await.fence(id, epoch);
                    }
                    Err(error) => tracing::warn!(recording = %id, %error, "cannot truncate the recording"),
                }
            }
        }
    }
}
