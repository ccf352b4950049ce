//! Proposes commands to the shards and waits for them, and turns the failures of both into gRPC errors.

use crate::raft::addresses::Addresses;
use crate::raft::handle::{Handle, TICK};
use crate::raft::{self, Answer, Input, RequestError};
use crate::service::internal;
use crate::state::apply::{CommandOutcome, Refusal};
use crate::state::catalog::Catalog;
use crate::state::command::{Command, Proposal};
use bytes::Bytes;
use heddle_store::wire::{Attempt, BULK_BYTES_MAX, LEADER_KEY, STAMP_KEY};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::Instant;
use tonic::Status;

/// The maximum total size of the writes that are in flight, in bytes over all clients.
const BUDGET_BYTES: usize = 128 << 20;
/// How long a read is retried while its group has no stable leader.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum encoded size of a command, excluding its bulk data.
const HEAD_BYTES_MAX: usize = 512 << 10;

/// The service's access to the Raft groups of its replica. Every proposal passes through it.
pub(crate) struct Shards {
    count: u32,
    replica: Handle,
    catalog: Catalog,
    addresses: Arc<Addresses>,
    /// Limits the bytes of in-flight writes, with one permit per byte.
    budget: Arc<Semaphore>,
}

impl Shards {
    pub(crate) fn new(count: u32, replica: Handle, catalog: Catalog, addresses: Arc<Addresses>) -> Shards {
        Shards { count, replica, catalog, addresses, budget: Arc::new(Semaphore::new(BUDGET_BYTES)) }
    }

    /// Returns the number of shards that hold recordings and blocks, which excludes shard 0.
    pub(crate) fn count(&self) -> u32 {
        self.count
    }

    /// Returns the replica's status. Fails only if the replica has stopped.
    pub(crate) async fn status(&self) -> Result<raft::Status, Status> {
        self.replica.status().await.ok_or_else(|| self.error_status(RequestError::Stopped))
    }

    /// Proposes a command without waiting. The caller must limit its size, and hold a permit from `reserve`.
    pub(crate) fn submit(&self, group: u32, proposal: Proposal) -> oneshot::Receiver<Answer> {
        let (answer, receiver) = oneshot::channel();
        self.replica.send(Input::Propose(group, proposal, answer));
        receiver
    }

    /// Proposes a command, and waits until it is applied.
    pub(crate) async fn propose(
        &self,
        group: u32,
        command: Command,
        bulk: Bytes,
    ) -> Result<CommandOutcome, Status> {
        self.propose_attempt(None, group, command, bulk).await
    }

    /// Like [`Shards::propose`], but the command is refused if the client has given up on `attempt` and
    /// retried the request.
    pub(crate) async fn propose_attempt(
        &self,
        attempt: Option<Attempt>,
        group: u32,
        command: Command,
        bulk: Bytes,
    ) -> Result<CommandOutcome, Status> {
        let _permit = self.reserve(bulk.len()).await?;
        if bulk.len() > BULK_BYTES_MAX {
            let message = format!("the request has {} bytes; the limit is {BULK_BYTES_MAX}", bulk.len());
            return Err(Status::invalid_argument(message));
        }
        let head = command.bytes();
        if head > HEAD_BYTES_MAX {
            let message =
                format!("the request's names and keys have {head} bytes; the limit is {HEAD_BYTES_MAX}");
            return Err(Status::invalid_argument(message));
        }
        let proposal = Proposal { command, bulk };
        let answer = match attempt {
            Some(attempt) => self.replica.propose_attempt(attempt, group, proposal).await,
            None => self.replica.propose(group, proposal).await,
        };
        self.outcome(answer)
    }

