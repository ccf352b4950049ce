//! Deletes recordings, and writes a record of each deletion and of each removal of a legal hold. Archive
//! sweeps and backups delete their own copy of a recording only if they find such a record.
//!
//! The records are stored as metadata values, so they need no new kind of Raft entry. The store writes the
//! records, rather than the client, so that every deletion has a record no matter which client requested it.
//! A cluster without an archive or a backup writes no records.

use crate::service::recordings::{describe, recording_row};
use crate::service::shards::Shards;
use crate::service::{StoreService, internal, recording_id};
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::schema::{Key, RecordingState};
use bytes::Bytes;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_link::clock;
use heddle_proto::archive::{DELETED_NOTES, Deletion, Extent, HoldRelease, RELEASED_NOTES};
use heddle_proto::recovery::INCOMPLETE;
use heddle_proto::{RecordingId, v1};
use heddle_store::wire::Attempt;
use heddle_store::{StoreClient, StoreError};
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// The cluster has an archive or a backup if a metadata key starts with one of these prefixes.
const SETTINGS: [&str; 2] = [crate::repair::reader::SETTINGS, "note/archive/backup/"];
/// The timeout for writing a record of a deletion or of a removed legal hold. It is shorter than a client's
/// timeout for one attempt.
const WRITE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a delete request waits for the recording's blocks to be released. After that, the release
/// continues in the background. This is shorter than a client's timeout for one attempt.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(4);

impl StoreService {
    pub(crate) async fn handle_delete(
        &self,
        attempt: Option<Attempt>,
        caller: &Caller,
        request: v1::DeleteRequest,
        is_purge: bool,
    ) -> Result<(), Status> {
        let recording = recording_id(&request.recording)?;
        self.authorizer.authorize(caller, recording).await?;
        let shard = self.placements.shard_of(recording, false).await?;
        if !caller.has(Role::Operator) {
            self.authorizer.authorize_writer(shard, recording, &request.token).await?;
        }
        // A request with a token comes from a writer that discards its own recording, or replaces an incomplete one.
        if request.token.is_empty() {
            self.authorizer.check_not_paused(recording).await?;
        }
        {
            let _labels = self.labelling.read().await;
            let labels = self.authorizer.check_deletable(recording, is_purge).await?;
            // A record would let a sweep delete the complete copy of an incomplete recording.
            if !labels.contains_key(INCOMPLETE) {
                self.deletion_records.record_deletion(shard, recording).await?;
            }
            self.shards.propose_attempt(attempt, shard, Command::Delete { recording }, Bytes::new()).await?;
        }
        // If this replica stops before the blocks are released, the next leader releases them.
        let reconciler = self.reconciler.clone();
        let releasing = tokio::spawn(async move { reconciler.reconcile(recording).await });
        if let Ok(Ok(Err(status))) = tokio::time::timeout(RELEASE_TIMEOUT, releasing).await {
            tracing::debug!(%status, %recording, "the deleted recording's blocks will be released later");
        }
        Ok(())
    }
}

/// Writes the records of deletions and of removed legal holds.
pub(crate) struct DeletionRecords {
    shards: Arc<Shards>,
    catalog: Catalog,
    peers: StoreClient,
}

impl DeletionRecords {
    pub(crate) fn new(shards: Arc<Shards>, catalog: Catalog, peers: StoreClient) -> DeletionRecords {
        DeletionRecords { shards, catalog, peers }
    }

    /// Records that a recording is about to be deleted. The record has no effect while the recording's row exists, so
    /// it is harmless if the deletion then fails.
    async fn record_deletion(&self, shard: u32, recording: RecordingId) -> Result<(), Status> {
        self.shards.read_index(shard).await?;
        let row = recording_row(&self.catalog, shard, recording)
            .ok()
            .filter(|row| row.state != RecordingState::Recording);
        let Some(row) = row else { return Ok(()) };
        let row = describe(&self.catalog, shard, recording, row)?;
        let (generation, archived_unix_ms) =
            row.archived.as_ref().map_or((0, 0), |archived| (archived.generation, archived.unix_ms));
        let at_unix_ms = clock::unix_ms();
        let extent = Extent::of_row(&row);
        let deletion = Deletion { recording, at_unix_ms, generation, archived_unix_ms, extent };
        match self.write_record(format!("{DELETED_NOTES}{recording}"), &deletion).await {
            // Delete the recording even if the disk is too full to write the record of its deletion. Without
            // that record, a sweep of the archive keeps the archived copy and reports it.
            Err(status) if status.code() == Code::ResourceExhausted => {
                tracing::warn!("{}", status.message());
                Ok(())
            }
            result => result,
        }
    }

    /// Records that a recording's legal hold was removed.
    pub(crate) async fn record_hold_release(&self, recording: RecordingId) -> Result<(), Status> {
        let release = HoldRelease { recording, at_unix_ms: clock::unix_ms() };
        self.write_record(format!("{RELEASED_NOTES}{recording}"), &release).await
    }

    async fn write_record(&self, note: String, record: &impl Serialize) -> Result<(), Status> {
        self.shards.read_index(0).await?;
        let mut has_copies = false;
        for prefix in SETTINGS {
            has_copies |= !self.catalog.meta(prefix, "").map_err(internal)?.is_empty();
        }
        if !has_copies {
            return Ok(());
        }
        let epoch = self.catalog.get::<u64>(&Key::epoch()).map_err(internal)?.unwrap_or(0);
        let value = serde_json::to_vec(record).expect("a record has only string keys").into();
        let puts = vec![v1::MetaRow { key: format!("note/{note}"), value }];
        match self.peers.with_retry_timeout(WRITE_TIMEOUT).meta_write(epoch, puts, vec![]).await {
            Ok(()) => Ok(()),
            Err(StoreError::Full(_)) => {
                Err(Status::resource_exhausted(format!("the store is too full to write {note}")))
            }
            // The write also fails if a new coordinator has just taken over. Return `UNAVAILABLE` so that the
            // client retries.
            Err(error) => Err(Status::unavailable(format!("cannot write {note}: {error}"))),
        }
    }
}
