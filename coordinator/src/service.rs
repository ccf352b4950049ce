//! The coordinator's gRPC service. It keeps its state in the store, and writes the jobs and results that a
//! request changes before it replies.

mod archive_state;
mod batch_index;
mod commits;
mod console;
mod dispatcher;
mod ended;
mod findings;
mod idle_nodes;
mod job_rows;
mod jobs;
mod leadership;
mod metrics;
mod node_connector;
mod note_summary;
mod notes;
pub mod pages;
mod planner;
mod policies;
mod queries;
mod recorders;
mod rolling_scan;
mod rows;
mod rpc;
mod scope;
mod serial;
mod stop;
mod stored;
mod stored_notes;
mod stored_recordings;
mod submissions;
mod submit;
mod sweep;
mod tunnel;

use crate::schedule::Scheduler;
use anyhow::{Context, Result};
use commits::Commits;
use console::Consoles;
use dispatcher::Dispatcher;
use findings::Findings;
use heddle_link::boxed;
use heddle_link::serve::{ForwardTarget, Ready};
use heddle_proto::v1::coordinator_server::CoordinatorServer;
use heddle_proto::v1::policies_server::PoliciesServer;
use heddle_proto::v1::queries_server::QueriesServer;
use heddle_proto::v1::tunnel_server::TunnelServer;
use heddle_proto::wire::RecordingState;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use jobs::Jobs;
use leadership::Leadership;
use metrics::Metrics;
use node_connector::NodeConnector;
use notes::Notes;
use pages::{HealthPage, Inspector, Pages, RecordingPages, ResultPages, TestPages};
use parking_lot::Mutex;
use planner::Planner;
use policies::{Policies, Trash};
use queries::{ConsoleIndex, Queries};
use recorders::Recorders;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use stop::StopSignal;
use submit::Submitter;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tonic::Status;
use tonic::service::Routes;
use tunnel::Tunnels;

const DAY_MS: u64 = 24 * 3600 * 1000;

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
    /// The DNS name for which a node's certificate must be valid if the node advertises an IP address. With `None`,
    /// the certificate must be valid for that address.
    pub node_tls_name: Option<String>,
    /// The time for which work waits while no node is ready. If it is zero, such work fails at once.
    pub node_wait: Duration,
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

/// A running coordinator. It assembles the parts, starts their background tasks and passes requests to them. Clones
/// share the parts.
///
/// - It writes all of its rows under one epoch, and the store rejects them once another coordinator has a newer one. A
///   write that fails permanently raises the stop signal, and the caller of [`Coordinator::stopped`] must then exit.
/// - Only the dispatcher changes the scheduler. The other parts get read access through `Jobs`.
/// - A submission, report or cancellation is answered only after its rows are durable. Leases and heartbeats are
///   answered without waiting for a write, because nodes report their leases to the next coordinator.
/// - The scheduler is never locked across an await, nor while the records of the policies are locked. It is locked
///   before the commit queue, the batch index, the idle nodes and the slots of queries.
/// - A part refers only to parts that were created before it.
#[derive(Clone)]
pub struct Coordinator {
    store: StoreClient,
    epoch: u64,
    stop: StopSignal,
    commits: Commits,
    jobs: Arc<Jobs>,
    planner: Arc<Planner>,
    findings: Arc<Findings>,
    dispatcher: Arc<Dispatcher>,
    submitter: Arc<Submitter>,
    policies: Arc<Policies>,
    notes: Arc<Notes>,
    consoles: Arc<Consoles>,
    console_index: Arc<ConsoleIndex>,
    queries: Arc<Queries>,
    tunnels: Tunnels,
    recorders: Arc<tokio::sync::Mutex<Recorders>>,
    pages: Arc<Pages>,
    /// The task that writes the leader's heartbeat, if this coordinator has standbys.
    heartbeat: Option<AbortHandle>,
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
        let store = StoreClient::new(config.replicas).with_retry_timeout(Duration::from_secs(60));
        let stop = StopSignal::default();
        let tunnels = Tunnels::start(&store, stop.clone());
        let epoch = leadership::warn_if_slow(&store, store.meta_acquire(&config.name)).await;
        let epoch = epoch.context("cannot take over as coordinator")?;
        let is_store_full = Arc::<AtomicBool>::default();
        let mut heartbeat = None;
        if let Some(address) = &config.address {
            // Start the leader's heartbeat first, because loading the jobs can take a long time.
            let leadership = Leadership::announce(&store, epoch, address, is_store_full.clone())
                .await
                .context("cannot write the leader's heartbeat")?;
            let stop = stop.clone();
            let beating = async move { stop.raise(leadership.run().await) };
            heartbeat = Some(tokio::spawn(beating).abort_handle());
        }
        let scheduler = Scheduler::new(config.lease_ms).with_epoch(epoch);
        let scheduler = Arc::new(Mutex::new(scheduler.with_node_wait(config.node_wait.as_millis() as u64)));
        let commits = Commits::new(store.clone(), epoch, stop.clone());
        let jobs = Arc::new(Jobs::new(store.clone(), commits.clone(), scheduler.clone(), config.lease_ms));
        let planner = Arc::new(Planner::new(store.clone(), jobs.clone()));
        let findings = Arc::new(Findings::new(store.clone(), commits.clone(), jobs.clone()));
        let dispatcher = Arc::new(Dispatcher::new(
            store.clone(),
            commits.clone(),
            stop.clone(),
            scheduler,
            jobs.clone(),
            planner.clone(),
            findings.clone(),
        ));
        let submitter = Arc::new(Submitter::new(
            store.clone(),
            commits.clone(),
            jobs.clone(),
            planner.clone(),
            dispatcher.clone(),
        ));
        let policies = Arc::new(Policies::new(
            store.clone(),
            commits.clone(),
            stop.clone(),
            jobs.clone(),
            dispatcher.clone(),
            submitter.clone(),
        ));
        let trash = Arc::new(Trash::new(
            store.clone(),
            commits.clone(),
            stop.clone(),
            jobs.clone(),
            policies.clone(),
        ));
        let metrics = Arc::new(Metrics::new(
            store.clone(),
            commits.clone(),
            stop.clone(),
            jobs.clone(),
            policies.clone(),
            trash.clone(),
        ));
        let nodes = NodeConnector::new(config.node_tls_name);
        let console_index = Arc::new(ConsoleIndex::new(store.clone(), commits.clone()));
        let queries = Arc::new(Queries::new(
            store.clone(),
            stop.clone(),
            jobs.clone(),
            planner.clone(),
            nodes.clone(),
            console_index.clone(),
        ));
        let pages = Pages {
            results: ResultPages::new(store.clone(), jobs.clone(), findings.clone(), submitter.clone()),
            recordings: RecordingPages::new(store.clone(), queries.clone()),
            tests: TestPages::new(store.clone()),
            inspector: Inspector::new(store.clone(), queries.clone()),
            health: HealthPage::new(store.clone(), policies.clone(), metrics.clone()),
        };

