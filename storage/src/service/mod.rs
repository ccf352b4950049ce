//! The `LogStore` gRPC service. It validates and authorizes requests, proposes commands and serves reads.

mod archive;
mod authorization;
mod blocks;
mod deletion;
mod exposure;
mod grpc;
mod labels;
mod levels;
pub(crate) mod metrics;
pub(crate) mod name_index;
mod origin;
pub(crate) mod packs;
mod placement;
mod reconcile;
mod status;
mod streams;

use crate::error::Error;
use crate::raft::addresses::Addresses;
use crate::raft::handle::Handle;
use crate::raft::{Answer, RequestError};
use crate::repair::reader::Reader;
use crate::service::name_index::{NameIndex, state_name};
use crate::service::packs::PackIndexCache;
use crate::state::apply::{Outcome, Refusal};
use crate::state::catalog::Catalog;
use crate::state::command::{Command, Proposal};
use crate::state::schema::{DesiredState, Key, RecordingRow, RecordingState};
use bytes::Bytes;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::{ARCHIVE_PREFIX, Attempt, BULK_BYTES_MAX, LEADER_KEY, STAMP_KEY};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status};

/// The maximum total size of the writes that are in flight, in bytes over all clients.
const BUDGET_BYTES: usize = 128 << 20;
/// How long a read is retried while its group has no stable leader.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum encoded size of a command, excluding its bulk data.
const HEAD_BYTES_MAX: usize = 512 << 10;

/// The implementation of the `LogStore` gRPC service on one replica.
#[derive(Clone)]
pub struct StoreService {
    /// This replica's id.
    pub me: u64,
    /// The cluster's id.
    pub cluster: u64,
    /// The number of shards that hold recordings and blocks, which excludes shard 0.
    pub shards: u32,
    /// The handle for sending inputs to the replica's core.
    pub replica: Handle,
    /// This replica's catalog.
    pub catalog: Catalog,
    /// The reader of stored data.
    pub reader: Reader,
    /// The addresses of all replicas.
    pub addresses: Arc<Addresses>,
    /// A client of this same store, for operations that the leader of another shard must perform.
    pub peers: StoreClient,
    /// Limits the bytes of in-flight writes, with one permit per byte.
    pub budget: Arc<Semaphore>,
    /// The in-memory index of recordings by name, label, state and age.
    pub(crate) name_index: NameIndex,
    /// The cached block indexes of recently used recordings.
    pub(crate) packs: PackIndexCache,
    /// A lock that label changes take exclusively. A deletion takes it in shared mode, so that no legal hold
    /// can be added between the deletion's check and its commit.
    pub(crate) labelling: Arc<tokio::sync::RwLock<()>>,
    /// The client's write attempt that this clone of the service handles, if any. It is attached to each
    /// proposal.
    pub(crate) attempt: Option<Attempt>,
}

pub(crate) type ReplyStream<T> = ReceiverStream<Result<T, Status>>;

impl StoreService {
    /// Creates the semaphore that limits the bytes of in-flight writes.
    pub fn new_budget() -> Arc<Semaphore> {
        Arc::new(Semaphore::new(BUDGET_BYTES))
    }

    /// Returns a copy of this service for handling `request`. Commands that the copy proposes are refused if
    /// the client has given up on this attempt and retried the request.
    pub(crate) fn for_attempt<T>(&self, request: &Request<T>) -> StoreService {
        StoreService { attempt: Attempt::of(request.metadata()), ..self.clone() }
    }

    pub(crate) async fn propose(&self, group: u32, command: Command, bulk: Bytes) -> Result<Outcome, Status> {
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
        let answer = match self.attempt {
            Some(attempt) => self.replica.propose_attempt(attempt, group, proposal).await,
            None => self.replica.propose(group, proposal).await,
        };
        self.outcome(answer)
    }

    /// Ensures that one of the cluster's initial replicas has a member row. Call this before changing the
    /// replica's desired state.
    ///
    /// In a new cluster, the leader periodically proposes the member rows that are missing. If the row were
    /// still missing, such a proposal could be committed after the change and overwrite it.
    async fn ensure_founder_row(&self, id: u64) -> Result<(), Status> {
        self.read_index(0).await?;
        if self.catalog.members().map_err(internal)?.contains_key(&id) {
            return Ok(());
        }
        let status = self.replica.status().await.ok_or_else(|| self.error_status(RequestError::Stopped))?;
        let votes = status.groups.first().is_some_and(|meta| meta.voters.contains(&id));
        let Some(address) = self.addresses.get(id).filter(|_| votes) else { return Ok(()) };
        self.propose(0, Command::Member { id, address, desired_state: DesiredState::Member }, Bytes::new())
            .await?;
        Ok(())
    }

