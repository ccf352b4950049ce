//! Compaction, which rewrites plain objects of packs in the smaller [compacted](crate::compacted) format.
//!
//! A recording's packs are compressed against its own earlier packs and against the packs of one other
//! recording, its *reference*. The reference is the earlier recording that first stored most of this
//! recording's shared data. It is typically the first run of the same kernel or disk. No other recording is
//! used as a base. Reading a recording therefore needs data from few other recordings, and deleting a
//! recording frees the space that it used.
//!
//! A plain object is deleted only after all its packs have been read back from the compacted form, by a
//! reader that has no cached data and ignores plain objects.

use crate::Warn;
use crate::bases::{all_bases, layouts};
use crate::compacted::{Contents, DEPTH_MAX, SplitPack, Writer};
use crate::delete::{self, Evidence};
use crate::entries;
use crate::fence::Lock;
use crate::format::{PackPart, object_name, object_number};
use crate::names::{DATA, DENSE, Name};
use crate::objects::Objects;
use crate::request::{Failure, failure_of};
use crate::settings::Archive;
use crate::similar::{Base, Index, choose};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_proto::Hash;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

/// The default zstd level for compaction.
pub const DEFAULT_LEVEL: i32 = 9;
/// Limits chains of compression bases within one recording. A pack is used as a base for other packs of its
/// recording only if its own chain of bases is shorter than this. The limit is below [`DEPTH_MAX`], so that
/// later recordings can still be compressed against this recording.
const OWN_DEPTH_MAX: u8 = 2;

/// The progress or result of a compaction.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CompactionProgress {
    /// The total size of the objects to compact, in bytes.
    pub total_bytes: u64,
    /// The number of objects compacted so far.
    pub objects: u64,
    /// The size in bytes that the objects processed so far had before compaction.
    pub bytes_before: u64,
    /// The size in bytes that these objects have after compaction.
    pub bytes_after: u64,
    /// Objects that were skipped because they are corrupt.
    pub damaged: Vec<String>,
    /// Objects that were skipped because they are in an offline storage class, each as an error message.
    pub offline: Vec<String>,
}

impl CompactionProgress {
    /// Warns about the objects that were skipped.
    pub fn warn_about_skipped(&self, warn: Warn) {
        for object in &self.damaged {
            warn(&format!(
                "object {object} is corrupt and was not compacted; `heddle archive verify` repairs its recordings"
            ));
        }
        match &self.offline[..] {
            [] => {}
            [only] => warn(&format!("skipped 1 offline object: {only}")),
            [first, ..] => warn(&format!("skipped {} offline objects: {first}", self.offline.len())),
        }
    }
}

/// An uncompacted object that is about to be compacted.
struct Plain<'a> {
    object: u64,
    /// The packs that the archive's entries expect in this object.
    parts: &'a HashSet<PackPart>,
    /// Whether the object also exists in compacted form, because a compaction was interrupted or an operator
    /// recovered the deleted plain form.
    has_compacted: bool,
    /// Whether compacted objects are compressed against this object.
    is_base: bool,
}

/// The number of bytes of a recording's packs in each object, by object number.
type Recording = BTreeMap<u64, u64>;

