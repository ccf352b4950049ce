//! The three servers, one by one or all in one process.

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

/// How long a replica that is asked to stop may take to get ready for it.
const LEAVES: Duration = Duration::from_secs(10);
/// The same, where its parent waits for all parts.
const CLUSTER_ENDS: Duration = Duration::from_secs(2);
/// A replica that ends so soon after its start is not started again for its catalog.
const MADE_ANEW: Duration = Duration::from_secs(30);
/// How long the replica that `--join` names may take to answer.
const JOINS: Duration = Duration::from_secs(10);
/// Connections that may wait to be accepted.
const BACKLOG: u32 = 1024;

/// Runs one part until it is told to stop.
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
            door.close()?;
            // A replica takes and gives back buffers of megabytes all the time, and the kernel
            // zeroes a huge page whole for the little that is used of it. Where it can't be had
            // otherwise, it only costs more.
            let _ = rustix::thread::disable_transparent_huge_pages(true);
            let mut peers = parse_peers(&peers)?;
            // One that no founder knows comes to a cluster that is there.
            let is_later = !peers.contains_key(&id);
            match address {
                Some(address) if is_later => drop(peers.insert(id, address)),
                None if is_later => {
                    let text = format!("--peer {id}=URL is missing: it says where others reach this replica");
                    return Err(coded(USAGE, text));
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
            if (replace || is_later) && !is_restart {
                // The cluster must not be changed for a replica that cannot start.
                Replica::check_dir(&config.dir)?;
                tokio::select! {
                    replaced = replace_lost(&mut config, join) => replaced?,
                    () = asked_to_stop() => return Ok(()),
                }
            } else if let Some(url) = join {
                join_cluster(&mut config, url).await?;
            }
            let began = Instant::now();
            let replica = Replica::start(config).context("start the replica")?;
            let done = tokio::select! {
                served = serve_when_ready(
                    listener,
                    replica.add_to(Routes::default()),
                    log_store_server::SERVICE_NAME,
                    replica.is_ready(),
                ) => {
                    served.map(|()| Then::Stop).map_err(Into::into)
                }
                end = replica.stopped() => ended(end, began.elapsed(), replace && is_restart),
                // It serves until it has left.
                () = async {
                    asked_to_stop().await;
                    // With its parent the whole cluster ends.
                    replica.leave(!with_parent, if with_parent { CLUSTER_ENDS } else { LEAVES }).await;
                } => Ok(Then::Stop),
            };
            match done {
                Ok(Then::Replace) => replica.discard_if_empty().context("discard the empty replica")?,
                _ => replica.stop(),
            }
            match done? {
                Then::Stop => Ok(()),
                // As another process: nobody holds on to services that have ended.
                Then::StartAgain | Then::Replace => Err(start_again()).context("start this program again"),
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
            door.close()?;
            check_urls(&replicas)?;
            let listener = bind(listen, with_parent)?;
            let name = format!("coordinator at {listen}");
            if standby {
                let address = address.unwrap_or_else(|| format!("{}://{listen}", tls::scheme()));
                check_urls([&address])?;
                return one_of_several(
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
            door.close()?;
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
                () = worker.run() => bail!("the node's work ended"),
                () = async {
                    asked_to_stop().await;
                    // With its parent the whole cluster ends.
                    if !with_parent {
                        worker.leave().await;
                    }
                } => Ok(()),
            }
        }
    }
}

/// A coordinator that serves while it leads. It says what it waits for meanwhile.
async fn one_of_several(listener: Listener, config: CoordinatorConfig) -> Result<()> {
    let (routes, led) = watch::channel(None);
    let (ready, is_ready) = watch::channel(Err("it has just been started".to_string()));
    let leading = async {
        Coordinator::stand_by(&config, &ready).await;
        let coordinator = Coordinator::start(config).await?;
        routes.send_replace(Some(coordinator.add_to(Routes::default())));
        let _before = ready.send_replace(Ok(()));
        Ok::<String, anyhow::Error>(coordinator.stopped().await)
    };
    tokio::select! {
        served = serve_standing_by(listener, led, coordinator_server::SERVICE_NAME, is_ready) => Ok(served?),
        // As another process, which stands by: what this one had begun ends with it.
        why = leading => {
            let why = match why {
                // Another one took over at the same time.
                Err(error) if error.chain().any(|cause| matches!(cause.downcast_ref(), Some(StoreError::Fenced(_)))) => {
                    format!("{error:#}")
                }
                why => why?,
            };
            tracing::warn!("the coordinator stands back: {why}");
            Err(start_again()).context("start this program again")
        }
        () = asked_to_stop() => Ok(()),
    }
}

impl args::Door {
    /// Lets in from now on whom it says.
    fn close(self) -> Result<()> {
        if tls::Credentials::ours().is_some_and(|ours| !ours.can_serve()) {
            return Err(coded(
                USAGE,
                "--tls names a token and no certificate: a part needs cert.pem and key.pem",
            ));
        }
        if let Some(path) = &self.audit {
            audit::begin(path)?;
        }
        Rules { requires_roles: self.require_roles, has_open_metrics: self.open_metrics }.adopt();
        Ok(())
    }
}

/// What follows once a replica has ended.
enum Then {
    Stop,
    StartAgain,
    /// Discard the directory, which holds no data, and start again as a new member.
    Replace,
}

/// What is to be done about a replica that ended by itself after so long.
fn ended(end: End, after: Duration, may_replace: bool) -> Result<Then> {
    let failed = |why| Err(coded(UNEXPECTED, format!("the replica stopped: {why}")));
    match end {
        End::Asked => Ok(Then::Stop),
        End::RefusedEmpty { why, .. } if may_replace => {
            tracing::warn!("{why}; this directory holds no data, so --replace discards it");
            Ok(Then::Replace)
        }
        End::Removed(why) | End::RefusedEmpty { why, is_removed: true } => {
            tracing::warn!("{why}: its directory is of no more use");
            Ok(Then::Stop)
        }
        // A catalog that was made anew a moment ago is not what is wrong, unless it has to go to memory.
        End::Catalog { wants_room, .. } if wants_room || after > MADE_ANEW => Ok(Then::StartAgain),
        End::Catalog { why, .. } | End::RefusedEmpty { why, .. } | End::Failed(why) => failed(why),
    }
}

/// Other parts are named by URLs, and a part with credentials talks in clear with nobody.
fn check_urls<'a>(urls: impl IntoIterator<Item = &'a String>) -> Result<()> {
    let is_secure = tls::Credentials::ours().is_some();
    for url in urls.into_iter().flat_map(|urls| each(urls)) {
        if !["http://", "https://", "unix:"].iter().any(|scheme| url.starts_with(scheme)) {
            let text = format!("{url:?} is no address of a part: expected {}://HOST:PORT", tls::scheme());
            return Err(coded(USAGE, text));
        }
        if is_secure && url.starts_with("http://") {
            let text = format!("{url} is in clear, but --tls is given: name it by https://");
            return Err(coded(USAGE, text));
        }
    }
    Ok(())
}

