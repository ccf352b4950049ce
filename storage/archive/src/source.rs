//! Where a recording's packs and log are copied from: the store, and backups for what the store can't read.

use crate::bucket::Bucket;
use crate::format::{Entry, LogPart};
use crate::objects::Objects;
use crate::upload::Upload;
use anyhow::{Context, Result};
use bytes::Bytes;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;

/// Packs that are asked for at a time.
const PACKS: usize = 8;
/// Payload bytes of chunks, before compression, that are read at a time.
const LOG_BYTES: u64 = 16 << 20;

pub(crate) struct Source<'a> {
    pub store: &'a StoreClient,
    pub id: RecordingId,
    /// The backups that have the recording, each with its entry there.
    pub backups: &'a [(Objects, Entry)],
}

impl Source<'_> {
    /// Copies packs into new objects; where they are now.
    pub(crate) async fn copy_packs(
        &self,
        to: &Bucket,
        mut packs: Vec<v1::PackPlace>,
    ) -> Result<Vec<v1::PackPlace>> {
        let mut upload = Upload::new(to);
        for batch in packs.chunks_mut(PACKS) {
            let names =
                batch.iter().map(|pack| Hash::from_slice(&pack.pack)).collect::<Result<Vec<_>, _>>()?;
            for (pack, bytes) in batch.iter_mut().zip(self.packs(&names).await?) {
                (pack.object, pack.from) = upload.add(&bytes).await?;
            }
        }
        upload.close().await?;
        Ok(packs)
    }

    async fn packs(&self, names: &[Hash]) -> Result<Vec<Bytes>> {
        let mut packs = vec![];
        if self.backups.is_empty() {
            return Ok(self.store.read_packs(self.id, names).await?);
        }
        for name in names {
            match self.pack_of_backups(*name).await {
                Some(pack) => packs.push(pack),
                None => packs.extend(self.store.read_packs(self.id, &[*name]).await?),
            }
        }
        Ok(packs)
    }

    async fn pack_of_backups(&self, name: Hash) -> Option<Bytes> {
        for (objects, entry) in self.backups {
            if let Some(part) = entry.packs.iter().find(|part| part.pack == name)
                && let Ok(pack) = objects.pack(part).await
            {
                return Some(pack);
            }
        }
        None
    }

    /// Copies the log into new objects; where it is now.
    pub(crate) async fn copy_log(&self, to: &Bucket, row: &v1::RecordingRow) -> Result<Vec<LogPart>> {
        for (objects, entry) in self.backups {
            if entry.has_log_of(row)
                && let Ok(parts) = copy_log_of(objects, entry, to).await
            {
                return Ok(parts);
            }
        }
        let each = (row.bytes_raw / row.committed_events.max(1)).max(1);
        let window = (LOG_BYTES / each).max(1);
        let (mut upload, mut parts) = (Upload::new(to), vec![]);
        let (mut from, end) = (0, row.committed_events);
        while from < end {
            let chunks = self.store.read(self.id, from, (from + window).min(end)).await?;
            upload.add_chunks(&chunks, &mut parts).await?;
            from = chunks.last().context("the log ends early")?.header.end_event();
        }
        upload.close().await.map(|()| parts)
    }
}

async fn copy_log_of(objects: &Objects, entry: &Entry, to: &Bucket) -> Result<Vec<LogPart>> {
    let (mut log, mut upload, mut parts) = (objects.log(entry), Upload::new(to), vec![]);
    while let Some(chunks) = log.next().await? {
        upload.add_chunks(&chunks, &mut parts).await?;
    }
    upload.close().await.map(|()| parts)
}
