//! Reads ranges of the archive's objects, whether the objects are plain or compacted.
//!
//! A replica is asked for blocks of a few KiB, mostly close together. Its reader therefore fetches a whole region
//! of an object at a time, and caches recently used regions and packs. [`PartialReader`] fetches exact ranges.
//!
//! An object can exist in both forms, for example after an interrupted compaction or an undelete. If one form is
//! missing or corrupt, the reader uses the other.

mod partial;

pub use partial::{Directory, PartialReader};

use crate::bucket::{Bucket, READS};
use crate::cache::Cache;
use crate::compacted::{ByteRange, Contents, FRONT, Head, PackInfo, SplitPack};
use crate::format::{Entry, LogPart, PackPart, object_number};
use crate::names::Name;
use crate::request::{Failure, failure_of};
use anyhow::{Context, Result, ensure};
use bytes::{Bytes, BytesMut};
use heddle_link::boxed;
use heddle_proto::chunk::HEADER_BYTES;
use heddle_proto::{Chunk, ChunkHeader, Hash};
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::Arc;

/// The size of a region, the unit that is fetched and cached. A region holds several packs.
const REGION: u64 = 4 << 20;
/// The number of objects for which the reader remembers whether it last read the plain or the compacted form.
const FORMS: NonZeroUsize = NonZeroUsize::new(4096).expect("the capacity is not zero");

/// A caching reader for the objects of an archive.
#[derive(Debug)]
pub struct Objects {
    bucket: Bucket,
    plain: Cache<Bytes>,
    compacted: Cache<Bytes>,
    heads: Cache<Arc<LoadedHead>>,
    contents: Cache<Arc<Contents>>,
    packs: Cache<Bytes>,
    /// The form of each object to try first.
    forms: Mutex<LruCache<u64, Form>>,
    /// Whether the reader ignores plain objects. Compaction uses this to check that the compacted form is
    /// readable on its own.
    is_compacted_only: bool,
    /// Whether the reader fetches only the requested bytes, and not their regions.
    is_exact: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Form {
    Plain,
    Compacted,
}

impl Form {
    fn other(self) -> Form {
        if self == Form::Plain { Form::Compacted } else { Form::Plain }
    }
}

/// The head of a compacted object, and the offset at which the head ends.
#[derive(Debug)]
pub(crate) struct LoadedHead {
    pub head: Head,
    pub end: u64,
}

/// A reader for an archived log, which returns the chunks of one object at a time.
pub struct Log<'a> {
    objects: &'a Objects,
    entry: &'a Entry,
    parts: std::slice::Iter<'a, LogPart>,
    last: Option<ChunkHeader>,
}

impl Objects {
    /// Creates a reader with empty caches.
    pub fn new(bucket: Bucket) -> Objects {
        Objects {
            bucket,
            // The caches hold up to 192 MiB of plain regions, 64 MiB of compacted regions, and about 128 MiB
            // each of contents and packs.
            plain: Cache::new(48),
            compacted: Cache::new(16),
            heads: Cache::new(1024),
            contents: Cache::new(64),
            packs: Cache::new(128),
            forms: Mutex::new(LruCache::new(FORMS)),
            is_compacted_only: false,
            is_exact: false,
        }
    }

    /// Creates a reader that sees only compacted objects.
    pub(crate) fn compacted_only(bucket: Bucket) -> Objects {
        Objects { is_compacted_only: true, ..Objects::new(bucket) }
    }

    /// Reads a range of an object's plain form. The caller must check the bytes, and call [`Objects::forget`] if they
    /// are wrong.
    #[boxed]
    pub async fn read(&self, object: u64, from: u64, bytes: u64) -> Result<Bytes> {
        if self.is_compacted_only {
            return self.read_compacted(object, from, bytes).await;
        }
        let read = |form| async move {
            match form {
                Form::Plain => self.stored(Form::Plain, object, from, bytes).await,
                Form::Compacted => self.read_compacted(object, from, bytes).await,
            }
        };
        self.in_either_form(object, read).await
    }

    /// Calls `read` with the form in which the object was last found, and then with the other form if that fails.
    async fn in_either_form<R>(&self, object: u64, read: impl Fn(Form) -> R) -> Result<Bytes>
    where
        R: Future<Output = Result<Bytes>>,
    {
        let first = self.forms().get(&object).copied().unwrap_or(Form::Plain);
        let mut errors = vec![];
        for form in [first, first.other()] {
            match read(form).await {
                Ok(bytes) => {
                    if form != first {
                        self.forms().put(object, form);
                    }
                    return Ok(bytes);
                }
                // The request failed for a reason such as a timeout. Do not try the object's other form
                // (plain or compacted), because that request would fail in the same way.
                Err(error) if failure_of(&error) == Some(Failure::Other) => return Err(error),
                Err(error) => errors.push(error),
            }
        }
        // A cached head may belong to a compacted object that has been replaced since.
        self.clear(object);
        // Both forms have failed. An object normally exists in only one form, so "not found" says little.
        // Report the other error if there is one, such as a missing compression base.
        let is_absent =
            |error: &anyhow::Error| failure_of(error) == Some(Failure::Missing) && error.chain().count() <= 2;
        let error = errors.into_iter().min_by_key(is_absent);
        Err(error.expect("each failed read has added an error"))
    }

