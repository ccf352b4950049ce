//! Copies a recording's packs and log into an archive, from the store or, for a repair, from other copies.

use crate::bucket::Bucket;
use crate::format::{Entry, LogPart, rechained};
use crate::objects::Objects;
use crate::upload::Upload;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;

/// The number of packs that are read per request.
const PACKS_PER_READ: usize = 8;
/// The approximate uncompressed size of the log that is read per request.
const LOG_BYTES: u64 = 16 << 20;

pub(crate) struct Source<'a> {
    pub store: &'a StoreClient,
    pub id: RecordingId,
    /// Other copies of the recording, which are tried before the store.
    pub copies: &'a [(&'a Objects, Entry)],
}

impl Source<'_> {
    /// Copies packs into new objects, and returns their new locations.
    pub(crate) async fn copy_packs(
        &self,
        to: &Bucket,
        mut packs: Vec<v1::PackPlace>,
    ) -> Result<Vec<v1::PackPlace>> {
        let mut upload = Upload::new(to);
        for batch in packs.chunks_mut(PACKS_PER_READ) {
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
        if self.copies.is_empty() {
            return Ok(self.store.read_packs(self.id, names).await?);
        }
        for name in names {
            match self.pack_from_copies(*name).await {
                Some(pack) => packs.push(pack),
                None => packs.extend(self.store.read_packs(self.id, &[*name]).await?),
            }
        }
        Ok(packs)
    }

    async fn pack_from_copies(&self, name: Hash) -> Option<Bytes> {
        for (objects, entry) in self.copies {
            if let Some(part) = entry.packs.iter().find(|part| part.pack == name)
                && let Ok(pack) = objects.pack(part).await
            {
                return Some(pack);
            }
        }
        None
    }

    /// Copies the log into new objects, and returns its new locations.
    pub(crate) async fn copy_log(&self, to: &Bucket, row: &v1::RecordingRow) -> Result<Vec<LogPart>> {
        for (objects, entry) in self.copies {
            // Read the whole log once before uploading it, so that a source that turns out to be damaged
            // leaves no partial objects behind.
            if entry.events == row.committed_events && copy_log_of(objects, entry, row, None).await.is_ok() {
                return copy_log_of(objects, entry, row, Some(to)).await;
            }
        }
        let bytes_per_event = (row.bytes_raw / row.committed_events.max(1)).max(1);
        let window = (LOG_BYTES / bytes_per_event).max(1);
        let mut upload = Upload::new(to);
        let mut parts = vec![];
        let mut from = 0;
        let end = row.committed_events;
        while from < end {
            let chunks = self.store.read(self.id, from, (from + window).min(end)).await?;
            upload.add_chunks(&chunks, &mut parts).await?;
            from = chunks
                .last()
                .context("the store returned fewer events than the recording has")?
                .header
                .end_event();
        }
        upload.close().await.map(|()| parts)
    }
}

/// Reads the archived log of `entry`, checks that it equals the log of `row`, and uploads it if `to` is
/// given.
///
/// Each chunk header holds the id of the previous chunk. These ids can differ between two copies of one log,
/// because a restore sets the id in the first header to zero. This function therefore rewrites the ids to
/// match the log of `row`.
async fn copy_log_of(
    objects: &Objects,
    entry: &Entry,
    row: &v1::RecordingRow,
    to: Option<&Bucket>,
) -> Result<Vec<LogPart>> {
    let mut log = objects.log(entry);
    let mut upload = to.map(Upload::new);
    let mut parts = vec![];
    let mut previous = Hash::from_slice(&row.rewritten_from)?;
    while let Some(mut chunks) = log.next().await? {
        for chunk in &mut chunks {
            *chunk = rechained(chunk, previous)?;
            previous = chunk.id();
        }
        if let Some(upload) = &mut upload {
            upload.add_chunks(&chunks, &mut parts).await?;
        }
    }
    ensure!(
        previous.0[..] == row.last_chunk[..],
        "the archived copy's event log differs from the log in the store"
    );
    if let Some(upload) = upload {
        upload.close().await?;
    }
    Ok(parts)
}
