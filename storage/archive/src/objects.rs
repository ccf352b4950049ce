//! Reading parts of the archive's objects, whether these are plain or dense.
//!
//! A replay asks for blocks of some KiB, most of them near each other: so what is read is a region of an object, and
//! the regions and packs that were used last stay in memory.
//!
//! An object can exist in both forms, for example after an interrupted compaction or an undelete. If one form is
//! missing or corrupt, the reader uses the other.

use crate::bucket::{Bucket, READS};
use crate::cache::Cache;
use crate::compacted::{Contents, FRONT, Head, Piece, Split};
use crate::format::{Entry, LogPart, PackPart, object_number};
use crate::names::Name;
use crate::request::{Failure, failure_of};
use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::{Chunk, ChunkHeader, Hash};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::Arc;

/// Bytes of a region: some packs.
const REGION: u64 = 4 << 20;
/// The number of objects for which the reader remembers which form it last read.
const FORMS: NonZeroUsize = NonZeroUsize::new(4096).expect("it is not zero");

/// The objects of an archive.
#[derive(Debug)]
pub struct Objects {
    bucket: Bucket,
    plain: Cache<Bytes>,
    dense: Cache<Bytes>,
    heads: Cache<Arc<Opened>>,
    contents: Cache<Arc<Contents>>,
    packs: Cache<Bytes>,
    /// The form of each object to try first.
    forms: Mutex<LruCache<u64, Form>>,
    /// Ignores plain objects, to check that a compacted object can be read without them.
    is_dense_only: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Plain,
    Dense,
}

impl Form {
    fn other(self) -> Form {
        if self == Form::Plain { Form::Dense } else { Form::Plain }
    }
}

