//! Finds the bases of compacted objects, which are the objects that they are compressed against. Reads only
//! each object's head (its table of contents).

use crate::bucket::{Bucket, READS};
use crate::compacted::{FRONT, Head};
use crate::format::object_number;
use crate::names::Name;
use anyhow::Result;
use std::collections::{HashMap, HashSet};
use tokio::task::JoinSet;

/// The number of object heads (tables of contents) that are read concurrently.
const READERS: usize = 16;

/// The dependencies and length of a compacted object, according to its head.
#[derive(Debug)]
pub(crate) struct Layout {
    /// The other objects that are needed to read the object.
    pub bases: HashSet<u64>,
    /// The expected length of the object in bytes.
    pub bytes: u64,
}

/// Reads the layouts of `roots` and, recursively, of their bases. Objects that are not in the set `compacted`
/// are skipped. The layout of an object with a damaged head is `None`.
pub(crate) async fn layouts(
    bucket: &Bucket,
    compacted: &HashSet<u64>,
    roots: &HashSet<u64>,
) -> Result<HashMap<u64, Option<Layout>>> {
    let mut seen: HashSet<u64> = roots.intersection(compacted).copied().collect();
    let mut waiting = Vec::from_iter(seen.clone());
    let mut running = JoinSet::new();
    let mut found = HashMap::new();
    loop {
        while running.len() < READERS
            && let Some(object) = waiting.pop()
        {
            let bucket = bucket.clone();
            running.spawn(async move { (object, head(&bucket, object).await) });
        }
        let Some((object, head)) = running.join_next().await.transpose()? else { return Ok(found) };
        let layout = head?.map(|(head, end)| {
            let bases = head.packs.iter().flat_map(|piece| &piece.bases);
            let bases = bases.filter_map(|(name, _)| object_number(name)).filter(|base| *base != object);
            Layout { bases: bases.collect(), bytes: end + head.data_bytes() }
        });
        let bases = layout.iter().flat_map(|layout| &layout.bases);
        waiting.extend(bases.filter(|base| compacted.contains(base) && seen.insert(**base)));
        found.insert(object, layout);
    }
}

/// Returns all objects that are a base of one of these layouts.
pub(crate) fn all_bases(layouts: &HashMap<u64, Option<Layout>>) -> impl Iterator<Item = u64> {
    layouts.values().flatten().flat_map(|layout| layout.bases.iter().copied())
}

/// Reads the head of a compacted object and the offset at which it ends. Returns `None` if it is damaged.
pub(crate) async fn head(bucket: &Bucket, object: u64) -> Result<Option<(Head, u64)>> {
    let name = Name::Compacted(object);
    let front = FRONT as u64;
    for _ in 0..READS {
        if let Ok(bytes) = Head::bytes(&bucket.get_range(&name, 0, front).await?)
            && let Ok(head) = Head::decode(&bucket.get_range(&name, front, bytes as u64).await?)
        {
            return Ok(Some((head, front + bytes as u64)));
        }
    }
    Ok(None)
}
