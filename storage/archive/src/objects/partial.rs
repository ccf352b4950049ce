//! Reads only those parts of an archived recording that a replay needs.

use super::{Form, Objects, chunks_of};
use crate::bucket::{Bucket, READS};
use crate::cache::Cache;
use crate::format::{Entry, LogPart, PackPart, object_number};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_link::boxed;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::pack::{self, Place};
use heddle_proto::{Chunk, ChunkHeader, Hash};
use std::ops::Range;
use std::sync::Arc;

/// The size of the first read of a pack's directory. It is enough for any pack of a disk image.
const DIRECTORY_GUESS_BYTES: u32 = 4096;

/// A reader that fetches single packs, their directories and parts of logs.
#[derive(Debug)]
pub struct PartialReader {
    objects: Objects,
    packs: Cache<Bytes>,
    log_parts: Cache<Arc<[Chunk]>>,
}

/// The directory of a pack, with the pack's header.
#[derive(Clone, Debug)]
pub struct Directory(Bytes);

impl Directory {
    /// Takes the directory from the start of a pack. Returns `None` if it is truncated or corrupt.
    pub fn parse(start: Bytes) -> Option<Directory> {
        pack::directory_in(&start)?;
        Some(Directory(start.slice(..pack::directory_end(&start)?)))
    }

    /// Returns the pack's blocks.
    pub fn blocks(&self) -> Vec<(Hash, Place)> {
        pack::directory_in(&self.0).expect("`parse` has checked the directory")
    }

    /// Returns the bytes that [`Directory::parse`] accepts.
    pub fn bytes(&self) -> Bytes {
        self.0.clone()
    }
}

impl PartialReader {
    /// Creates a reader with empty caches.
    pub fn new(bucket: Bucket) -> PartialReader {
        PartialReader {
            objects: Objects { is_exact: true, packs: Cache::new(1), ..Objects::new(bucket) },
            // These caches hold about 128 MiB and 64 MiB.
            packs: Cache::new(128),
            log_parts: Cache::new(4),
        }
    }

    /// Reads a pack and verifies its hash.
    #[boxed]
    pub async fn pack(&self, part: &PackPart) -> Result<Bytes> {
        self.packs.get((number(&part.object)?, part.from.into()), self.objects.pack(part)).await
    }

    /// Reads the directory of a pack, and none of its blocks.
    #[boxed]
    pub async fn directory(&self, part: &PackPart) -> Result<Directory> {
        let objects = &self.objects;
        let object = number(&part.object)?;
        let from = u64::from(part.from);
        let read = |form| async move {
            if form == Form::Compacted {
                let opened = objects.head(object).await?;
                return objects.read_after_head(&opened, object, opened.head.at(from)?.directory).await;
            }
            let start =
                objects.stored(form, object, from, part.bytes.min(DIRECTORY_GUESS_BYTES).into()).await?;
            match pack::directory_end(&start) {
                Some(end) if end > start.len() && end <= part.bytes as usize => {
                    objects.stored(form, object, from, end as u64).await
                }
                _ => Ok(start),
            }
        };
        for _ in 0..READS {
            match Directory::parse(objects.in_either_form(object, read).await?) {
                Some(directory) => return Ok(directory),
                None => objects.forget(object),
            }
        }
        bail!("the directory of pack {} is corrupt", part.pack.short())
    }

    /// Returns the chunks that contain `events`, after verifying their hashes and their links.
    #[boxed]
    pub async fn log(&self, entry: &Entry, events: Range<u64>) -> Result<Vec<Chunk>> {
        let mut chunks = vec![];
        let mut next = events.start;
        let mut part = self.find_log_part(entry, next).await?;
        while next < events.end {
            ensure!(part < entry.log.len(), "the archived log ends before event {next}");
            for chunk in self.log_part(entry, part).await?.iter() {
                if next < events.end && chunk.header.end_event() > next {
                    ensure!(chunk.header.first_event <= next, "the archived log lacks event {next}");
                    next = chunk.header.end_event();
                    chunks.push(chunk.clone());
                }
            }
            part += 1;
        }
        Ok(chunks)
    }

    /// Returns the number of the part that has `event`.
    async fn find_log_part(&self, entry: &Entry, event: u64) -> Result<usize> {
        let mut parts = 0..entry.log.len();
        while parts.len() > 1 {
            let middle = parts.start.midpoint(parts.end);
            match self.first_header(&entry.log[middle]).await?.first_event <= event {
                true => parts.start = middle,
                false => parts.end = middle,
            }
        }
        Ok(parts.start)
    }

