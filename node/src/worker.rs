//! The worker: takes leases, runs them, reports verdicts, shows life.

mod memory;

use crate::archive;
use crate::blocks::BlockCache;
use crate::builtin::index::index;
use crate::builtin::replay::{Span as Part, lockstep, ready};
use crate::control::Control;
use crate::guest::{self, Screens};
use crate::metrics::METRICS;
use crate::qemu;
use crate::qemu::doctor::Unable;
use crate::qemu::install::builds::{self, QemuBuild};
use crate::qemu::install::uploaded::Brought;
use crate::qemu::task::Means;
use crate::slots::{Turn, Turns};
use crate::worker::memory::{Memory, Need};
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_link::channel::{self, Channel};
use heddle_link::serve::Ready;
use heddle_link::{boxed, telemetry};
use heddle_proto::archive::ARCHIVER;
use heddle_proto::qemu::BROUGHT;
use heddle_proto::selector::Selector;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::v1::node_server::{Node, NodeServer};
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::TaskKind;
use heddle_proto::{CheckpointKind, Manifest, RecordingId, v1};
use heddle_replay_engine::builds::UnknownBuild;
use heddle_replay_engine::machine::MachineVersion;
use heddle_replay_engine::{Build, Snapshot};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::ReceiverStream;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};
use tracing::{Instrument, Span, info_span};

/// How long a lease request may wait at the coordinator for work.
const LEASE_WAIT: Duration = Duration::from_millis(5000);
const RETRY: Duration = Duration::from_millis(100);
/// Short tasks that are leased together, at most.
const TOGETHER_MAX: u32 = 64;
/// The coordinator has so long to hear that a node stops.
const LEAVING: Duration = Duration::from_secs(1);
/// Replays have so long to come to a place where others can go on.
const HANDING_BACK: Duration = Duration::from_secs(3);
const HANDED_BACK_POLL: Duration = Duration::from_millis(5);
/// The feature that lets this node run builds with a planted fault.
const PLANTED: &str = "+flip";

/// Whether it is an error for want of another build.
pub fn needs_another_build(cause: &(dyn std::error::Error + 'static)) -> bool {
    cause.is::<UnknownBuild>() || cause.is::<Unable>()
}

/// What a node is told at start.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// Its name.
    pub name: String,
    /// Replays at once: each slot is one vCPU role and one iothread role.
    pub slots: u32,
    /// The store's replicas.
    pub replicas: Vec<String>,
    /// The coordinator.
    pub coordinator: String,
    /// Where this node answers.
    pub address: String,
    /// Whether it offers builds with a planted fault, for tests and demos alone.
    pub offers_planted: bool,
    /// The QEMUs it offers.
    pub qemu: Vec<QemuBuild>,
    /// Whose emulators it runs that users bring, by their labels; none: nobody's.
    pub emulators: Option<Selector>,
    /// MiB that its tasks may take together; none: what the host has.
    pub memory_mib: Option<u32>,
}

impl NodeConfig {
    fn builds(&self) -> Vec<String> {
        let machines = || MachineVersion::all().map(|machine| machine.build().to_string());
        let planted = machines().map(|machine| machine + PLANTED).filter(|_| self.offers_planted);
        let brought = self.emulators.as_ref().map(|_| BROUGHT.to_string());
        machines()
            .chain(planted)
            .chain(self.qemu.iter().map(|build| build.name.clone()))
            .chain(brought)
            .chain([ARCHIVER.to_string()])
            .collect()
    }

    fn former_builds(&self) -> Vec<String> {
        self.qemu.iter().flat_map(|build| build.former_names.iter().cloned()).collect()
    }
}

/// What a lease is called in signs of life.
fn key(job: &str, index: u32, attempt: u32) -> String {
    format!("{job}/{index}/{attempt}")
}

type Running = Arc<Mutex<HashMap<String, Control>>>;

