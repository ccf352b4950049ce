//! Authorizes access to individual recordings, based on label scopes, writer tokens and legal holds.

use crate::repair::reader::Reader;
use crate::service::internal;
use crate::service::placement::Placements;
use crate::service::recordings::{read_manifest, recording_row};
use crate::service::shards::Shards;
use crate::state::schema::Key;
use bytes::Bytes;
use heddle_link::caller::Caller;
use heddle_proto::RecordingId;
use heddle_proto::manifest::HOLD;
use heddle_proto::recovery::{RECOVERY_NOTE, Recovery};
use heddle_proto::trash::is_in_trash;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use tonic::{Code, Status};

/// The part of a manifest that authorization needs.
#[derive(Deserialize)]
struct Labelled {
    #[serde(default)]
    labels: BTreeMap<String, String>,
}

/// Returns the creation time in a manifest, or zero if it cannot be parsed.
pub(crate) fn created_unix_ms(manifest: &[u8]) -> u64 {
    let fields: serde_json::Value = serde_json::from_slice(manifest).unwrap_or_default();
    fields["created_unix_ms"].as_u64().unwrap_or(0)
}

/// Returns the labels of a manifest, or none if it cannot be parsed.
pub(crate) fn labels_of(manifest: &[u8]) -> BTreeMap<String, String> {
    serde_json::from_slice(manifest).map_or_else(|_| BTreeMap::new(), |manifest: Labelled| manifest.labels)
}

/// Decides what a caller may do with a recording.
pub(crate) struct Authorizer {
    shards: Arc<Shards>,
    reader: Reader,
    placements: Arc<Placements>,
}

impl Authorizer {
    pub(crate) fn new(shards: Arc<Shards>, reader: Reader, placements: Arc<Placements>) -> Authorizer {
        Authorizer { shards, reader, placements }
    }

    /// Fails unless the caller may access this recording.
    pub(crate) async fn authorize(&self, caller: &Caller, id: RecordingId) -> Result<(), Status> {
        caller.touches(id);
        if caller.only().is_none() {
            return Ok(());
        }
        match self.current_manifest(id).await? {
            Some(manifest) => self.authorize_manifest(caller, &manifest),
            // Allow a recording that does not exist yet, because blocks are uploaded before it is opened.
            None => Ok(()),
        }
    }

    /// Returns a recording's manifest with all acknowledged label changes, or `None` if it does not exist.
    async fn current_manifest(&self, id: RecordingId) -> Result<Option<Bytes>, Status> {
        let manifest = async {
            let shard = self.placements.shard_of(id, false).await?;
            self.shards.read_index(shard).await?;
            read_manifest(&self.reader, shard, id, &recording_row(&self.reader.catalog, shard, id)?).await
        };
        match manifest.await {
            Err(status) if status.code() == Code::NotFound => Ok(None),
            manifest => manifest.map(Some),
        }
    }

    /// Fails if the recording has a legal hold, or if it is to be purged but is not in the trash. A recording with a
    /// corrupt manifest is treated as having no labels. Returns the labels.
    pub(crate) async fn check_deletable(
        &self,
        id: RecordingId,
        is_purge: bool,
    ) -> Result<BTreeMap<String, String>, Status> {
        let manifest = match self.current_manifest(id).await {
            Ok(None) => return Ok(BTreeMap::new()),
            Err(status) if status.code() == Code::DataLoss => Bytes::new(),
            manifest => manifest?.unwrap_or_default(),
        };
        let labels = labels_of(&manifest);
        if is_purge && !is_in_trash(&labels) {
            return Err(Status::already_exists(format!(
                "recording {} is no longer in the trash",
                id.short()
            )));
        }
        if labels.contains_key(HOLD) {
            return Err(Status::permission_denied(format!(
                "recording {} has the label {HOLD}: remove the label first with `heddle label {} {HOLD}-`",
                id.short(),
                id.short()
            )));
        }
        Ok(labels)
    }

    /// Fails if the recording may have lost a legal hold in a recovery that an operator has not finished yet.
    pub(crate) async fn check_not_paused(&self, id: RecordingId) -> Result<(), Status> {
        self.shards.read_index(0).await?;
        let key = Key::meta(&format!("note/{RECOVERY_NOTE}"));
        let Some(at) = self.reader.catalog.get(&key).map_err(internal)? else { return Ok(()) };
        let recovery: Recovery = serde_json::from_slice(
            &self.reader.read(&key.0, at).await.map_err(internal)?,
        )
        .map_err(|error| Status::data_loss(format!("cannot parse the note {RECOVERY_NOTE}: {error}")))?;
        match self.current_manifest(id).await? {
            Some(manifest) if created_unix_ms(&manifest) <= recovery.at_unix_ms => {
                Err(Status::permission_denied(recovery.explain("deletions")))
            }
            _ => Ok(()),
        }
    }

    /// Fails unless the caller may access a recording that has this manifest.
    pub(crate) fn authorize_manifest(&self, caller: &Caller, manifest: &[u8]) -> Result<(), Status> {
        if caller.only().is_none() {
            return Ok(());
        }
        caller.may(&labels_of(manifest))
    }

    /// Fails unless `token` is the token of the recording's most recent writer.
    pub(crate) async fn authorize_writer(
        &self,
        shard: u32,
        id: RecordingId,
        token: &[u8],
    ) -> Result<(), Status> {
        self.shards.read_index(shard).await?;
        if !token.is_empty() && recording_row(&self.reader.catalog, shard, id)?.token == token {
            return Ok(());
        }
        let message = "this needs the role operator: a recorder may only resume or delete its own recordings";
        Err(Status::permission_denied(message))
    }
}
