//! Copies notes, the metadata entries that hold job results, accepted findings and policies, between the cluster
//! and an archive or a backup.

use crate::notes::{self, Note};
use crate::{Archive, Bucket, Catalog, Warn};
use anyhow::Result;
use heddle_proto::RecordingId;
use heddle_proto::finding::escape_controls;
use heddle_proto::policy;
use heddle_proto::wire::RecordingState;
use heddle_proto::wire::notes::{ARCHIVE, BACKED_UP, ENDED, VERDICTS};
use heddle_store::StoreError;
use serde::Deserialize;
use serde_json::Value;
use std::collections::{HashMap, HashSet};

/// The fields that limit the copy of a verdict to a truncated recording, which its recorder may still resume.
#[derive(Deserialize)]
struct PartialVerdict {
    recording: RecordingId,
    /// The number of events that the verdict covers.
    cut_at: u64,
}

/// Returns the metadata key under which the cluster remembers the sequence number of the last notes object
/// that it wrote to `archive`.
fn last_written_key(archive: &Archive) -> String {
    format!("{ARCHIVE}notes/{}", archive.settings.owner)
}

/// Returns the cluster's results, accepted findings and policies.
pub async fn read_from_cluster(catalog: &Catalog) -> Result<Vec<Note>> {
    // List the recordings first. If one is resumed in between, its verdict is then dropped and not extended.
    let mut cuts = HashMap::new();
    for row in catalog.store.list_with_trash().await?.iter().filter(|row| row.state != RecordingState::Sealed)
    {
        let id = RecordingId::from_slice(&row.recording)?;
        cuts.extend(VERDICTS.map(|prefix| (format!("{prefix}{id}"), row.committed_events)));
    }
    let mut all = stored_notes(catalog).await?;
    for (key, value) in &mut all {
        if let Some(events) = cuts.get(key)
            && let Ok(Value::Object(mut fields)) = serde_json::from_slice(value)
        {
            fields.entry("cut_at").or_insert((*events).into());
            *value = serde_json::to_vec(&fields)?;
        }
    }
    Ok(all)
}

/// Drops the verdicts about truncated recordings that have been resumed since.
async fn without_outdated(catalog: &Catalog, notes: Vec<Note>) -> Result<Vec<Note>> {
    let mut current = vec![];
    for (key, value) in notes {
        if VERDICTS.iter().any(|prefix| key.starts_with(prefix))
            && let Ok(PartialVerdict { recording, cut_at }) = serde_json::from_slice(&value)
        {
            match catalog.store.get(recording).await {
                Ok(row) if row.state == RecordingState::Recording || row.committed_events != cut_at => {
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
    let forget = |prefix| async move {
        for note in catalog.notes(&format!("{prefix}{id}")).await? {
            let cut_at =
                serde_json::from_slice(&note.value).ok().map(|verdict: PartialVerdict| verdict.cut_at);
            if cut_at.or(replaced).is_some_and(|covered| covered != events) {
                catalog.delete_note(&note.key).await?;
            }
        }
        anyhow::Ok(())
    };
    let [verified, matched, replayed] = VERDICTS.map(forget);
    tokio::try_join!(verified, matched, replayed).map(drop)
}

async fn stored_notes(catalog: &Catalog) -> Result<Vec<Note>> {
    let mut all = vec![];
    for prefix in BACKED_UP {
        all.extend(catalog.notes(prefix).await?.into_iter().map(|note| (note.key, note.value.to_vec())));
    }
    let policies = catalog.store.meta_scan(policy::KEY).await?;
    all.extend(policies.into_iter().map(|row| (row.key, row.value.to_vec())));
    Ok(all)
}

/// Imports the notes in `bucket` that the cluster does not have. If both have a note, the cluster keeps its
/// own, which is newer. Warns and returns false if the bucket's newest notes are damaged.
///
/// The coordinator stores an imported policy as paused.
pub async fn import(catalog: &Catalog, bucket: &Bucket, warn: Warn) -> Result<bool> {
    let (notes, damage) = notes::read(bucket).await?;
    let notes = without_outdated(catalog, notes).await?;
    let known: HashSet<String> = stored_notes(catalog).await?.into_iter().map(|(key, _)| key).collect();
    let mut policies = vec![];
    for (key, value) in notes.into_iter().filter(|(key, _)| !known.contains(key)) {
        if let Some(name) = key.strip_prefix(policy::KEY).map(escape_controls) {
            match catalog.set_raw_note(key, value).await {
                Ok(()) => policies.push(name),
                Err(error) => warn(&format!("the policy {name} is not restored: {error:#}")),
            }
        } else if BACKED_UP.iter().chain([&ENDED]).any(|prefix| key.starts_with(prefix)) {
            catalog.set_raw_note(key, value).await?;
        }
    }
    if !policies.is_empty() {
        warn(&format!(
            "these policies are restored paused, so they make no backups and delete nothing: {}. Check them with \
             `heddle get policies`, and resume them with `heddle policy apply -f FILE` or `heddle policy resume NAME`",
            policies.join(", ")
        ));
    }
    if let Some(damage) = &damage {
        warn(&format!("the latest results and accepted findings are not restored: {damage}"));
    }
    Ok(damage.is_none())
}

/// Imports notes that this cluster wrote to the archive, but then lost because the cluster was restored from
/// an older copy. Without this import, the next [`save`] would remove them from the archive too.
pub async fn import_forgotten(catalog: &Catalog, archive: &Archive, warn: Warn) -> Result<()> {
    let Some((number, owner)) = notes::current(&archive.bucket).await? else { return Ok(()) };
    let last_written: Option<u64> = catalog.note(&last_written_key(archive)).await?;
    if owner == archive.settings.owner && last_written.is_some_and(|last| last < number) {
        import(catalog, &archive.bucket, warn).await?;
    }
    Ok(())
}

/// Records that this cluster has not yet written any notes to a new archive or backup. Does nothing if the
/// cluster already has a sequence number for it.
pub async fn start_tracking(catalog: &Catalog, archive: &Archive) -> Result<()> {
    match catalog.note::<u64>(&last_written_key(archive)).await? {
        Some(_) => Ok(()),
        None => catalog.set_note(&last_written_key(archive), &0).await,
    }
}

/// Replaces the notes in an archive or a backup.
pub async fn save(catalog: &Catalog, archive: &Archive, all: Vec<Note>) -> Result<()> {
    let all = without_outdated(catalog, all).await?;
    let number = notes::next_number(archive).await?;
    catalog.set_note(&last_written_key(archive), &number).await?;
    notes::write(archive, number, &all).await
}

/// Imports any notes in the archive that the cluster has not seen, and then writes the cluster's notes to the
/// archive. Returns false if the archive's notes were damaged and so could not be imported completely.
pub async fn update_archive(catalog: &Catalog, archive: &Archive, warn: Warn) -> Result<bool> {
    archive.ensure_ours().await?;
    let is_complete = match notes::current(&archive.bucket).await? {
        Some((_, owner)) if owner != archive.settings.owner => import(catalog, &archive.bucket, warn).await?,
        _ => import_forgotten(catalog, archive, warn).await.map(|()| true)?,
    };
    save(catalog, archive, read_from_cluster(catalog).await?).await.map(|()| is_complete)
}
