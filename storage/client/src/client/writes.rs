//! Keeps an abandoned attempt of a write from being applied after its retry.
//!
//! A client that gets no answer sends its request again, but the first attempt may still be in a socket
//! buffer or in a stalled handler. If that attempt were applied after the retry, it could undo later changes.
//! It could also start a new epoch, after which the store would reject its sender's writes. Each attempt
//! therefore carries an [`Attempt`], which the leader checks before it proposes anything.
//!
//! This applies to `Open`, `Label`, `Delete`, `SetArchived`, `Shelve`, `MetaAcquire`, `MetaWrite` and `SetMember`.
//! The attempt travels in gRPC metadata and never enters the Raft log, so it needs no feature level.

use super::{Client, Route, StoreClient, StoreError};
use crate::wire::{Attempt, LEADER_KEY, stamp_of};
use heddle_link::channel::is_transient;
use heddle_proto::v1;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use tonic::{Code, Request, Response, Status};

/// The state that orders the writes of a client and its clones.
pub(super) struct Session {
    id: u64,
    /// A counter that increases whenever the client abandons a write attempt.
    generation: AtomicU64,
    /// The last known leadership stamp of each replica, by replica index. A stamp changes with every Raft
    /// term.
    stamps: Mutex<HashMap<usize, u64>>,
}

impl Session {
    pub(super) fn new() -> Session {
        Session { id: rand::random(), generation: AtomicU64::new(0), stamps: Mutex::default() }
    }

    fn stamps(&self) -> MutexGuard<'_, HashMap<usize, u64>> {
        self.stamps.lock()
    }

    /// Returns a replica's leadership stamp, which write attempts must carry. Fetches the stamp from the
    /// replica on first use.
    async fn stamp(&self, replica: usize, mut client: Client) -> Result<u64, Status> {
        let known = self.stamps().get(&replica).copied();
        if let Some(stamp) = known {
            return Ok(stamp);
        }
        let stamp = match client.replicas(v1::ReplicasRequest {}).await {
            // Releases before 0.6.0 send no leadership stamp, and ignore the one in a request.
            Ok(reply) => stamp_of(reply.metadata()).unwrap_or(0),
            Err(status) if is_transient(&status) => return Err(status),
            // Ignore the error, because the write that follows will fail with a more precise one.
            Err(_) => 0,
        };
        self.stamps().insert(replica, stamp);
        Ok(stamp)
    }
}

/// A write attempt that awaits its answer. Dropping it unanswered, as a timeout does, increments the client's
/// generation, so that the leader rejects the attempt if it arrives late.
struct InFlight<'a> {
    session: &'a Session,
    generation: u64,
    is_answered: bool,
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        if !self.is_answered {
            self.session.generation.fetch_max(self.generation + 1, Ordering::SeqCst);
        }
    }
}

impl StoreClient {
    /// Sends a write to the leader and retries it like [`StoreClient::call`]. Once a shard has applied this
    /// write or a later one from this client, the shard never applies an abandoned attempt of this write.
    pub(super) async fn write<M: Clone, T, Fut>(
        &self,
        route: impl Into<Route>,
        message: M,
        send: impl Fn(Client, Request<M>) -> Fut,
    ) -> Result<T, StoreError>
    where
        Fut: Future<Output = Result<Response<T>, Status>>,
    {
        let session = &*self.session;
        let message = &message;
        let send = &send;
        self.call_replica(route, |replica, client| async move {
            let mut stamp = session.stamp(replica, client.clone()).await?;
            loop {
                let generation = session.generation.load(Ordering::SeqCst);
                let mut request = self.introduced(message.clone());
                Attempt { client: session.id, generation, stamp }.attach(request.metadata_mut());
                let mut in_flight = InFlight { session, generation, is_answered: false };
                let answer = send(client.clone(), request).await;
                in_flight.is_answered = answer.as_ref().err().is_none_or(is_from_replica);
                drop(in_flight);
                match answer.as_ref().err().and_then(|status| stamp_of(status.metadata())) {
                    // The leader refused the attempt as stale, and sent its current stamp.
                    Some(current) => stamp = current,
                    None => return answer,
                }
                session.stamps().insert(replica, stamp);
            }
        })
        .await
    }
}

/// Returns whether an error certainly came from the replica's handler, rather than from a broken connection.
fn is_from_replica(status: &Status) -> bool {
    let metadata = status.metadata();
    let is_final = !is_transient(status) && status.code() != Code::DeadlineExceeded;
    is_final || metadata.contains_key(LEADER_KEY) || stamp_of(metadata).is_some()
}
