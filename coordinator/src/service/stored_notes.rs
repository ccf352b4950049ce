//! Maps notes to rows of the store, and reads them: single notes, and those that belong to recordings.

use super::{DAY_MS, store_unavailable};
use heddle_archive::settings::{self, Settings};
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{DAMAGED_NOTES, Damaged};
use heddle_proto::report::LastReplay;
use heddle_proto::verification::VerificationNote;
use heddle_proto::view::RecordingView;
use heddle_proto::wire::notes::{LAST_MATCH, LAST_REPLAY, SERIAL, VERIFIED};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::SEARCH_MAX;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{HashMap, HashSet};
use tonic::Status;

/// The key prefix of the store's rows that hold notes.
pub(super) const KEY: &str = "note/";
/// The maximum size of a note. A batch's findings that exceed it are computed again for each request, and cannot be
/// accepted.
pub(super) const NOTE_BYTES_MAX: usize = 4 << 20;
/// The number of days after which faulty snapshots are tried again, in case their failure was an accident.
const SERIAL_DAYS: u64 = 7;

/// The fields that all expiring notes have.
#[derive(Serialize, Deserialize)]
pub(super) struct Dated {
    pub(super) recording: RecordingId,
    pub(super) at_unix_ms: u64,
}

/// Returns the key of the store's row that holds a note.
pub(super) fn row_key(note: &str) -> String {
    format!("{KEY}{note}")
}

/// Returns the key of the note that a row of the store holds, or `None` if the row is not a note.
pub(super) fn note_key(row: &str) -> Option<&str> {
    row.strip_prefix(KEY)
}

/// Returns the rows that record a replay as the recording's last replay and, if it matched, as its last
/// match.
pub(super) fn replay_result_rows(replay: &LastReplay) -> impl Iterator<Item = (String, Vec<u8>)> + use<> {
    let value = serde_json::to_vec(replay).expect("cannot encode a replay result as JSON");
    let kinds = if replay.is_match() { &[LAST_REPLAY, LAST_MATCH][..] } else { &[LAST_REPLAY] };
    let id = replay.recording;
    kinds.iter().map(move |kind| (format!("{KEY}{kind}{id}"), value.clone()))
}

/// Returns the row that marks a recording as verified or unreplayable.
pub(super) fn verification_row(note: &VerificationNote) -> (String, Vec<u8>) {
    let value = serde_json::to_vec(note).expect("a verification has only string keys");
    (format!("{KEY}{VERIFIED}{}", note.recording), value)
}

/// Returns the row that marks a recording whose snapshots do not replay.
pub(super) fn serial_row(recording: RecordingId) -> (String, Vec<u8>) {
    let value =
        serde_json::to_vec(&Dated { recording, at_unix_ms: unix_ms() }).expect("a note has only string keys");
    (format!("{KEY}{SERIAL}{recording}"), value)
}

/// Returns a set that contains those of `ids` whose snapshots do not replay.
pub(super) async fn serial_recordings(
    store: &StoreClient,
    ids: &[RecordingId],
) -> Result<HashSet<RecordingId>, Status> {
    let notes = notes_about::<Dated>(store, SERIAL, ids).await?.into_values();
    let is_recent = |note: &Dated| unix_ms().abs_diff(note.at_unix_ms) < SERIAL_DAYS * DAY_MS;
    Ok(notes.filter(is_recent).map(|note| note.recording).collect())
}

/// Adds each recording's last replay, last match, verification and damage to its view.
pub(super) async fn add_replay_results(
    store: &StoreClient,
    views: Vec<&mut RecordingView>,
) -> Result<(), Status> {
    let ids = &Vec::from_iter(views.iter().map(|view| view.id));
    let replays = notes_about(store, LAST_REPLAY, ids).await?;
    let matches = notes_about(store, LAST_MATCH, ids).await?;
    let verifications = notes_about(store, VERIFIED, ids).await?;
    let damage = notes_about::<Damaged>(store, DAMAGED_NOTES, ids).await?;
    for view in views {
        let id = &view.id.clone();
        view.set_replay_results(replays.get(id), matches.get(id), verifications.get(id));
        view.archive_damage = damage.get(id).map(|note| note.reason.clone());
    }
    Ok(())
}

/// Reads the notes whose keys consist of `prefix` and the id of a recording.
pub(super) async fn recording_notes<T: DeserializeOwned>(
    store: &StoreClient,
    prefix: &str,
) -> Result<HashMap<RecordingId, T>, Status> {
    let prefix = row_key(prefix);
    Ok(parse_notes(&prefix, &store.meta_scan(&prefix).await.map_err(store_unavailable)?).collect())
}

/// Like [`recording_notes`], but reads only the notes about these recordings.
pub(super) async fn notes_about<T: DeserializeOwned>(
    store: &StoreClient,
    prefix: &str,
    ids: &[RecordingId],
) -> Result<HashMap<RecordingId, T>, Status> {
    let prefix = row_key(prefix);
    let mut notes = HashMap::new();
    for ids in ids.chunks(SEARCH_MAX) {
        let keys = Vec::from_iter(ids.iter().map(|id| format!("{prefix}{id}")));
        notes.extend(parse_notes(&prefix, &store.meta_get(&keys).await.map_err(store_unavailable)?));
    }
    Ok(notes)
}

fn parse_notes<T: DeserializeOwned>(
    prefix: &str,
    rows: &[v1::MetaRow],
) -> impl Iterator<Item = (RecordingId, T)> {
    rows.iter().filter_map(move |row| {
        Some((row.key.strip_prefix(prefix)?.parse().ok()?, serde_json::from_slice(&row.value).ok()?))
    })
}

/// Returns the value of the row with exactly this key.
pub(super) async fn read_row(store: &StoreClient, key: &str) -> Result<Option<Vec<u8>>, Status> {
    let (rows, _) = store.meta_page(key, "").await.map_err(store_unavailable)?;
    Ok(rows.first().filter(|row| row.key == key).map(|row| row.value.to_vec()))
}

pub(super) async fn read_number(store: &StoreClient, note: &str) -> Result<Option<u64>, Status> {
    Ok(read_row(store, &row_key(note)).await?.and_then(|json| serde_json::from_slice(&json).ok()))
}

/// Returns the settings of the cluster's archive, if it has one.
pub(super) async fn archive_settings(store: &StoreClient) -> Result<Option<Settings>, Status> {
    let row = read_row(store, &row_key(settings::NOTE)).await?;
    let parsed = row.map(|json| serde_json::from_slice(&json)).transpose();
    parsed.map_err(|error| Status::data_loss(format!("cannot parse the archive's settings: {error}")))
}
