//! Serves two kinds of requests from other replicas: assigning a recording to a shard, and cleaning up after
//! a deleted recording.
//!
//! A recording's id can be reused once its deletion is complete, but a cleanup request can arrive late, for
//! example from a replica that stalled. Each cleanup command therefore carries a log index, `until`, which is
//! read before checking that the recording is deleted. Anything that was referenced after that index belongs
//! to a new recording, and is kept.

use crate::service::shards::Shards;
use crate::service::{internal, recording_id};
use crate::state::apply::CommandOutcome;
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::schema::{Key, RecordingRow, RecordingState};
use bytes::Bytes;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::placement::placement;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// The timeout for asking shard 0 to assign a recording to a shard. It is short, so that this replica has
/// time to ask another replica before the client's request to open the recording times out.
const PLACE_TIMEOUT: Duration = Duration::from_secs(3);

/// Looks up, assigns and removes the shard of each recording.
pub(crate) struct Placements {
    shards: Arc<Shards>,
    catalog: Catalog,
    peers: StoreClient,
}

impl Placements {
    pub(crate) fn new(shards: Arc<Shards>, catalog: Catalog, peers: StoreClient) -> Placements {
        Placements { shards, catalog, peers }
    }

    /// Returns the shard of a recording. If it has none and `is_new` is set, assigns one.
    pub(crate) async fn shard_of(&self, id: RecordingId, is_new: bool) -> Result<u32, Status> {
        if is_new && self.catalog.raw(&Key::placement(id).0).map_err(internal)?.is_none() {
            return self.request_placement(id).await;
        }
        self.find(id).await?.ok_or_else(|| Status::not_found(format!("no recording {id}")))
    }

    /// Returns the shard of a recording, if it has one.
    pub(crate) async fn find(&self, id: RecordingId) -> Result<Option<u32>, Status> {
        let lookup = || self.catalog.get::<u32>(&Key::placement(id)).map_err(internal);
        if let Some(shard) = lookup()? {
            return Ok(Some(shard));
        }
        // The assignment may be committed but not yet applied on this replica.
        self.shards.read_index(0).await?;
        lookup()
    }

    /// Asks shard 0 to assign the recording to a shard, or to protect its existing assignment from cleanup.
    pub(crate) async fn request_placement(&self, id: RecordingId) -> Result<u32, Status> {
        let peers = self.peers.with_retry_timeout(PLACE_TIMEOUT);
        // Send the request from a separate task, so that it keeps running if the caller is cancelled.
        // Otherwise `peers` would never reach its timeout and learn that a replica is unresponsive.
        let placing = tokio::spawn(async move { peers.place(id).await });
        let placed = placing.await.map_err(|error| Status::internal(error.to_string()))?;
        placed.map_err(|error| Status::unavailable(error.to_string()))
    }

    pub(crate) async fn handle_place(&self, request: v1::PlaceRequest) -> Result<v1::PlaceReply, Status> {
        let recording = recording_id(&request.recording)?;
        let shard = placement(recording, self.shards.count());
        match self.shards.propose(0, Command::Place { recording, shard }, Bytes::new()).await? {
            CommandOutcome::Placed(shard) => Ok(v1::PlaceReply { shard }),
            _ => Err(Status::internal("unexpected outcome of a Place command")),
        }
    }

    pub(crate) async fn handle_drop_owner(
        &self,
        request: v1::DropOwnerRequest,
    ) -> Result<v1::DropOwnerReply, Status> {
        let shard = self.shards.validate(request.shard)?;
        let owner = recording_id(&request.owner)?;
        let until = self.shards.applied(shard).await?;
        // Confirm against the committed state that the recording is deleted, because a live recording must
        // keep its block references.
        let home = self.shard_of(owner, false).await?;
        self.shards.read_index(home).await?;
        let row = self.catalog.get::<RecordingRow>(&Key::recording(home, owner)).map_err(internal)?;
        if row.is_none_or(|row| row.state != RecordingState::Deleted) {
            return Err(Status::failed_precondition("the recording is not deleted"));
        }
        self.shards.propose(shard, Command::DropOwner { owner, until }, Bytes::new()).await?;
        Ok(v1::DropOwnerReply {})
    }

    pub(crate) async fn handle_forget(&self, request: v1::ForgetRequest) -> Result<v1::ForgetReply, Status> {
        let recording = recording_id(&request.recording)?;
        match request.step.as_str() {
            "recording" => {
                let shard = self.shard_of(recording, false).await?;
                self.shards.propose(shard, Command::Forget { recording }, Bytes::new()).await?;
            }
            "abandon" => {
                let shard = self.shard_of(recording, true).await?;
                self.shards.propose(shard, Command::Abandon { recording }, Bytes::new()).await?;
            }
            _ => self.unplace(recording).await?,
        }
        Ok(v1::ForgetReply {})
    }

    async fn unplace(&self, recording: RecordingId) -> Result<(), Status> {
        let until = self.shards.applied(0).await?;
        let home = match self.shard_of(recording, false).await {
            Ok(home) => home,
            Err(status) if status.code() == Code::NotFound => return Ok(()),
            Err(status) => return Err(status),
        };
        self.shards.read_index(home).await?;
        let row = self.catalog.raw(&Key::recording(home, recording).0).map_err(internal)?;
        // A recording needs its shard assignment as long as it has a row, even a deleted one.
        if row.is_none() {
            self.shards.propose(0, Command::Unplace { recording, until }, Bytes::new()).await?;
        }
        Ok(())
    }
}
