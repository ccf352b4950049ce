//! Lists and reads entries, the objects that each describe one archived recording.

use crate::bucket::{Bucket, ListedObject};
use crate::format::Entry;
use crate::names::{EntryName, Name, RECORDINGS};
use anyhow::{Context, Result, ensure};
use heddle_proto::RecordingId;
use std::time::Duration;
use tokio::task::JoinSet;

/// The number of entries that are read concurrently.
const READERS: usize = 16;
/// The number of recordings whose entries a sweep or a backup holds in memory at a time.
pub(crate) const PAGE_RECORDINGS: usize = 1024;

/// An entry in a listing, in a form that needs no allocation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListedEntry {
    pub recording: RecordingId,
    pub generation: u64,
    owner: [u8; 12],
    pub bytes: u32,
    pub age: Duration,
}

impl ListedEntry {
    pub(crate) fn new(listed: ListedObject) -> Option<ListedEntry> {
        let Name::Entry(EntryName { recording, generation, owner }) = listed.name else { return None };
        let bytes = listed.bytes.try_into().unwrap_or(u32::MAX);
        Some(ListedEntry {
            recording,
            generation,
            owner: owner.as_bytes().try_into().ok()?,
            bytes,
            age: listed.age,
        })
    }

    pub(crate) fn name(&self) -> EntryName {
        let owner = String::from_utf8_lossy(&self.owner).into();
        EntryName { recording: self.recording, generation: self.generation, owner }
    }
}

/// Lists the newest entry of each recording, sorted by recording.
pub(crate) async fn list_newest(bucket: &Bucket) -> Result<Vec<ListedEntry>> {
    let mut all = bucket.scan(RECORDINGS, ListedEntry::new).await?.objects;
    all.sort_unstable_by(|a, b| b.cmp(a));
    all.dedup_by_key(|entry| entry.recording);
    all.reverse();
    Ok(all)
}

/// Reads one entry.
pub async fn read_one(bucket: &Bucket, name: &EntryName) -> Result<Entry> {
    let text = bucket.get_sealed(&name.clone().into()).await?;
    let entry = Entry::decode(&text).with_context(|| format!("cannot read {name}"))?;
    ensure!(entry.recording == name.recording, "{name} describes another recording");
    Ok(entry)
}

/// Reads entries concurrently and calls `each` in any order, with the entry or a description of its damage.
pub(crate) async fn read(
    bucket: &Bucket,
    names: impl IntoIterator<Item = EntryName>,
    mut each: impl FnMut(EntryName, Result<Entry, String>),
) -> Result<()> {
    let mut running = JoinSet::new();
    let mut waiting = names.into_iter();
    loop {
        while running.len() < READERS
            && let Some(name) = waiting.next()
        {
            let bucket = bucket.clone();
            running.spawn(async move { (read_one(&bucket, &name).await, name) });
        }
        match running.join_next().await.transpose()? {
            None => return Ok(()),
            Some((Ok(entry), name)) => each(name, Ok(entry)),
            Some((Err(error), name)) => each(name, Err(bucket.damage(error).await?)),
        }
    }
}

/// Lists all entries, sorted by recording and generation.
pub async fn all(bucket: &Bucket) -> Result<Vec<EntryName>> {
    Ok(names(&bucket.list(RECORDINGS).await?))
}

/// Lists the entries of one recording, oldest first.
pub(crate) async fn list_for_recording(bucket: &Bucket, id: RecordingId) -> Result<Vec<EntryName>> {
    Ok(names(&bucket.list(&format!("{RECORDINGS}/{id}")).await?))
}

/// Lists the newest entry of each recording.
pub async fn newest(bucket: &Bucket) -> Result<Vec<EntryName>> {
    Ok(list_newest(bucket).await?.iter().map(ListedEntry::name).collect())
}

fn names(listed: &[ListedObject]) -> Vec<EntryName> {
    let name =
        |listed: &ListedObject| if let Name::Entry(name) = &listed.name { Some(name.clone()) } else { None };
    listed.iter().filter_map(name).collect()
}
