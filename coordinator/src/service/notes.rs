//! Notes are small values that the coordinator stores under keys, such as findings and the last replay result
//! of each recording.

use super::commits::Commits;
use super::policies::Policies;
use super::rolling_scan::RollingScan;
use super::scope::{out_of_scope, read_scope};
use super::stored_notes::{Dated, KEY, NOTE_BYTES_MAX, row_key};
use super::stored_recordings::read_recording;
use super::{DAY_MS, store_unavailable};
use crate::service::ended::is_result;
use heddle_coordinator_client::Recording;
use heddle_link::access::Role;
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{AUDITED_NOTES, DAMAGED_NOTES, DELETED_NOTES, RELEASED_NOTES};
use heddle_proto::wire::notes::{
    ACCEPTED, ARCHIVE, ENDED, FINDINGS, LAST_MATCH, LAST_REPLAY, SERIAL, VERIFIED,
};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use std::collections::HashSet;
use std::sync::Arc;
use tonic::{Code, Status};

/// The key prefixes that ordinary users may write.
const USER_PREFIXES: [&str; 3] = [FINDINGS, ACCEPTED, AUDITED_NOTES];
/// The key prefixes that only operators may write: the archive's settings, and replay results restored from
/// another cluster.
const OPERATOR_PREFIXES: [&str; 5] = [ARCHIVE, LAST_REPLAY, LAST_MATCH, VERIFIED, SERIAL];
/// The key prefixes of the results that belong to one recording, whose id is the rest of the key.
const RECORDING_PREFIXES: [&str; 6] =
    [LAST_REPLAY, LAST_MATCH, VERIFIED, SERIAL, AUDITED_NOTES, DAMAGED_NOTES];
/// The number of days for which the coordinator keeps the note that a recording was deleted. This is long
/// enough to also delete the recording from a backup disk that was offline for months.
const DELETION_DAYS: u32 = 400;

/// Returns the recording id, or its prefix, in the key of a replay result or an audit attempt.
fn recording_of(key: &str) -> Option<&str> {
    RECORDING_PREFIXES.iter().find_map(|prefix| key.strip_prefix(prefix))
}

/// Gives clients access to the notes that their roles and label scopes allow, and deletes expired notes.
pub(super) struct Notes {
    store: StoreClient,
    commits: Commits,
    policies: Arc<Policies>,
    sweep: RollingScan,
}

impl Notes {
    pub(super) fn new(store: StoreClient, commits: Commits, policies: Arc<Policies>) -> Notes {
        Notes { store, commits, policies, sweep: RollingScan::default() }
    }

    pub(super) async fn write_note(&self, caller: &Caller, note: v1::NoteRequest) -> Result<(), Status> {
        if caller.only().is_some() {
            // The only note that a label-scoped caller may write is the audit result of a recording within
            // its scope.
            match note.key.strip_prefix(AUDITED_NOTES).and_then(|id| id.parse().ok()) {
                Some(id) => caller.may(&read_recording(&self.store, id).await?.manifest.labels)?,
                None => return Err(out_of_scope(caller)),
            }
        }
        let has_prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| note.key.starts_with(prefix));
        let ended = note.key.strip_prefix(ENDED);
        let is_policy = note.key.starts_with(heddle_proto::policy::KEY);
        if (ended.is_some() || is_policy || has_prefix(&OPERATOR_PREFIXES)) && !caller.has(Role::Operator) {
            return Err(Status::permission_denied(format!("{} needs the role operator", note.key)));
        }
        if is_policy {
            return self.policies.restore_policy(&note.value).await;
        }
        let is_result = ended.is_some_and(|key| is_result(key, &note.value));
        if !(has_prefix(&USER_PREFIXES) || has_prefix(&OPERATOR_PREFIXES) || is_result)
            || note.key.len() > 200
        {
            return Err(Status::invalid_argument(format!(
                "invalid note key: it must start with {} and have at most 200 bytes",
                USER_PREFIXES.join(" or ")
            )));
        }
        if note.value.len() > NOTE_BYTES_MAX {
            return Err(Status::invalid_argument(format!("a note may have at most {NOTE_BYTES_MAX} bytes")));
        }
        let key = ended.map_or_else(|| row_key(&note.key), String::from);
        self.commits.put_row(key, (!note.value.is_empty()).then(|| note.value.to_vec())).await
    }

    /// Returns a page of notes. A label-scoped caller can read only the results of its own recordings.
    pub(super) async fn read_notes(
        &self,
        caller: &Caller,
        mut request: v1::NotesRequest,
    ) -> Result<v1::NotesReply, Status> {
        if caller.only().is_none() {
            return self.notes_page(&request).await;
        }
        let Some(id) = recording_of(&request.prefix) else { return Err(out_of_scope(caller)) };
        let visible = match id.parse::<RecordingId>() {
            // Look up only this recording instead of listing the caller's whole scope, because clients send
            // dozens of these requests in a row.
            Ok(id) => match read_recording(&self.store, id).await {
                Ok(Recording { manifest, .. }) => {
                    caller.may(&manifest.labels).ok().map(|()| id).into_iter().collect()
                }
                Err(status) if status.code() == Code::NotFound => HashSet::new(),
                Err(status) => return Err(status),
            },
            Err(_) => read_scope(&self.store, caller).await?.unwrap_or_default(),
        };
        loop {
            let mut page = self.notes_page(&request).await?;
            let Some(last) = page.notes.last() else { return Ok(page) };
            request.after = last.key.clone();
            let id_of = |note: &v1::NoteRequest| recording_of(&note.key)?.parse::<RecordingId>().ok();
            page.notes.retain(|note| id_of(note).is_some_and(|id| visible.contains(&id)));
            // Skip a page in which the caller may see nothing, unless it is the last. The client continues
            // after the last key that it received, so it cannot continue from an empty page.
            if !page.notes.is_empty() || !page.more {
                return Ok(page);
            }
        }
    }

    async fn notes_page(&self, request: &v1::NotesRequest) -> Result<v1::NotesReply, Status> {
        let after = if request.after.is_empty() { String::new() } else { format!("{KEY}{}", request.after) };
        let (rows, more) = self
            .store
            .meta_page(&format!("{KEY}{}", request.prefix), &after)
            .await
            .map_err(store_unavailable)?;
        let note = |row: v1::MetaRow| v1::NoteRequest { key: row.key[KEY.len()..].into(), value: row.value };
        Ok(v1::NotesReply { notes: rows.into_iter().map(note).collect(), more })
    }

    /// Deletes old notes about recordings that no longer exist. Replay and audit results expire after `days`
    /// days. Records of deletions and of removed legal holds expire after [`DELETION_DAYS`] days.
    pub(super) async fn sweep_notes(&self, days: u32) -> Result<(), Status> {
        let results = RECORDING_PREFIXES.map(|prefix| (prefix, days));
        let deletions = [DELETED_NOTES, RELEASED_NOTES].map(|prefix| (prefix, DELETION_DAYS));
        for (prefix, days) in results.into_iter().chain(deletions) {
            let oldest = unix_ms().saturating_sub(u64::from(days) * DAY_MS);
            let if_old = |row: &v1::MetaRow| {
                let dated = serde_json::from_slice::<Dated>(&row.value).ok()?;
                (dated.at_unix_ms < oldest).then_some(dated.recording)
            };
            let expired = self.sweep.orphans(&self.store, &row_key(prefix), if_old).await?;
            self.commits.written(self.commits.delete(expired.into_iter())).await?;
        }
        Ok(())
    }
}
