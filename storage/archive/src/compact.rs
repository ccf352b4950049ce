//! Compaction: objects of packs are rewritten as [dense](crate::dense) ones.
//!
//! A recording's packs are stored against its own earlier packs, and against those of its *reference*: the first recording
//! that has the object which it shares most of. That is the first run of the same kernel or disk. Other runs are never
//! bases, so that reading a recording reads few others, and deleting one frees its bytes.
//!
//! The dense object is written first, and the plain one deleted then. While both are there, the plain one counts.

use crate::dense::{Contents, DEPTH_MAX, Split, Writer};
use crate::entries;
use crate::fence::Turn;
use crate::format::{DATA, DENSE, object_name, object_number, object_path};
use crate::objects::Objects;
use crate::settings::Archive;
use crate::similar::{Base, Index, choose};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// The level of zstd that is taken where nobody names one.
pub const LEVEL: i32 = 9;
/// Packs of the same recording are bases below this depth: the rest is left for those whose reference it is.
const OWN_DEPTH_MAX: u8 = 2;

/// How far a compaction is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Compacted {
    /// Bytes of all objects that are to be rewritten.
    pub bytes_wanted: u64,
    /// Objects that were rewritten.
    pub objects: u64,
    /// What these took before.
    pub bytes_before: u64,
    /// What they take now.
    pub bytes_after: u64,
    /// Objects that stay as they are, since they are not whole.
    pub damaged: Vec<String>,
}

/// The objects that have a recording's packs, each with the bytes of those.
type Recording = BTreeMap<u64, u64>;

/// Rewrites all objects of packs that are not dense yet. `progress` is told of each.
pub async fn compact(
    archive: &Archive,
    level: i32,
    mut progress: impl FnMut(&Compacted),
) -> Result<Compacted> {
    let turn = Turn::take(archive).await?;
    // Entries first: what they name is in the listing.
    let mut recordings = recordings(archive).await?;
    let listed = archive.bucket.list(DATA).await?;
    let mut plain: HashMap<u64, u64> =
        listed.iter().filter_map(|object| Some((object.number()?, object.bytes))).collect();
    let named: HashSet<u64> = recordings.iter().flat_map(|objects| objects.keys().copied()).collect();
    plain.retain(|object, _| named.contains(object));
    recordings.sort_by_key(|objects| objects.keys().any(|object| plain.contains_key(object)));
    let mut done = Compacted { bytes_wanted: plain.values().sum(), ..Compacted::default() };
    progress(&done);
    let objects = Objects::new(archive.bucket.clone());
    let mut reference = (None, Arc::new(Index::default()));
    for (wanted, recording) in with_references(&recordings) {
        if !recording.keys().any(|object| plain.contains_key(object)) {
            continue;
        }
        let is_dense = |object: &&u64| !plain.contains_key(object);
        if reference.0 != wanted {
            let dense = wanted.into_iter().flat_map(Recording::keys).filter(is_dense);
            reference = (wanted, Arc::new(index_of(&objects, dense, DEPTH_MAX).await));
        }
        let is_own = |object: &&u64| wanted.is_none_or(|reference| !reference.contains_key(object));
        let mut own =
            index_of(&objects, recording.keys().filter(is_dense).filter(is_own), OWN_DEPTH_MAX).await;
        for &object in recording.keys() {
            let Some(before) = plain.remove(&object) else { continue };
            match replace(archive, &turn, object, (&reference.1, &mut own), level).await? {
                Some(after) => {
                    done.objects += 1;
                    done.bytes_before += before;
                    done.bytes_after += after;
                }
                None => done.damaged.push(object_name(object)),
            }
            progress(&done);
        }
    }
    Ok(done)
}

/// All recordings, in the order in which they were archived.
async fn recordings(archive: &Archive) -> Result<Vec<Recording>> {
    let names = entries::newest(archive).await?.values().map(ToString::to_string).collect();
    let mut all = BTreeMap::new();
    entries::read(archive, names, |entry| {
        let objects: &mut Recording = all.entry((entry.archived_unix_ms, entry.recording)).or_default();
        for part in &entry.packs {
            if let Some(object) = object_number(&part.object) {
                *objects.entry(object).or_default() += u64::from(part.bytes);
            }
        }
    })
    .await?;
    Ok(all.into_values().collect())
}

