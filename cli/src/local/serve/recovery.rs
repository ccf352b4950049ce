//! `heddle serve storage --recover`: decides whether a replica recovers its cluster, and reports the result.

use crate::exit::{USAGE, coded};
use crate::output::recovery::possible_losses;
use crate::process::restart;
use anyhow::{Context, Result};
use heddle_link::channel::{is_certificate_error, is_denied};
use heddle_link::serve::{Listener, serve_standing_by};
use heddle_proto::v1;
use heddle_proto::v1::log_store_server::SERVICE_NAME;
use heddle_storage::raft::log::FIRST;
use heddle_storage::{Replica, ReplicaConfig, Survivor};
use heddle_store::StoreClient;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// The maximum time to wait for the status of another replica.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// The answer to all requests during a recovery. Other replicas match on this text.
const RECOVERING: &str = "the replica is recovering the cluster";

/// Performs the recovery `name` and restarts the process, unless that recovery has already happened. With `replaces`,
/// a directory without data is no error.
pub(super) async fn run(
    config: &ReplicaConfig,
    name: &str,
    replaces: bool,
    bind: impl Fn() -> Result<Listener>,
) -> Result<()> {
    let no_data = || {
        let dir = config.dir.display();
        let text = format!(
            "cannot recover from {dir}, because it holds no data; to rejoin a cluster, pass --replace"
        );
        if replaces { Ok(()) } else { Err(coded(USAGE, text)) }
    };
    if !Replica::is_in(&config.dir) {
        return no_data();
    }
    let Some(survivor) = Survivor::open(config, name).context("cannot open the replica")? else {
        tracing::warn!("--recover={name} has no further effect; a later recovery needs another name");
        return Ok(());
    };
    if survivor.is_empty() {
        no_data()?;
        survivor.decline()?;
    } else if survivor.is_repetition()? {
        survivor.decline()?;
    } else {
        // Answer the liveness probes during a long copy, and let another replica that is about to recover notice this one.
        let unready = watch::Sender::new(Err(RECOVERING.into()));
        tokio::spawn(serve_standing_by(bind()?, watch::channel(None).1, SERVICE_NAME, unready.subscribe()));
        if !survivor.is_interrupted() {
            if let Some(objection) = find_objection(&survivor).await? {
                // Otherwise a supervisor would restart the replica until the others happen to be unreachable.
                survivor.decline()?;
                let text = format!(
                    "refusing to recover, because {objection}; another attempt needs a new name, as in --recover=NAME"
                );
                return Err(coded(USAGE, text));
            }
            tracing::warn!("copying the replica before the recovery");
            let copy = tokio::task::block_in_place(|| survivor.keep_copy())?;
            tracing::warn!("the replica as it was before the recovery is in {}", copy.display());
        }
        for line in possible_losses(&survivor.recover().context("cannot recover the cluster")?) {
            tracing::warn!("{line}");
        }
        tracing::warn!(
            "start the other replicas with empty directories and --replace, and run `heddle replica check-recovery`"
        );
    }
    Err(restart()).context("cannot restart the process")
}

/// Returns the reason why a recovery would lose writes needlessly, if there is one.
async fn find_objection(survivor: &Survivor) -> Result<Option<String>> {
    if survivor.lacks_shards() {
        return Ok(Some("this replica had not received all shards yet".into()));
    }
    let mut asking = JoinSet::new();
    for address in survivor.other_addresses()? {
        let Ok(mut client) = StoreClient::new(vec![address.clone()]).at(&address) else { continue };
        asking.spawn(async move {
            (address, timeout(STATUS_TIMEOUT, client.replicas(v1::ReplicasRequest {})).await)
        });
    }
    let mut with_data = BTreeSet::new();
    for (address, reply) in asking.join_all().await {
        let other = match reply {
            Ok(Ok(reply)) => reply.into_inner().me.unwrap_or_default(),
            Ok(Err(status)) if status.message().contains(RECOVERING) => {
                return Ok(Some(format!("the replica at {address} is recovering too")));
            }
            Ok(Err(status)) if is_denied(&status) || is_certificate_error(&status) => {
                return Ok(Some(format!(
                    "the replica at {address} runs, but cannot be asked ({})",
                    status.message()
                )));
            }
            _ => continue,
        };
        if other.shards.iter().all(|shard| shard.leader != 0) {
            return Ok(Some(format!("the replica at {address} belongs to a working cluster")));
        }
        with_data.extend(other.shards.iter().any(|shard| shard.term > FIRST.term).then_some(other.id));
    }
    Ok(survivor.has_majority_with(&with_data).then(|| "the cluster has not lost its majority".into()))
}
