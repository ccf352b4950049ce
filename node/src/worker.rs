//! The worker of a node: leases tasks from the coordinator, executes them, and reports their results.

mod console_index;
mod execute;
mod follow;
mod heartbeat;
mod lease;
mod memory;
mod queries;
mod task_build;

use crate::backend::{Emulators, TaskContext};
use crate::control::Control;
use crate::control::slots::Slots;
use crate::files::blocks::DiskCache;
use crate::guest::GuestConsoles;
use crate::qemu::install::offer::QemuOffer;
use crate::qemu::install::uploaded::UploadedEmulators;
use anyhow::{Context, Result};
use heddle_archive::Catalog;
use heddle_link::boxed;
use heddle_link::channel::{self, Channel};
use heddle_link::serve::Ready;
use heddle_proto::archive::{ARCHIVER, MAINTAINER};
use heddle_proto::qemu::BROUGHT;
use heddle_proto::selector::Selector;
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::v1::node_server::{Node, NodeServer};
use heddle_proto::v1::queries_client::QueriesClient;
use heddle_proto::v1::span_queries_server::SpanQueriesServer;
use heddle_proto::verification::FOLLOWER;
use heddle_replay_engine::machine::MachineVersion;
use heddle_store::StoreClient;
use memory::MemoryBudget;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

/// The delay before a failed call to the coordinator is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The suffix that a node appends to a build name to advertise that it can run that build with injected
/// faults.
const INJECTED_FAULT_SUFFIX: &str = "+flip";

/// The configuration of a node.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The node's name.
    pub name: String,
    /// The number of replays that run at once. Each replay has a vCPU thread and an iothread.
    pub slots: u32,
    /// The addresses of the store's replicas.
    pub replicas: Vec<String>,
    /// The coordinator's address.
    pub coordinator: String,
    /// The address at which other components reach this node.
    pub address: String,
    /// Whether the node offers builds with an injected fault. They are only for tests and demos.
    pub offers_injected_faults: bool,
    /// The installed QEMU builds that the node offers.
    pub qemu: QemuOffer,
    /// Selects, by label, the uploaded emulators that the node runs. With `None`, it runs no uploaded emulator.
    pub emulators: Option<Selector>,
    /// Whether the node runs every user's plugin, because it serves only the user who started it.
    pub allows_all_plugins: bool,
    /// The memory that all tasks together may use, in MiB. `None` means the host's memory.
    pub memory_mib: Option<u32>,
    /// The cache that keeps fetched data on disk.
    pub block_cache: Option<DiskCache>,
}

impl NodeConfig {
    /// Returns the build names that the node advertises to the coordinator.
    fn builds(&self) -> Vec<String> {
        let machines = || MachineVersion::all().map(|machine| machine.build().to_string());
        let faulty =
            machines().map(|machine| machine + INJECTED_FAULT_SUFFIX).filter(|_| self.offers_injected_faults);
        let uploaded = self.emulators.as_ref().map(|_| BROUGHT.to_string());
        machines()
            .chain(faulty)
            .chain(self.qemu.names())
            .chain(uploaded)
            .chain([ARCHIVER.to_string()])
            .collect()
    }

    /// Returns the names that the node offers but `heddle get nodes` does not list: those that release 0.4.0 may have
    /// given to the node's QEMU builds, [`FOLLOWER`] and [`MAINTAINER`].
    fn former_builds(&self) -> Vec<String> {
        self.qemu.former_names().into_iter().chain([FOLLOWER, MAINTAINER].map(String::from)).collect()
    }
}

/// Returns the string that identifies a lease in heartbeats.
fn lease_key(job: &str, index: u32, attempt: u32) -> String {
    format!("{job}/{index}/{attempt}")
}

/// A running node. Clones share all state.
#[derive(Clone)]
pub struct Worker {
    config: Arc<NodeConfig>,
    context: TaskContext,
    /// The client of the coordinator's console index.
    console_index: QueriesClient<Channel>,
    /// The leased tasks whose results the coordinator has not yet received, by lease key.
    running: Arc<Mutex<HashMap<String, Control>>>,
    instructions_replayed: Arc<AtomicU64>,
    memory: MemoryBudget,
    screens: GuestConsoles,
    slots: Slots,
    /// Limits the number of open recordings that the node follows at once. Following takes none of `slots`.
    followers: Arc<Semaphore>,
    /// The number of leased groups of maintenance tasks that have not ended. They take none of `slots` either.
    maintenance_groups: Arc<AtomicU32>,
    /// Whether the node is shutting down and leases no more tasks.
    is_leaving: Arc<AtomicBool>,
    /// The progress of the replays that the shutdown interrupted.
    handed_off: Arc<Mutex<Vec<v1::GivenBack>>>,
    /// Held during a heartbeat, so that an older list of builds cannot overtake a newer one.
    heartbeat_lock: Arc<tokio::sync::Mutex<()>>,
    ready: watch::Sender<Ready>,
}

