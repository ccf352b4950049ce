//! Which cluster: a directory, a URL, or an embedded one.

mod jobs;

pub use jobs::user_work;

use crate::cold;
use crate::exit::{NO_QUORUM, USAGE, coded};
use crate::local::{DEFAULT_LEASE_MS, TLS_DIR};
use crate::serve::offered;
use anyhow::{Context, Result};
use heddle_archive::Catalog;
use heddle_coordinator::{Coordinator, CoordinatorConfig, Keeps};
use heddle_link::channel::{Channel, MESSAGE_BYTES_MAX, connect, each, is_certificate_error, is_denied};
use heddle_link::private::private_dir;
use heddle_link::serve::{Listener, serve};
use heddle_link::tls::Credentials;
use heddle_node::worker::{NodeConfig, Worker};
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_storage::{Replica, ReplicaConfig};
use heddle_store::StoreClient;
use rustix::fs::{FlockOperation, flock};
use rustix::process::setsid;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::error::Error as _;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};
use tonic::service::Routes;
use tonic::{Code, Status};

/// The file in a cluster's directory that clients read.
pub const FILE: &str = "cluster.json";
/// A coordinator that stands by leads within this time, if the other one has gone.
const TAKES_OVER: Duration = Duration::from_secs(10);
/// One replica has no leaders to spread.
const EMBEDDED_SHARDS: u32 = 1;

/// Where a cluster's parts are.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ClusterFile {
    /// The store's replicas.
    pub replicas: Vec<String>,
    /// The coordinator.
    pub coordinator: String,
}

/// A cluster to talk to.
pub struct Cluster {
    /// The store.
    pub store: StoreClient,
    /// The coordinator.
    pub coordinator: CoordinatorClient<Channel>,
    /// Where its parts are.
    pub file: ClusterFile,
    /// Where a recorder keeps its outbox.
    pub outbox_dir: PathBuf,
    /// The embedded cluster, if this process serves it.
    embedded: Option<Embedded>,
    /// Keeps the process that serves the embedded cluster from ending.
    _users: Option<File>,
}

struct Embedded {
    replica: Replica,
    worker: Worker,
    users: PathBuf,
    _lock: File,
}

impl Cluster {
    /// The cluster that the user named, or the embedded one.
    pub async fn open(named: Option<&str>) -> Result<Cluster> {
        match named {
            Some(url) if is_url(url) => Cluster::at_url(url).await,
            Some(dir) => Cluster::in_dir(Path::new(dir)),
            None => Cluster::embedded(&data_dir()?).await,
        }
    }