    #[boxed]
    async fn read_compacted(&self, object: u64, from: u64, bytes: u64) -> Result<Bytes> {
        let opened = self.head(object).await?;
        let piece = opened.head.at(from)?;
        let start = from - u64::from(piece.from);
        let end = from + bytes - u64::from(piece.from);
        ensure!(end <= u64::from(piece.bytes), "byte {end} is past the end of pack {}", piece.pack.short());
        // If only the pack's directory is requested, do not rebuild the whole pack. Finding one block reads
        // the directories of all of a recording's packs.
        let whole = match end <= u64::from(piece.directory.bytes) {
            true => self.read_after_head(&opened, object, piece.directory).await?,
            false => {
                self.packs.get((object, piece.from.into()), self.rebuild_pack(&opened, object, piece)).await?
            }
        };
        Ok(whole.slice(start as usize..end as usize))
    }

    /// Reads a pack and verifies its hash.
    pub async fn pack(&self, part: &PackPart) -> Result<Bytes> {
        let check = |pack: Bytes| {
            (Hash::of(&pack) == part.pack).then_some(pack).context("the data does not match its hash")
        };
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

    /// Returns a reader for the log of an entry.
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
        self.compacted.forget(object);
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
        let object = object_number(name).context("invalid object name")?;
        for _ in 1..READS {
            match check(self.read(object, from.into(), bytes.into()).await?) {
                Err(_) => self.forget(object),
                valid => return valid,
            }
        }
        check(self.read(object, from.into(), bytes.into()).await?)
    }

    /// Calls `read` again if it returns invalid data, because the data may have been corrupted in transit.
    /// `read` reports invalid data as `Ok(Err(_))`.
    async fn retry_if_corrupt<T, R>(&self, object: u64, read: impl Fn() -> R) -> Result<T>
    where
        R: Future<Output = Result<Result<T>>>,
    {
        for _ in 1..READS {
            match read().await? {
                Err(_) => self.compacted.forget(object),
                valid => return valid,
            }
        }
        read().await?
    }

    pub(crate) async fn head(&self, object: u64) -> Result<Arc<LoadedHead>> {
        let open = || async {
            let bytes = match Head::bytes(&self.stored(Form::Compacted, object, 0, FRONT as u64).await?) {
                Ok(bytes) => bytes as u64,
                Err(error) => return Ok(Err(error)),
            };
            let head = Head::decode(&self.stored(Form::Compacted, object, FRONT as u64, bytes).await?);
            Ok(head.map(|head| Arc::new(LoadedHead { head, end: FRONT as u64 + bytes })))
        };
        self.heads.get((object, 0), self.retry_if_corrupt(object, open)).await
    }

    /// Returns the blocks of the pack at offset `from` in `object`. Fails unless the pack's depth (the length
    /// of its chain of compression bases) is less than `above`. This prevents endless recursion if the bases
    /// form a cycle.
    pub(crate) fn contents(
        &self,
        object: u64,
        from: u32,
        above: u8,
    ) -> Pin<Box<dyn Future<Output = Result<Arc<Contents>>> + Send + '_>> {
        Box::pin(async move {
            let opened = self.head(object).await?;
            let piece = opened.head.at(from.into())?;
            ensure!(piece.depth < above, "the pack's chain of bases is cyclic or too deep");
            let decode = || async {
                let mut bases = vec![];
                for (name, from) in &piece.bases {
                    let base = object_number(name).context("a base has an invalid object name")?;
                    let contents = self.base(base, *from, piece.depth).await;
                    bases.push(contents.with_context(|| format!("cannot read the base in object {name}"))?);
                }
                let body = self.read_after_head(&opened, object, piece.body).await?;
                let decode =
                    move || Contents::decode(&body, &Vec::from_iter(bases.iter().map(|base| &**base)));
                Ok(tokio::task::spawn_blocking(decode).await?.map(Arc::new))
            };
            self.contents.get((object, piece.from.into()), self.retry_if_corrupt(object, decode)).await
        })
    }

    /// Returns the blocks of a base pack. Falls back to the plain form of its object.
    async fn base(&self, object: u64, from: u32, above: u8) -> Result<Arc<Contents>> {
        let error = match self.contents(object, from, above).await {
            Err(error) if !self.is_compacted_only => error,
            result => return result,
        };
        let Ok(plain) = self.bucket.get(&Name::Data(object)).await else { return Err(error) };
        let pack = SplitPack::first(&plain.slice(plain.len().min(from as usize)..));
        pack.map(|pack| Arc::new(pack.contents)).ok_or(error)
    }

    async fn rebuild_pack(&self, opened: &LoadedHead, object: u64, piece: &PackInfo) -> Result<Bytes> {
        let rebuild_pack = || async {
            let contents = self.contents(object, piece.from, u8::MAX).await?;
            let directory = self.read_after_head(opened, object, piece.directory).await?;
            let pack = tokio::task::spawn_blocking(move || contents.pack(&directory)).await?;
            let is_intact = pack.len() == piece.bytes as usize && Hash::of(&pack) == piece.pack;
            Ok(is_intact.then(|| pack.into()).context("the rebuilt pack does not match its hash"))
        };
        self.retry_if_corrupt(object, rebuild_pack).await
    }

    async fn read_after_head(
        &self,
        opened: &LoadedHead,
        object: u64,
        ByteRange { from, bytes }: ByteRange,
    ) -> Result<Bytes> {
        self.stored(Form::Compacted, object, opened.end + u64::from(from), bytes.into()).await
    }

    /// Reads a range of an object exactly as it is stored, through the region cache.
    #[boxed]
    async fn stored(&self, form: Form, object: u64, from: u64, bytes: u64) -> Result<Bytes> {
        let (regions, name) = match form {
            Form::Plain => (&self.plain, Name::Data(object)),
            Form::Compacted => (&self.compacted, Name::Compacted(object)),
        };
        let to = from + bytes;
        if self.is_exact {
            let found = self.bucket.get_range(&name, from, bytes).await?;
            ensure!(found.len() as u64 == bytes, "{name} is truncated: it ends before byte {to}");
            return Ok(found);
        }
        let mut found = BytesMut::new();
        let mut at = from;
        while at < to {
            let first = at - at % REGION;
            let fetch = async { self.bucket.get_range(&name, first, REGION).await };
            let region = regions.get((object, first), fetch).await?;
            let start = (at - first) as usize;
            let rest = region.get(start..).unwrap_or_default();
            ensure!(!rest.is_empty(), "{name} is truncated: it ends before byte {to}");
            let wanted = rest.len().min((to - at) as usize);
            if wanted as u64 == bytes {
                return Ok(region.slice(start..start + wanted));
            }
            found.extend_from_slice(&rest[..wanted]);
            at += wanted as u64;
        }
        Ok(found.freeze())
    }
}

