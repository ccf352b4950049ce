//! Keeps a legal hold from being lost when a cluster is restored from an older copy.
//!
//! Such a cluster has forgotten the holds that were set after the copy was made, but its archive and backups still have
//! them. A hold in an entry therefore stays in force unless the cluster has a record that a user removed it later.

use crate::catalog::Catalog;
use crate::entries;
use crate::format::{Entry, labels_of};
use crate::settings::Archive;
use anyhow::Result;
use heddle_proto::manifest::HOLD;
use heddle_proto::{RecordingId, v1};

/// Sets the legal hold that `entry` has and `row` has lost, if any.
pub async fn reinstate(catalog: &Catalog, row: &v1::RecordingRow, entry: &Entry) -> Result<()> {
    let Some(hold) = lost_hold(catalog, row, entry).await? else { return Ok(()) };
    let set = [(HOLD.to_string(), hold)].into();
    catalog.store.label(v1::LabelRequest { recording: row.recording.clone(), set, remove: vec![] }).await?;
    tracing::warn!(
        "recording {} has a legal hold in the archive or backup that this cluster did not have; the hold is set again",
        entry.recording.short()
    );
    Ok(())
}

/// Calls [`reinstate`] with the recording's newest entry in the archive.
pub async fn reinstate_from(catalog: &Catalog, archive: &Archive, id: RecordingId) -> Result<()> {
    let Some(entry) = newest_if_held(archive, id).await? else { return Ok(()) };
    reinstate(catalog, &catalog.store.get(id).await?, &entry).await
}

/// Returns whether the archive has a legal hold that `row` has lost.
pub async fn is_lost(catalog: &Catalog, archive: &Archive, row: &v1::RecordingRow) -> Result<bool> {
    let Some(entry) = newest_if_held(archive, RecordingId::from_slice(&row.recording)?).await? else {
        return Ok(false);
    };
    Ok(lost_hold(catalog, row, &entry).await?.is_some())
}

async fn lost_hold(catalog: &Catalog, row: &v1::RecordingRow, entry: &Entry) -> Result<Option<String>> {
    let Some(hold) = entry.hold() else { return Ok(None) };
    // If the store knows of this entry, then the hold was removed after the entry was written.
    let is_known = row.archived.as_ref().is_some_and(|archived| archived.unix_ms == entry.archived_unix_ms);
    let is_lost = !is_known
        && !labels_of(&row.manifest).contains_key(HOLD)
        && catalog.hold_released_unix_ms(entry.recording).await? < entry.archived_unix_ms;
    Ok(is_lost.then_some(hold))
}

async fn newest_if_held(archive: &Archive, id: RecordingId) -> Result<Option<Entry>> {
    let Some(newest) = entries::of_recording(&archive.bucket, id).await?.pop() else { return Ok(None) };
    match entries::one(&archive.bucket, &newest).await {
        Ok(entry) => Ok(entry.hold().is_some().then_some(entry)),
        Err(error) => archive.bucket.damage(error).await.map(|_| None),
    }
}