/// Compacts all plain objects that contain packs. Calls `progress` at the start and after each object.
pub async fn compact(
    archive: &Archive,
    level: i32,
    mut progress: impl FnMut(&CompactionProgress),
) -> Result<CompactionProgress> {
    let lock = Lock::take(archive).await?;
    // List the objects first, so that only their packs need to be kept in memory. Newer objects wait for the next run.
    let listed = archive.bucket.scan(DATA, |object| Some((object.name.object()?, object.bytes))).await?;
    let mut plain = HashMap::<u64, u64>::from_iter(listed.objects);
    let (mut recordings, parts) = recordings(archive, &plain).await?;
    plain.retain(|object, _| parts.contains_key(object));
    let compacted =
        HashSet::from_iter(archive.bucket.scan(DENSE, |object| object.name.object()).await?.objects);
    let bases: HashSet<u64> = match plain.is_empty() {
        true => HashSet::new(),
        false => all_bases(&layouts(&archive.bucket, &compacted, &compacted).await?).collect(),
    };
    recordings.sort_by_key(|objects| objects.keys().any(|object| plain.contains_key(object)));
    let mut done = CompactionProgress { total_bytes: plain.values().sum(), ..CompactionProgress::default() };
    progress(&done);
    let objects = Objects::compacted_only(archive.bucket.clone());
    let mut reference = (None, Arc::new(Index::default()));
    for (wanted, recording) in with_references(&recordings) {
        if !recording.keys().any(|object| plain.contains_key(object)) {
            continue;
        }
        let is_compacted = |object: &&u64| !plain.contains_key(object);
        if reference.0 != wanted {
            let compacted = wanted.into_iter().flat_map(Recording::keys).filter(is_compacted);
            reference = (wanted, Arc::new(index_of(&objects, compacted, DEPTH_MAX).await));
        }
        let is_own = |object: &&u64| wanted.is_none_or(|reference| !reference.contains_key(object));
        let mut own =
            index_of(&objects, recording.keys().filter(is_compacted).filter(is_own), OWN_DEPTH_MAX).await;
        for &object in recording.keys() {
            let Some(before) = plain.remove(&object) else { continue };
            let has_compacted = compacted.contains(&object);
            let is_base = bases.contains(&object);
            let plain = Plain { object, parts: &parts[&object], has_compacted, is_base };
            match replace(&lock, plain, (&reference.1, &mut own), level).await {
                Ok(Some(after)) => {
                    done.objects += 1;
                    done.bytes_before += before;
                    done.bytes_after += after;
                }
                Ok(None) => done.damaged.push(object_name(object)),
                Err(error) if failure_of(&error) == Some(Failure::Offline) => {
                    done.offline.push(format!("{error:#}"))
                }
                Err(error) => return Err(error),
            }
            progress(&done);
        }
    }
    Ok(done)
}

/// Returns all recordings in the order in which they were archived, and the packs in each of the objects `plain`.
async fn recordings(
    archive: &Archive,
    plain: &HashMap<u64, u64>,
) -> Result<(Vec<Recording>, HashMap<u64, HashSet<PackPart>>)> {
    let mut all = BTreeMap::new();
    let mut parts = HashMap::<u64, HashSet<PackPart>>::new();
    entries::read(&archive.bucket, entries::newest(&archive.bucket).await?, |_, entry| {
        let Ok(entry) = entry else { return };
        let objects: &mut Recording = all.entry((entry.archived_unix_ms, entry.recording)).or_default();
        for part in entry.packs {
            if let Some(object) = object_number(&part.object) {
                *objects.entry(object).or_default() += u64::from(part.bytes);
                if plain.contains_key(&object) {
                    parts.entry(object).or_default().insert(part);
                }
            }
        }
    })
    .await?;
    Ok((all.into_values().collect(), parts))
}

