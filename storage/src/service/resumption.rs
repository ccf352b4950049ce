//! Reopens a recording for a writer that was cut off for so long that the coordinator truncated the recording.

use crate::service::authorization::labels_of;
use crate::service::recordings::{archived_row, read_manifest, recording_row};
use crate::service::{StoreService, internal};
use crate::state::command::Command;
use crate::state::levels::RESUME;
use crate::state::schema::Key;
use bytes::Bytes;
use heddle_proto::trash::is_in_trash;
use heddle_proto::wire::notes::VERDICTS;
use heddle_proto::{RecordingId, v1};
use heddle_store::wire::Attempt;
use tonic::Status;

impl StoreService {
    /// Reopens a truncated recording, or fails with `FAILED_PRECONDITION` if that is not allowed.
    pub(crate) async fn resume(
        &self,
        attempt: Option<Attempt>,
        shard: u32,
        recording: RecordingId,
        token: &[u8],
    ) -> Result<v1::OpenReply, Status> {
        // Keep the recording from moving to the trash between the check and the commit.
        let _labels = self.labelling.read().await;
        self.shards.read_index(shard).await?;
        let row = recording_row(&self.catalog, shard, recording)?;
        let is_allowed = row.is_resumable_with(token)
            && archived_row(&self.catalog, shard, recording)?.is_none()
            && !is_in_trash(&labels_of(&read_manifest(&self.reader, shard, recording, &row).await?))
            && self.shards.has_level(shard, RESUME).await?;
        if !is_allowed {
            return Err(Status::failed_precondition("SEALED: the recording cannot be resumed"));
        }
        self.forget_verdicts(recording).await?;
        let command = Command::Resume { recording, token: token.to_vec() };
        self.shards.propose_attempt(attempt, shard, command, Bytes::new()).await?;
        // A replay may have ended in the meantime. The first deletion covers a crash before this one.
        self.forget_verdicts(recording).await?;
        let last_chunk = row.chain.last_chunk.to_vec().into();
        Ok(v1::OpenReply { epoch: row.epoch, committed_events: row.chain.events, last_chunk })
    }

    /// Deletes the results of earlier replays, which say nothing about the events that will follow.
    async fn forget_verdicts(&self, recording: RecordingId) -> Result<(), Status> {
        self.shards.read_index(0).await?;
        let epoch = self.catalog.get::<u64>(&Key::epoch()).map_err(internal)?.unwrap_or(0);
        let keys = VERDICTS.map(|prefix| format!("note/{prefix}{recording}"));
        let deleted = self.peers.meta_write(epoch, vec![], keys.into()).await;
        deleted
            .map_err(|error| Status::unavailable(format!("cannot delete the recording's verdicts: {error}")))
    }
}
