//! Lists and reads entries, the objects that each describe one archived recording.

use crate::bucket::{Bucket, ListedObject};
use crate::format::Entry;
use crate::names::{EntryName, Name, RECORDINGS};
use anyhow::{Context, Result, ensure};
use heddle_proto::RecordingId;
use tokio::task::JoinSet;

/// The number of entries that are read concurrently.
const READERS: usize = 16;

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
    names: Vec<EntryName>,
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
    let all = all(bucket).await?;
    Ok(all.chunk_by(|a, b| a.recording == b.recording).filter_map(<[_]>::last).cloned().collect())
}

pub(crate) fn names(listed: &[ListedObject]) -> Vec<EntryName> {
    let name =
        |listed: &ListedObject| if let Name::Entry(name) = &listed.name { Some(name.clone()) } else { None };
    listed.iter().filter_map(name).collect()
}
