//! Reads the notes that belong to single recordings, such as the results of their last replays.

use super::notes::row_key;
use super::{Coordinator, store_unavailable};
use heddle_proto::archive::{DAMAGED_NOTES, Damaged};
use heddle_proto::view::RecordingView;
use heddle_proto::wire::notes;
use heddle_proto::{RecordingId, v1};
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use tokio::task::JoinSet;
use tonic::Status;

/// The maximum number of recordings whose notes are read one by one. For more, all notes are read.
const LOOKUPS_MAX: usize = 256;

impl Coordinator {
    /// Adds each recording's last replay, last match, verification and damage to its view.
    pub(super) async fn add_replay_results(&self, views: Vec<&mut RecordingView>) -> Result<(), Status> {
        let ids = Vec::from_iter(views.iter().map(|view| view.id));
        let ids = (ids.len() <= LOOKUPS_MAX).then_some(&ids[..]);
        let replays = self.notes_about(notes::LAST_REPLAY, ids).await?;
        let matches = self.notes_about(notes::LAST_MATCH, ids).await?;
        let verifications = self.notes_about(notes::VERIFIED, ids).await?;
        let damage = self.notes_about::<Damaged>(DAMAGED_NOTES, ids).await?;
        for view in views {
            let id = &view.id.clone();
            view.set_replay_results(replays.get(id), matches.get(id), verifications.get(id));
            view.archive_damage = damage.get(id).map(|note| note.reason.clone());
        }
        Ok(())
    }

    /// Reads the notes whose keys consist of `prefix` and the id of a recording.
    pub(super) async fn recording_notes<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<HashMap<RecordingId, T>, Status> {
        self.notes_about(prefix, None).await
    }

    /// Like [`Self::recording_notes`], but with `ids`, reads only the notes about those recordings.
    async fn notes_about<T: DeserializeOwned>(
        &self,
        prefix: &str,
        ids: Option<&[RecordingId]>,
    ) -> Result<HashMap<RecordingId, T>, Status> {
        let prefix = row_key(prefix);
        let mut scans = JoinSet::new();
        for key in
            ids.map_or(vec![prefix.clone()], |ids| ids.iter().map(|id| format!("{prefix}{id}")).collect())
        {
            let store = self.store.clone();
            scans.spawn(async move { store.meta_scan(&key).await });
        }
        let rows =
            scans.join_all().await.into_iter().collect::<Result<Vec<_>, _>>().map_err(store_unavailable)?;
        let parse = |row: &v1::MetaRow| {
            Some((row.key.strip_prefix(&prefix)?.parse().ok()?, serde_json::from_slice(&row.value).ok()?))
        };
        Ok(rows.iter().flatten().filter_map(parse).collect())
    }
}