/// Learns from a replica what this one must know to join its cluster.
async fn join_cluster(config: &mut ReplicaConfig, url: String) -> Result<()> {
    let mut client = StoreClient::new(vec![url.clone()]).at(&url)?;
    let asked = async { anyhow::Ok(timeout(JOINS, client.replicas(v1::ReplicasRequest {})).await??) };
    let reply = match asked.await.with_context(|| format!("ask {url} about its cluster")) {
        Ok(reply) => reply.into_inner(),
        // The replica by which it once came in may have left long since.
        Err(error) if Replica::is_in(&config.dir) => {
            tracing::warn!("{error:#}: this replica goes on with the members that it knows");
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

/// Has the cluster take this replica in, in the place of the one that has lost its directory.
async fn replace_lost(config: &mut ReplicaConfig, join: Option<String>) -> Result<()> {
    let address = config.peers.remove(&config.id).unwrap_or_default();
    let others: Vec<String> = config.peers.values().cloned().chain(join).collect();
    if others.is_empty() {
        return Err(coded(USAGE, "--replace needs the other replicas: name them by --peer ID=URL"));
    }
    let store = StoreClient::new(others);
    let reply = loop {
        match store.replace(config.id, &address).await {
            Err(error @ StoreError::Unavailable(_)) => {
                tracing::warn!(%error, "waiting for the cluster");
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            done => break done.context("take the lost replica's place")?,
        }
    };
    (config.cluster, config.shards, config.joins) = (reply.cluster, reply.shards, true);
    config.peers = reply.peers;
    config.id = reply.id;
    config.peers.insert(config.id, address);
    Ok(())
}

/// Listens. An address of a part with a parent is held reserved by that, and answers to its user
/// alone; any other is nobody else's, or two parts would share its connections.
fn bind(address: SocketAddr, with_parent: bool) -> Result<Listener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(with_parent)?;
    socket.bind(address).with_context(|| format!("listen on {address}"))?;
    let listener = socket.listen(BACKLOG).with_context(|| format!("listen on {address}"))?;
    Ok(if with_parent && address.ip().is_loopback() {
        Listener::Own(listener)
    } else {
        Listener::Tcp(listener)
    })
}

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

/// A part that a parent started ends with it, however the parent ends.
pub fn follow_parent(with_parent: bool) -> Result<()> {
    if with_parent {
        let signal = rustix::process::Signal::KILL;
        rustix::process::set_parent_process_death_signal(Some(signal)).context("follow the parent")?;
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

/// The QEMU builds that a node offers; what can't be is said once.
pub async fn offered(named: &[std::path::PathBuf]) -> Vec<QemuBuild> {
    let named = named.to_vec();
    let (found, said) =
        tokio::task::spawn_blocking(move || builds::offered(&named)).await.unwrap_or_default();
    for said in said {
        tracing::warn!("{said}");
    }
    found
}