impl Worker {
    /// Creates a worker. Must be called inside a Tokio runtime.
    pub fn new(config: NodeConfig) -> Result<Worker> {
        let store = StoreClient::new(config.replicas.clone());
        let channel =
            channel::connect(&config.coordinator).context("cannot use the coordinator's address")?;
        let coordinator =
            CoordinatorClient::new(channel.clone()).max_decoding_message_size(channel::MESSAGE_BYTES_MAX);
        let emulators = Emulators::Node {
            qemu: config.qemu.clone(),
            uploaded: UploadedEmulators::new(config.emulators.clone())
                .with_all_plugins(config.allows_all_plugins),
            allows_injected_faults: config.offers_injected_faults,
        };
        let catalog = Catalog::new(store.clone(), coordinator.clone());
        let mut context = TaskContext::new(store, coordinator, config.coordinator.clone(), emulators);
        context.blocks = context.blocks.for_node(catalog, config.block_cache.clone());
        Ok(Worker {
            context,
            console_index: QueriesClient::new(channel),
            running: Arc::default(),
            instructions_replayed: Arc::default(),
            memory: MemoryBudget::new(config.memory_mib),
            screens: GuestConsoles::default(),
            slots: Slots::new(config.slots.max(1)),
            followers: Arc::new(Semaphore::new(config.slots.max(1) as usize)),
            maintenance_groups: Arc::default(),
            is_leaving: Arc::default(),
            handed_off: Arc::default(),
            heartbeat_lock: Arc::default(),
            ready: watch::channel(Err("the node has just started".into())).0,
            config: Arc::new(config),
        })
    }

    /// Adds the node's gRPC service to a server's routes.
    pub fn add_to(&self, routes: Routes) -> Routes {
        routes.add_service(NodeServer::new(self.clone())).add_service(SpanQueriesServer::new(self.clone()))
    }

    /// Subscribes to the node's readiness. The node is ready if a coordinator answered its last heartbeat.
    pub fn is_ready(&self) -> watch::Receiver<Ready> {
        self.ready.subscribe()
    }

    /// Leases and executes tasks until the returned future is dropped.
    #[boxed]
    pub async fn run(&self) {
        let mut loops = JoinSet::new();
        let slots = self.config.slots.max(1);
        for _ in 0..slots {
            loops.spawn(self.clone().lease_ahead_loop());
        }
        loops.spawn(self.clone().heartbeat_loop());
        // A waiting lease request cannot get a task for a build that was found after it was sent, and
        // cancelling the request could lose a task. So each change of the offer starts new loops, and the old
        // ones end by themselves.
        let mut offer = self.config.qemu.subscribe();
        loop {
            for _ in 0..slots {
                let offer = offer.clone();
                loops.spawn(self.clone().lease_loop(move || offer.has_changed().unwrap_or(true)));
            }
            offer.changed().await.expect("the node's configuration holds the sender");
            while loops.try_join_next().is_some() {}
        }
    }

    /// Looks for the QEMU builds with these names or for substitutes, and tells the coordinator what the node now offers.
    pub async fn find_builds(&self, names: &[String]) -> Result<(), Status> {
        for name in names {
            if self.config.qemu.find(name).await.is_none() {
                self.config.qemu.find_closest(name, None).await;
            }
        }
        self.announce().await
    }
}

#[tonic::async_trait]
impl Node for Worker {
    type ConsoleStream = ReceiverStream<Result<v1::ConsoleReply, Status>>;

    async fn console(
        &self,
        request: Request<Streaming<v1::ConsoleRequest>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        let output = self.screens.connect(request.into_inner()).await?;
        Ok(Response::new(ReceiverStream::new(output)))
    }

    async fn status(&self, _: Request<v1::NodeStatusRequest>) -> Result<Response<v1::NodeStatus>, Status> {
        if self.config.qemu.find_all().await {
            self.announce().await?;
        }
        Ok(Response::new(v1::NodeStatus {
            name: self.config.name.clone(),
            builds: self.config.builds(),
            slots: self.config.slots,
            running: self.running.lock().keys().cloned().collect(),
            instructions_replayed: self.instructions_replayed.load(Ordering::Relaxed),
        }))
    }
}
