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
use anyhow::Result;
use heddle_proto::manifest::HOLD;
use heddle_proto::trash::{TrashMark, is_in_trash};
use heddle_proto::{RecordingId, v1};

/// The archive and the backups that a rule consults before it deletes a recording.
pub struct DeletionCheck<'a> {
    catalog: &'a Catalog,
    archive: Option<Archive>,
    backups: Vec<Archive>,
    is_dry_run: bool,
}

impl DeletionCheck<'_> {
    /// Opens the cluster's archive, and the backups that this machine can reach. A dry run changes nothing.
    pub async fn open(catalog: &Catalog, is_dry_run: bool) -> Result<DeletionCheck<'_>> {
        let archive = if catalog.settings().await?.is_some() { Some(catalog.archive().await?) } else { None };
        Ok(DeletionCheck { catalog, archive, backups: catalog.reachable_backups().await?, is_dry_run })
    }

    /// Returns the reason to keep the recording, if a copy has a legal hold or labels that the cluster has lost. Sets a
    /// lost hold again. Fails if the archive cannot be read.
    pub async fn objection(&self, row: &v1::RecordingRow) -> Result<Option<String>> {
        let id = RecordingId::from_slice(&row.recording)?;
        if let Some(archive) = &self.archive
            && let Some(objection) = self.check_archive(archive, id, row).await?
        {
            return Ok(Some(objection));
        }
        for backup in &self.backups {
            match History::read(&backup.bucket, id).await {
                Ok(history) => {
                    if let Some(objection) =
                        check_backup(self.catalog, backup, &history, row, self.is_dry_run).await?
                    {
                        return Ok(Some(objection));
                    }
                }
                Err(error) => {
                    let url = &backup.settings.url;
                    tracing::warn!(recording = %id, "cannot check the labels in the backup at {url}: {error:#}");
                }
            }
        }
        Ok(None)
    }

    async fn check_archive(
        &self,
        archive: &Archive,
        id: RecordingId,
        row: &v1::RecordingRow,
    ) -> Result<Option<String>> {
        let history = History::read(&archive.bucket, id).await?;
        let take_over = format!("run `heddle archive take-over {}`", archive.settings.url);
        if let Some(entry) = history.held()
            && (labels_of(&row.manifest).contains_key(HOLD)
                || lost_hold(self.catalog, row, entry).await?.is_some())
        {
            let hold = restore_hold(self.catalog, row, entry, self.is_dry_run).await?;
            return Ok(Some(format!(
                "the archive has {hold}; if the cluster was restored from an older copy, {take_over}"
            )));
        }
        // An archive whose disk is not mounted has no entries either, and may hide a legal hold.
        if history.newest_name().is_none() {
            archive.check_ours().await?;
        }
        Ok(history
            .has_other_labels(row)
            .then(|| format!("the archive has newer labels for it than the cluster; {take_over}")))
    }
}

/// Describes the first thing that a recording has in a backup and has lost in the cluster: its legal hold, its
/// undeletion or a label. Restores the first two, unless this is a dry run.
pub async fn check_backup(
    catalog: &Catalog,
    backup: &Archive,
    history: &History,
    row: &v1::RecordingRow,
    is_dry_run: bool,
) -> Result<Option<String>> {
    let url = &backup.settings.url;
    if let Some(entry) = history.held()
        && lost_hold(catalog, row, entry).await?.is_some()
    {
        return Ok(Some(format!(
            "the backup at {url} has {}",
            restore_hold(catalog, row, entry, is_dry_run).await?
        )));
    }
    if let Some((name, entry)) = history.current()
        && name.owner == backup.settings.owner
        && labels_of(entry.manifest.as_bytes()) != labels_of(&row.manifest)
        && !Runs::read(catalog).await?.knows(entry.recording, entry.archived_unix_ms)
    {
        if !is_dry_run && undelete_if_lost(catalog, row, entry).await? {
            return Ok(Some(format!(
                "the backup at {url} has it outside the trash and is newer than the cluster, so it is undeleted"
            )));
        }
        return Ok(label_difference(entry, row).map(|difference| lost_labels(url, &difference).to_string()));
    }
    Ok(None)
}

/// Calls [`reinstate`] unless this is a dry run, and describes the hold.
async fn restore_hold(
    catalog: &Catalog,
    row: &v1::RecordingRow,
    entry: &Entry,
    is_dry_run: bool,
) -> Result<&'static str> {
    if is_dry_run {
        return Ok("a legal hold for it");
    }
    reinstate(catalog, row, entry).await.map(|()| "a legal hold for it, which is now set in the cluster too")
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
    catalog
        .store
        .label(v1::LabelRequest { recording: row.recording.clone(), set, ..Default::default() })
        .await?;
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
