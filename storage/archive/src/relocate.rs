//! Checks whether another location has a complete copy of a cluster's archive.

use crate::bases::layouts;
use crate::catalog::Catalog;
use crate::entries;
use crate::format::{Entry, object_number};
use crate::names::{DATA, DENSE, EntryName};
use crate::settings::Archive;
use crate::write::own_entry;
use anyhow::Result;
use heddle_proto::{RecordingId, v1};
use heddle_store::wire::TrashScope;
use std::collections::{HashMap, HashSet};

/// A recording that a copy of the archive lacks, completely or in part.
#[derive(Clone, Debug)]
pub struct Incomplete {
    /// The recording's row.
    pub row: v1::RecordingRow,
    /// Whether some of the recording's data was evicted from the replicas' disks.
    pub is_evicted: bool,
}

/// Returns the recordings for which `copy` lacks the entry or an object, or has a truncated object. This does not read
/// the data itself.
pub async fn incomplete_recordings(catalog: &Catalog, copy: &Archive) -> Result<Vec<Incomplete>> {
    let objects = Inventory::read(copy).await?;
    let mut pages = catalog.store.pages_by_id(Default::default(), TrashScope::Included);
    let listed: HashSet<_> = entries::all(&copy.bucket).await?.into_iter().collect();
    let mut incomplete = vec![];
    while let Some(rows) = pages.next_page().await? {
        incomplete.extend(incomplete_among(catalog, copy, &objects, &listed, rows).await?);
    }
    Ok(incomplete)
}

async fn incomplete_among(
    catalog: &Catalog,
    copy: &Archive,
    objects: &Inventory,
    listed: &HashSet<EntryName>,
    rows: Vec<v1::RecordingRow>,
) -> Result<Vec<Incomplete>> {
    let mut names = vec![];
    for row in &rows {
        let id = RecordingId::from_slice(&row.recording)?;
        let name = row.archived.as_ref().map(|archived| own_entry(copy, id, archived.generation));
        names.extend(name.filter(|name| listed.contains(name)));
    }
    let mut complete = HashSet::new();
    entries::read(&copy.bucket, names, |name, entry| {
        complete.extend(entry.is_ok_and(|entry| objects.has_all_of(&entry)).then_some(name.recording));
    })
    .await?;
    let mut incomplete = vec![];
    for row in rows {
        let id = RecordingId::from_slice(&row.recording)?;
        let packs = catalog.store.locate(id).await?.packs;
        // Check even a recording that was never archived. It can share packs with an archived recording, and
        // those packs may have been evicted from the replicas' disks.
        let mut needed =
            packs.iter().filter(|pack| pack.shelved || row.archived.is_some() && pack.object > 0);
        let has_packs = needed.all(|pack| objects.has(pack.object, pack.from, pack.bytes));
        if !has_packs || row.archived.is_some() && !complete.contains(&id) {
            let is_evicted = row.archived.as_ref().is_some_and(|archived| archived.shelved)
                || packs.iter().any(|pack| pack.shelved);
            incomplete.push(Incomplete { row, is_evicted });
        }
    }
    Ok(incomplete)
}

/// The data objects that exist at a location.
struct Inventory {
    plain_bytes: HashMap<u64, u64>,
    /// The compacted objects that are complete and have all their bases.
    compacted: HashSet<u64>,
}

impl Inventory {
    async fn read(archive: &Archive) -> Result<Inventory> {
        let lengths = async |folder| {
            let listed = archive.bucket.list(folder).await?.into_iter();
            anyhow::Ok(
                listed
                    .filter_map(|object| Some((object.name.object()?, object.bytes)))
                    .collect::<HashMap<_, _>>(),
            )
        };
        let plain_bytes = lengths(DATA).await?;
        let compacted_bytes = lengths(DENSE).await?;
        let all = compacted_bytes.keys().copied().collect();
        let layouts = layouts(&archive.bucket, &all, &all).await?;
        let mut compacted = all;
        loop {
            let is_broken = |object: &u64| {
                layouts[object].as_ref().is_none_or(|layout| {
                    let has_base = |base| compacted.contains(base) || plain_bytes.contains_key(base);
                    compacted_bytes[object] < layout.bytes || !layout.bases.iter().all(has_base)
                })
            };
            let broken: HashSet<u64> = compacted.iter().copied().filter(is_broken).collect();
            if broken.is_empty() {
                return Ok(Inventory { plain_bytes, compacted });
            }
            compacted.retain(|object| !broken.contains(object));
        }
    }

    fn has(&self, object: u64, from: u32, bytes: u32) -> bool {
        let is_long_enough = |length: &u64| u64::from(from) + u64::from(bytes) <= *length;
        self.compacted.contains(&object) || self.plain_bytes.get(&object).is_some_and(is_long_enough)
    }

    fn has_all_of(&self, entry: &Entry) -> bool {
        let packs = entry.packs.iter().map(|part| (&part.object, part.from, part.bytes));
        let mut parts = packs.chain(entry.log.iter().map(|part| (&part.object, part.from, part.bytes)));
        parts.all(|(object, from, bytes)| {
            object_number(object).is_some_and(|object| self.has(object, from, bytes))
        })
    }
}