    pub(crate) async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let permits = u32::try_from(bytes.max(1)).unwrap_or(u32::MAX);
        let permit = self.budget.clone().acquire_many_owned(permits).await;
        permit.map_err(|_| Status::unavailable("the store is stopping"))
    }

    pub(crate) fn outcome(&self, answer: Answer) -> Result<CommandOutcome, Status> {
        match answer {
            Ok(CommandOutcome::Refused(refusal)) => Err(refusal_status(refusal)),
            Ok(outcome) => Ok(outcome),
            Err(error_status) => Err(self.error_status(error_status)),
        }
    }

    fn error_status(&self, error_status: RequestError) -> Status {
        match error_status {
            RequestError::NotLeader(leader) => {
                let mut status = Status::unavailable("this replica is not the leader");
                if let Some(address) = self.addresses.get(leader).and_then(|a| a.parse().ok()) {
                    status.metadata_mut().insert(LEADER_KEY, address);
                }
                status
            }
            RequestError::Retry => Status::unavailable("the leader is changing; retry the request"),
            RequestError::Stale(stamp) => {
                let mut status = Status::unavailable(
                    "the request is stale: the client has since retried it, or an election has taken place",
                );
                status.metadata_mut().insert(STAMP_KEY, stamp.into());
                status
            }
            RequestError::Full => {
                Status::resource_exhausted("the store's disk is full; free some space or delete recordings")
            }
            RequestError::Stopped => Status::unavailable("this replica has stopped"),
        }
    }

    /// Validates a shard number from a request.
    pub(crate) fn validate(&self, shard: u32) -> Result<u32, Status> {
        let is_valid = (1..=self.count).contains(&shard);
        is_valid.then_some(shard).ok_or_else(|| {
            Status::invalid_argument(format!("there is no shard {shard}; the shards are 1 to {}", self.count))
        })
    }

    /// Waits until this replica has applied all committed entries of every data shard.
    pub(crate) async fn read_index_all(self: &Arc<Self>) -> Result<(), Status> {
        let mut waiting = tokio::task::JoinSet::new();
        for shard in 1..=self.count {
            let shards = self.clone();
            waiting.spawn(async move { shards.read_index(shard).await });
        }
        while let Some(ready) = waiting.join_next().await {
            ready.map_err(|error| Status::internal(error.to_string()))??;
        }
        Ok(())
    }

    /// Waits until this replica has applied all committed entries of a group, which makes reads linearizable.
    pub(crate) async fn read_index(&self, group: u32) -> Result<(), Status> {
        let deadline = Instant::now() + READ_TIMEOUT;
        loop {
            // A follower that cannot keep up would otherwise hold the request, which another replica can serve.
            let read = tokio::time::timeout_at(deadline, self.replica.read_index(group)).await;
            match read.unwrap_or(Err(RequestError::Retry)) {
                Ok(()) => return Ok(()),
                Err(RequestError::Retry) if Instant::now() < deadline => {}
                Err(other) => return Err(self.error_status(other)),
            }
        }
    }

    /// Waits until all committed entries of a group are applied here, and returns the applied index.
    pub(crate) async fn applied(&self, group: u32) -> Result<u64, Status> {
        self.read_index(group).await?;
        Ok(self.catalog.group(group).map_err(internal)?.applied)
    }

    /// Returns whether a group has reached feature level `level`. If the level is about to be raised, waits
    /// for that to happen. Without the wait, a new cluster would briefly refuse newer features, as if one of
    /// its replicas ran an older release.
    pub(crate) async fn has_level(&self, group: u32, level: u32) -> Result<bool, Status> {
        while self.catalog.level(group).map_err(internal)? < level {
            if !self.replica.status().await.is_some_and(|status| status.expects_level) {
                return Ok(false);
            }
            tokio::time::sleep(TICK / 5).await;
        }
        Ok(true)
    }
}

/// Returns the error for a request that needs a higher feature level. `limitation` describes what older
/// releases cannot do, for example "cannot read packs".
pub(crate) fn feature_unavailable(limitation: &str) -> Status {
    let why = format!("a replica runs a release that {limitation}, or has not been reached yet");
    Status::unimplemented(format!("{why}: see `heddle get replicas`"))
}

fn refusal_status(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Fenced { epoch } => Status::aborted(format!("FENCED: epoch {epoch} has taken over")),
        Refusal::Conflict(message) => Status::already_exists(format!("CONFLICT: {message}")),
        Refusal::Gap { events } => Status::out_of_range(events.to_string()),
        Refusal::Sealed => Status::failed_precondition("SEALED: the recording has ended"),
        Refusal::NotFound => Status::not_found("no such recording"),
        Refusal::BeingDeleted => Status::unavailable("the recording is being deleted; retry the request"),
        Refusal::Changed => Status::unavailable("the recording has changed; retry the request"),
        Refusal::Invalid(message) => Status::invalid_argument(message),
    }
}
