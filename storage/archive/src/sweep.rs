//! Freeing what nobody needs: entries of recordings that were deleted or archived anew, and objects that neither the
//! store nor an entry names.
//!
//! An entry is deleted before the objects that it alone has named. What is young stays: a push may be under way. An entry
//! of an earlier owner stays until this cluster has restored its recording. Every entry that stays is read: the store
//! may know a pack by another object than the entry does. A dense object that stays keeps its bases.

use crate::bucket::{Bucket, Listed, READS};
use crate::dense::{FRONT, Head};
use crate::entries;
use crate::fence::{ROUND_OBJECTS, Turn};
use crate::format::{DATA, DENSE, EntryName, RECORDINGS, object_number, object_path};
use crate::settings::Archive;
use anyhow::{Result, ensure};
use heddle_proto::RecordingId;
use heddle_store::StoreClient;
use std::collections::{HashMap, HashSet};
use std::time::Duration;
use tokio::task::JoinSet;

const BLOCKED: &str =
    "nothing is freed until `heddle archive verify` has mended it, or you have removed it from the bucket";
/// Heads that are read at a time.
const READERS: usize = 16;

/// What was freed, or would be.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Swept {
    /// Entries.
    pub entries: u64,
    /// Objects with data.
    pub objects: u64,
    /// Bytes of both.
    pub bytes: u64,
}

/// Deletes what nobody needs and is at least so old; or only says how much that is.
pub async fn sweep(store: &StoreClient, archive: &Archive, age: Duration, is_dry: bool) -> Result<Swept> {
    archive.ensure_ours().await?;
    let turn = if is_dry { None } else { Some(Turn::take(archive).await?) };
    // Before the look at the store: what is archived meanwhile is younger than what is listed here.
    let (plain, dense) = (archive.bucket.list(DATA).await?, archive.bucket.list(DENSE).await?);
    let (dead, kept) = judge_entries(store, archive, age).await?;
    let is_dense = dense.iter().filter_map(Listed::number).collect();
    let mut objects: Vec<(u64, Listed)> =
        plain.into_iter().chain(dense).filter_map(|object| Some((object.number()?, object))).collect();
    let numbers = |of: &[(u64, Listed)]| Vec::from_iter(of.iter().map(|(number, _)| *number));
    let mut named: HashSet<u64> = store.named_objects(&numbers(&objects)).await?.into_iter().collect();
    if let Some(fault) = entries::read(archive, kept, |entry| named.extend(entry.objects())).await? {
        anyhow::bail!("{fault:#}; {BLOCKED}");
    }
    add_bases(&archive.bucket, &is_dense, &mut named).await?;
    objects.retain(|(number, object)| object.age >= age && !named.contains(number));
    if let Some(turn) = turn {
        turn.delete(&Vec::from_iter(dead.iter().map(|entry| entry.name.clone()))).await?;
        for round in objects.chunks(ROUND_OBJECTS) {
            // A slow push may have named some of them since.
            let still_dead = async {
                let named = store.named_objects(&numbers(round)).await?;
                let dead = round.iter().filter(|(number, _)| !named.contains(number));
                Ok(dead.map(|(_, object)| object.name.clone()).collect())
            };
            turn.round(still_dead).await?;
        }
    }
    let bytes = dead.iter().chain(objects.iter().map(|(_, object)| object)).map(|object| object.bytes).sum();
    Ok(Swept { entries: dead.len() as u64, objects: objects.len() as u64, bytes })
}

/// The entries that go, each recording's oldest first, and the names of those that stay.
async fn judge_entries(
    store: &StoreClient,
    archive: &Archive,
    age: Duration,
) -> Result<(Vec<Listed>, Vec<String>)> {
    let mut listed = archive.bucket.list(RECORDINGS).await?;
    listed.sort_by(|a, b| a.name.cmp(&b.name));
    let entries: Vec<(EntryName, Listed)> =
        listed.into_iter().filter_map(|listed| Some((EntryName::parse(&listed.name)?, listed))).collect();
    // Of a recording that the store has no more, all up to this cluster's last entry goes.
    let own = entries.iter().filter(|(entry, _)| entry.owner == archive.settings.owner);
    let mut first_kept: HashMap<RecordingId, u64> =
        own.map(|(entry, _)| (entry.recording, entry.generation.saturating_add(1))).collect();
    for row in store.list().await? {
        let generation = row.archived.map_or(0, |archived| archived.generation);
        first_kept.insert(RecordingId::from_slice(&row.recording)?, generation);
    }
    let (mut dead, mut kept) = (vec![], vec![]);
    for (entry, listed) in entries {
        match first_kept.get(&entry.recording).is_some_and(|first| entry.generation < *first)
            && listed.age >= age
        {
            true => dead.push(listed),
            false => kept.push(listed.name),
        }
    }
    Ok((dead, kept))
}

/// Adds the objects that the named ones are stored against, and theirs.
pub(crate) async fn add_bases(bucket: &Bucket, dense: &HashSet<u64>, named: &mut HashSet<u64>) -> Result<()> {
    let needed: HashSet<u64> = named.intersection(dense).copied().collect();
    let (mut waiting, mut running) = (Vec::from_iter(needed.iter().copied()), JoinSet::new());
    loop {
        while running.len() < READERS
            && let Some(object) = waiting.pop()
        {
            let bucket = bucket.clone();
            running.spawn(async move { (object, head_of(&bucket, &object_path(DENSE, object)).await) });
        }
        let Some((object, head)) = running.join_next().await.transpose()? else { return Ok(()) };
        let head = head?;
        // Once its recordings are mended, a damaged object is the base of dead packs alone.
        ensure!(
            head.is_some() || !needed.contains(&object),
            "{} is damaged; {BLOCKED}",
            object_path(DENSE, object)
        );
        let bases = head.iter().flat_map(|head| &head.packs).flat_map(|piece| &piece.bases);
        let bases = bases.filter_map(|(name, _)| object_number(name));
        waiting.extend(bases.filter(|base| named.insert(*base) && dense.contains(base)));
    }
}

/// The head of a dense object and no more of it; none, if it is damaged.
async fn head_of(bucket: &Bucket, name: &str) -> Result<Option<Head>> {
    for _ in 0..READS {
        if let Ok(bytes) = Head::bytes(&bucket.get_range(name, 0, FRONT as u64).await?)
            && let Ok(head) = Head::decode(&bucket.get_range(name, FRONT as u64, bytes as u64).await?)
        {
            return Ok(Some(head));
        }
    }
    Ok(None)
}
