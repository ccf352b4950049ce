//! Putting a recording into the archive, so that its bytes may leave the replicas' disks.

use crate::fence::wait_for_rounds;
use crate::format::{DATA, DENSE, Entry, object_path, revision_of};
use crate::settings::Archive;
use crate::source::Source;
use crate::verify::verify;
use crate::write::{Damage, write};
use anyhow::Result;
use heddle_proto::RecordingId;
use heddle_proto::archive::Archived;
use heddle_store::StoreClient;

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
            let (done, entry) =
                write(&Source { store, id, backups: &[] }, archive, &Damage::default()).await?;
            is_doubtful = is_doubtful || !is_there(archive, &entry).await?;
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