/// Pairs each recording with its reference, the earlier recording that it is compressed against. In the
/// result, recordings with the same reference are adjacent and follow that reference.
fn with_references(recordings: &[Recording]) -> impl Iterator<Item = (Option<&Recording>, &Recording)> {
    let mut first = HashMap::new();
    let mut order = vec![];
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

/// Builds a similarity index of the compacted packs whose chain of bases is shorter than `depth_max`.
/// Unreadable packs are skipped.
async fn index_of(objects: &Objects, compacted: impl Iterator<Item = &u64>, depth_max: u8) -> Index {
    let mut index = Index::default();
    for &object in compacted {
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

/// Replaces a plain object with its compacted form. Returns the new length, or `None` if the object is
/// corrupt.
async fn replace(
    lock: &Lock<'_>,
    plain: Plain<'_>,
    (reference, own): (&Arc<Index>, &mut Index),
    level: i32,
) -> Result<Option<u64>> {
    let bucket = &lock.archive.bucket;
    let object = plain.object;
    let mut existing = None;
    if plain.has_compacted {
        match read_back(lock.archive, &plain).await {
            Ok(bytes) => existing = Some(bytes),
            Err(error) => drop(bucket.damage(error).await?),
        }
    }
    if let Some(bytes) = existing {
        return delete_replaced(lock, Name::Data(object)).await.map(|()| Some(bytes));
    }
    let bytes = bucket.get(&Name::Data(object)).await?;
    let has_part = |part: &PackPart| {
        let from = part.from as usize;
        let length = part.bytes as usize;
        bytes.get(from..from + length).is_some_and(|pack| Hash::of(pack) == part.pack)
    };
    if !plain.parts.iter().all(has_part) {
        return Ok(None);
    }
    // If other objects are compressed against this object, compress this object without bases. That rules out
    // dependency cycles, and does not lengthen the other objects' chains of bases.
    //
    // `own` is the index of this recording's packs. If the rewrite fails, `own` is left empty, because it
    // must not list packs that were never written.
    let indexes = (!plain.is_base).then(|| (reference.clone(), std::mem::take(own)));
    let rewriting = tokio::task::spawn_blocking(move || rewrite(object, &bytes, indexes, level));
    let Some((bytes, index)) =
        rewriting.await?.with_context(|| format!("cannot compact {}", Name::Data(object)))?
    else {
        return Ok(None);
    };
    if plain.has_compacted {
        // Delete the existing compacted form, which is corrupt. This is safe because the plain form was just
        // found to be intact.
        delete_replaced(lock, Name::Compacted(object)).await?;
    }
    bucket.create(&Name::Compacted(object), bytes).await?;
    let bytes = read_back(lock.archive, &plain).await;
    let bytes = bytes.with_context(|| {
        format!("{} cannot be read back, so its plain form is kept", Name::Compacted(object))
    })?;
    delete_replaced(lock, Name::Data(object)).await?;
    if !plain.is_base {
        *own = index;
    }
    Ok(Some(bytes))
}

/// Reads all packs of an object from its compacted form, without any cached data. Returns that form's length.
async fn read_back(archive: &Archive, plain: &Plain<'_>) -> Result<u64> {
    let objects = Objects::compacted_only(archive.bucket.clone());
    let opened = objects.head(plain.object).await?;
    let object = object_name(plain.object);
    let stored = opened.head.packs.iter();
    let stored = stored.map(|piece| PackPart {
        pack: piece.pack,
        object: object.clone(),
        from: piece.from,
        bytes: piece.bytes,
    });
    for part in stored.chain(plain.parts.iter().cloned()).collect::<HashSet<_>>() {
        objects.pack(&part).await?;
    }
    Ok(opened.end + opened.head.data_bytes())
}

async fn delete_replaced(lock: &Lock<'_>, name: Name) -> Result<()> {
    match delete::data(lock, None, &[(name, Evidence::VerifiedReplacement)]).await?.refusal {
        Some(refusal) => bail!("compaction needs permission to delete objects: {refusal}"),
        None => Ok(()),
    }
}

/// Compacts an object, or returns `None` if the object is corrupt. Returns the compacted bytes and the
/// recording's similarity index, to which the object's packs have been added. If `indexes` is `None`, no pack
/// is compressed against other packs.
fn rewrite(
    object: u64,
    bytes: &Bytes,
    indexes: Option<(Arc<Index>, Index)>,
    level: i32,
) -> Result<Option<(Bytes, Index)>> {
    let mut writer = Writer::default();
    let uses_bases = indexes.is_some();
    let (reference, mut own) = indexes.unwrap_or_default();
    while (writer.end() as usize) < bytes.len() {
        let from = writer.end();
        let Some(pack) = SplitPack::first(&bytes.slice(from as usize..)) else { return Ok(None) };
        let (bases, uses) = choose(&pack.contents, &[&reference, &own]);
        let contents: Vec<&Contents> = bases.iter().map(|base| &*base.contents).collect();
        let body = pack.contents.encode(&contents, &uses, level)?;
        ensure!(
            Contents::decode(&body, &contents)? == pack.contents,
            "a compacted pack does not decode to its original contents"
        );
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
        if uses_bases && depth < OWN_DEPTH_MAX {
            own.add(Base { object, from, depth, contents: Arc::new(pack.contents) });
        }
    }
    Ok(Some((writer.finish(), own)))
}

#[cfg(test)]
mod tests;
