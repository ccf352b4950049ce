//! Copies notes, the metadata entries that hold job results, accepted findings and policies, between the cluster
//! and an archive or a backup.

use crate::catalog::NOTE_ROWS;
use crate::notes::{self, Note, NotesReader, NotesWriter};
use crate::{Archive, Bucket, Catalog, Warn, ended, verdicts};
use anyhow::Result;
use heddle_proto::finding::escape_controls;
use heddle_proto::policy;
use heddle_proto::wire::notes::{ACCEPTED, ARCHIVE, BACKED_UP, ENDED};
use std::collections::HashMap;

/// Returns the metadata key under which the cluster remembers the sequence number of the last notes object
/// that it wrote to `archive`.
fn last_written_key(archive: &Archive) -> String {
    format!("{ARCHIVE}notes/{}", archive.settings.owner)
}

/// A copy of the cluster's notes that is written, but not yet in effect.
pub struct Staged<'a> {
    archive: &'a Archive,
    writer: NotesWriter<'a>,
    /// The notes that stay out of the further parts: those that every release must find, and the verdicts on
    /// unfinished recordings.
    last: Vec<Note>,
}

impl<'a> Staged<'a> {
    /// Copies the cluster's results, accepted findings and policies. A backup also gets the finished jobs and batches.
    pub async fn read(catalog: &Catalog, archive: &'a Archive, is_backup: bool) -> Result<Staged<'a>> {
        // List the recordings first. If one is resumed in between, its verdict is then dropped and not extended.
        let unfinished = verdicts::unfinished(catalog).await?;
        let mut writer = NotesWriter::new(archive).await?;
        let mut last = vec![];
        for prefix in BACKED_UP {
            let mut pages = catalog.store.meta_pages(&format!("{NOTE_ROWS}{prefix}"));
            while let Some(rows) = pages.next_page().await? {
                for row in rows {
                    let mut note = (row.key[NOTE_ROWS.len()..].to_string(), row.value.to_vec());
                    if let Some(events) = verdicts::recording_of(&note.0).and_then(|id| unfinished.get(&id)) {
                        verdicts::mark(&mut note.1, Some(*events));
                    }
                    if prefix == ACCEPTED || verdicts::is_partial(&note) {
                        last.push(note);
                    } else {
                        writer.add(note).await?;
                    }
                }
            }
        }
        last.extend(
            catalog.store.meta_scan(policy::KEY).await?.into_iter().map(|row| (row.key, row.value.to_vec())),
        );
        if is_backup {
            ended::save(&catalog.store, &mut writer).await?;
        }
        Ok(Staged { archive, writer, last })
    }

    /// Replaces the notes in the archive or the backup.
    pub async fn commit(self, catalog: &Catalog) -> Result<()> {
        let last = verdicts::without_outdated(catalog, self.last).await?;
        let number = self.writer.number();
        // A writer that started later may have finished first. A lower number would make its notes look forgotten.
        if notes::current(&self.archive.bucket).await?.is_none_or(|(current, _)| current < number) {
            catalog.set_note(&last_written_key(self.archive), &number).await?;
        }
        self.writer.finish(last).await
    }
}

/// Returns the cluster's own values for those of the notes that it may have.
async fn stored_values(catalog: &Catalog, notes: &[Note]) -> Result<HashMap<String, Vec<u8>>> {
    let row_key = |(key, _): &Note| match key.starts_with(policy::KEY) {
        true => Some(key.clone()),
        false => BACKED_UP.iter().any(|prefix| key.starts_with(prefix)).then(|| format!("{NOTE_ROWS}{key}")),
    };
    let rows = catalog.store.meta_get(&Vec::from_iter(notes.iter().filter_map(row_key))).await?;
    let note_key = |row: &str| row.strip_prefix(NOTE_ROWS).unwrap_or(row).to_string();
    Ok(rows.into_iter().map(|row| (note_key(&row.key), row.value.to_vec())).collect())
}

/// Imports the notes in `bucket` that the cluster does not have. If both have a note, the cluster keeps its
/// own, which is newer. Warns and returns false if the bucket's newest notes are damaged.
///
/// The coordinator stores an imported policy as paused.
pub async fn import(catalog: &Catalog, bucket: &Bucket, warn: Warn) -> Result<bool> {
    let mut reader = NotesReader::open(bucket).await?;
    let unfinished = verdicts::unfinished(catalog).await?;
    let mut policies = vec![];
    while let Some(notes) = reader.next_part().await? {
        let known = stored_values(catalog, &notes).await?;
        for (key, mut value) in verdicts::without_outdated(catalog, notes).await? {
            let judged = verdicts::recording_of(&key);
            // After an interrupted restore, the cluster's own copy of a verdict needs the mark too.
            let needs_mark = judged.is_some_and(|id| unfinished.contains_key(&id));
            if known.get(&key).is_some_and(|own| !needs_mark || *own != value) {
                continue;
            }
            if judged.is_some() {
                verdicts::mark(&mut value, None);
            }
            if let Some(name) = key.strip_prefix(policy::KEY).map(escape_controls) {
                match catalog.set_raw_note(key, value).await {
                    Ok(()) => policies.push(name),
                    Err(error) => warn(&format!("the policy {name} is not restored: {error:#}")),
                }
            } else if BACKED_UP.iter().chain([&ENDED]).any(|prefix| key.starts_with(prefix)) {
                catalog.set_raw_note(key, value).await?;
            }
        }
    }
    if !policies.is_empty() {
        warn(&format!(
            "these policies are restored paused, so they make no backups and delete nothing: {}. Check them with \
             `heddle get policies`, and resume them with `heddle policy apply -f FILE` or `heddle policy resume NAME`",
            policies.join(", ")
        ));
    }
    if let Some(damage) = &reader.damage {
        warn(&format!("the latest results and accepted findings are not restored: {damage}"));
    }
    Ok(reader.damage.is_none())
}

/// Imports notes that this cluster wrote to the archive, but then lost because the cluster was restored from
/// an older copy. Without this import, the next [`Staged::commit`] would remove them from the archive too.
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

/// Imports any notes in the archive that the cluster has not seen, and then writes the cluster's notes to the
/// archive. Returns false if the archive's notes were damaged and so could not be imported completely.
pub async fn update_archive(catalog: &Catalog, archive: &Archive, warn: Warn) -> Result<bool> {
    archive.ensure_ours().await?;
    let is_complete = match notes::current(&archive.bucket).await? {
        Some((_, owner)) if owner != archive.settings.owner => import(catalog, &archive.bucket, warn).await?,
        _ => import_forgotten(catalog, archive, warn).await.map(|()| true)?,
    };
    Staged::read(catalog, archive, false).await?.commit(catalog).await.map(|()| is_complete)
}
