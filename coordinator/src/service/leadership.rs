//! Leader election among coordinators.
//!
//! The coordinator with the newest epoch is the leader, and writes a heartbeat to the store every second.
//! Standby coordinators take over when the heartbeat stops, or when the leader resigns by deleting it. If two
//! coordinators are briefly active, the store accepts writes only from the newer epoch.

use heddle_link::serve::{ForwardTarget, Ready, instance_id};
use heddle_proto::v1;
use heddle_store::{StoreClient, StoreError};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The key of the row that holds the leader's heartbeat.
const KEY: &str = "coordinator";
/// The interval at which the leader writes its heartbeat.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which standbys read the heartbeat. It bounds the delay after the leader has resigned.
const STANDBY_INTERVAL: Duration = Duration::from_millis(250);
/// A standby takes over after this long without a heartbeat. A leader that cannot write for this long steps
/// down.
const LEADER_TIMEOUT: Duration = Duration::from_secs(4);
/// If the store takes longer than this to answer, the coordinator logs a warning and reports that it is not
/// ready.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Leader {
    /// The leader's address, to which standbys forward connections.
    address: String,
    /// The id of the leader's process. Releases that accept no forwarded connections do not write it.
    instance: Option<u64>,
    epoch: u64,
    /// A counter that increases with each heartbeat.
    beat: u64,
}

impl Leader {
    fn forward_target(&self) -> ForwardTarget {
        let url = self.address.clone();
        self.instance.map_or(ForwardTarget::Unsupported, |instance| ForwardTarget::Leader { url, instance })
    }
}

/// The writer of the leader's heartbeat.
pub(crate) struct Leadership {
    store: StoreClient,
    leader: Leader,
    /// Set while the store is too full to accept the heartbeat. Another coordinator may then be active too.
    is_store_full: Arc<AtomicBool>,
}

impl Leadership {
    /// Writes the first heartbeat, which announces the coordinator with this epoch as the leader.
    pub(crate) async fn announce(
        store: &StoreClient,
        epoch: u64,
        address: &str,
        is_store_full: Arc<AtomicBool>,
    ) -> Result<Leadership, StoreError> {
        let leader = Leader { address: address.into(), instance: Some(instance_id()), epoch, beat: 0 };
        // The heartbeats have their own connections, so that they never wait for other requests.
        let store = store.apart();
        let mut leadership =
            Leadership { store: store.with_retry_timeout(LEADER_TIMEOUT), leader, is_store_full };
        leadership.beat().await?;
        Ok(Leadership { store: store.with_retry_timeout(HEARTBEAT_INTERVAL), ..leadership })
    }

    async fn beat(&mut self) -> Result<(), StoreError> {
        self.leader.beat += 1;
        let value = serde_json::to_vec(&self.leader).expect("cannot encode the heartbeat as JSON").into();
        let row = v1::MetaRow { key: KEY.into(), value };
        let written = self.store.meta_write(self.leader.epoch, vec![row], vec![]).await;
        // Remain the leader if the store is too full to accept the heartbeat, because users need a
        // coordinator to delete recordings. The standbys then see no heartbeat and take over, so several
        // coordinators are active until the store has free space again.
        let is_full = matches!(written, Err(StoreError::Full(_)));
        self.is_store_full.store(is_full, Ordering::Relaxed);
        if is_full { Ok(()) } else { written }
    }

    /// Writes heartbeats until this coordinator is no longer the leader, and returns the reason.
    pub(crate) async fn run(mut self) -> String {
        let mut last_written = Instant::now();
        loop {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
            match self.beat().await {
                Ok(()) => last_written = Instant::now(),
                Err(StoreError::Fenced(_)) => return "another coordinator has taken over".into(),
                Err(error) if last_written.elapsed() > LEADER_TIMEOUT => {
                    return format!("the coordinator cannot reach the store: {error}");
                }
                Err(_) => {}
            }
        }
    }
}

