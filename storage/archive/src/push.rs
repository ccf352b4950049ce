//! Putting a recording into the archive, so that its bytes may leave the replicas' disks.

use crate::fence::wait_for_rounds;
use crate::format::{DATA, DENSE, Entry, PackPart, object_path, revision_of};
use crate::objects::Objects;
use crate::settings::Archive;
use crate::source::Source;
use crate::verify::verify;
use crate::write::{Damage, write};
use anyhow::Result;
use heddle_proto::archive::Archived;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use lru::LruCache;
use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::sync::{LazyLock, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// When this process has last written or read packs: all runs of a guest share some, and one look serves a batch.
static SEEN: LazyLock<Mutex<LruCache<PackPart, Instant>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(SEEN_MAX)));
const SEEN_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("it is not zero");
const LATELY: Duration = Duration::from_secs(3600);

/// Puts a recording that has ended into the archive, if that does not have it as it is. All its blocks are in packs.
pub async fn push(
    store: &StoreClient,
    archive: &Archive,
    id: RecordingId,
    keeps_here: bool,
) -> Result<Archived> {
    let row = store.get(id).await?;
    // The archive's copy may be old, and is about to be the only one.
    let mut is_doubtful = !keeps_here && row.archived.as_ref().is_some_and(|archived| !archived.shelved);
    let mut done = match row.archived.as_ref().filter(|archived| archived.revision == revision_of(&row).0[..])
    {
        Some(there) => Archived { generation: there.generation, bytes: there.bytes, ..Archived::default() },
        None => {
            let (before, _) = store.packs(id).await?;
            let (done, entry) =
                write(&Source { store, id, backups: &[] }, archive, &Damage::default()).await?;
            is_doubtful = is_doubtful
                || !is_there(archive, &entry).await?
                || !are_whole(archive, &entry, &before).await;
            done
        }
    };
    if is_doubtful {
        archive.ensure_ours().await?;
        wait_for_rounds(&archive.bucket).await?;
        done = Archived { moved_bytes: done.moved_bytes, ..verify(store, archive, &[], id).await? };
    }
    if !keeps_here {
        store.shelve(id, false).await?;
    }
    Ok(done)
}

/// Whether the archive has all objects of an entry. A sweep may have taken some before the store named them.
async fn is_there(archive: &Archive, entry: &Entry) -> Result<bool> {
    let bucket = &archive.bucket;
    wait_for_rounds(bucket).await?;
    for object in entry.objects() {
        if !bucket.has(&object_path(DATA, object)).await? && !bucket.has(&object_path(DENSE, object)).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether the packs are whole that were archived with other recordings, and that the replicas may let go now.
async fn are_whole(archive: &Archive, entry: &Entry, before: &[v1::PackPlace]) -> bool {
    let here = before.iter().filter(|pack| !pack.shelved);
    let was_archived: HashMap<&[u8], bool> = here.map(|pack| (&pack.pack[..], pack.object > 0)).collect();
    let (objects, seen) =
        (Objects::new(archive.bucket.clone()), || SEEN.lock().unwrap_or_else(PoisonError::into_inner));
    for part in &entry.packs {
        let is_known = seen().get(part).is_some_and(|at| at.elapsed() < LATELY);
        let Some(&was_archived) = was_archived.get(&part.pack.0[..]).filter(|_| !is_known) else { continue };
        if was_archived && objects.pack(part).await.is_err() {
            return false;
        }
        seen().put(part.clone(), Instant::now());
    }
    true
}
