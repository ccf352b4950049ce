//! Puts a recording into the archive, and then removes its data from the replicas' disks.

use crate::catalog::Catalog;
use crate::fence::wait_for_leases;
use crate::format::{Entry, PackPart, is_current, is_outdated, labels_of};
use crate::history::History;
use crate::names::Name;
use crate::objects::Objects;
use crate::settings::Archive;
use crate::source::Source;
use crate::verify::verify;
use crate::write::{Damage, own_entry, write};
use crate::{entries, holds, probe, quota, reuse};
use anyhow::{Context, Result};
use heddle_link::boxed;
use heddle_proto::archive::Archived;
use heddle_proto::manifest::HOLD;
use heddle_proto::{RecordingId, v1};
use heddle_store::wire::TrashScope;
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// The packs that this process recently wrote or verified. Recordings of the same guest share packs, so this
/// avoids verifying a pack again for each recording of a batch.
static SEEN: LazyLock<Mutex<LruCache<PackPart, Instant>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(SEEN_MAX)));
const SEEN_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("the capacity is not zero");
/// How long a pack counts as intact after it was written or verified.
const SEEN_VALID_FOR: Duration = Duration::from_secs(3600);

/// Archives a recording that has ended, unless the archive's copy is current. All its blocks must be in packs.
/// Then evicts it from the replicas, unless `keep_local` is set.
///
/// Fails with [`quota::QuotaExceeded`] if new data does not fit. Repairs and changes of labels ignore the quota.
#[boxed]
pub async fn push(
    catalog: &Catalog,
    archive: &Archive,
    id: RecordingId,
    keep_local: bool,
) -> Result<Archived> {
    let store = &catalog.store;
    archive.ensure_ours().await?;
    let history = History::read(&archive.bucket, id).await?;
    holds::reinstate_from(catalog, &history).await?;
    let mut row = store.get(id).await?;
    // If the cluster was restored from an older copy, the archive's newest entry may disagree with the store
    // about the legal hold. Write a new entry in that case, because a restore takes the hold from the newest
    // entry.
    let hold = labels_of(&row.manifest).remove(HOLD);
    let mut has_wrong_hold = history.current().is_some_and(|(_, entry)| entry.hold() != hold);
    // A changed label, and above all a legal hold, must reach the archive even if its quota is used up.
    // New symbol files do not count, because they add data.
    let own_labels = |manifest: &[u8]| {
        let mut labels = labels_of(manifest);
        labels.remove(heddle_proto::query::SymbolFile::LABEL);
        labels
    };
    let mut ignores_quota = history
        .current()
        .is_some_and(|(_, entry)| own_labels(entry.manifest.as_bytes()) != own_labels(&row.manifest));
    // Verify a previously archived copy before evicting the local data, because it may have been damaged
    // since and is about to become the only copy.
    let mut needs_check = !keep_local && row.archived.as_ref().is_some_and(|archived| !archived.shelved);
    let mut moved_bytes = 0;
    let mut mended = 0;
    if row.archived.is_some() && !history.intact().any(|(_, entry)| entry.is_known_to(&row)) {
        // The archive entry that the store refers to was lost, or a sweep deleted it. The archived log may be
        // gone too. `verify` repairs the archived copy and writes a new entry.
        mended = verify(catalog, archive, &[], id).await?.mended;
        row = store.get(id).await?;
        needs_check = false;
        has_wrong_hold = false;
    }
    // Write another entry if the labels change during the upload, so that a newly added legal hold always
    // reaches the archive.
    let mut done = loop {
        if !std::mem::take(&mut has_wrong_hold)
            && let Some(current) = row.archived.as_ref().filter(|_| is_current(&row))
        {
            break Archived {
                generation: current.generation,
                bytes: current.bytes,
                moved_bytes,
                ..Archived::default()
            };
        }
        let (before, _) = store.packs(id).await?;
        let damage =
            Damage { objects: reuse::adopt_shared_packs(store, archive, &row).await?, ..Damage::default() };
        let reservation = match std::mem::replace(&mut ignores_quota, true) {
            true => None,
            false => quota::reserve(catalog, archive, id).await?,
        };
        let (written, entry) = upload(catalog, archive, id, &damage, reservation).await?;
        moved_bytes += written.moved_bytes;
        needs_check = needs_check || !shared_packs_are_intact(archive, &entry, &before).await;
        row = store.get(id).await?;
    };
    // A sweep may have chosen to delete one of the objects before the store referred to it. Wait for running
    // deletions to finish, and only then check that the objects exist.
    wait_for_leases(&archive.bucket).await?;
    let mut names = existing_objects(archive, id, done.generation).await?;
    if needs_check || names.is_none() {
        done = Archived { moved_bytes, ..verify(catalog, archive, &[], id).await? };
        names = existing_objects(archive, id, done.generation).await?;
    }
    if !keep_local {
        let mut names = names
            .context("the recording's objects disappeared from the archive while it was being archived")?;
        // Test the replicas' access with only two objects. Reading the newly written entry proves that a
        // replica is using this archive. Reading one data object proves that it has permission to read data.
        names.truncate(2);
        probe::replicas_can_read(store, &names)
            .await
            .context("it is archived, but stays on the replicas' disks")?;
        store.shelve(id, false).await?;
    }
    Ok(Archived { mended: mended + done.mended, ..done })
}

