//! Finds packs that are already in the archive, although the store has no rows for their copies there.
//!
//! Once all recordings that share a pack are detached, only their entries locate it. A new recording of the same disk or
//! kernel would then upload that pack again.

use crate::format::{PackPart, to_pack_part};
use crate::objects::Objects;
use crate::settings::Archive;
use anyhow::Result;
use heddle_proto::archive::large_files;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::TrashScope;
use lru::LruCache;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// The new locations of the packs that this process has repaired, so that other recordings need not upload them too.
static REPAIRED: LazyLock<Mutex<LruCache<Hash, (PackPart, Instant)>>> =
    LazyLock::new(|| Mutex::new(LruCache::new(REPAIRED_MAX)));
const REPAIRED_MAX: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("the capacity is not zero");
/// How long such a location is used. A sweep leaves the object alone for twice as long, even if nothing refers to it.
const REPAIRED_VALID_FOR: Duration = Duration::from_secs(1800);
/// The number of a guest's files for which an earlier recording is looked up.
const FILES_MAX: usize = 8;

/// Gives a recording the archived copies of the packs that it shares with the newest evicted recording of its files.
/// Each is read first. Returns the objects among them that a sweep may be deleting, whose packs must be uploaded anyway.
pub(crate) async fn adopt_shared_packs(
    store: &StoreClient,
    archive: &Archive,
    row: &v1::RecordingRow,
) -> Result<HashSet<u64>> {
    let mut doubtful = HashSet::new();
    let others = with_same_files(store, row).await?;
    if others.is_empty() {
        return Ok(doubtful);
    }
    let packs = store.locate(RecordingId::from_slice(&row.recording)?).await?.packs;
    let mut lacking =
        HashSet::<_>::from_iter(packs.into_iter().filter(|pack| pack.object == 0).map(|pack| pack.pack));
    let objects = Objects::new(archive.bucket.clone());
    for other in others {
        if lacking.is_empty() {
            break;
        }
        // The other recording may be damaged or deleted, which must not keep this one from the archive.
        let their_packs = async || store.packs(other).await.unwrap_or_default().0;
        let mut theirs = their_packs().await;
        theirs.retain(|pack| pack.object > 0 && lacking.contains(&pack.pack));
        theirs.sort_by_key(|pack| (pack.object, pack.from));
        let mut found = vec![];
        for pack in theirs {
            match objects.pack(&to_pack_part(&pack)?).await {
                Ok(_) => found.extend(lacking.remove(&pack.pack).then_some(pack)),
                Err(error) => tracing::warn!(recording = %other, "cannot reuse an archived pack: {error:#}"),
            }
        }
        if found.is_empty() {
            continue;
        }
        let mut adopted = HashSet::<_>::from_iter(found.iter().map(|pack| pack.object));
        store.set_packs_archived(found).await?;
        // If the other recording still has an object, it was in use without a gap, and so were its bases.
        their_packs().await.iter().for_each(|pack| _ = adopted.remove(&pack.object));
        doubtful.extend(adopted);
    }
    Ok(doubtful)
}

/// Returns the newest other detached recording for each of a recording's largest files.
pub(crate) async fn with_same_files(store: &StoreClient, row: &v1::RecordingRow) -> Result<Vec<RecordingId>> {
    let manifest: serde_json::Value = serde_json::from_slice(&row.manifest).unwrap_or_default();
    let mut others = vec![];
    for file in large_files(&manifest["emulator"]).into_iter().take(FILES_MAX) {
        let search = v1::SearchRequest { evicted_with_file: file.into(), limit: 2, ..Default::default() };
        let page = store.pages_by_age(search, TrashScope::Included).next_page().await?.unwrap_or_default();
        if let Some(other) = page.iter().find(|other| other.recording != row.recording) {
            let other = RecordingId::from_slice(&other.recording)?;
            others.extend((!others.contains(&other)).then_some(other));
        }
    }
    Ok(others)
}

/// Remembers where a repair has written a pack.
pub(crate) fn remember_repair(part: PackPart) {
    REPAIRED.lock().put(part.pack, (part, Instant::now()));
}

/// Returns the location at which a recent repair has written a pack, if the archive has it there.
pub(crate) async fn repaired_copy(objects: &Objects, pack: Hash) -> Option<PackPart> {
    let (part, _) =
        REPAIRED.lock().get(&pack).filter(|(_, at)| at.elapsed() < REPAIRED_VALID_FOR).cloned()?;
    objects.pack(&part).await.is_ok().then_some(part)
}