/// Returns whether an error of [`Objects::read`] means that the data is corrupt, and not that a request failed.
pub fn is_corruption(error: &anyhow::Error) -> bool {
    failure_of(error).is_none()
}

/// Returns whether an error of a read means that a request was refused or got no answer, as in an outage.
pub fn is_inaccessible(error: &anyhow::Error) -> bool {
    matches!(failure_of(error), Some(Failure::Refused | Failure::Other))
}

impl Log<'_> {
    /// Returns the next chunks, or `None` at the end of the log. Verifies each chunk's hash and its link to
    /// the previous chunk.
    pub async fn next(&mut self) -> Result<Option<Vec<Chunk>>> {
        let Some(part) = self.parts.next() else {
            let events = self.last.as_ref().map_or(0, ChunkHeader::end_event);
            ensure!(
                events == self.entry.events,
                "the archived log has {events} of {} events",
                self.entry.events
            );
            return Ok(None);
        };
        let chunks =
            self.objects.checked(&part.object, part.from, part.bytes, |bytes| self.split(part, bytes)).await;
        let chunks = chunks.with_context(|| format!("cannot read the log in object {}", part.object))?;
        self.last = chunks.last().map(|last| last.header.clone());
        Ok(Some(chunks))
    }

    fn split(&self, part: &LogPart, bytes: Bytes) -> Result<Vec<Chunk>> {
        let chunks = chunks_of(part, bytes)?;
        if let Some(first) = chunks.first() {
            first.check_follows(self.last.as_ref(), self.entry.anchor)?;
        }
        let has_last_chunk = chunks.last().is_some_and(|last| last.id() == self.entry.last_chunk);
        ensure!(
            self.parts.len() > 0 || has_last_chunk,
            "the log's last chunk does not have the id that the archive entry lists"
        );
        Ok(chunks)
    }
}

/// Splits a part of a log into its chunks, and verifies their hashes and the links between them.
fn chunks_of(part: &LogPart, mut rest: Bytes) -> Result<Vec<Chunk>> {
    let mut chunks: Vec<Chunk> = vec![];
    for _ in 0..part.chunks {
        let length = HEADER_BYTES + ChunkHeader::decode(&rest)?.payload_bytes as usize;
        ensure!(length <= rest.len(), "the data ends in the middle of a chunk");
        let chunk = Chunk::parse(rest.split_to(length))?;
        if let Some(before) = chunks.last() {
            chunk.check_follows(Some(&before.header), Hash::ZERO)?;
        }
        chunks.push(chunk);
    }
    Ok(chunks)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn reads_ranges_across_region_boundaries() {
        let dir = tempfile::tempdir().unwrap();
        let url = format!("file:{}", dir.path().display());
        let bytes: Vec<u8> = (0..REGION as usize * 2 + 1000).map(|at| (at * 7 / 5) as u8).collect();
        let bucket = Bucket::open(&url).unwrap();
        let name = Name::Data(5);
        assert!(bucket.create(&name, bytes.clone().into()).await.unwrap());
        assert!(
            !bucket.create(&name, bytes.clone().into()).await.unwrap(),
            "creating an identical object must succeed"
        );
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
