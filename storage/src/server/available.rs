//! Tracks whether a replica counts toward the majority of every shard, so that a rolling update may stop
//! another replica.
//!
//! Comparing the applied index with the commit index would not work. A lagging follower does not know the
//! leader's commit index, and under steady writes the two are rarely equal. Instead, the replica repeatedly
//! waits until it has applied everything that the leaders have committed, and measures how long that takes.
//!
//! A drained replica still votes, so it is available. A replica that lags only because its disk is full is not.

use crate::raft::handle::Handle;
use crate::raft::{RequestError, Status};
use heddle_link::serve::Ready;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before repeating a read that failed, for example during an election.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// A replica has caught up if it has applied all entries that were committed this long ago. The time is
/// longer than an election or a leadership transfer takes.
const LAG_MAX: Duration = Duration::from_secs(5);

/// Periodically updates the replica's availability, until the replica stops.
pub(crate) async fn watch(replica: Handle, available: watch::Sender<Ready>) {
    // The last answer is valid until this time. The deadline covers the whole check, because a stuck core answers
    // no request.
    let mut deadline = Instant::now() + LAG_MAX;
    loop {
        let started = Instant::now();
        // Never abandon a read, because the core would keep it until the replica has caught up.
        let mut checking = std::pin::pin!(check(&replica, started));
        let checked = tokio::select! {
            biased;
            checked = &mut checking => checked,
            () = sleep_until(deadline) => {
                let _before = available.send_replace(Err(lag_message()));
                checking.await
            }
        };
        let Some(now) = checked else { break };
        let _before = available.send_replace(now);
        deadline = started + LAG_MAX;
        sleep_until(started + CHECK_INTERVAL).await;
    }
    let _before = available.send_replace(Err("the replica has stopped".into()));
}

/// Returns the replica's availability, or `None` if the replica has stopped.
async fn check(replica: &Handle, started: Instant) -> Option<Ready> {
    let status = replica.status().await?;
    // A replica that is not a member knows no leader, so it would never catch up.
    if let Err(reason) = check_voter(&status) {
        return Some(Err(reason));
    }
    catch_up(replica, status.groups.len() as u32).await;
    // Read the membership again after catching up, so that it is current.
    let status = replica.status().await?;
    Some(match check_voter(&status) {
        Ok(()) if started.elapsed() > LAG_MAX => Err(lag_message()),
        checked => checked,
    })
}

fn check_voter(status: &Status) -> Ready {
    match status.groups.iter().find(|group| !group.voters.contains(&status.id)) {
        Some(group) => Err(format!("the replica is not a voter in shard {}", group.group)),
        None => Ok(()),
    }
}

fn lag_message() -> String {
    "the replica has not caught up with the leader of every shard, or a shard has no leader".into()
}

/// Waits until the replica has applied the entries that each group has committed so far, or has stopped.
async fn catch_up(replica: &Handle, groups: u32) {
    let mut reads = JoinSet::new();
    for group in 0..groups {
        let replica = replica.clone();
        reads.spawn(async move {
            while replica.read_index(group).await.is_err_and(|error| !matches!(error, RequestError::Stopped))
            {
                sleep(RETRY_DELAY).await;
            }
        });
    }
    while reads.join_next().await.is_some() {}
}
