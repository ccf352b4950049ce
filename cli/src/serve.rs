//! `heddle serve`: runs one component of a cluster, which is a storage replica, the coordinator or a node.

use crate::args;
use crate::cold;
use crate::exit::{UNEXPECTED, USAGE, coded};
use crate::process::start_again;
use anyhow::{Context, Result, bail};
use heddle_coordinator::{Coordinator, CoordinatorConfig, Keeps};
use heddle_link::access::Rules;
use heddle_link::channel::each;
use heddle_link::serve::{Listener, serve_standing_by, serve_when_ready};
use heddle_link::{audit, tls};
use heddle_node::qemu::builds::{self, QemuBuild};
use heddle_node::worker::{NodeConfig, Worker};
use heddle_proto::v1::{self, coordinator_server, log_store_server, node_server};
use heddle_proto::wire::Wish;
use heddle_storage::{End, Replica, ReplicaConfig};
use heddle_store::{StoreClient, StoreError};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::service::Routes;

/// The maximum time that a replica spends on a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time for a graceful shutdown when the parent process is stopping the whole cluster.
const CLUSTER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// A replica whose catalog fails within this time of its start is not restarted, because the catalog was only
/// just rebuilt.
const MIN_UPTIME_FOR_RESTART: Duration = Duration::from_secs(30);
/// The timeout for the replica that `--join` names to answer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;

