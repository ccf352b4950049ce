//! Finding and reading entries.

use crate::bucket::Bucket;
use crate::format::{Entry, EntryName, RECORDINGS, entry_name};
use crate::settings::Archive;
use anyhow::{Context, Result};
use heddle_proto::RecordingId;
use std::collections::HashMap;
use tokio::task::JoinSet;

/// Entries that are read at a time.
const READERS: usize = 16;

/// An entry by its name.
pub async fn one(bucket: &Bucket, name: &str) -> Result<Entry> {
    Entry::decode(&bucket.get_sealed(name).await?).with_context(|| format!("read {name}"))
}

/// An entry that this cluster has written.
pub(crate) async fn own(archive: &Archive, id: RecordingId, generation: u64) -> Result<Entry> {
    one(&archive.bucket, &entry_name(id, generation, &archive.settings.owner)).await
}

/// The highest generation of a recording; zero, if it has no entry.
pub(crate) async fn last_generation(archive: &Archive, id: RecordingId) -> Result<u64> {
    let listed = archive.bucket.list(&format!("{RECORDINGS}/{id}")).await?;
    Ok(listed.iter().filter_map(|object| Some(EntryName::parse(&object.name)?.generation)).max().unwrap_or(0))
}

/// Reads entries by their names, in any order.
pub async fn read(archive: &Archive, names: Vec<String>, mut each: impl FnMut(String, Entry)) -> Result<()> {
    let (mut running, mut waiting) = (JoinSet::new(), names.into_iter());
    loop {
        while running.len() < READERS
            && let Some(name) = waiting.next()
        {
            let bucket = archive.bucket.clone();
            running.spawn(async move { one(&bucket, &name).await.map(|entry| (name, entry)) });
        }
        let Some(entry) = running.join_next().await else { return Ok(()) };
        let (name, entry) = entry??;
        each(name, entry);
    }
}

/// The name of each recording's newest entry.
pub async fn newest(archive: &Archive) -> Result<HashMap<RecordingId, EntryName>> {
    let mut newest: HashMap<RecordingId, EntryName> = HashMap::new();
    for listed in archive.bucket.list(RECORDINGS).await? {
        let Some(entry) = EntryName::parse(&listed.name) else { continue };
        let is_newer = |known: &EntryName| entry.generation > known.generation;
        if newest.get(&entry.recording).is_none_or(is_newer) {
            newest.insert(entry.recording, entry);
        }
    }
    Ok(newest)
}
