//! Keeps the verdict on a truncated recording from standing for a longer log, after the recorder has resumed it.
//!
//! A verdict that is copied gets the field `cut_at`. It is the number of events that the verdict covers, or null if the
//! recording was complete. A verdict without the field covers the recording that is stored with it.

use crate::Catalog;
use crate::notes::Note;
use anyhow::Result;
use heddle_proto::wire::RecordingState;
use heddle_proto::wire::notes::VERDICTS;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreError;
use heddle_store::wire::TrashScope;
use serde_json::Value;
use std::collections::HashMap;

const CUT_AT: &str = "cut_at";

/// Returns the recording that a note judges, or `None` if the note is no verdict.
pub(crate) fn recording_of(key: &str) -> Option<RecordingId> {
    VERDICTS.iter().find_map(|prefix| key.strip_prefix(prefix)?.parse().ok())
}

/// Returns the number of events in each of the cluster's recordings that is open or truncated.
pub(crate) async fn unfinished(catalog: &Catalog) -> Result<HashMap<RecordingId, u64>> {
    let mut unfinished = HashMap::new();
    // A recording that moves from one state to the other in between is in the first listing or in the last.
    for state in [RecordingState::Cut, RecordingState::Recording, RecordingState::Cut] {
        let search = v1::SearchRequest { state: state.into(), ..Default::default() };
        let mut pages = catalog.store.pages_by_age(search, TrashScope::Included);
        while let Some(rows) = pages.next_page().await? {
            for row in rows.iter().filter(|row| row.state != RecordingState::Sealed) {
                unfinished.entry(RecordingId::from_slice(&row.recording)?).or_insert(row.committed_events);
            }
        }
    }
    Ok(unfinished)
}

/// Adds the field `cut_at` to a verdict that lacks it.
pub(crate) fn mark(verdict: &mut Vec<u8>, cut_at: Option<u64>) {
    if let Ok(Value::Object(mut fields)) = serde_json::from_slice(verdict) {
        fields.entry(CUT_AT).or_insert(cut_at.into());
        *verdict = Value::Object(fields).to_string().into_bytes();
    }
}

/// Returns a verdict's field `cut_at`, or `default` if it lacks the field.
fn cut_at(verdict: &[u8], default: Option<u64>) -> Option<u64> {
    serde_json::from_slice::<Value>(verdict).ok()?.get(CUT_AT).map_or(default, Value::as_u64)
}

/// Returns whether a note is a verdict that covers only part of a log, or may come to do so.
pub(crate) fn is_partial((key, value): &Note) -> bool {
    recording_of(key).is_some() && cut_at(value, None).is_some()
}

/// Drops the verdicts on truncated recordings that have been resumed since.
pub(crate) async fn without_outdated(catalog: &Catalog, notes: Vec<Note>) -> Result<Vec<Note>> {
    let mut current = vec![];
    for (key, value) in notes {
        if let Some(id) = recording_of(&key)
            && let Some(covered) = cut_at(&value, None)
        {
            match catalog.store.get(id).await {
                Ok(row) if row.state == RecordingState::Recording || row.committed_events > covered => {
                    continue;
                }
                Ok(_) | Err(StoreError::NotFound(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        current.push((key, value));
    }
    Ok(current)
}

/// Deletes the verdicts that do not cover a log of `events` events, before that log is restored. `replaced` is the number
/// of events in the copy that it replaces.
pub async fn forget_partial(
    catalog: &Catalog,
    id: RecordingId,
    events: u64,
    replaced: Option<u64>,
) -> Result<()> {
    let [verified, matched, replayed] = VERDICTS.map(|prefix| async move {
        for note in catalog.notes(&format!("{prefix}{id}")).await? {
            if cut_at(&note.value, replaced).is_some_and(|covered| covered < events) {
                catalog.delete_note(&note.key).await?;
            }
        }
        anyhow::Ok(())
    });
    tokio::try_join!(verified, matched, replayed).map(drop)
}