/// Runs one component until it receives SIGINT or SIGTERM.
pub async fn run(command: args::Serve) -> Result<()> {
    match command {
        args::Serve::Storage {
            id,
            cluster_id,
            dir,
            listen,
            peers,
            address,
            shards,
            join,
            replace,
            trust_copy,
            door,
            with_parent,
        } => {
            follow_parent(with_parent)?;
            door.apply()?;
            // A replica constantly allocates and frees buffers of several megabytes, and the kernel zeroes a
            // whole huge page even if little of it is used. A failure here only costs performance.
            let _ = rustix::thread::disable_transparent_huge_pages(true);
            let mut peers = parse_peers(&peers)?;
            // A replica that is missing from `--peer` is not a founding member, so it joins an existing
            // cluster.
            let is_joining = !peers.contains_key(&id);
            match address {
                Some(address) if is_joining => drop(peers.insert(id, address)),
                None if is_joining => {
                    let message = format!(
                        "--peer {id}=URL is missing: it gives the address at which other replicas reach this one"
                    );
                    return Err(coded(USAGE, message));
                }
                _ => {}
            }
            check_urls(peers.values().chain(&join))?;
            let listener = bind(listen, with_parent)?;
            let mut config = ReplicaConfig {
                id,
                cluster: cluster_id,
                dir,
                peers,
                shards,
                joins: false,
                trusts_copy: trust_copy,
                archive: cold::archive(),
            };
            let is_restart = Replica::is_in(&config.dir);
            if (replace || is_joining) && !is_restart {
                // Check the directory first, so that the membership is not changed for a replica that cannot
                // start.
                Replica::check_dir(&config.dir)?;
                tokio::select! {
                    replaced = replace_lost(&mut config, join) => replaced?,
                    () = asked_to_stop() => return Ok(()),
                }
            } else if let Some(url) = join {
                join_cluster(&mut config, url).await?;
            }
            let started_at = Instant::now();
            let replica = Replica::start(config).context("cannot start the replica")?;
            let result = tokio::select! {
                served = serve_when_ready(
                    listener,
                    replica.add_to(Routes::default()),
                    log_store_server::SERVICE_NAME,
                    replica.is_ready(),
                ) => {
                    served.map(|()| NextStep::Stop).map_err(Into::into)
                }
                end = replica.stopped() => next_step(end, started_at.elapsed(), replace && is_restart),
                // The replica keeps serving during its graceful shutdown.
                () = async {
                    asked_to_stop().await;
                    // With `--with-parent` the whole cluster is stopping, so no other replica can take over.
                    replica.leave(!with_parent, if with_parent { CLUSTER_SHUTDOWN_TIMEOUT } else { SHUTDOWN_TIMEOUT }).await;
                } => Ok(NextStep::Stop),
            };
            match result {
                Ok(NextStep::Replace) => {
                    replica.discard_if_empty().context("cannot discard the empty replica")?
                }
                _ => replica.stop(),
            }
            match result? {
                NextStep::Stop => Ok(()),
                // Restart the whole process, so that no connection keeps using the stopped services.
                NextStep::Restart | NextStep::Replace => {
                    Err(start_again()).context("cannot restart the process")
                }
            }
        }
        args::Serve::Coordinator {
            listen,
            replicas,
            lease_ms,
            standby,
            address,
            keep_days,
            keep_results,
            door,
            with_parent,
        } => {
            let keeps = Keeps { days: keep_days, results: keep_results };
            follow_parent(with_parent)?;
            door.apply()?;
            check_urls(&replicas)?;
            let listener = bind(listen, with_parent)?;
            let name = format!("coordinator at {listen}");
            if standby {
                let address = address.unwrap_or_else(|| format!("{}://{listen}", tls::scheme()));
                check_urls([&address])?;
                return run_with_standby(
                    listener,
                    CoordinatorConfig { name, replicas, lease_ms, address: Some(address), keeps },
                )
                .await;
            }
            let config = CoordinatorConfig { name, replicas, lease_ms, address: None, keeps };
            let coordinator = tokio::select! {
                started = Coordinator::start(config) => started?,
                () = asked_to_stop() => return Ok(()),
            };
            tokio::select! {
                served = serve_when_ready(
                    listener,
                    coordinator.add_to(Routes::default()),
                    coordinator_server::SERVICE_NAME,
                    coordinator.watch_readiness(),
                ) => Ok(served?),
                why = coordinator.stopped() => bail!("the coordinator stopped: {why}"),
                () = asked_to_stop() => Ok(()),
            }
        }
        args::Serve::Node {
            name,
            listen,
            replicas,
            coordinator,
            slots,
            offer_planted,
            qemu,
            emulators,
            memory,
            door,
            with_parent,
        } => {
            follow_parent(with_parent)?;
            door.apply()?;
            check_urls(replicas.iter().chain([&coordinator]))?;
            if emulators.is_some() {
                heddle_node::qemu::brought::has_rooms()
                    .map_err(|error| coded(USAGE, format!("--emulators: {error:#}")))?;
            }
            let listener = bind(listen, with_parent)?;
            let address = format!("{}://{listen}", tls::scheme());
            let worker = Worker::new(NodeConfig {
                name,
                slots,
                replicas,
                coordinator,
                address,
                offers_planted: offer_planted,
                qemu: offered(&qemu).await,
                emulators,
                memory_mib: memory,
            })?;
            tokio::select! {
                served = serve_when_ready(
                    listener,
                    worker.add_to(Routes::default()),
                    node_server::SERVICE_NAME,
                    worker.is_ready(),
                ) => Ok(served?),
                () = worker.run() => bail!("the node's worker stopped unexpectedly"),
                () = async {
                    asked_to_stop().await;
                    // With `--with-parent` the whole cluster is stopping, so no other node can take over the
                    // tasks.
                    if !with_parent {
                        worker.leave().await;
                    }
                } => Ok(()),
            }
        }
    }
}

/// Runs one of several coordinators. It serves requests only while it is the leader. Until then, its
/// readiness probe reports what it is waiting for.
async fn run_with_standby(listener: Listener, config: CoordinatorConfig) -> Result<()> {
    let (routes, active_routes) = watch::channel(None);
    let (ready, is_ready) = watch::channel(Err("the coordinator is starting".to_string()));
    let leading = async {
        Coordinator::stand_by(&config, &ready).await;
        let coordinator = Coordinator::start(config).await?;
        routes.send_replace(Some(coordinator.add_to(Routes::default())));
        let _before = ready.send_replace(Ok(()));
        Ok::<String, anyhow::Error>(coordinator.stopped().await)
    };
    tokio::select! {
        served = serve_standing_by(listener, active_routes, coordinator_server::SERVICE_NAME, is_ready) => Ok(served?),
        // After losing the leadership, restart the process as a standby. The restart ends all work that the
        // leader had started.
        why = leading => {
            let why = match why {
                // Another coordinator took over at the same time.
                Err(error) if error.chain().any(|cause| matches!(cause.downcast_ref(), Some(StoreError::Fenced(_)))) => {
                    format!("{error:#}")
                }
                why => why?,
            };
            tracing::warn!("the coordinator is stepping down: {why}");
            Err(start_again()).context("cannot restart the process")
        }
        () = asked_to_stop() => Ok(()),
    }
}

