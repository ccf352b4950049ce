//! Keeps a legal hold from being lost when a cluster is restored from an older copy.
//!
//! The restored cluster lacks the holds that were set after the copy was made, but its archive and backups
//! still have them. A hold in an archive entry therefore stays in force, unless the cluster has a record that
//! a user removed the hold after the entry was written.

use crate::backup_runs::{Runs, label_difference, lost_labels};
use crate::catalog::Catalog;
use crate::format::{Entry, labels_of};
use crate::history::History;
use crate::settings::Archive;
use anyhow::{Result, bail};
use heddle_proto::manifest::HOLD;
use heddle_proto::trash::{TrashMark, is_in_trash};
use heddle_proto::{RecordingId, v1};

/// The result of comparing a recording's labels in the cluster with those in the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LabelCheck {
    /// The archive has no entry for the recording.
    NoEntry,
    /// The cluster has lost nothing.
    Current,
    /// The archive has a legal hold that the cluster had lost, or that the cluster has too.
    Held,
    /// The archive has newer labels than the cluster.
    NewerLabels,
}

/// Checks whether the archive has labels that forbid deleting an expired recording. Sets a lost legal hold again,
/// unless this is a dry run.
pub async fn check_labels(
    catalog: &Catalog,
    archive: &Archive,
    row: &v1::RecordingRow,
    is_dry_run: bool,
) -> Result<LabelCheck> {
    let history = History::read(&archive.bucket, RecordingId::from_slice(&row.recording)?).await?;
    if let Some(entry) = history.held()
        && (labels_of(&row.manifest).contains_key(HOLD) || lost_hold(catalog, row, entry).await?.is_some())
    {
        if !is_dry_run {
            reinstate(catalog, row, entry).await?;
        }
        return Ok(LabelCheck::Held);
    }
    Ok(match history.newest_name() {
        None => LabelCheck::NoEntry,
        Some(_) if history.has_other_labels(row) => LabelCheck::NewerLabels,
        Some(_) => LabelCheck::Current,
    })
}

/// Fails if a backup has a legal hold or labels for the recording that the cluster has lost, and sets a lost hold
/// again. Skips the backups that this machine cannot read.
pub async fn check_backups(catalog: &Catalog, row: &v1::RecordingRow) -> Result<()> {
    let id = RecordingId::from_slice(&row.recording)?;
    for backup in catalog.reachable_backups().await? {
        let url = &backup.settings.url;
        let history = match History::read(&backup.bucket, id).await {
            Ok(history) => history,
            Err(error) => {
                tracing::warn!(recording = %id, "cannot check the labels in the backup at {url}: {error:#}");
                continue;
            }
        };
        if let Some(entry) = history.held()
            && lost_hold(catalog, row, entry).await?.is_some()
        {
            reinstate(catalog, row, entry).await?;
            bail!("the backup at {url} has a legal hold for it, which is now set in the cluster too");
        }
        if let Some((name, entry)) = history.current()
            && name.owner == backup.settings.owner
            && labels_of(entry.manifest.as_bytes()) != labels_of(&row.manifest)
            && !Runs::read(catalog).await?.knows(entry)
        {
            if undelete_if_lost(catalog, row, entry).await? {
                bail!(
                    "the backup at {url} has it outside the trash and is newer than the cluster, so it is undeleted"
                );
            }
            if let Some(difference) = label_difference(entry, row) {
                return Err(lost_labels(url, &difference));
            }
        }
    }
    Ok(())
}

/// Undeletes a recording that is in the trash in the store's `row`, but not in a backup's `entry` that is newer than
/// the cluster's copy. Returns whether it did.
pub(crate) async fn undelete_if_lost(
    catalog: &Catalog,
    row: &v1::RecordingRow,
    entry: &Entry,
) -> Result<bool> {
    let is_lost =
        is_in_trash(&labels_of(&row.manifest)) && !is_in_trash(&labels_of(entry.manifest.as_bytes()));
    if is_lost {
        let remove = vec![TrashMark::LABEL.into()];
        catalog
            .store
            .label(v1::LabelRequest { recording: row.recording.clone(), remove, ..Default::default() })
            .await?;
        tracing::warn!(
            "undeleted recording {}, because a newer backup has it outside the trash",
            entry.recording.short()
        );
    }
    Ok(is_lost)
}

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