/// Updates the entries of all archived recordings that have changed, including those in the trash. Evicts nothing.
/// Returns the first error, after it has tried all recordings.
pub async fn update_entries(catalog: &Catalog, archive: &Archive) -> Result<()> {
    let mut result = Ok(());
    let staged = v1::SearchRequest { staged: true, ..Default::default() };
    let mut pages = catalog.store.pages_by_age(staged, TrashScope::Included);
    while let Some(rows) = pages.next_page().await? {
        for row in rows.iter().filter(|row| is_outdated(row)) {
            let id = RecordingId::from_slice(&row.recording)?;
            let Err(error) = push(catalog, archive, id, true).await else { continue };
            // The recording may have been deleted or pushed in the meantime. The quota refuses only new snapshots.
            if catalog.store.get(id).await.is_ok_and(|row| is_outdated(&row))
                && !error.is::<quota::QuotaExceeded>()
            {
                let context = format!("cannot update the labels of {} in the archive", id.short());
                result = result.and(Err(error.context(context)));
            }
        }
    }
    result
}

/// Writes a recording's missing data and a new entry, and keeps the reservation of their space up to date.
#[boxed]
async fn upload(
    catalog: &Catalog,
    archive: &Archive,
    id: RecordingId,
    damage: &Damage,
    reservation: Option<quota::Reservation>,
) -> Result<(Archived, Entry)> {
    let source = Source { store: &catalog.store, id, copies: &[] };
    let writing = write(catalog, &source, archive, damage);
    let Some(reservation) = reservation else { return writing.await };
    let written = tokio::select! {
        written = writing => written,
        never = reservation.renew(catalog) => match never {},
    };
    let entry_bytes = written.as_ref().map_or(0, |(_, entry)| entry.encode().len() as u64);
    reservation.end(catalog, entry_bytes).await;
    written
}

/// Returns the names of an entry and its objects, or `None` if any of them is missing.
async fn existing_objects(archive: &Archive, id: RecordingId, generation: u64) -> Result<Option<Vec<Name>>> {
    let bucket = &archive.bucket;
    let name = own_entry(archive, id, generation);
    let entry = match entries::read_one(bucket, &name).await {
        Ok(entry) => entry,
        Err(error) => return bucket.damage(error).await.map(|_| None),
    };
    let mut names = vec![name.into()];
    for object in entry.objects() {
        // Check the plain form first. A concurrent compaction creates the compacted form before it deletes
        // the plain form, so this order cannot miss both.
        if !bucket.has(&Name::Data(object)).await? && !bucket.has(&Name::Compacted(object)).await? {
            return Ok(None);
        }
        names.push(Name::Data(object));
    }
    Ok(Some(names))
}

/// Returns whether the archived copies of this recording's shared packs are intact. This reads only the packs
/// that were archived earlier with other recordings and that are still on the replicas' disks.
async fn shared_packs_are_intact(archive: &Archive, entry: &Entry, before: &[v1::PackPlace]) -> bool {
    let here = before.iter().filter(|pack| !pack.shelved);
    let was_archived: HashMap<&[u8], bool> = here.map(|pack| (&pack.pack[..], pack.object > 0)).collect();
    let objects = Objects::new(archive.bucket.clone());
    let seen = || SEEN.lock();
    for part in &entry.packs {
        let is_known = seen().get(part).is_some_and(|at| at.elapsed() < SEEN_VALID_FOR);
        let Some(&was_archived) = was_archived.get(&part.pack.0[..]).filter(|_| !is_known) else { continue };
        if was_archived && objects.pack(part).await.is_err() {
            return false;
        }
        seen().put(part.clone(), Instant::now());
    }
    true
}