impl args::Door {
    /// Applies the access control and audit options to this process.
    fn apply(self) -> Result<()> {
        if tls::Credentials::ours().is_some_and(|ours| !ours.can_serve()) {
            return Err(coded(
                USAGE,
                "the --tls directory has no certificate; a server needs cert.pem and key.pem, and cannot use a token",
            ));
        }
        if let Some(path) = &self.audit {
            audit::begin(path)?;
        }
        Rules { requires_roles: self.require_roles, has_open_metrics: self.open_metrics }.adopt();
        Ok(())
    }
}

/// The action to take after a replica has stopped.
enum NextStep {
    Stop,
    Restart,
    /// Discard the directory, which holds no data, and start again as a new member.
    Replace,
}

/// Decides what to do about a replica that stopped on its own after running for `uptime`.
fn next_step(end: End, uptime: Duration, may_replace: bool) -> Result<NextStep> {
    let failed = |why| Err(coded(UNEXPECTED, format!("the replica stopped: {why}")));
    match end {
        End::Asked => Ok(NextStep::Stop),
        End::RefusedEmpty { why, .. } if may_replace => {
            tracing::warn!("{why}; this directory holds no data, so --replace discards it");
            Ok(NextStep::Replace)
        }
        End::Removed(why) | End::RefusedEmpty { why, is_removed: true } => {
            tracing::warn!("{why}: its directory is no longer needed");
            Ok(NextStep::Stop)
        }
        // A restart rebuilds the catalog. That does not help if the catalog was only just rebuilt, unless the
        // disk is full and the restart moves the catalog into memory.
        End::Catalog { wants_room, .. } if wants_room || uptime > MIN_UPTIME_FOR_RESTART => {
            Ok(NextStep::Restart)
        }
        End::Catalog { why, .. } | End::RefusedEmpty { why, .. } | End::Failed(why) => failed(why),
    }
}

/// Checks that the addresses of other components are URLs, and that none is unencrypted if this process has
/// TLS credentials.
fn check_urls<'a>(urls: impl IntoIterator<Item = &'a String>) -> Result<()> {
    let is_secure = tls::Credentials::ours().is_some();
    for url in urls.into_iter().flat_map(|urls| each(urls)) {
        if !["http://", "https://", "unix:"].iter().any(|scheme| url.starts_with(scheme)) {
            let message = format!("invalid address {url:?}: expected {}://HOST:PORT", tls::scheme());
            return Err(coded(USAGE, message));
        }
        if is_secure && url.starts_with("http://") {
            let message = format!("{url} is unencrypted, but --tls is given; use an https:// address");
            return Err(coded(USAGE, message));
        }
    }
    Ok(())
}

/// Fills in the cluster id, the shard count and the peers in `config` by querying the existing replica at
/// `url`.
async fn join_cluster(config: &mut ReplicaConfig, url: String) -> Result<()> {
    let mut client = StoreClient::new(vec![url.clone()]).at(&url)?;
    let query = async { anyhow::Ok(timeout(JOIN_TIMEOUT, client.replicas(v1::ReplicasRequest {})).await??) };
    let reply = match query.await.with_context(|| format!("cannot query {url} about its cluster")) {
        Ok(reply) => reply.into_inner(),
        // This is a restart, and the replica that `--join` names may have left the cluster long ago.
        Err(error) if Replica::is_in(&config.dir) => {
            tracing::warn!("{error:#}; continuing with the members that this replica already knows");
            return Ok(config.adopt_cluster()?);
        }
        Err(error) => return Err(error),
    };
    (config.cluster, config.shards, config.joins) = (reply.cluster, reply.shards, true);
    for row in reply.peers.into_iter().chain(reply.me) {
        if row.wish != Wish::Removed {
            config.peers.entry(row.id).or_insert(row.address);
        }
    }
    Ok(())
}