/// A node at work.
#[derive(Clone)]
pub struct Worker {
    config: Arc<NodeConfig>,
    store: StoreClient,
    blocks: BlockCache,
    coordinator: CoordinatorClient<Channel>,
    running: Running,
    instructions: Arc<AtomicU64>,
    memory: Memory,
    screens: Screens,
    turns: Turns,
    brought: Brought,
    /// It stops, and begins nothing any more.
    is_leaving: Arc<AtomicBool>,
    /// How far replays were that were ended for that.
    given_back: Arc<Mutex<Vec<v1::GivenBack>>>,
    ready: watch::Sender<Ready>,
}

impl Worker {
    /// A worker; needs a tokio runtime.
    pub fn new(config: NodeConfig) -> Result<Worker> {
        let store = StoreClient::new(config.replicas.clone());
        let channel = channel::connect(&config.coordinator).context("the coordinator's address")?;
        Ok(Worker {
            blocks: BlockCache::new(store.clone()),
            store,
            coordinator: CoordinatorClient::new(channel)
                .max_decoding_message_size(channel::MESSAGE_BYTES_MAX),
            running: Arc::default(),
            instructions: Arc::default(),
            memory: Memory::new(config.memory_mib),
            screens: Screens::default(),
            turns: Turns::new(config.slots.max(1)),
            brought: Brought::new(config.emulators.clone()),
            is_leaving: Arc::default(),
            given_back: Arc::default(),
            ready: watch::channel(Err("the node has just started".into())).0,
            config: Arc::new(config),
        })
    }

    /// Adds this node's service to a server's.
    pub fn add_to(&self, routes: Routes) -> Routes {
        routes.add_service(NodeServer::new(self.clone()))
    }

    /// Whether it can get work: a coordinator has answered its last sign of life.
    pub fn is_ready(&self) -> watch::Receiver<Ready> {
        self.ready.subscribe()
    }

    /// Works for ever.
    #[boxed]
    pub async fn run(&self) {
        let slots = (0..self.config.slots.max(1)).map(|_| self.work());
        let mut slots: tokio::task::JoinSet<()> = slots.collect();
        (0..self.config.slots.max(1)).for_each(|_| drop(slots.spawn(self.clone().work_ahead())));
        slots.spawn(self.clone().show_life());
        while slots.join_next().await.is_some() {}
    }

