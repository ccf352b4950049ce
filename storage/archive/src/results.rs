//! Copies notes, the metadata entries that hold job results, accepted findings and policies, between the cluster
//! and an archive or a backup.

use crate::notes::{self, Note};
use crate::{Archive, Bucket, Catalog, Warn, verdicts};
use anyhow::Result;
use heddle_proto::finding::escape_controls;
use heddle_proto::policy;
use heddle_proto::wire::notes::{ARCHIVE, BACKED_UP, ENDED};
use std::collections::HashMap;

/// Returns the metadata key under which the cluster remembers the sequence number of the last notes object
/// that it wrote to `archive`.
fn last_written_key(archive: &Archive) -> String {
    format!("{ARCHIVE}notes/{}", archive.settings.owner)
}

/// Returns the cluster's results, accepted findings and policies.
pub async fn read_from_cluster(catalog: &Catalog) -> Result<Vec<Note>> {
    // List the recordings first. If one is resumed in between, its verdict is then dropped and not extended.
    let unfinished = verdicts::unfinished(catalog).await?;
    let mut all = stored_notes(catalog).await?;
    for (key, value) in &mut all {
        if let Some(events) = verdicts::recording_of(key).and_then(|id| unfinished.get(&id)) {
            verdicts::mark(value, Some(*events));
        }
    }
    Ok(all)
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
    let known: HashMap<_, _> = stored_notes(catalog).await?.into_iter().collect();
    let unfinished = verdicts::unfinished(catalog).await?;
    let mut policies = vec![];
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
    let all = verdicts::without_outdated(catalog, all).await?;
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