    fn of(file: ClusterFile, outbox_dir: PathBuf, embedded: Option<Embedded>) -> Result<Cluster> {
        if file.replicas.is_empty() {
            return Err(coded(USAGE, "the cluster names no replicas"));
        }
        let channel = connect(&file.coordinator).context("the coordinator's address")?;
        Ok(Cluster {
            store: StoreClient::new(file.replicas.clone()),
            coordinator: CoordinatorClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX),
            file,
            outbox_dir,
            embedded,
            _users: None,
        })
    }

    /// Returns the clients that archive operations need.
    pub fn catalog(&self) -> Catalog {
        Catalog { store: self.store.clone(), coordinator: self.coordinator.clone() }
    }

    /// Whether it ends with the last process that uses it.
    pub fn is_embedded(&self) -> bool {
        self.file.coordinator.starts_with("unix:")
    }

    /// The cluster that `heddle up` runs in `dir`.
    pub fn in_dir(dir: &Path) -> Result<Cluster> {
        // QEMU runs elsewhere, and is told where its ring is.
        let dir = &std::path::absolute(dir).with_context(|| format!("find {}", dir.display()))?;
        let path = dir.join(FILE);
        let bytes = std::fs::read(&path).map_err(|error| {
            coded(
                USAGE,
                format!("{}: {error}; is `heddle up --data {}` running?", path.display(), dir.display()),
            )
        })?;
        let file: ClusterFile =
            serde_json::from_slice(&bytes).with_context(|| format!("read {}", path.display()))?;
        let tls = dir.join(TLS_DIR);
        if file.coordinator.starts_with("https://") && Credentials::ours().is_none() && tls.exists() {
            Credentials::load(&tls)?.adopt();
        }
        Cluster::of(file, dir.join("outbox"), None)
    }

    async fn at_url(url: &str) -> Result<Cluster> {
        let mut coordinator = CoordinatorClient::new(connect(url).map_err(|e| coded(USAGE, e.to_string()))?);
        let patience = Instant::now() + TAKES_OVER;
        let info = loop {
            let info = coordinator.info(v1::InfoRequest {}).await;
            // One that answers so is about to take over; where nobody answers, the address may be wrong.
            let is_one_of_several = each(url).count() > 1;
            let is_soon = |status: &Status| {
                status.code() == Code::Unavailable
                    && (status.source().is_none() || is_one_of_several)
                    && !is_certificate_error(status)
            };
            if !info.as_ref().is_err_and(is_soon) || Instant::now() > patience {
                break info;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        };
        // What answers a plain caller of a TLS port is noise to HTTP/2.
        let hint = if url.starts_with("http://") {
            "; is it one with mutual TLS? name it by https:// then"
        } else {
            ""
        };
        let info = info.map_err(|status| {
            let why = status.message();
            let text = if is_certificate_error(&status) {
                why.to_string()
            } else if is_denied(&status) {
                format!("the coordinator at {url} denies access: {why}")
            } else {
                format!("no coordinator answers at {url}: {why}{hint}")
            };
            coded(NO_QUORUM, text)
        })?;
        let file = ClusterFile { replicas: info.into_inner().replicas, coordinator: url.into() };
        // What waits for one cluster is nothing to another.
        let name = format!("outbox-{}", heddle_proto::Hash::of(url.as_bytes()).short());
        Cluster::of(file, data_dir()?.join(name), None)
    }

    /// One replica, coordinator and node in this process, over a Unix socket in
    /// `dir`; if another process serves that already, that one.
    async fn embedded(dir: &Path) -> Result<Cluster> {
        private_dir(dir, true)?;
        let socket = dir.join("heddle.sock");
        let address = format!("unix:{}", socket.display());
        let file = ClusterFile { replicas: vec![address.clone()], coordinator: address.clone() };
        let outbox_dir = dir.join("outbox");
        let lock = File::create(dir.join("lock")).with_context(|| format!("lock {}", dir.display()))?;
        let users = File::create(dir.join("users")).with_context(|| format!("lock {}", dir.display()))?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            // Who serves waits for its users before it ends; who is ending lets none in.
            let users = tokio::task::spawn_blocking(move || {
                flock(&users, FlockOperation::LockShared).map(|()| users)
            });
            let users = users.await?.context("join the cluster")?;
            if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
                let cluster = Cluster::of(file, outbox_dir, None)?;
                return Ok(Cluster { _users: Some(users), ..cluster });
            }
        }
        let _ = std::fs::remove_file(&socket);
        let listener = tokio::net::UnixListener::bind(&socket)
            .with_context(|| format!("listen on {}; is the path too long for a socket?", socket.display()))?;
        let peers = BTreeMap::from([(1, address.clone())]);
        let dir_1 = dir.join("replica-1");
        let config = ReplicaConfig {
            id: 1,
            cluster: 1,
            dir: dir_1,
            peers,
            shards: EMBEDDED_SHARDS,
            joins: false,
            trusts_copy: false,
            archive: cold::archive(),
        };
        let replica = Replica::start(config)?;
        // The coordinator needs the store, and both answer on one socket: so the store's
        // services are reached in process until the coordinator has read its jobs.
        let early = dir.join("store.sock");
        let _ = std::fs::remove_file(&early);
        let early_listener = tokio::net::UnixListener::bind(&early).context("listen for the coordinator")?;
        let early_address = format!("unix:{}", early.display());
        tokio::spawn(serve(Listener::Unix(early_listener), replica.add_to(Routes::default())));
        let coordinator = Coordinator::start(CoordinatorConfig {
            name: "embedded".into(),
            replicas: vec![early_address],
            lease_ms: DEFAULT_LEASE_MS,
            address: None,
            keeps: Keeps::default(),
        })
        .await?;
        let slots = std::thread::available_parallelism().map_or(1, |n| n.get() as u32);
        let worker = Worker::new(NodeConfig {
            name: "embedded".into(),
            slots,
            replicas: file.replicas.clone(),
            coordinator: address.clone(),
            address,
            offers_planted: true,
            qemu: offered(&[]).await,
            emulators: None,
            memory_mib: None,
        })?;
        let routes = worker.add_to(coordinator.add_to(replica.add_to(Routes::default())));
        tokio::spawn(serve(Listener::Unix(listener), routes));
        let running = worker.clone();
        tokio::spawn(async move { running.run().await });
        wait_ready(&file, 1, Duration::from_secs(20)).await?;
        let cluster = Cluster::of(
            file,
            outbox_dir,
            Some(Embedded { replica, worker, users: dir.join("users"), _lock: lock }),
        )?;
        for said in
            heddle_node::delivery::recover::recover(&cluster.store, &cluster.coordinator, &cluster.outbox_dir)
                .await
        {
            eprintln!("heddle: {said}");
        }
        Ok(cluster)
    }

    /// Leaves the cluster; an embedded one is stopped cleanly. If others use it, a process of its own goes on with it.
    pub async fn close(self) {
        let Some(Embedded { replica, worker, users, _lock }) = self.embedded else { return };
        let waiting = tokio::task::spawn_blocking(move || {
            let file = File::create(users).ok()?;
            if flock(&file, FlockOperation::NonBlockingLockExclusive).is_ok() {
                return Some(file);
            }
            if let Err(error) = leave_to_another() {
                eprintln!("heddle: waiting for others that use this embedded cluster: {error}");
                flock(&file, FlockOperation::LockExclusive).ok()?;
                return Some(file);
            }
            None
        });
        let nobody_else = waiting.await;
        if !matches!(nobody_else, Ok(Some(_))) {
            // Their replays go on where they are.
            worker.leave().await;
        }
        replica.leave(false, Duration::from_secs(10)).await;
        replica.stop();
    }

    /// Serves the embedded cluster that another process has left, until nobody uses it. There may be another that does.
    pub async fn take_over() -> Result<()> {
        // The terminal's Ctrl-C and its end are not for us.
        let _is_leader = setsid();
        let dir = data_dir()?;
        let lock = File::create(dir.join("lock"))?;
        let until = Instant::now() + TAKES_OVER;
        while flock(&lock, FlockOperation::NonBlockingLockExclusive).is_err() {
            if Instant::now() > until {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        drop(lock);
        let cluster = Cluster::embedded(&dir).await?;
        if let Some(Embedded { users, .. }) = &cluster.embedded {
            let users = File::create(users)?;
            let gone = tokio::task::spawn_blocking(move || flock(&users, FlockOperation::LockExclusive));
            gone.await??;
        }
        cluster.close().await;
        Ok(())
    }
}

/// Starts the process that goes on with the embedded cluster as soon as this one has ended.
fn leave_to_another() -> std::io::Result<()> {
    let mut command = std::process::Command::new("/proc/self/exe");
    // Whoever reads what we print waits for its end.
    command.arg("take-over").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command.spawn().map(drop)
}

fn is_url(text: &str) -> bool {
    ["http://", "https://", "unix:"].iter().any(|scheme| text.starts_with(scheme))
}

/// The user's data directory, as the XDG base directories have it.
fn data_dir() -> Result<PathBuf> {
    let set = |name| std::env::var_os(name).filter(|v| !v.is_empty()).map(PathBuf::from);
    if let Some(dir) = set("XDG_DATA_HOME") {
        return Ok(dir.join("heddle"));
    }
    let home = set("HOME").context("neither XDG_DATA_HOME nor HOME is set: name a cluster")?;
    Ok(home.join(".local/share/heddle"))
}

/// Waits until the cluster has a leader and a coordinator answers.
pub async fn wait_ready(file: &ClusterFile, nodes: usize, patience: Duration) -> Result<()> {
    let until = tokio::time::Instant::now() + patience;
    let channel = connect(&file.coordinator)?;
    let mut client = CoordinatorClient::new(channel);
    loop {
        if let Ok(reply) = client.nodes(v1::NodesRequest {}).await
            && reply.into_inner().nodes.iter().filter(|node| node.state == "ready").count() >= nodes
        {
            return Ok(());
        }
        if tokio::time::Instant::now() > until {
            return Err(coded(crate::exit::TIMEOUT, "the cluster did not come up in time"));
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