    fn work(&self) -> impl Future<Output = ()> + Send + 'static {
        let worker = self.clone();
        async move {
            let mut reporting = None;
            loop {
                if worker.work_once(LEASE_WAIT, &mut reporting).await.is_err() {
                    tokio::time::sleep(RETRY).await;
                }
            }
        }
    }

    /// While a slot runs short tasks, the next ones are leased and fetched.
    async fn work_ahead(self) {
        let mut reporting = None;
        loop {
            self.turns.short.notified().await;
            // The slots ask again by themselves.
            let _away = self.work_once(Duration::ZERO, &mut reporting).await;
        }
    }

    /// Leases tasks, runs them, and has them reported while the next ones run.
    async fn work_once(&self, wait: Duration, reporting: &mut Option<JoinHandle<()>>) -> Result<(), Status> {
        let request = v1::LeaseRequest {
            node: self.config.name.clone(),
            builds: self.config.builds(),
            wait_ms: wait.as_millis() as u64,
            former_builds: self.config.former_builds(),
            tasks: TOGETHER_MAX,
        };
        self.memory.has_room().await;
        if self.is_leaving.load(Ordering::Relaxed) {
            return std::future::pending().await;
        }
        let reply = self.coordinator.clone().lease(request).await?.into_inner();
        if reply.task.is_none() {
            return Ok(());
        }
        let (reports, span) = self.run_tasks(reply.task.into_iter().chain(reply.more)).await;
        if let Some(before) = reporting.take() {
            let _ended = before.await;
        }
        *reporting = Some(tokio::spawn(self.clone().report(reports).instrument(span)));
        Ok(())
    }

    /// Runs tasks that were leased together, one behind the other. The trace of the first is that of their report.
    async fn run_tasks(&self, tasks: impl Iterator<Item = v1::Task>) -> (Vec<v1::ReportRequest>, Span) {
        let mut tasks: Vec<v1::Task> = tasks.collect();
        let roles = tasks.first().map(|first| first.roles.clone()).unwrap_or_default();
        let mut controls = vec![];
        for task in &mut tasks {
            if task.roles.is_empty() {
                task.roles.clone_from(&roles);
            }
            // All of them are this node's from now on.
            controls.push(Control::default());
            self.running()
                .insert(key(&task.job, task.index, task.attempt), controls[controls.len() - 1].clone());
        }
        let (mut reports, mut first) = (vec![], None);
        for (task, control) in tasks.into_iter().zip(controls) {
            let key = key(&task.job, task.index, task.attempt);
            let span = match task.traceparent.is_empty() {
                true => Span::none(),
                false => info_span!("task", job = task.job, task = task.index, node = self.config.name),
            };
            telemetry::follow(&span, &task.traceparent);
            first.get_or_insert_with(|| span.clone());
            match self.run_task(task, control, span).await {
                Some(report) => reports.push(report),
                None => drop(self.running().remove(&key)),
            }
        }
        (reports, first.unwrap_or_else(Span::none))
    }

    /// What came of a task; nothing, if nobody wants to know.
    async fn run_task(&self, task: v1::Task, control: Control, span: Span) -> Option<v1::ReportRequest> {
        if control.cancel.load(Ordering::Relaxed) {
            return None;
        }
        let turn = self.turns.next();
        // In a task of its own: a panic ends neither this slot nor the report of its lease.
        let (worker, work, given, own_turn) = (self.clone(), task.clone(), control.clone(), turn.clone());
        let working = async move { worker.execute(&work, given, &own_turn).await }.instrument(span);
        let done = tokio::spawn(working).await;
        let done = done.unwrap_or_else(|error| Err(anyhow!("the node's own fault: {error}")));
        let began = turn.began();
        self.turns.took(began.elapsed());
        METRICS.ended(began, &done);
        let own = key(&task.job, task.index, task.attempt);
        let is_given_back = self.given_back().iter().any(|given| given.task == own);
        if control.cancel.load(Ordering::Relaxed) || is_given_back {
            return None;
        }
        let mut report = v1::ReportRequest {
            node: self.config.name.clone(),
            job: task.job.clone(),
            index: task.index,
            attempt: task.attempt,
            epoch: task.epoch,
            elapsed_us: began.elapsed().as_micros() as u64,
            ..Default::default()
        };
        match done {
            Ok(result) => {
                if let TaskResult::Replay(verdict) = &result {
                    self.instructions.fetch_add(verdict.instructions, Ordering::Relaxed);
                }
                report.verdict = serde_json::to_vec(&result).expect("a result has string keys only").into();
            }
            Err(error) => {
                report.incompatible = error.chain().any(needs_another_build);
                report.error = format!("{error:#}");
            }
        }
        Some(report)
    }

    /// Says what came of tasks. They are this node's until the coordinator knows.
    async fn report(mut self, mut reports: Vec<v1::ReportRequest>) {
        let keys: Vec<String> =
            reports.iter().map(|report| key(&report.job, report.index, report.attempt)).collect();
        // The coordinator may be away for a while: a verdict is not dropped for that.
        for _ in 0..600 {
            let Some((first, more)) = reports.split_first() else { break };
            let request = v1::ReportRequest { more: more.to_vec(), ..first.clone() };
            match self.coordinator.report(request).await {
                Ok(reply) => {
                    // One of 0.4.0 takes but the first.
                    let taken = reply.into_inner().taken.max(1) as usize;
                    reports.drain(..taken.min(reports.len()));
                }
                Err(status) if channel::is_transient(&status) => tokio::time::sleep(RETRY).await,
                Err(_) => break,
            }
        }
        let mut running = self.running();
        for key in keys {
            running.remove(&key);
        }
    }

    fn running(&self) -> parking_lot::MutexGuard<'_, HashMap<String, Control>> {
        self.running.lock()
    }

    async fn execute(&self, task: &v1::Task, control: Control, turn: &Turn) -> Result<TaskResult> {
        check_roles(&task.roles)?;
        let id = RecordingId::from_slice(&task.recording)?;
        if task.kind == TaskKind::Archive {
            // It mostly waits for others, so a task that was leased ahead runs beside it.
            drop(turn.take().await);
            let means = archive::Means {
                store: self.store.clone(),
                blocks: self.blocks.clone(),
                coordinator: self.coordinator.clone(),
                builds: self.config.qemu.clone(),
            };
            let step = serde_json::from_slice(&task.guest).context("the task does not say what to do")?;
            return Ok(TaskResult::Archived(archive::run(&means, id, step).await?));
        }
        let is_run = task.kind == TaskKind::Record;
        if !is_run && !task.build.starts_with(builds::PREFIX) {
            return self.execute_builtin(id, task, control, turn).await;
        }
        let _room = self.room(id).await?;
        let _slot = turn.take().await;
        if is_run {
            let means = guest::Means {
                store: self.store.clone(),
                blocks: self.blocks.clone(),
                builds: self.config.qemu.clone(),
                coordinator: self.config.coordinator.clone(),
                screens: self.screens.clone(),
            };
            return Ok(TaskResult::Recorded(guest::run(&means, task, control).await?));
        }
        let (store, blocks) = (self.store.clone(), self.blocks.clone());
        let means = Means { store, blocks, builds: self.config.qemu.clone(), brought: self.brought.clone() };
        let running = qemu::task::run(&means, task, control);
        running.instrument(telemetry::part_of_trace(|| info_span!("run"))).await
    }

    async fn execute_builtin(
        &self,
        id: RecordingId,
        task: &v1::Task,
        control: Control,
        turn: &Turn,
    ) -> Result<TaskResult> {
        let row = self.store.get(id).await.context("look up the recording")?;
        let _room = self.memory.take(Need::of(&Manifest::decode(&row.manifest)?)).await?;
        let span = task.span.clone().context("the task names no span")?;
        let build = self.allowed(if task.against.is_empty() { &task.build } else { &task.against })?;
        let fetching = Part::fetch_of(&self.store, &self.blocks, row, span);
        let span = fetching.instrument(telemetry::part_of_trace(|| info_span!("fetch"))).await?;
        let run = || telemetry::part_of_trace(|| info_span!("run"));
        let kind = task.kind.parse()?;
        if kind == TaskKind::Replay {
            // What is fetched for the snapshot keeps no slot from running.
            let ready = ready(span, build).await?;
            let _slot = turn.take().await;
            let replayed = ready.replay(control).instrument(run()).await?;
            if let Some(rest) = replayed.rest {
                self.give_back(id, task, &replayed.result, rest).await?;
            }
            return Ok(replayed.result);
        }
        let _slot = turn.take().await;
        let running = async {
            match kind {
                TaskKind::Lockstep => lockstep(span, build, task.every_instruction, control).await,
                TaskKind::Index => index(&self.store, span, build, task.snapshots, control).await,
                TaskKind::Replay | TaskKind::Record | TaskKind::Archive => bail!("it is no task for this"),
            }
        };
        running.instrument(run()).await
    }

    /// Stores the state that a replay has come to, and notes it for whoever goes on.
    async fn give_back(
        &self,
        id: RecordingId,
        task: &v1::Task,
        done: &TaskResult,
        rest: Snapshot,
    ) -> Result<()> {
        let TaskResult::Replay(verdict) = done else { return Ok(()) };
        let (root, at) = (rest.root, rest.position);
        self.store.put_blocks(id, rest.blocks).await.context("store the state that others go on from")?;
        self.given_back().push(v1::GivenBack {
            task: key(&task.job, task.index, task.attempt),
            verdict: serde_json::to_vec(verdict).expect("a verdict has string keys only").into(),
            snapshot_root: root.to_vec().into(),
            icount: at.icount,
            event: at.event,
        });
        Ok(())
    }

    fn given_back(&self) -> parking_lot::MutexGuard<'_, Vec<v1::GivenBack>> {
        self.given_back.lock()
    }

    /// Waits for the memory that a replay of this recording takes.
    async fn room(&self, id: RecordingId) -> Result<OwnedSemaphorePermit> {
        let need = match self.memory.known(id) {
            Some(need) => need,
            None => {
                let row = self.store.get(id).await.context("look up the recording")?;
                let need = Need::of(&Manifest::decode(&row.manifest)?);
                self.memory.note(id, need);
                need
            }
        };
        self.memory.take(need).await
    }

    /// The build of this name, if this node's own configuration allows it.
    fn allowed(&self, name: &str) -> Result<Build> {
        let build: Build = name.parse()?;
        ensure!(build.fault.is_none() || self.config.offers_planted, "this node offers no planted builds");
        Ok(build)
    }

    /// Gives back what runs here: this node is about to stop.
    pub async fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.running().values().for_each(|control| control.hand_back.store(true, Ordering::Relaxed));
        let until = Instant::now() + HANDING_BACK;
        while !self.running().is_empty() && Instant::now() < until {
            tokio::time::sleep(HANDED_BACK_POLL).await;
        }
        // A task may yet look whether it is one of them.
        let given_back = self.given_back().clone();
        let request = v1::HeartbeatRequest { leaves: true, given_back, ..self.sign_of_life() };
        let mut coordinator = self.coordinator.clone();
        let telling = coordinator.heartbeat(request);
        // Who can't be told notices it in time.
        let _told = tokio::time::timeout(LEAVING, telling).await;
    }

    fn sign_of_life(&self) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest {
            node: self.config.name.clone(),
            builds: self.config.builds(),
            slots: self.config.slots,
            address: self.config.address.clone(),
            running: self.running().keys().cloned().collect(),
            former_builds: self.config.former_builds(),
            leaves: false,
            given_back: vec![],
        }
    }

    async fn show_life(self) {
        let mut coordinator = self.coordinator.clone();
        loop {
            let request = self.sign_of_life();
            let mut pause = RETRY;
            let reply = coordinator.heartbeat(request).await;
            let why = |status: &Status| format!("it waits for a coordinator: {}", status.message());
            let _before = self.ready.send_replace(reply.as_ref().map(drop).map_err(why));
            if let Ok(reply) = reply {
                let reply = reply.into_inner();
                for key in reply.cancelled {
                    if let Some(control) = self.running().get(&key) {
                        control.cancel.store(true, Ordering::Relaxed);
                    }
                }
                pause = Duration::from_millis((reply.lease_ms / 4).clamp(20, 5000));
            }
            tokio::time::sleep(pause).await;
        }
    }
}