    pub(crate) async fn reserve(&self, bytes: usize) -> Result<OwnedSemaphorePermit, Status> {
        let permits = u32::try_from(bytes.max(1)).unwrap_or(u32::MAX);
        let permit = self.budget.clone().acquire_many_owned(permits).await;
        permit.map_err(|_| Status::unavailable("the store is stopping"))
    }

    pub(crate) fn outcome(&self, answer: Answer) -> Result<Outcome, Status> {
        match answer {
            Ok(Outcome::Refused(refusal)) => Err(refusal_status(refusal)),
            Ok(outcome) => Ok(outcome),
            Err(error_status) => Err(self.error_status(error_status)),
        }
    }

    pub(crate) fn error_status(&self, error_status: RequestError) -> Status {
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
    pub(crate) fn shard(&self, shard: u32) -> Result<u32, Status> {
        let is_valid = (1..=self.shards).contains(&shard);
        is_valid.then_some(shard).ok_or_else(|| {
            Status::invalid_argument(format!(
                "there is no shard {shard}; the shards are 1 to {}",
                self.shards
            ))
        })
    }

    pub(crate) fn recording_row(&self, shard: u32, id: RecordingId) -> Result<RecordingRow, Status> {
        let row = self.catalog.get::<RecordingRow>(&Key::recording(shard, id)).map_err(internal)?;
        row.filter(|row| row.state != RecordingState::Deleted)
            .ok_or_else(|| Status::not_found(format!("no recording {id}")))
    }

    /// Returns the gRPC description of a recording, with an empty manifest.
    pub(crate) fn describe(
        &self,
        shard: u32,
        id: RecordingId,
        row: RecordingRow,
    ) -> Result<v1::RecordingRow, Status> {
        let snapshots = self.catalog.snapshots(shard, id).map_err(internal)?;
        Ok(v1::RecordingRow {
            recording: id.to_vec().into(),
            manifest: Bytes::new(),
            state: state_name(row.state),
            committed_events: row.chain.events,
            committed_icount: row.chain.icount,
            chunks: row.chain.chunks,
            bytes_stored: row.chain.bytes_stored,
            bytes_raw: row.chain.bytes_raw,
            epoch: row.epoch,
            snapshots: snapshots.iter().map(v1::SnapshotRow::from).collect(),
            last_chunk: row.chain.last_chunk.to_vec().into(),
            rewritten_from: row.rewritten_from.to_vec().into(),
            counts: row.chain.counts,
            archived: self.archived_row(shard, id)?,
        })
    }

    pub(crate) async fn manifest(
        &self,
        shard: u32,
        id: RecordingId,
        row: &RecordingRow,
    ) -> Result<Bytes, Status> {
        self.reader.read(&Key::recording(shard, id).0, row.manifest).await.map_err(internal)
    }
}

pub(crate) fn internal(error: Error) -> Status {
    tracing::error!(%error, "cannot read stored data");
    match error {
        Error::Archive(why) => Status::data_loss(format!("{ARCHIVE_PREFIX}{why}")),
        error => Status::data_loss(error.to_string()),
    }
}

fn refusal_status(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Fenced { epoch } => Status::aborted(format!("FENCED: epoch {epoch} has taken over")),
        Refusal::Conflict(message) => Status::already_exists(format!("CONFLICT: {message}")),
        Refusal::Gap { events } => Status::out_of_range(events.to_string()),
        Refusal::Sealed => Status::failed_precondition("SEALED: the recording has ended"),
        Refusal::NotFound => Status::not_found("no such recording"),
        Refusal::BeingDeleted => Status::unavailable("the recording is being deleted; retry the request"),
        Refusal::Invalid(message) => Status::invalid_argument(message),
    }
}

pub(crate) fn recording_id(bytes: &[u8]) -> Result<RecordingId, Status> {
    RecordingId::from_slice(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}

pub(crate) fn hash(bytes: &[u8]) -> Result<Hash, Status> {
    Hash::from_slice(bytes).map_err(|error| Status::invalid_argument(error.to_string()))
}
