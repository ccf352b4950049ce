//! Makes a cluster the owner of an existing archive, and restores the recordings that the cluster lacks.

use super::restore::adopt;
use super::restore_all::{Counts, EntryResult, restore_each};
use anyhow::Result;
use heddle_archive::deletion_log::DeletionLog;
use heddle_archive::format::{is_incomplete, labels_of};
use heddle_archive::names::new_owner;
use heddle_archive::objects::Objects;
use heddle_archive::owner::{self, Ownership};
use heddle_archive::quota::measure;
use heddle_archive::settings::NOTE;
use heddle_archive::verify::verify;
use heddle_archive::{Archive, Bucket, Catalog, Settings, Warn, entries, location, results, sweep};
use heddle_proto::RecordingId;
use heddle_proto::trash::is_in_trash;
use heddle_store::wire::TrashScope;
use std::collections::HashMap;

/// The result of claiming an archive.
pub enum Claim {
    /// The cluster already owned the archive.
    Kept(Archive),
    /// The cluster now owns the archive, and its previous owner is fenced.
    Taken(Archive),
    /// Nothing has changed, because the cluster has another archive, which is at this URL.
    Refused(String),
}

/// Takes ownership of the archive in `bucket`, which is at `url`. A cluster that has lost the archive to another one takes it
/// only if `takes_back` is set.
pub async fn claim(catalog: &Catalog, bucket: Bucket, url: &str, takes_back: bool) -> Result<Claim> {
    let settings = match catalog.settings().await? {
        None => Settings { url: url.into(), owner: new_owner(), ..Settings::default() },
        Some(settings) if location::is_same(&settings.url, url) => {
            let mut archive = Archive { bucket: bucket.clone(), settings };
            if !takes_back || archive.ownership().await? != Ownership::Fenced {
                archive.ensure_ours().await?;
                // A cluster that was rolled back may have forgotten its latest ownership epoch, so read the
                // epoch from the archive.
                let epoch = owner::newest(&bucket).await?.map_or(0, |owner| owner.epoch);
                archive.settings.epoch = archive.settings.epoch.max(epoch);
                return catalog.set_note(NOTE, &archive.settings).await.map(|()| Claim::Kept(archive));
            }
            archive.settings
        }
        Some(settings) => return Ok(Claim::Refused(settings.url)),
    };
    let archive = Archive { bucket, settings }.claim().await?;
    catalog.set_note(NOTE, &archive.settings).await?;
    Ok(Claim::Taken(archive))
}

/// Restores what the cluster lacks of an archive that it has claimed. Calling it again resumes an interrupted restore.
/// `progress` is that of [`restore_each`].
pub async fn restore(
    catalog: &Catalog,
    archive: &Archive,
    warn: Warn,
    progress: impl FnMut(u64, u64),
) -> Result<Counts> {
    let has_notes = results::update_archive(catalog, archive, warn).await?;

    // Maps each recording in the store to the generation of its archive entry, or to `None` if it is not
    // archived or must be restored again.
    let mut known = HashMap::new();
    let mut pages = catalog.store.pages_by_id(Default::default(), TrashScope::Included);
    while let Some(rows) = pages.next_page().await? {
        for row in rows {
            known.insert(
                RecordingId::from_slice(&row.recording)?,
                row.archived.filter(|_| !is_incomplete(&row.manifest)).map(|archived| archived.generation),
            );
        }
    }
    let mut names = entries::newest(&archive.bucket).await?;
    let log = DeletionLog::read(&archive.bucket).await?;
    let mut without_entry = known.clone();
    names.retain(|name| {
        without_entry.remove(&name.recording);
        name.owner != archive.settings.owner || known.get(&name.recording) != Some(&Some(name.generation))
    });
    let objects = Objects::new(archive.bucket.clone());
    let mut counts = restore_each(&archive.bucket, &names, warn, progress, async |history, name, entry| {
        if !known.contains_key(&name.recording) && sweep::is_deleted(catalog, archive, &log, history).await? {
            return Ok(EntryResult::Deleted);
        }
        adopt(catalog, archive, &objects, history, entry).await?;
        Ok(if is_in_trash(&labels_of(&catalog.store.get(name.recording).await?.manifest)) {
            EntryResult::Trashed
        } else {
            EntryResult::Restored
        })
    })
    .await;
    counts.is_incomplete |= !has_notes;
    // The store lists these recordings as archived, but the archive has no entries for them. Either another
    // cluster deleted the entries while it owned the archive, or this cluster deleted them and was then
    // rolled back.
    let backups = catalog.reachable_backups().await?;
    for (id, _) in without_entry.into_iter().filter(|(_, generation)| generation.is_some()) {
        counts.add(
            &id.short(),
            verify(catalog, archive, &backups, id).await.map(|_| EntryResult::Restored),
            warn,
        );
    }
    measure(catalog, archive).await?;
    Ok(counts)
}
