//! Sends heartbeats, which renew a node's leases, and hands off its tasks when the node shuts down.

use super::{RETRY_DELAY, Worker};
use heddle_proto::v1;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tonic::Status;

/// How long a node that is shutting down waits for its replays to stop at a state from which another node can resume.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(3);
const HANDOFF_POLL: Duration = Duration::from_millis(5);
/// How long a node that is shutting down waits for the coordinator to answer its last heartbeat.
const LAST_HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);

impl Worker {
    /// Sends heartbeats forever.
    pub(super) async fn heartbeat_loop(self) {
        loop {
            let reply = self.send_heartbeat().await;
            let not_ready =
                |status: &Status| format!("the node waits for a coordinator: {}", status.message());
            self.ready.send_modify(|ready| *ready = reply.as_ref().map(drop).map_err(not_ready));
            let mut interval = RETRY_DELAY;
            if let Ok(reply) = reply {
                interval = Duration::from_millis((reply.lease_ms / 4).clamp(20, 5000));
            }
            tokio::time::sleep(interval).await;
        }
    }

    /// Tells the coordinator which builds the node offers, without waiting for the next periodic heartbeat.
    pub(super) async fn announce(&self) -> Result<(), Status> {
        if self.is_leaving.load(Ordering::Relaxed) {
            return Err(Status::unavailable("the node is shutting down"));
        }
        self.send_heartbeat().await.map(drop)
    }

    /// Sends one heartbeat, and cancels the tasks that the coordinator lists in its reply.
    async fn send_heartbeat(&self) -> Result<v1::HeartbeatReply, Status> {
        let _guard = self.heartbeat_lock.lock().await;
        let reply = self.context.coordinator.clone().heartbeat(self.heartbeat()).await?.into_inner();
        for key in &reply.cancelled {
            if let Some(control) = self.running.lock().get(key) {
                control.cancel.store(true, Ordering::Relaxed);
            }
        }
        Ok(reply)
    }

    /// Stops leasing tasks and returns the running ones to the coordinator. Call this before the node shuts down.
    pub async fn leave(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.running.lock().values().for_each(|control| control.handoff.store(true, Ordering::Relaxed));
        let deadline = Instant::now() + HANDOFF_TIMEOUT;
        while !self.running.lock().is_empty() && Instant::now() < deadline {
            tokio::time::sleep(HANDOFF_POLL).await;
        }
        // Clone the list instead of emptying it, because a task that is ending right now still checks the
        // list to see whether it was handed off.
        let given_back = self.handed_off.lock().clone();
        let request = v1::HeartbeatRequest { leaves: true, given_back, ..self.heartbeat() };
        // If this heartbeat is lost, the coordinator reassigns the tasks when their leases expire.
        let _ =
            tokio::time::timeout(LAST_HEARTBEAT_TIMEOUT, self.context.coordinator.clone().heartbeat(request))
                .await;
    }

    fn heartbeat(&self) -> v1::HeartbeatRequest {
        v1::HeartbeatRequest {
            node: self.config.name.clone(),
            builds: self.config.builds(),
            slots: self.config.slots,
            address: self.config.address.clone(),
            running: self.running.lock().keys().cloned().collect(),
            former_builds: self.config.former_builds(),
            leaves: false,
            given_back: vec![],
        }
    }
}
