//! Fetches blocks and logs from the first source that has them: the node's disk cache, the archive, the replicas.
//!
//! The first two sources only save traffic. If they fail, the replicas answer or report the error.

use super::DiskCache;
use super::archive_reader::{ArchiveReader, Evicted};
use crate::host::metrics::METRICS;
use anyhow::Result;
use bytes::Bytes;
use heddle_archive::Catalog;
use heddle_link::boxed;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Chunk, Hash, RecordingId, v1};
use heddle_store::StoreClient;
use std::ops::Range;
use std::sync::Arc;

/// The sources of one process, and the recording that is being read. Clones share the sources.
#[derive(Clone)]
pub(super) struct Fetcher {
    store: StoreClient,
    disk: Option<DiskCache>,
    archive: Option<Arc<ArchiveReader>>,
    subject: Option<Subject>,
}

/// The facts about a recording that decide where its data is.
#[derive(Clone)]
pub(super) struct Subject {
    id: RecordingId,
    /// The end of the log, unless the log is still growing.
    end: Option<LogEnd>,
    evicted: Option<Evicted>,
}

#[derive(Clone, Copy)]
struct LogEnd {
    events: u64,
    /// The id of the last chunk, which identifies the whole log.
    last_chunk: Hash,
}

impl Subject {
    pub(super) fn new(id: RecordingId, row: &v1::RecordingRow) -> Subject {
        let last_chunk = Hash::from_slice(&row.last_chunk).ok();
        let last_chunk = last_chunk.filter(|_| row.state != RecordingState::Recording);
        let archived = row.archived.as_ref().filter(|archived| archived.shelved);
        Subject {
            id,
            end: last_chunk.map(|last_chunk| LogEnd { events: row.committed_events, last_chunk }),
            evicted: archived.map(|row| Evicted::new(id, row)),
        }
    }
}

impl LogEnd {
    /// Returns the key in the disk cache of the chunk that has `event`.
    fn key(&self, event: u64) -> Hash {
        Hash::of(&[b"chunk", &self.last_chunk.0[..], &event.to_le_bytes()].concat())
    }
}

impl Fetcher {
    pub(super) fn new(store: StoreClient) -> Fetcher {
        Fetcher { store, disk: None, archive: None, subject: None }
    }

    pub(super) fn for_node(self, catalog: Catalog, disk: Option<DiskCache>) -> Fetcher {
        Fetcher { archive: Some(Arc::new(ArchiveReader::new(catalog, disk.clone()))), disk, ..self }
    }

    pub(super) fn reading(&self, id: RecordingId) -> Fetcher {
        let subject = self.subject.clone().filter(|subject| subject.id == id);
        Fetcher { store: self.store.reading(id), subject, ..self.clone() }
    }

    pub(super) fn with_subject(&self, subject: Subject) -> Fetcher {
        Fetcher { store: self.store.reading(subject.id), subject: Some(subject), ..self.clone() }
    }

    pub(super) fn replicas_only(&self) -> Fetcher {
        Fetcher { disk: None, archive: None, ..self.clone() }
    }

    pub(super) fn store(&self) -> &StoreClient {
        &self.store
    }

    /// Returns the blocks with the given hashes, in the same order.
    #[boxed]
    pub(super) async fn blocks(&self, wanted: &[Hash]) -> Result<Vec<Bytes>> {
        if wanted.is_empty() {
            return Ok(vec![]);
        }
        let Some(disk) = &self.disk else { return self.remote_blocks(wanted).await };
        let cached = disk.get(wanted.to_vec()).await;
        METRICS.record_read("cache", cached.iter().flatten());
        let missing = missing(wanted, &cached);
        let fetched = self.remote_blocks(&missing).await?;
        disk.put(missing.into_iter().zip(fetched.iter().cloned()).collect()).await;
        Ok(merge(cached, fetched))
    }