/// A dense object's head, and where it ends.
#[derive(Debug)]
pub(crate) struct Opened {
    pub head: Head,
    pub end: u64,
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
            forms: Mutex::new(LruCache::new(FORMS)),
            is_dense_only: false,
        }
    }

    /// Creates a reader that sees only compacted objects.
    pub(crate) fn dense_only(bucket: Bucket) -> Objects {
        Objects { is_dense_only: true, ..Objects::new(bucket) }
    }

    /// Reads a range of an object's plain form. The caller must check the bytes, and call [`Objects::forget`] if they
    /// are wrong.
    pub async fn read(&self, object: u64, from: u64, bytes: u64) -> Result<Bytes> {
        if self.is_dense_only {
            return self.read_dense(object, from, bytes).await;
        }
        let first = self.forms().get(&object).copied().unwrap_or(Form::Plain);
        let mut errors = vec![];
        for form in [first, first.other()] {
            let result = match form {
                Form::Plain => self.stored(Form::Plain, object, from, bytes).await,
                Form::Dense => self.read_dense(object, from, bytes).await,
            };
            match result {
                Ok(bytes) => {
                    if form != first {
                        self.forms().put(object, form);
                    }
                    return Ok(bytes);
                }
                // The other form would fail in the same way, after the same timeouts.
                Err(error) if failure_of(&error) == Some(Failure::Other) => return Err(error),
                Err(error) => errors.push(error),
            }
        }
        // A cached head may belong to a compacted object that has been replaced since.
        self.clear(object);
        // The absence of one form is normal. Any other error, such as a missing base, explains more.
        let is_absent =
            |error: &anyhow::Error| failure_of(error) == Some(Failure::Missing) && error.chain().count() <= 2;
        let error = errors.into_iter().min_by_key(is_absent);
        Err(error.expect("both forms have failed"))
    }

    async fn read_dense(&self, object: u64, from: u64, bytes: u64) -> Result<Bytes> {
        let opened = self.head(object).await?;
        let piece = opened.head.at(from)?;
        let (begin, end) = (from - u64::from(piece.from), from + bytes - u64::from(piece.from));
        ensure!(end <= u64::from(piece.bytes), "byte {end} is past the end of pack {}", piece.pack.short());
        // All directories of a recording are read to find one block.
        let whole = match end <= u64::from(piece.directory.1) {
            true => self.behind(&opened, object, piece.directory).await?,
            false => self.packs.get((object, piece.from.into()), self.join(&opened, object, piece)).await?,
        };
        Ok(whole.slice(begin as usize..end as usize))
    }

    /// A pack, compared with its name.
    pub async fn pack(&self, part: &PackPart) -> Result<Bytes> {
        let check = |pack: Bytes| (Hash::of(&pack) == part.pack).then_some(pack).context("its hash is wrong");
        let pack = self.checked(&part.object, part.from, part.bytes, check).await;
        pack.with_context(|| format!("pack {} in object {}", part.pack.short(), part.object))
    }

    /// Reads and checks everything that an entry refers to.
    pub async fn check(&self, entry: &Entry) -> Result<()> {
        for part in entry.packs_in_stored_order() {
            self.pack(part).await?;
        }
        self.check_log(entry).await
    }

    /// Reads a whole log and checks its chunks.
    pub(crate) async fn check_log(&self, entry: &Entry) -> Result<()> {
        let mut log = self.log(entry);
        while log.next().await?.is_some() {}
        Ok(())
    }

    /// The log of an entry.
    pub fn log<'a>(&'a self, entry: &'a Entry) -> Log<'a> {
        Log { objects: self, entry, parts: entry.log.iter(), last: None }
    }

    /// Reports that bytes of an object were wrong. The next read bypasses the cache and tries the other form first.
    pub fn forget(&self, object: u64) {
        self.clear(object);
        let mut forms = self.forms();
        let form = forms.get_or_insert_mut(object, || Form::Plain);
        *form = form.other();
    }

    fn clear(&self, object: u64) {
        self.plain.forget(object);
        self.dense.forget(object);
        self.heads.forget(object);
    }

    fn forms(&self) -> MutexGuard<'_, LruCache<u64, Form>> {
        self.forms.lock()
    }

    async fn checked<T>(
        &self,
        name: &str,
        from: u32,
        bytes: u32,
        check: impl Fn(Bytes) -> Result<T>,
    ) -> Result<T> {
        let object = object_number(name).context("it has no number")?;
        for _ in 1..READS {
            match check(self.read(object, from.into(), bytes.into()).await?) {
                Err(_) => self.forget(object),
                right => return right,
            }
        }
        check(self.read(object, from.into(), bytes.into()).await?)
    }

    /// Reads again what has come, and is wrong: it may have changed on its way.
    async fn again<T, R>(&self, object: u64, read: impl Fn() -> R) -> Result<T>
    where
        R: Future<Output = Result<Result<T>>>,
    {
        for _ in 1..READS {
            match read().await? {
                Err(_) => self.dense.forget(object),
                right => return right,
            }
        }
        read().await?
    }

    pub(crate) async fn head(&self, object: u64) -> Result<Arc<Opened>> {
        let open = || async {
            let bytes = match Head::bytes(&self.stored(Form::Dense, object, 0, FRONT as u64).await?) {
                Ok(bytes) => bytes as u64,
                Err(error) => return Ok(Err(error)),
            };
            let head = Head::decode(&self.stored(Form::Dense, object, FRONT as u64, bytes).await?);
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
                    let contents = self.base(base, *from, piece.depth).await;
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

    /// Returns the blocks of a pack that another one is stored against.
    async fn base(&self, object: u64, from: u32, above: u8) -> Result<Arc<Contents>> {
        let error = match self.contents(object, from, above).await {
            Err(error) if !self.is_dense_only => error,
            result => return result,
        };
        let Ok(plain) = self.bucket.get(&Name::Data(object)).await else { return Err(error) };
        let pack = Split::first(&plain.slice(plain.len().min(from as usize)..));
        pack.map(|pack| Arc::new(pack.contents)).ok_or(error)
    }

    async fn join(&self, opened: &Opened, object: u64, piece: &Piece) -> Result<Bytes> {
        let join = || async {
            let contents = self.contents(object, piece.from, u8::MAX).await?;
            let directory = self.behind(opened, object, piece.directory).await?;
            let pack = tokio::task::spawn_blocking(move || contents.pack(&directory)).await?;
            let is_it = pack.len() == piece.bytes as usize && Hash::of(&pack) == piece.pack;
            Ok(is_it.then(|| pack.into()).context("its hash is wrong"))
        };
        self.again(object, join).await
    }

    async fn behind(&self, opened: &Opened, object: u64, (from, bytes): (u32, u32)) -> Result<Bytes> {
        self.stored(Form::Dense, object, opened.end + u64::from(from), bytes.into()).await
    }

    /// Bytes as the service has them.
    async fn stored(&self, form: Form, object: u64, from: u64, bytes: u64) -> Result<Bytes> {
        let (regions, name) = match form {
            Form::Plain => (&self.plain, Name::Data(object)),
            Form::Dense => (&self.dense, Name::Dense(object)),
        };
        let (mut found, mut at, to) = (BytesMut::new(), from, from + bytes);
        while at < to {
            let first = at - at % REGION;
            let fetch = async { self.bucket.get_range(&name, first, REGION).await };
            let region = regions.get((object, first), fetch).await?;
            let begin = (at - first) as usize;
            let rest = region.get(begin..).unwrap_or_default();
            ensure!(!rest.is_empty(), "{name} is truncated: it ends before byte {to}");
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
mod tests {
    use super::*;

    #[tokio::test]
    async fn parts_are_what_was_written_wherever_they_begin() {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file:{}", dir.path().display());
        let bytes: Vec<u8> = (0..REGION as usize * 2 + 1000).map(|at| (at * 7 / 5) as u8).collect();
        let bucket = Bucket::open(&url).unwrap();
        let name = Name::Data(5);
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