        dispatcher.take_over().await?;
        policies.load_policies().await?;
        if pauses_policies {
            policies.pause_policies().await.context("cannot pause the policies")?;
        }
        tokio::spawn(policies.clone().run_policies());
        tokio::spawn(policies.clone().watch_disks());
        tokio::spawn(trash.run());
        tokio::spawn(dispatcher.clone().expire_leases());
        let coordinator = Coordinator {
            notes: Arc::new(Notes::new(store.clone(), commits.clone(), policies.clone())),
            consoles: Arc::new(Consoles::new(commits.clone(), jobs.clone(), nodes)),
            store,
            epoch,
            stop,
            commits,
            jobs,
            planner,
            findings,
            dispatcher,
            submitter,
            policies,
            console_index,
            queries,
            tunnels,
            recorders: Arc::default(),
            pages: Arc::new(pages),
            heartbeat,
            public_url: None,
        };
        tokio::spawn(coordinator.clone().truncate_abandoned_recordings(is_store_full));
        tokio::spawn(metrics.run());
        tokio::spawn(coordinator.clone().sweep(config.retention));
        Ok(coordinator)
    }

    /// Sets the URL at which users open the web UI. Clients learn it, and print links to its pages.
    pub fn with_public_url(self, url: Option<String>) -> Coordinator {
        Coordinator { public_url: url.map(Into::into), ..self }
    }

    /// Sets the function that is called with the names of builds that work needs and no node offers. Its future
    /// must complete only after a heartbeat has listed the builds that it found. Only the first call has an
    /// effect.
    pub fn set_build_finder<F>(&self, finder: impl Fn(Vec<String>) -> F + Send + Sync + 'static)
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        self.planner.set_build_finder(Box::new(move |names| Box::pin(finder(names))));
    }

    /// Looks for the builds of the jobs and batches that a previous coordinator left unfinished.
    pub async fn find_builds_of_unfinished_work(&self) {
        self.planner.find_builds_of_unfinished_work().await;
    }

    /// Returns the data of the web UI.
    pub fn pages(&self) -> &Pages {
        &self.pages
    }

    /// Adds the coordinator's gRPC service to a server's routes.
    pub fn add_to(&self, routes: Routes) -> Routes {
        routes
            .add_service(CoordinatorServer::new(self.clone()))
            .add_service(PoliciesServer::from_arc(self.policies.clone()))
            .add_service(QueriesServer::from_arc(self.queries.clone()))
            .add_service(TunnelServer::new(self.tunnels.clone()))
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
        self.stop.raised().await
    }

    /// Truncates a recording, and cancels the verification that follows it. A match at this end would stand for the whole
    /// recording once the recorder has resumed it.
    async fn truncate(&self, id: RecordingId, row: &v1::RecordingRow) -> Result<()> {
        let cancel = || {
            self.dispatcher
                .change(|scheduler| scheduler.cancel(|job| job.recording == id && job.is_following()))
        };
        cancel().await?;
        recorders::truncate(&self.store, id, row).await?;
        cancel().await?;
        Ok(())
    }

    async fn truncate_abandoned_recordings(self, is_store_full: Arc<AtomicBool>) {
        let mut interval = tokio::time::interval(Duration::from_millis((self.jobs.lease_ms() / 2).max(100)));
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
                self.recorders.lock().await.poll_unresponsive(&open, self.jobs.now(), self.jobs.lease_ms());
            for id in unresponsive {
                let Some(row) = rows.iter().find(|row| row.recording[..] == id.0) else { continue };
                match self.truncate(id, row).await {
                    Ok(()) => {
                        tracing::warn!(recording = %id, "the recorder sent no heartbeat; truncated the recording to its committed events");
                    }
                    Err(error) => tracing::warn!(recording = %id, %error, "cannot truncate the recording"),
                }
            }
        }
    }
}
