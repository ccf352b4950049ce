//! Reading a recording's parts in the archive again, comparing them with their names, and mending what is damaged.

use crate::entries;
use crate::format::{Entry, OWNERS};
use crate::objects::Objects;
use crate::settings::Archive;
use crate::source::Source;
use crate::write::{Damage, part_of, write};
use anyhow::{Context, Result};
use heddle_proto::RecordingId;
use heddle_proto::archive::Archived;
use heddle_store::StoreClient;

/// Reads all that the archive has of a recording. What is missing or has other bytes is written anew, from the backups
/// or the replicas; the error names it, if none of them has it.
pub async fn verify(
    store: &StoreClient,
    archive: &Archive,
    backups: &[Archive],
    id: RecordingId,
) -> Result<Archived> {
    let archived = store.get(id).await?.archived.context("it is not in the archive")?;
    let (objects, mut damage, mut faults) = (Objects::new(archive.bucket.clone()), Damage::default(), vec![]);
    let entry = entries::own(archive, id, archived.generation).await;
    let log = match &entry {
        Ok(entry) => read_log(&objects, entry).await.err().map(|error| format!("{error:#}")),
        Err(error) => Some(format!("{error:#}")),
    };
    damage.has_log = log.is_some();
    faults.extend(log);
    // Replays read where the store says, and restores where the entry does.
    let mut parts = std::collections::HashSet::new();
    let (mut packs, _) = store.packs(id).await?;
    packs.sort_by_key(|pack| (pack.object, pack.from));
    for pack in packs.iter().filter(|pack| pack.object > 0) {
        let part = part_of(pack)?;
        if let Err(error) = objects.pack(&part).await {
            // A service that is away has lost nothing.
            archive.bucket.list(OWNERS).await?;
            damage.objects.insert(pack.object);
            faults.push(format!("{error:#}"));
        }
        parts.insert(part);
    }
    let (generation, bytes) = (archived.generation, archived.bytes);
    let mut done = Archived { generation, bytes, ..Archived::default() };
    if !faults.is_empty() || entry.is_ok_and(|entry| !entry.packs.iter().all(|part| parts.contains(part))) {
        let source = Source { store, id, backups: &copies(backups, id).await };
        (done, _) = write(&source, archive, &damage).await.with_context(|| match faults.first() {
            Some(fault) => format!("it is damaged in the archive ({fault}), and can't be mended"),
            None => "write its entry anew".into(),
        })?;
    }
    Ok(Archived { moved_bytes: bytes, mended: faults.len() as u64, ..done })
}

async fn read_log(objects: &Objects, entry: &Entry) -> Result<()> {
    let mut log = objects.log(entry);
    while log.next().await?.is_some() {}
    Ok(())
}

/// The backups that can be read and have the recording.
async fn copies(backups: &[Archive], id: RecordingId) -> Vec<(Objects, Entry)> {
    let mut copies = vec![];
    for backup in backups {
        if let Ok(Some(name)) = entries::last(backup, id).await
            && let Ok(entry) = entries::one(&backup.bucket, &name.to_string()).await
        {
            copies.push((Objects::new(backup.bucket.clone()), entry));
        }
    }
    copies
}