/// The role plan must be the one this engine keeps: a checkpoint runs on its recorded
/// role, and these are the roles that each kind can have been recorded on.
fn check_roles(plan: &[v1::RolePlan]) -> Result<()> {
    for entry in plan {
        CheckpointKind::by_name(&entry.checkpoint).with_context(|| {
            format!("the plan names checkpoint {}, which this build does not know", entry.checkpoint)
        })?;
        ensure!(["vcpu", "iothread"].contains(&entry.role.as_str()), "the plan names role {}", entry.role);
    }
    Ok(())
}

#[tonic::async_trait]
impl Node for Worker {
    type ConsoleStream = ReceiverStream<Result<v1::ConsoleReply, Status>>;

    async fn console(
        &self,
        request: Request<Streaming<v1::ConsoleRequest>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        let printed = self.screens.connect(request.into_inner()).await?;
        Ok(Response::new(ReceiverStream::new(printed)))
    }

    async fn status(&self, _: Request<v1::NodeStatusRequest>) -> Result<Response<v1::NodeStatus>, Status> {
        Ok(Response::new(v1::NodeStatus {
            name: self.config.name.clone(),
            builds: self.config.builds(),
            slots: self.config.slots,
            running: self.running().keys().cloned().collect(),
            instructions_replayed: self.instructions.load(Ordering::Relaxed),
        }))
    }
}
