//! Reading parts of the archive's objects, whether these are plain or dense.
//!
//! A replay asks for blocks of some KiB, most of them near each other: so what is read is a region of an object, and
//! the regions and packs that were used last stay in memory.

use crate::bucket::{Bucket, READS};
use crate::cache::Cache;
use crate::dense::{Contents, FRONT, Head, Piece};
use crate::format::{DATA, DENSE, Entry, LogPart, PackPart, object_number, object_path};
use crate::request::is_missing;
use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::{Chunk, ChunkHeader, Hash};
use std::pin::Pin;
use std::sync::Arc;

/// Bytes of a region: some packs.
const REGION: u64 = 4 << 20;

/// The objects of an archive.
#[derive(Debug)]
pub struct Objects {
    bucket: Bucket,
    plain: Cache<Bytes>,
    dense: Cache<Bytes>,
    heads: Cache<Arc<Opened>>,
    contents: Cache<Arc<Contents>>,
    packs: Cache<Bytes>,
}

/// A dense object's head, and where it ends.
#[derive(Debug)]
pub(crate) struct Opened {
    pub head: Head,
    end: u64,
}

/// Reads a log part by part.
pub struct Log<'a> {
    objects: &'a Objects,
    entry: &'a Entry,
    parts: std::slice::Iter<'a, LogPart>,
    last: Option<ChunkHeader>,
}

impl Objects {
    /// Nothing is in memory yet.
    pub fn new(bucket: Bucket) -> Objects {
        Objects {
            bucket,
            // 192 and 64 MiB of regions, some 128 MiB of contents, as much of packs.
            plain: Cache::new(48),
            dense: Cache::new(16),
            heads: Cache::new(1024),
            contents: Cache::new(64),
            packs: Cache::new(128),
        }
    }

    /// So many bytes of an object, from one on. Whoever asks knows their checksum.
    pub async fn read(&self, object: u64, from: u64, bytes: u64) -> Result<Bytes> {
        if !self.heads.has((object, 0)) {
            match self.stored(DATA, object, from, bytes).await {
                Err(error) if is_missing(&error) => {}
                read => return read,
            }
        }
        let opened = self.head(object).await?;
        let piece = opened.head.at(from)?;
        let (begin, end) = (from - u64::from(piece.from), from + bytes - u64::from(piece.from));
        ensure!(end <= u64::from(piece.bytes), "the pack ends before");
        // All directories of a recording are read to find one block.
        let whole = match end <= u64::from(piece.directory.1) {
            true => self.behind(&opened, object, piece.directory).await?,
            false => self.packs.get((object, piece.from.into()), self.join(&opened, object, piece)).await?,
        };
        Ok(whole.slice(begin as usize..end as usize))
    }

    /// A pack, compared with its name.
    pub async fn pack(&self, part: &PackPart) -> Result<Bytes> {
        let check =
            |pack: Bytes| (Hash::of(&pack) == part.pack).then_some(pack).context("it has other bytes");
        let pack = self.checked(&part.object, part.from, part.bytes, check).await;
        pack.with_context(|| format!("pack {} in object {}", part.pack.short(), part.object))
    }

    /// The log of an entry.
    pub fn log<'a>(&'a self, entry: &'a Entry) -> Log<'a> {
        Log { objects: self, entry, parts: entry.log.iter(), last: None }
    }

    /// Reads an object anew the next time: something of it was wrong. Heads, contents and packs were checked.
    pub fn forget(&self, object: u64) {
        self.plain.forget(object);
        self.dense.forget(object);
    }

    async fn checked<T>(
        &self,
        name: &str,
        from: u32,
        bytes: u32,
        check: impl Fn(Bytes) -> Result<T>,
    ) -> Result<T> {
        let object = object_number(name).context("it has no number")?;
        self.again(object, || async { Ok(check(self.read(object, from.into(), bytes.into()).await?)) }).await
    }

    /// Reads again what has come, and is wrong: it may have changed on its way.
    async fn again<T, R>(&self, object: u64, read: impl Fn() -> R) -> Result<T>
    where
        R: Future<Output = Result<Result<T>>>,
    {
        for _ in 1..READS {
            match read().await? {
                Err(_) => self.forget(object),
                right => return right,
            }
        }
        read().await?
    }

    pub(crate) async fn head(&self, object: u64) -> Result<Arc<Opened>> {
        let open = || async {
            let bytes = match Head::bytes(&self.stored(DENSE, object, 0, FRONT as u64).await?) {
                Ok(bytes) => bytes as u64,
                Err(error) => return Ok(Err(error)),
            };
            let head =
                self.stored(DENSE, object, FRONT as u64, bytes).await.and_then(|head| Head::decode(&head));
            Ok(head.map(|head| Arc::new(Opened { head, end: FRONT as u64 + bytes })))
        };
        self.heads.get((object, 0), self.again(object, open)).await
    }