/// Each recording with its reference. Those of one reference come together, and behind it.
fn with_references(recordings: &[Recording]) -> impl Iterator<Item = (Option<&Recording>, &Recording)> {
    let (mut first, mut order) = (HashMap::new(), vec![]);
    for (number, recording) in recordings.iter().enumerate() {
        let mut shared: BTreeMap<usize, u64> = BTreeMap::new();
        for (object, bytes) in recording {
            *shared.entry(*first.entry(*object).or_insert(number)).or_default() += bytes;
        }
        shared.remove(&number);
        order.push((shared.into_iter().max_by_key(|(_, bytes)| *bytes).map(|(other, _)| other), number));
    }
    order.sort_unstable();
    order.into_iter().map(|(reference, number)| (reference.map(|at| &recordings[at]), &recordings[number]))
}

/// The packs of dense objects below a depth. What can't be read is no base.
async fn index_of(objects: &Objects, dense: impl Iterator<Item = &u64>, depth_max: u8) -> Index {
    let mut index = Index::default();
    for &object in dense {
        let Ok(opened) = objects.head(object).await else { continue };
        for piece in opened.head.packs.iter().filter(|piece| piece.depth < depth_max) {
            if index.is_full() {
                return index;
            }
            let Ok(contents) = objects.contents(object, piece.from, depth_max).await else { break };
            index.add(Base { object, from: piece.from, depth: piece.depth, contents });
        }
    }
    index
}

/// Puts a dense object in a plain one's place; its length, or none if the plain one is not whole.
async fn replace(
    archive: &Archive,
    turn: &Turn<'_>,
    object: u64,
    (reference, own): (&Arc<Index>, &mut Index),
    level: i32,
) -> Result<Option<u64>> {
    let (plain, dense) = (object_path(DATA, object), object_path(DENSE, object));
    let bytes = archive.bucket.get(&plain).await?;
    // `own` stays empty if this fails: it must have no pack of an object that is not written.
    let (reference, index) = (reference.clone(), std::mem::take(own));
    let rewriting = tokio::task::spawn_blocking(move || rewrite(object, &bytes, &reference, index, level));
    let Some((bytes, index)) = rewriting.await?.with_context(|| format!("rewrite {plain}"))? else {
        return Ok(None);
    };
    *own = index;
    // A compaction that broke off has left it, and its bases may be gone since.
    if archive.bucket.has(&dense).await? {
        turn.delete(std::slice::from_ref(&dense)).await?;
    }
    archive.bucket.create(&dense, bytes.clone()).await?;
    turn.delete(&[plain]).await?;
    Ok(Some(bytes.len() as u64))
}

fn rewrite(
    object: u64,
    bytes: &Bytes,
    reference: &Index,
    mut own: Index,
    level: i32,
) -> Result<Option<(Bytes, Index)>> {
    let mut writer = Writer::default();
    while (writer.end() as usize) < bytes.len() {
        let from = writer.end();
        let Some(pack) = Split::first(&bytes.slice(from as usize..)) else { return Ok(None) };
        let (bases, uses) = choose(&pack.contents, &[reference, &own]);
        let contents: Vec<&Contents> = bases.iter().map(|base| &*base.contents).collect();
        let body = pack.contents.encode(&contents, &uses, level)?;
        ensure!(Contents::decode(&body, &contents)? == pack.contents, "a pack does not come back as it was");
        let depth = bases.iter().map(|base| base.depth + 1).max().unwrap_or(0);
        writer.add(
            &pack,
            &body,
            depth,
            bases.iter().map(|base| (object_name(base.object), base.from)).collect(),
        );
        if own.is_full() {
            own = Index::default();
        }
        if depth < OWN_DEPTH_MAX {
            own.add(Base { object, from, depth, contents: Arc::new(pack.contents) });
        }
    }
    Ok(Some((writer.finish(), own)))
}

#[cfg(test)]
mod tests;