    async fn remote_blocks(&self, wanted: &[Hash]) -> Result<Vec<Bytes>> {
        let archived = match self.archive().filter(|_| !wanted.is_empty()) {
            Some((archive, evicted)) => archive.blocks(evicted, wanted).await,
            None => None,
        };
        let archived = archived.unwrap_or_else(|| vec![None; wanted.len()]);
        METRICS.record_read("archive", archived.iter().flatten());
        let fetched = self.store.get_blocks(&missing(wanted, &archived)).await?;
        METRICS.record_read("replicas", &fetched);
        Ok(merge(archived, fetched))
    }

    /// Like [`StoreClient::read`].
    #[boxed]
    pub(super) async fn log(&self, id: RecordingId, from: u64, to: u64) -> Result<Vec<Chunk>> {
        let end = self.subject.as_ref().filter(|subject| subject.id == id).and_then(|subject| subject.end);
        let Some(end) = end.filter(|end| from < end.events && to <= end.events) else {
            return self.log_from_replicas(id, from, to).await;
        };
        let events = from..if to == 0 { end.events } else { to };
        if let Some(chunks) = self.cached_log(end, events.clone()).await {
            METRICS.record_read("cache", chunks.iter().map(|chunk| &chunk.bytes));
            return Ok(chunks);
        }
        let archived = match self.archive() {
            Some((archive, evicted)) => archive.log(evicted, end.last_chunk, events).await,
            None => None,
        };
        METRICS.record_read("archive", archived.iter().flatten().map(|chunk| &chunk.bytes));
        let chunks = match archived {
            Some(chunks) => chunks,
            None => self.log_from_replicas(id, from, to).await?,
        };
        if let Some(disk) = &self.disk {
            let entry = |chunk: &Chunk| (end.key(chunk.header.first_event.max(from)), chunk.bytes.clone());
            disk.put(chunks.iter().map(entry).collect()).await;
        }
        Ok(chunks)
    }

    async fn log_from_replicas(&self, id: RecordingId, from: u64, to: u64) -> Result<Vec<Chunk>> {
        let chunks = self.store.read(id, from, to).await?;
        METRICS.record_read("replicas", chunks.iter().map(|chunk| &chunk.bytes));
        Ok(chunks)
    }

    /// Returns the chunks for `events` if the disk cache has all of them.
    async fn cached_log(&self, end: LogEnd, events: Range<u64>) -> Option<Vec<Chunk>> {
        let disk = self.disk.as_ref()?;
        let mut chunks: Vec<Chunk> = vec![];
        let mut next = events.start;
        while next < events.end {
            let chunk = Chunk::parse(disk.get(vec![end.key(next)]).await.pop()??).ok()?;
            // If the log was rewritten after its row was read, the cache can have chunks of both chains.
            if let Some(before) = chunks.last() {
                chunk.check_follows(Some(&before.header), Hash::ZERO).ok()?;
            }
            next = Some(chunk.header.end_event()).filter(|end| *end > next)?;
            chunks.push(chunk);
        }
        Some(chunks)
    }

    /// Returns the reader of the archive, if this is a node and the recording is evicted.
    fn archive(&self) -> Option<(&ArchiveReader, &Evicted)> {
        self.archive.as_deref().zip(self.subject.as_ref()?.evicted.as_ref())
    }
}

/// Returns the hashes in `wanted` that have no block in `found`.
pub(super) fn missing(wanted: &[Hash], found: &[Option<Bytes>]) -> Vec<Hash> {
    wanted.iter().zip(found).filter(|(_, block)| block.is_none()).map(|(hash, _)| *hash).collect()
}

/// Fills the gaps in `found` with the blocks that were fetched for [`missing`].
pub(super) fn merge(found: Vec<Option<Bytes>>, fetched: Vec<Bytes>) -> Vec<Bytes> {
    let mut fetched = fetched.into_iter();
    let fill = |block: Option<Bytes>| block.or_else(|| fetched.next()).expect("each gap has a fetched block");
    found.into_iter().map(fill).collect()
}