/// Asks the cluster to admit this replica in place of the member with the same number, which lost its
/// directory. Retries while the cluster is unavailable.
async fn replace_lost(config: &mut ReplicaConfig, join: Option<String>) -> Result<()> {
    let address = config.peers.remove(&config.id).unwrap_or_default();
    let others: Vec<String> = config.peers.values().cloned().chain(join).collect();
    if others.is_empty() {
        return Err(coded(
            USAGE,
            "--replace needs the addresses of the other replicas; pass them with --peer ID=URL",
        ));
    }
    let store = StoreClient::new(others);
    let reply = loop {
        match store.replace(config.id, &address).await {
            Err(error @ StoreError::Unavailable(_)) => {
                tracing::warn!(%error, "waiting for the cluster");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            result => break result.context("cannot replace the lost replica")?,
        }
    };
    (config.cluster, config.shards, config.joins) = (reply.cluster, reply.shards, true);
    config.peers = reply.peers;
    config.id = reply.id;
    config.peers.insert(config.id, address);
    Ok(())
}

/// Listens on `address`.
///
/// A parent process keeps the port reserved, so with `with_parent` the socket shares the port, and on
/// loopback it accepts only the same user. Otherwise the port is exclusive, because two components on one
/// port would split its connections.
fn bind(address: SocketAddr, with_parent: bool) -> Result<Listener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(with_parent)?;
    socket.bind(address).with_context(|| format!("cannot listen on {address}"))?;
    let listener = socket.listen(BACKLOG).with_context(|| format!("cannot listen on {address}"))?;
    Ok(if with_parent && address.ip().is_loopback() {
        Listener::Own(listener)
    } else {
        Listener::Tcp(listener)
    })
}

/// Parses the `--peer ID=URL` options into a map from replica id to URL.
fn parse_peers(peers: &[String]) -> Result<BTreeMap<u64, String>> {
    let parse = |peer: &String| {
        let (id, url) = peer.split_once('=')?;
        Some((id.parse().ok().filter(|id| *id > 0)?, url.to_string()))
    };
    peers
        .iter()
        .map(|peer| parse(peer).ok_or_else(|| coded(USAGE, format!("--peer {peer}: expected ID=URL"))))
        .collect()
}

/// If `with_parent` is true, asks the kernel to kill this process when its parent exits for any reason.
pub fn follow_parent(with_parent: bool) -> Result<()> {
    if with_parent {
        let signal = rustix::process::Signal::KILL;
        rustix::process::set_parent_process_death_signal(Some(signal))
            .context("cannot set the parent-death signal")?;
    }
    Ok(())
}

/// Waits for SIGINT or SIGTERM.
///
/// After the first call these signals no longer kill the process, and one that arrives while no such future exists
/// is lost. A loop must therefore create the future once, before it starts.
pub async fn asked_to_stop() {
    use tokio::signal::unix::{SignalKind, signal};
    match signal(SignalKind::terminate()) {
        Ok(mut terminate) => {
            tokio::select! {
                _ = tokio::signal::ctrl_c() => {}
                _ = terminate.recv() => {}
            }
        }
        Err(_) => {
            let _ = tokio::signal::ctrl_c().await;
        }
    }
}

/// Returns the QEMU builds at the paths in `named`, or those on the `PATH` if `named` is empty. Logs a
/// warning for each unusable binary.
pub async fn offered(named: &[std::path::PathBuf]) -> Vec<QemuBuild> {
    let named = named.to_vec();
    let (found, warnings) =
        tokio::task::spawn_blocking(move || builds::offered(&named)).await.unwrap_or_default();
    for warning in warnings {
        tracing::warn!("{warning}");
    }
    found
}