    #[boxed]
    async fn log_part(&self, entry: &Entry, at: usize) -> Result<Arc<[Chunk]>> {
        let part = &entry.log[at];
        // A header has no checksum of its own. Its hash is in the next header, or in the entry.
        let last = match entry.log.get(at + 1) {
            Some(next) => self.first_header(next).await?.previous,
            None => entry.last_chunk,
        };
        let check = |bytes| {
            let chunks = chunks_of(part, bytes)?;
            ensure!(chunks.last().is_some_and(|chunk| chunk.id() == last), "the log's hash chain is broken");
            Ok(chunks.into())
        };
        let read = self.objects.checked(&part.object, part.from, part.bytes, check);
        let chunks = self.log_parts.get((number(&part.object)?, part.from.into()), read).await;
        chunks.with_context(|| format!("cannot read the log in object {}", part.object))
    }

    #[boxed]
    async fn first_header(&self, part: &LogPart) -> Result<ChunkHeader> {
        let decode = |bytes: Bytes| Ok(ChunkHeader::decode(&bytes)?);
        self.objects.checked(&part.object, part.from, HEADER_BYTES as u32, decode).await
    }
}

fn number(object: &str) -> Result<u64> {
    object_number(object).context("invalid object name")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::object_name;
    use crate::names::Name;
    use heddle_proto::{Body, Event, RecordingId, Role};

    /// Archives a log of five parts. Each has two chunks of ten events.
    async fn log_in_parts(bucket: &Bucket) -> Entry {
        let id = RecordingId([1; 16]);
        let mut previous = Hash::ZERO;
        let mut log = vec![];
        for object in 0..5 {
            let mut bytes = vec![];
            for first in [object * 20, object * 20 + 10] {
                let event = |icount| Event {
                    icount,
                    role: Role::Vcpu,
                    body: Body::Check { value: icount, output: 0 },
                };
                let chunk =
                    Chunk::encode(id, first, previous, &Vec::from_iter((first..first + 10).map(event)));
                previous = chunk.id();
                bytes.extend_from_slice(&chunk.bytes);
            }
            log.push(LogPart { object: object_name(object), from: 0, bytes: bytes.len() as u32, chunks: 2 });
            bucket.create(&Name::Data(object), bytes.into()).await.unwrap();
        }
        Entry {
            version: 1,
            recording: id,
            revision: Hash::ZERO,
            archived_unix_ms: 0,
            state: "sealed".into(),
            events: 100,
            icount: 99,
            last_chunk: previous,
            anchor: Hash::ZERO,
            manifest: String::new(),
            snapshots: vec![],
            log,
            packs: vec![],
        }
    }

    #[tokio::test]
    async fn reads_ranges_of_a_log_in_several_parts() {
        let (archive, dir) = crate::settings::tests::archive().await;
        let entry = log_in_parts(&archive.bucket).await;
        let starts = async |events| {
            let chunks = PartialReader::new(archive.bucket.clone()).log(&entry, events).await.ok()?;
            Some(Vec::from_iter(chunks.iter().map(|chunk| chunk.header.first_event)))
        };
        assert_eq!(starts(0..10).await.unwrap(), [0]);
        assert_eq!(starts(19..41).await.unwrap(), [10, 20, 30, 40]);
        assert_eq!(starts(60..61).await.unwrap(), [60]);
        assert_eq!(starts(99..100).await.unwrap(), [90]);
        assert_eq!(starts(99..101).await, None);

        // Only the next part shows that the last header of a part is damaged.
        let path = dir.path().join(Name::Data(1).to_string());
        let mut bytes = std::fs::read(&path).unwrap();
        let second = HEADER_BYTES + ChunkHeader::decode(&bytes).unwrap().payload_bytes as usize;
        let header = ChunkHeader { last_icount: 40, ..ChunkHeader::decode(&bytes[second..]).unwrap() };
        bytes[second..][..HEADER_BYTES].copy_from_slice(&header.encode());
        std::fs::remove_file(&path).unwrap();
        std::fs::write(&path, bytes).unwrap();
        assert_eq!(starts(35..36).await, None);
        assert_eq!(starts(40..41).await.unwrap(), [40]);
    }
}
