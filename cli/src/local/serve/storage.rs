//! `heddle serve storage`: runs one replica of the store.

use super::{bind, check_urls, recovery};
use crate::exit::{UNEXPECTED, USAGE, coded, server_error};
use crate::local::archive_reader;
use crate::process::restart;
use crate::process::signals::shutdown_signal;
use anyhow::{Context, Result};
use heddle_link::backoff::Backoff;
use heddle_link::serve::{Listener, serve_when_available};
use heddle_proto::v1::{self, log_store_server};
use heddle_proto::wire::DesiredState;
use heddle_storage::{Replica, ReplicaConfig, StopReason};
use heddle_store::{StoreClient, StoreError};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};
use tokio::time::timeout;
use tonic::service::Routes;

/// The maximum time that a replica spends on a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum time for a graceful shutdown when the parent process is stopping the whole cluster.
const CLUSTER_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// If a replica's catalog fails, the replica restarts to rebuild it, but only if the replica has run for
/// longer than this. After a shorter time the catalog was only just rebuilt, so another rebuild would not
/// help.
const MIN_UPTIME_FOR_RESTART: Duration = Duration::from_secs(30);
/// The maximum time to wait for an answer from the replica that `--join` names.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The options of `heddle serve storage`. [`crate::args::Serve::Storage`] describes each field.
pub(super) struct Options {
    pub id: u64,
    pub cluster_id: u64,
    pub dir: PathBuf,
    pub listen: SocketAddr,
    pub peers: Vec<String>,
    pub address: Option<String>,
    pub shards: u32,
    pub join: Option<String>,
    pub replace: bool,
    pub recover: Option<String>,
    pub survivor: Option<u64>,
    pub trust_copy: bool,
    pub with_parent: bool,
}

/// Founds, joins or rejoins a cluster, and then serves until the replica stops or a signal arrives.
pub(super) async fn run(options: Options) -> Result<()> {
    let Options {
        id,
        cluster_id,
        dir,
        listen,
        peers,
        address,
        shards,
        join,
        replace,
        recover,
        survivor,
        trust_copy,
        with_parent,
    } = options;
    // The journal's write buffer benefits from huge pages, so allocate it before they are disabled.
    heddle_storage::journal::allocate_write_buffer();
    // Disable transparent huge pages. A replica constantly allocates and frees buffers of several megabytes,
    // and the kernel zeroes a whole huge page even if little of it is used. If this call fails, only
    // performance suffers.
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
    let mut config = ReplicaConfig {
        id,
        cluster: cluster_id,
        dir,
        peers,
        shards,
        joins: false,
        trusts_copy: trust_copy,
        declined_recovery: recover.clone(),
        archive: archive_reader::archive(),
    };
    let is_restart = Replica::is_in(&config.dir);
    let replace = replace || survivor.is_some();
    if let Some(name) = recover.filter(|_| survivor.is_none_or(|survivor| survivor == id)) {
        if is_restart && join.is_some() {
            config.adopt_cluster()?;
        }
        recovery::run(&config, &name, replace, || bind(listen, with_parent)).await?;
    }
    let listener = bind(listen, with_parent)?;
    // Until this is first polled, a signal kills the process, which need not finish opening its journal.
    let mut stop = std::pin::pin!(async { shutdown_signal().await });
    if (replace || is_joining) && !is_restart {
        // Check the directory first, so that the membership is not changed for a replica that cannot
        // start.
        Replica::check_dir(&config.dir)?;
        tokio::select! {
            replaced = replace_lost(&mut config, join) => replaced?,
            () = &mut stop => return Ok(()),
        }
    } else if let Some(url) = join {
        join_cluster(&mut config, url).await?;
    }
    serve(config, listener, replace && is_restart, with_parent, stop).await
}

