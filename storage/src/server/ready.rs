//! Tracks whether a replica is ready to serve requests, for the readiness probe.

use crate::journal::Segments;
use crate::raft::Status;
use crate::raft::admission::Admission;
use crate::raft::handle::Handle;
use crate::server::known_peers::KnownPeers;
use crate::server::run_history::ReplicaRun;
use crate::service::metrics::METRICS;
use heddle_link::serve::Ready;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the replica may be unready before a warning is logged. Elections normally take less time.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// Periodically updates the replica's readiness and metrics, until the replica stops.
pub(crate) async fn watch(
    replica: Handle,
    segments: Segments,
    life: Arc<ReplicaRun>,
    known: Arc<KnownPeers>,
    is_ready: watch::Sender<Ready>,
) {
    let mut ready_until = Instant::now();
    let mut logged = None;
    while let Some(status) = replica.status().await {
        METRICS.record_status(&status, &segments);
        let why = known
            .inspect(Admission::explain_wait)
            .or_else(|| unready_reason(&status, life.may_participate()));
        let now = why.clone().map_or(Ok(()), Err);
        is_ready.send_if_modified(|known| {
            let is_new = *known != now;
            *known = now;
            is_new
        });
        if why.is_none() {
            ready_until = Instant::now();
            if logged.take().is_some() {
                tracing::info!("the replica is ready");
            }
        } else if ready_until.elapsed() > WARN_AFTER && logged != why {
            tracing::warn!("the replica is not ready: {}", why.as_deref().unwrap_or_default());
            logged = why;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let _before = is_ready.send_replace(Err("the replica has stopped".into()));
}

fn unready_reason(status: &Status, may_participate: bool) -> Option<String> {
    if !may_participate {
        return Some(
            "its data directory is a copy, and some other replicas have not accepted the copy yet".into(),
        );
    }
    let without: Vec<u32> =
        status.groups.iter().filter(|group| group.leader == 0).map(|group| group.group).collect();
    match &without[..] {
        [] => None,
        [one] => Some(format!("shard {one} has no leader")),
        [first, ..] => Some(format!("{} shards have no leader, including shard {first}", without.len())),
    }
}
