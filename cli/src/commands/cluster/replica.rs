//! `heddle replica`: adds, removes and drains replicas of the store.

use super::recovery;
use crate::args::ReplicaCommand;
use crate::catalog::archive::readable_error;
use crate::catalog::listing::replica_rows;
use crate::cluster::Cluster;
use crate::exit::{OK, TIMEOUT, USAGE, coded};
use anyhow::Result;
use heddle_proto::v1;
use heddle_proto::wire::{DesiredState, ReplicaRole};
use heddle_store::{StoreClient, replica_id};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Sets a replica's desired state, and waits until every shard has applied the change.
pub async fn run(cluster: &Cluster, command: ReplicaCommand) -> Result<u8> {
    let store = &cluster.store;
    match command {
        ReplicaCommand::Add { replica, wait } => {
            let parsed = replica.split_once('=').and_then(|(id, url)| Some((id.parse::<u64>().ok()?, url)));
            let (id, url) = parsed
                .filter(|(id, url)| *id > 0 && (url.starts_with("http://") || url.starts_with("https://")))
                .ok_or_else(|| {
                    coded(
                        USAGE,
                        format!("{replica}: expected ID=URL, as http://HOST:PORT or https://HOST:PORT"),
                    )
                })?;
            let id = current_id(store, id).await?;
            store.set_member(id, url, DesiredState::Member).await?;
            wait_for_shards(cluster, wait.timeout, "the replica is a voter in", |shard, _| {
                shard.voters.contains(&id)
            })
            .await?;
            wait_until_reachable(store, id, url, wait.timeout).await
        }
        ReplicaCommand::Remove { id, wait } => {
            let id = current_id(store, id).await?;
            let rows = replica_rows(store).await?.0;
            let others = rows.iter().filter(|row| row.id != id && row.wish != DesiredState::Removed).count();
            if others == 0 {
                return Err(coded(USAGE, "cannot remove the last replica of the store"));
            }
            store.set_member(id, "", DesiredState::Removed).await?;
            let is_gone =
                |shard: &v1::ShardRow, _| !shard.voters.contains(&id) && !shard.learners.contains(&id);
            wait_for_shards(cluster, wait.timeout, "the replica has left", is_gone).await
        }
        ReplicaCommand::Drain { id, wait } => {
            let id = current_id(store, id).await?;
            store.set_member(id, "", DesiredState::Drained).await?;
            wait_for_shards(cluster, wait.timeout, "other replicas lead", |_, leader| leader != id).await
        }
        ReplicaCommand::Undrain { id } => {
            store.set_member(current_id(store, id).await?, "", DesiredState::Member).await?;
            Ok(OK)
        }
        ReplicaCommand::CheckRecovery => recovery::check(cluster).await.map_err(readable_error),
        ReplicaCommand::ResumeDeletions { force } => {
            recovery::resume_deletions(cluster, force).await.map_err(readable_error)
        }
    }
}

/// Returns the current id of the replica that users know as `number`. A replica keeps its number, but gets a
/// new id each time it rejoins after losing its data.
async fn current_id(store: &StoreClient, number: u64) -> Result<u64> {
    let rows = replica_rows(store).await?.0;
    let ids = rows.iter().map(|row| row.id).filter(|id| replica_id::number(*id) == number);
    Ok(ids.max().unwrap_or(number))
}

/// Waits until a newly added replica answers. The replica already counts towards the quorum, so until it
/// answers the store tolerates fewer failures.
async fn wait_until_reachable(store: &StoreClient, id: u64, url: &str, seconds: u64) -> Result<u8> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        let rows = replica_rows(store).await?.0;
        if rows.iter().any(|row| row.id == id && row.role != ReplicaRole::Unreachable) {
            return Ok(OK);
        }
        if Instant::now() > deadline {
            return Err(coded(
                TIMEOUT,
                format!(
                    "the replica was added as a voting member, but does not answer at {url}; check that it is running there"
                ),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Waits until `condition` is true for every shard, and prints the progress.
///
/// `condition` receives the shard as its leader reports it, and the leader's id.
async fn wait_for_shards(
    cluster: &Cluster,
    seconds: u64,
    progress_text: &str,
    condition: impl Fn(&v1::ShardRow, u64) -> bool,
) -> Result<u8> {
    let deadline = Instant::now() + Duration::from_secs(seconds);
    let mut printed = None;
    loop {
        let replicas = replica_rows(&cluster.store).await?.0;
        let total = replicas.iter().map(|replica| replica.shards.len()).max().unwrap_or(0);
        let leaders =
            replicas.iter().flat_map(|replica| replica.shards.iter().map(move |shard| (replica.id, shard)));
        let leaders = leaders.filter(|(_, shard)| shard.role == ReplicaRole::Leader);
        let done = leaders.filter(|(leader, shard)| condition(shard, *leader)).count();
        if printed != Some(done) {
            eprintln!("heddle: {progress_text} {done} of {}", crate::output::counted(total, "shard"));
            printed = Some(done);
        }
        if total > 0 && done == total {
            return Ok(OK);
        }
        if Instant::now() > deadline {
            let message = format!(
                "timed out after {seconds} s; the change continues in the background, see `heddle get shards`"
            );
            return Err(coded(TIMEOUT, message));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