/// Starts the replica and serves requests. With `may_replace`, an empty replica that the cluster refuses is
/// discarded and restarted as a new member.
async fn serve(
    config: ReplicaConfig,
    listener: Listener,
    may_replace: bool,
    with_parent: bool,
    mut stop: impl Future<Output = ()> + Unpin,
) -> Result<()> {
    let started_at = Instant::now();
    let replica = Replica::start(config).context("cannot start the replica")?;
    let mut is_leaving = false;
    let result = tokio::select! {
        served = serve_when_available(
            listener,
            replica.add_to(Routes::default()),
            log_store_server::SERVICE_NAME,
            replica.is_ready(),
            replica.is_available(),
        ) => {
            served.map(|()| NextStep::Stop).map_err(Into::into)
        }
        end = replica.stopped() => next_step(end, started_at.elapsed(), may_replace),
        // The replica keeps serving during its graceful shutdown.
        () = async {
            (&mut stop).await;
            is_leaving = true;
            // Hand the leadership of this replica's shards to other replicas, except with `--with-parent`. In
            // that case the whole cluster is stopping, so no other replica could take over.
            replica.leave(!with_parent, if with_parent { CLUSTER_SHUTDOWN_TIMEOUT } else { SHUTDOWN_TIMEOUT }).await;
        } => Ok(NextStep::Stop),
    };
    match result {
        Ok(NextStep::Replace) => replica.discard_if_empty().context("cannot discard the empty replica")?,
        _ => replica.stop(),
    }
    match result? {
        NextStep::Stop => Ok(()),
        // The restarted process would not know about the signal.
        _ if is_leaving || tokio::time::timeout(Duration::ZERO, stop).await.is_ok() => Ok(()),
        // Restart the whole process, so that no connection keeps using the stopped services.
        NextStep::Restart | NextStep::Replace => Err(restart()).context("cannot restart the process"),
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
fn next_step(end: StopReason, uptime: Duration, may_replace: bool) -> Result<NextStep> {
    let failed = |why| Err(coded(UNEXPECTED, format!("the replica stopped: {why}")));
    match end {
        StopReason::Requested => Ok(NextStep::Stop),
        StopReason::RefusedEmpty { why, .. } if may_replace => {
            tracing::warn!("{why}; this directory holds no data, so --replace discards it");
            Ok(NextStep::Replace)
        }
        StopReason::RefusedEmpty { why, is_removed: true } => {
            tracing::warn!(
                "{why}: this directory holds no data; to rejoin the cluster, start it with --replace"
            );
            Ok(NextStep::Stop)
        }
        StopReason::Removed(why) => {
            tracing::warn!("{why}: its directory is no longer needed");
            Ok(NextStep::Stop)
        }
        // A restart rebuilds the failed catalog. If the catalog was only just rebuilt, another rebuild would
        // not help. The exception is a full disk, because the restarted replica then keeps the catalog in
        // memory.
        StopReason::Catalog { is_disk_full: wants_room, .. }
            if wants_room || uptime > MIN_UPTIME_FOR_RESTART =>
        {
            Ok(NextStep::Restart)
        }
        StopReason::Catalog { why, .. } | StopReason::RefusedEmpty { why, .. } | StopReason::Failed(why) => {
            failed(why)
        }
    }
}

/// Fills in the cluster id, the shard count and the peers in `config` by querying the existing replica at
/// `url`.
async fn join_cluster(config: &mut ReplicaConfig, url: String) -> Result<()> {
    let mut client = StoreClient::new(vec![url.clone()]).at(&url)?;
    let query = async {
        let reply = timeout(JOIN_TIMEOUT, client.replicas(v1::ReplicasRequest {})).await?;
        reply.map_err(|status| server_error("the replica", &status))
    };
    let reply = match query.await.with_context(|| format!("cannot query {url} about its cluster")) {
        Ok(reply) => reply.into_inner(),
        // This replica has joined the cluster before, so it can start even if the query fails. Such a failure
        // can be normal, because the replica that `--join` names may have left the cluster long ago.
        Err(error) if Replica::is_in(&config.dir) => {
            tracing::warn!("{error:#}; continuing with the members that this replica already knows");
            return Ok(config.adopt_cluster()?);
        }
        Err(error) => return Err(error),
    };
    config.cluster = reply.cluster;
    config.shards = reply.shards;
    config.joins = true;
    for row in reply.peers.into_iter().chain(reply.me) {
        if row.wish != DesiredState::Removed {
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
    let mut backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(1));
    let reply = loop {
        match store.replace(config.id, &address).await {
            Err(error @ StoreError::Unavailable(_)) => {
                // Never found a cluster here. Even if all peers are empty, a member that joined later may
                // hold the data.
                tracing::warn!(
                    %error,
                    "waiting for the cluster to admit this replica. If it has lost its majority, start a surviving \
                     replica with --recover; to create a new cluster, start its replicas without --replace"
                );
                backoff.wait().await;
            }
            result => break result.context("cannot replace the lost replica")?,
        }
    };
    config.cluster = reply.cluster;
    config.shards = reply.shards;
    config.joins = true;
    config.peers = reply.peers;
    config.id = reply.id;
    config.peers.insert(config.id, address);
    Ok(())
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