/// Deletes the heartbeat, so that a standby takes over without waiting for the timeout. The store refuses
/// this if another coordinator has already taken over.
pub(crate) async fn resign(store: &StoreClient, epoch: u64) {
    match tokio::time::timeout(STORE_TIMEOUT, store.meta_write(epoch, vec![], vec![KEY.into()])).await {
        Ok(Ok(()) | Err(StoreError::Fenced(_))) => tracing::info!("resigned as the leading coordinator"),
        Ok(Err(error)) => tracing::warn!(%error, "cannot resign as the leading coordinator"),
        Err(_) => tracing::warn!("cannot resign as the leading coordinator: the store does not answer"),
    }
}

/// Waits until there is no live leader. Meanwhile, `ready` and `target` name the current leader, and
/// `store_state` reports whether the store answers.
pub(crate) async fn stand_by(
    store: &StoreClient,
    ready: &watch::Sender<Ready>,
    target: &watch::Sender<ForwardTarget>,
    store_state: &watch::Sender<Ready>,
) {
    let set_target = |new: ForwardTarget| {
        target.send_if_modified(|known| std::mem::replace(known, new.clone()) != new);
    };
    let mut last_change = Instant::now();
    let mut last = None;
    loop {
        let mut scan = std::pin::pin!(warn_if_slow(store, store.meta_scan(KEY)));
        let scanned = if let Ok(scanned) = tokio::time::timeout(STORE_TIMEOUT, &mut scan).await {
            scanned
        } else {
            let _before = store_state.send_replace(Err("the coordinator is waiting for the store".into()));
            scan.await
        };
        let _before = store_state.send_replace(scanned.as_ref().map(|_| ()).map_err(waiting_message));
        let reason = match scanned {
            Ok(rows) => {
                let row = rows.into_iter().find(|row| row.key == KEY);
                let Some(leader) = row.and_then(|row| serde_json::from_slice::<Leader>(&row.value).ok())
                else {
                    break;
                };
                set_target(leader.forward_target());
                let reason = format!("this coordinator stands by for {}", leader.address);
                if last.as_ref() != Some(&leader) {
                    last_change = Instant::now();
                    last = Some(leader);
                } else if last_change.elapsed() > LEADER_TIMEOUT {
                    tracing::warn!(
                        silent = last.unwrap_or_default().address,
                        "the leader's heartbeat has stopped; taking over as coordinator"
                    );
                    break;
                }
                reason
            }
            // Restart the timeout, because the leader cannot write its heartbeat while the store is
            // unavailable. Keep forwarding, because the leader may still reach the store.
            Err(error) => {
                last_change = Instant::now();
                waiting_message(&error)
            }
        };
        let _before = ready.send_replace(Err(reason));
        tokio::time::sleep(STANDBY_INTERVAL).await;
    }
    set_target(ForwardTarget::Unknown);
    let _before = ready.send_replace(Err("this coordinator is taking over as the leader".into()));
}

/// Reports in `ready` whether the store answers. Never returns.
pub(crate) async fn watch_store(store: StoreClient, ready: watch::Sender<Ready>) {
    let store = store.apart().with_retry_timeout(STORE_TIMEOUT);
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        let _before =
            ready.send_replace(store.meta_scan(KEY).await.map(drop).map_err(|error| waiting_message(&error)));
    }
}

fn waiting_message(error: &StoreError) -> String {
    format!("the coordinator is waiting for the store: {error}")
}

/// Awaits a request to the store, and logs a warning if the request is slow.
pub(crate) async fn warn_if_slow<T>(store: &StoreClient, answer: impl Future<Output = T>) -> T {
    let mut answer = std::pin::pin!(answer);
    if let Ok(answer) = tokio::time::timeout(STORE_TIMEOUT, &mut answer).await {
        return answer;
    }
    tracing::warn!(replicas = ?store.addresses(), "waiting for a majority of the store's replicas");
    answer.await
}
