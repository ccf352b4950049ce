//! Access to the cluster during an archive operation: the store's rows and the coordinator's notes (key-value
//! metadata).

use crate::bucket::Bucket;
use crate::settings::{Archive, BACKUP_NOTES, NOTE, Settings};
use anyhow::{Context, Result, bail};
use heddle_link::backoff::Backoff;
use heddle_link::boxed;
use heddle_link::channel::{Channel, is_transient};
use heddle_proto::archive::{DELETED_NOTES, Deletion, HoldRelease, RELEASED_NOTES};
use heddle_proto::recovery::{RECOVERY_NOTE, Recovery, Stage};
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::time::Duration;

/// The key prefix of the store's rows that hold the coordinator's notes.
pub(crate) const NOTE_ROWS: &str = "note/";

/// Clients for one cluster.
#[derive(Clone)]
pub struct Catalog {
    /// The store, which has the recordings.
    pub store: StoreClient,
    /// The coordinator, which stores the notes (key-value metadata).
    pub coordinator: CoordinatorClient<Channel>,
    /// How long a note's read or write is repeated while no coordinator answers. With zero, it is tried once.
    pub retry_timeout: Duration,
    /// Whether the operation runs for a policy or as a side effect of a change of labels. It must then not supersede
    /// labels that the cluster has lost, because only a user can decide which labels are right.
    pub is_for_policy: bool,
}

impl Catalog {
    /// Creates a catalog whose requests fail at once if no coordinator answers.
    pub fn new(store: StoreClient, coordinator: CoordinatorClient<Channel>) -> Catalog {
        Catalog { store, coordinator, retry_timeout: Duration::ZERO, is_for_policy: false }
    }

    /// Returns the settings of the cluster's archive, if it has one.
    pub async fn settings(&self) -> Result<Option<Settings>> {
        self.note(NOTE).await
    }

    /// Opens the cluster's archive.
    pub async fn archive(&self) -> Result<Archive> {
        let note = self.notes(NOTE).await?.into_iter().next();
        Archive::open(
            &note.context("the cluster has no archive; set one with `heddle archive set URL`")?.value,
        )
    }

    /// Returns the settings of all backups that this cluster has made.
    pub async fn backups(&self) -> Result<Vec<Settings>> {
        // Release 0.5.0 did not store `is_backup`.
        let parse = |note| Ok(Settings { is_backup: true, ..parse(note)? });
        self.notes(BACKUP_NOTES).await?.iter().map(parse).collect()
    }

    /// Opens the backups, except those in directories that this machine does not have.
    pub async fn reachable_backups(&self) -> Result<Vec<Archive>> {
        let open = |settings: Settings| Some(Archive { bucket: Bucket::open(&settings.url).ok()?, settings });
        Ok(self.backups().await?.into_iter().filter_map(open).collect())
    }

    /// Returns the store's record that a recording was deleted.
    pub async fn deletion(&self, id: RecordingId) -> Result<Option<Deletion>> {
        self.note(&format!("{DELETED_NOTES}{id}")).await
    }

    /// Returns the store's recovery from one replica, unless an operator has finished it.
    pub async fn recovery(&self) -> Result<Option<Recovery>> {
        self.note(RECOVERY_NOTE).await
    }

    /// Fails while a recording may have lost blocks unnoticed. Its copy would replace a complete one.
    pub(crate) async fn ensure_recordings_checked(&self) -> Result<()> {
        match self.recovery().await?.filter(|recovery| recovery.stage == Stage::Unchecked) {
            Some(recovery) => bail!(recovery.explain("archiving and backups")),
            None => Ok(()),
        }
    }

    /// Returns the time at which a recording's legal hold was last removed, or zero.
    pub async fn hold_released_unix_ms(&self, id: RecordingId) -> Result<u64> {
        let release: Option<HoldRelease> = self.note(&format!("{RELEASED_NOTES}{id}")).await?;
        Ok(release.map_or(0, |release| release.at_unix_ms))
    }

    /// Reads a coordinator note (a key-value pair) and parses its value as JSON.
    pub async fn note<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>> {
        self.notes(key).await?.iter().find(|note| note.key == key).map(parse).transpose()
    }

    /// Writes `value` as JSON to a coordinator note (a key-value pair).
    pub async fn set_note(&self, key: &str, value: &impl Serialize) -> Result<()> {
        self.set_raw_note(key.into(), serde_json::to_vec(value)?).await
    }

    /// Writes raw bytes to a coordinator note (a key-value pair).
    #[boxed]
    pub async fn set_raw_note(&self, key: String, value: Vec<u8>) -> Result<()> {
        let request = v1::NoteRequest { key, value: value.into() };
        let write = || async { anyhow::Ok(self.coordinator.clone().note(request.clone()).await?) };
        self.retry(write).await.map(drop)
    }

    /// Deletes a coordinator note. Writes nothing if the note does not exist.
    pub async fn delete_note(&self, key: &str) -> Result<()> {
        let exists = self.notes(key).await?.iter().any(|note| note.key == key);
        if exists { self.set_raw_note(key.into(), vec![]).await } else { Ok(()) }
    }

    /// Returns all coordinator notes (key-value pairs) whose keys start with `prefix`.
    pub async fn notes(&self, prefix: &str) -> Result<Vec<v1::NoteRequest>> {
        self.retry(|| read_notes(&self.coordinator, prefix)).await
    }

    /// Returns whether the notes whose keys start with `prefix` need more than one request.
    pub async fn has_many_notes(&self, prefix: &str) -> Result<bool> {
        let request = v1::NotesRequest { prefix: prefix.into(), after: String::new() };
        self.retry(|| async { Ok(self.coordinator.clone().notes(request.clone()).await?.into_inner().more) })
            .await
    }

    /// Repeats an idempotent call while it fails with a transient gRPC status, for up to `retry_timeout`.
    async fn retry<T, F: Future<Output = Result<T>>>(&self, call: impl Fn() -> F) -> Result<T> {
        let mut backoff =
            Backoff::new(Duration::from_millis(50), Duration::from_secs(1)).with_timeout(self.retry_timeout);
        loop {
            match call().await {
                Err(error) if error.downcast_ref().is_some_and(is_transient) && backoff.wait().await => {}
                result => return result,
            }
        }
    }
}

/// Returns all of the coordinator's notes whose keys start with `prefix`. An error is the coordinator's gRPC status.
#[boxed]
async fn read_notes(coordinator: &CoordinatorClient<Channel>, prefix: &str) -> Result<Vec<v1::NoteRequest>> {
    let mut all: Vec<v1::NoteRequest> = vec![];
    loop {
        let after = all.last().map(|note| note.key.clone()).unwrap_or_default();
        let request = v1::NotesRequest { prefix: prefix.into(), after };
        let reply = coordinator.clone().notes(request).await?.into_inner();
        let is_last = !reply.more || reply.notes.is_empty();
        all.extend(reply.notes);
        if is_last {
            return Ok(all);
        }
    }
}

fn parse<T: DeserializeOwned>(note: &v1::NoteRequest) -> Result<T> {
    serde_json::from_slice(&note.value).with_context(|| format!("cannot parse the note {}", note.key))
}
