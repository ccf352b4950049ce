//! Keeps a legal hold from being lost when a cluster is restored from an older copy.
//!
//! The restored cluster lacks the holds that were set after the copy was made, but its archive and backups
//! still have them. A hold in an archive entry therefore stays in force, unless the cluster has a record that
//! a user removed the hold after the entry was written.

use crate::catalog::Catalog;
use crate::format::{Entry, labels_of};
use crate::history::History;
use anyhow::Result;
use heddle_proto::manifest::HOLD;
use heddle_proto::v1;

/// Sets the recording's legal hold again if the archive `entry` has a hold that the store's `row` has lost.
pub async fn reinstate(catalog: &Catalog, row: &v1::RecordingRow, entry: &Entry) -> Result<()> {
    let Some(hold) = lost_hold(catalog, row, entry).await? else { return Ok(()) };
    let set = [(HOLD.to_string(), hold)].into();
    catalog.store.label(v1::LabelRequest { recording: row.recording.clone(), set, remove: vec![] }).await?;
    tracing::warn!(
        "recording {} has a legal hold in the archive or backup that this cluster did not have; the hold has been restored",
        entry.recording.short()
    );
    Ok(())
}

/// Calls [`reinstate`] with the recording's latest archive entry, if that entry has a legal hold.
pub async fn reinstate_from(catalog: &Catalog, history: &History) -> Result<()> {
    let Some(entry) = history.held() else { return Ok(()) };
    reinstate(catalog, &catalog.store.get(entry.recording).await?, entry).await
}

/// Returns the value of the legal hold label if the archive `entry` has a hold that the store's `row` has
/// lost.
pub async fn lost_hold(catalog: &Catalog, row: &v1::RecordingRow, entry: &Entry) -> Result<Option<String>> {
    let Some(hold) = entry.hold() else { return Ok(None) };
    // If the store's row refers to this entry, the row is at least as new as the entry. If the row then has
    // no hold, a user removed the hold on purpose.
    let is_lost = !entry.is_known_to(row)
        && !labels_of(&row.manifest).contains_key(HOLD)
        && catalog.hold_released_unix_ms(entry.recording).await? < entry.archived_unix_ms;
    Ok(is_lost.then_some(hold))
}
