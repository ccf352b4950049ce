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

/// The name of a recording's newest entry.
pub(crate) async fn last(archive: &Archive, id: RecordingId) -> Result<Option<EntryName>> {
    let listed = archive.bucket.list(&format!("{RECORDINGS}/{id}")).await?;
    Ok(listed.iter().filter_map(|object| EntryName::parse(&object.name)).max_by_key(|name| name.generation))
}

/// Reads entries by their names, in any order. Those that can't be read are left out; the error of the first.
pub async fn read(
    archive: &Archive,
    names: Vec<String>,
    mut each: impl FnMut(Entry),
) -> Result<Option<anyhow::Error>> {
    let mut fault = None;
    let (mut running, mut waiting) = (JoinSet::new(), names.into_iter());
    loop {
        while running.len() < READERS
            && let Some(name) = waiting.next()
        {
            let bucket = archive.bucket.clone();
            running.spawn(async move { one(&bucket, &name).await });
        }
        match running.join_next().await.transpose()? {
            None => return Ok(fault),
            Some(Ok(entry)) => each(entry),
            Some(Err(error)) => {
                // A service that is away has lost nothing.
                archive.ensure_ours().await?;
                fault.get_or_insert(error);
            }
        }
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