    /// The blocks of a dense object's pack, whose depth is below the given one.
    pub(crate) fn contents(
        &self,
        object: u64,
        from: u32,
        above: u8,
    ) -> Pin<Box<dyn Future<Output = Result<Arc<Contents>>> + Send + '_>> {
        Box::pin(async move {
            let opened = self.head(object).await?;
            let piece = opened.head.at(from.into())?;
            ensure!(piece.depth < above, "packs are each other's bases");
            let decode = || async {
                let mut bases = vec![];
                for (name, from) in &piece.bases {
                    let base = object_number(name).context("a base has no number")?;
                    let contents = self.contents(base, *from, piece.depth).await;
                    bases.push(contents.with_context(|| format!("its base in object {name}"))?);
                }
                let body = self.behind(&opened, object, piece.body).await?;
                let decode =
                    move || Contents::decode(&body, &Vec::from_iter(bases.iter().map(|base| &**base)));
                Ok(tokio::task::spawn_blocking(decode).await?.map(Arc::new))
            };
            self.contents.get((object, piece.from.into()), self.again(object, decode)).await
        })
    }

    async fn join(&self, opened: &Opened, object: u64, piece: &Piece) -> Result<Bytes> {
        let join = || async {
            let contents = self.contents(object, piece.from, u8::MAX).await?;
            let directory = self.behind(opened, object, piece.directory).await?;
            let pack = tokio::task::spawn_blocking(move || contents.pack(&directory)).await?;
            let is_it = pack.len() == piece.bytes as usize && Hash::of(&pack) == piece.pack;
            Ok(is_it.then(|| pack.into()).context("it has other bytes"))
        };
        self.again(object, join).await
    }

    async fn behind(&self, opened: &Opened, object: u64, (from, bytes): (u32, u32)) -> Result<Bytes> {
        self.stored(DENSE, object, opened.end + u64::from(from), bytes.into()).await
    }

    /// Bytes as the service has them.
    async fn stored(&self, folder: &str, object: u64, from: u64, bytes: u64) -> Result<Bytes> {
        let regions = if folder == DATA { &self.plain } else { &self.dense };
        let (mut found, mut at, to) = (BytesMut::new(), from, from + bytes);
        while at < to {
            let first = at - at % REGION;
            let fetch = async { self.bucket.get_range(&object_path(folder, object), first, REGION).await };
            let region = regions.get((object, first), fetch).await?;
            let begin = (at - first) as usize;
            let rest = region.get(begin..).unwrap_or_default();
            ensure!(!rest.is_empty(), "the object ends before");
            let wanted = rest.len().min((to - at) as usize);
            if wanted as u64 == bytes {
                return Ok(region.slice(begin..begin + wanted));
            }
            found.extend_from_slice(&rest[..wanted]);
            at += wanted as u64;
        }
        Ok(found.freeze())
    }
}

impl Log<'_> {
    /// The next chunks, each checked against its hash and the one before; none behind the log's end.
    pub async fn next(&mut self) -> Result<Option<Vec<Chunk>>> {
        let Some(part) = self.parts.next() else {
            let events = self.last.as_ref().map_or(0, ChunkHeader::end_event);
            ensure!(events == self.entry.events, "its log has {events} of {} events", self.entry.events);
            return Ok(None);
        };
        let chunks =
            self.objects.checked(&part.object, part.from, part.bytes, |bytes| self.split(part, bytes)).await;
        let chunks = chunks.with_context(|| format!("its log in object {}", part.object))?;
        self.last = chunks.last().map(|last| last.header.clone());
        Ok(Some(chunks))
    }

    fn split(&self, part: &LogPart, mut rest: Bytes) -> Result<Vec<Chunk>> {
        let mut chunks: Vec<Chunk> = vec![];
        for _ in 0..part.chunks {
            let length = HEADER_BYTES + ChunkHeader::decode(&rest)?.payload_bytes as usize;
            ensure!(length <= rest.len(), "it ends in a chunk");
            let chunk = Chunk::parse(rest.split_to(length))?;
            let before = chunks.last().map(|last| &last.header).or(self.last.as_ref());
            chunk.check_follows(before, self.entry.anchor)?;
            chunks.push(chunk);
        }
        let ends_well = chunks.last().is_some_and(|last| last.id() == self.entry.last_chunk);
        ensure!(self.parts.len() > 0 || ends_well, "its last chunk is another");
        Ok(chunks)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn parts_are_what_was_written_wherever_they_begin() {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file:{}", dir.path().display());
        let bytes: Vec<u8> = (0..REGION as usize * 2 + 1000).map(|at| (at * 7 / 5) as u8).collect();
        let bucket = Bucket::open(&url).unwrap();
        let name = object_path(DATA, 5);
        assert!(bucket.create(&name, bytes.clone().into()).await.unwrap());
        assert!(!bucket.create(&name, bytes.clone().into()).await.unwrap(), "the same again is fine");
        assert!(bucket.create(&name, b"other"[..].into()).await.is_err());
        let objects = Objects::new(bucket);
        let end = bytes.len() as u64;
        for (from, length) in
            [(0, 1), (5, 100), (REGION - 3, 7), (REGION - 1, REGION + 2), (end - 9, 9), (0, end), (3, 0)]
        {
            let read = objects.read(5, from, length).await.unwrap();
            assert!(read == bytes[from as usize..(from + length) as usize], "{length} from {from}");
        }
        assert!(objects.read(5, end - 1, 2).await.is_err());
        assert!(objects.read(6, 0, 1).await.is_err());
    }
}
