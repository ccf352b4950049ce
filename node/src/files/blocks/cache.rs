//! The handle through which tasks read blocks and files. It keeps them in memory; [`super::fetch`] finds the others.

use super::fetch::{Fetcher, Subject, merge, missing};
use super::{DiskCache, IMAGE_BYTES_MAX, hashes};
use crate::error::Inconclusive;
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::{OptionFuture, try_join_all};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use heddle_archive::Catalog;
use heddle_link::boxed;
use heddle_proto::manifest::{Image, MachineSpec};
use heddle_proto::{Chunk, Hash, RecordingId, v1};
use heddle_replay_engine::machine::loader::Images;
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;
use tracing::Instrument;

/// The size limit of the blocks in memory and, separately, of the images. A cache that exceeds the limit is cleared.
const CACHE_BYTES_MAX: usize = 512 << 20;
/// The same limit for a cache that only one task uses.
const PRIVATE_BYTES_MAX: usize = 32 << 20;
/// The number of requests that [`BlockCache::read_ahead`] keeps in flight.
const READS_IN_FLIGHT: usize = 4;

/// Reads blocks from the store through a cache that all tasks of a node share.
#[derive(Clone)]
pub struct BlockCache {
    fetcher: Fetcher,
    cache: Arc<Mutex<Cache>>,
    bytes_max: usize,
    /// The first error in reading a disk image on demand, since [`BlockCache::for_row`] created the handle.
    disk_error: Arc<OnceLock<String>>,
    runtime: Handle,
}

#[derive(Default)]
struct Cache {
    blocks: HashMap<Hash, Bytes>,
    images: HashMap<Hash, Bytes>,
    /// The total size of `blocks`. Images are not counted.
    bytes: usize,
}

impl Cache {
    fn insert_blocks(&mut self, blocks: impl Iterator<Item = (Hash, Bytes)>, bytes_max: usize) {
        if self.bytes > bytes_max {
            self.blocks.clear();
            self.bytes = 0;
        }
        for (hash, block) in blocks {
            self.bytes += block.len();
            self.blocks.insert(hash, block);
        }
    }

    /// Caches an image. First evicts all other images if the total size would exceed `bytes_max`.
    fn insert_image(&mut self, hash: Hash, image: Bytes, bytes_max: usize) {
        let kept: usize = self.images.values().map(|image| image.len()).sum();
        if kept.saturating_add(image.len()) > bytes_max {
            self.images.clear();
        }
        self.images.insert(hash, image);
    }
}

impl BlockCache {
    /// Creates an empty cache that reads from `store`.
    pub fn new(store: StoreClient) -> BlockCache {
        BlockCache {
            fetcher: Fetcher::new(store),
            cache: Arc::default(),
            bytes_max: CACHE_BYTES_MAX,
            disk_error: Arc::default(),
            runtime: Handle::current(),
        }
    }

    /// Makes this a node's cache, which keeps data in `disk`, and reads evicted data from the archive itself.
    pub fn for_node(self, catalog: Catalog, disk: Option<DiskCache>) -> BlockCache {
        BlockCache { fetcher: self.fetcher.for_node(catalog, disk), ..self }
    }

    /// Returns a handle to the same cache for reading the blocks of recording `id`. The handle sends that id
    /// with each request, so that the store finds the blocks without searching.
    pub fn reading(&self, id: RecordingId) -> BlockCache {
        BlockCache { fetcher: self.fetcher.reading(id), ..self.clone() }
    }

    /// Like [`BlockCache::reading`], but the handle also knows whether the recording has ended and is evicted.
    pub fn for_row(&self, id: RecordingId, row: &v1::RecordingRow) -> BlockCache {
        let fetcher = self.fetcher.with_subject(Subject::new(id, row));
        BlockCache { fetcher, disk_error: Arc::default(), ..self.clone() }
    }

    /// Returns a handle that uses none of this node's cached data, and reads everything through the replicas.
    pub(crate) fn without_cached_data(&self) -> BlockCache {
        BlockCache {
            fetcher: self.fetcher.replicas_only(),
            cache: Arc::default(),
            bytes_max: PRIVATE_BYTES_MAX,
            ..self.clone()
        }
    }

    /// Returns the client through which the cache reads.
    pub(crate) fn store(&self) -> &StoreClient {
        self.fetcher.store()
    }

    /// Creates a cache that already contains `blocks`.
    pub fn with_blocks(store: StoreClient, blocks: Vec<(Hash, Bytes)>) -> BlockCache {
        let cache = BlockCache::new(store);
        cache.cache.lock().blocks.extend(blocks);
        cache
    }

    /// Returns the blocks with the given hashes, in the same order.
    #[boxed]
    pub async fn get(&self, wanted: &[Hash]) -> Result<Vec<Bytes>> {
        let cached = Vec::from_iter(wanted.iter().map(|hash| self.in_memory(*hash)));
        let missing = missing(wanted, &cached);
        let fetched = self.fetcher.blocks(&missing).await?;
        self.cache.lock().insert_blocks(missing.into_iter().zip(fetched.iter().cloned()), self.bytes_max);
        Ok(merge(cached, fetched))
    }

    /// Returns a block if it is in memory.
    pub(crate) fn in_memory(&self, hash: Hash) -> Option<Bytes> {
        self.cache.lock().blocks.get(&hash).cloned()
    }

    /// Returns blocks that need not stay in memory. This call blocks, so it must not run on an async thread.
    pub(crate) fn read_once(&self, wanted: &[Hash]) -> Result<Vec<Bytes>> {
        self.block_on(self.fetcher.blocks(wanted))
    }

    /// Reads blocks with overlapping requests, and yields them in order, in batches. They do not stay in memory.
    pub(crate) fn read_ahead(&self, hashes: &[Hash], batch: usize) -> BoxStream<'static, Result<Vec<Bytes>>> {
        let fetcher = self.fetcher.clone();
        let reads =
            stream::iter(Vec::from_iter(hashes.chunks(batch).map(<[Hash]>::to_vec))).map(move |part| {
                let fetcher = fetcher.clone();
                // A task keeps reading while the caller is busy. Unread data would block the connection for other requests.
                let reading = tokio::spawn(async move { fetcher.blocks(&part).await }.in_current_span());
                async move { reading.await? }
            });
        reads.buffered(READS_IN_FLIGHT).boxed()
    }

    /// Returns the chunks of a log that contain the events `from..to`. If `to` is zero, reads to the end.
    pub(crate) async fn log(&self, id: RecordingId, from: u64, to: u64) -> Result<Vec<Chunk>> {
        self.fetcher.log(id, from, to).await.context("cannot read the log")
    }

    /// Waits for a read from this cache. This must not run on an async thread.
    pub(crate) fn block_on<T>(&self, read: impl Future<Output = T>) -> T {
        self.runtime.block_on(read)
    }

    /// Notes that a block of a disk image could not be fetched while a guest waited for it.
    pub(crate) fn note_disk_error(&self, error: &anyhow::Error) {
        self.disk_error.get_or_init(|| format!("{error:#}"));
    }

    /// Returns the result of a replay, or [`Inconclusive`] if the replay could not fetch a block of a disk.
    pub(crate) fn unless_disk_failed<T>(&self, result: Result<T>) -> Result<T> {
        self.disk_error.get().map_or(result, |error| Err(Inconclusive(error.clone()).into()))
    }

    /// Returns the first block of a stored file.
    pub(crate) async fn image_start(&self, image: &Image) -> Result<Bytes> {
        let get = async |hash: Hash| {
            let blocks = self.get(&[hash]).await.with_context(|| format!("cannot fetch {}", image.name));
            anyhow::Ok(blocks?.swap_remove(0))
        };
        let mut block = get(image.index).await?;
        for _level in ["top index", "index"] {
            let Some(first) = hashes(&block)?.first().copied() else { return Ok(Bytes::new()) };
            block = get(first).await?;
        }
        Ok(block)
    }

    /// Returns the contents of a stored file, after verifying its hash.
    #[boxed]
    pub async fn image(&self, image: &Image) -> Result<Bytes> {
        if let Some(bytes) = self.cache.lock().images.get(&image.hash) {
            return Ok(bytes.clone());
        }
        ensure!(
            image.bytes <= IMAGE_BYTES_MAX,
            "{} is too large: the limit is {IMAGE_BYTES_MAX} bytes",
            image.name
        );
        let top = self.get(&[image.index]).await.with_context(|| format!("cannot fetch {}", image.name))?;
        let mut bytes = Vec::with_capacity(image.bytes as usize);
        for index in self.get(&hashes(&top[0])?).await? {
            let mut parts = self.read_ahead(&hashes(&index)?, 64);
            while let Some(part) = parts.try_next().await? {
                for block in part {
                    // Enforce the size while reading, because a corrupt index could repeat one hash to
                    // exhaust memory.
                    let is_within = (bytes.len() + block.len()) as u64 <= image.bytes;
                    ensure!(is_within, "the blocks of {} exceed the size given in the manifest", image.name);
                    bytes.extend_from_slice(&block);
                }
            }
        }
        ensure!(
            bytes.len() as u64 == image.bytes && Hash::of(&bytes) == image.hash,
            "{} does not match its hash in the manifest",
            image.name
        );
        let bytes = Bytes::from(bytes);
        let mut cache = self.cache.lock();
        cache.insert_image(image.hash, bytes.clone(), self.bytes_max);
        Ok(bytes)
    }

    /// Fetches several files at once.
    pub(crate) async fn each_image(&self, images: &[Image]) -> Result<Vec<Bytes>> {
        try_join_all(Vec::from_iter(images.iter().map(|image| self.image(image)))).await
    }

    /// Fetches the files of a built-in machine. Its disks are fetched as the guest reads them.
    #[boxed]
    pub async fn images(&self, spec: &MachineSpec) -> Result<Images> {
        let [bios, kernel, initrd, dtb] = [&spec.bios, &spec.kernel, &spec.initrd, &spec.dtb]
            .map(|image| OptionFuture::from(image.as_ref().map(|image| self.image(image))));
        let (bios, kernel, initrd, dtb) = tokio::join!(bios, kernel, initrd, dtb);
        let mut images = Images {
            bios: bios.transpose()?,
            kernel: kernel.transpose()?,
            initrd: initrd.transpose()?,
            dtb: dtb.transpose()?,
            drives: vec![],
        };
        for drive in &spec.drives {
            images.drives.push(self.disk_on_demand(drive).await?.into());
        }
        Ok(images)
    }
}

/// Blocks the calling thread, so it must be used on a replay thread and never on a Tokio worker thread.
impl BlockSource for BlockCache {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        Ok(self.shared_blocks(hashes)?.into_iter().map(|block| block.to_vec()).collect())
    }

    fn shared_blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Bytes>, String> {
        self.block_on(self.get(hashes)).map_err(|error| format!("{error:#}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_cache_respects_limit_but_keeps_newest_image() {
        let mut cache = Cache::default();
        let mut kept_after = |number: u8, bytes: usize| {
            cache.insert_image(Hash([number; 32]), Bytes::from(vec![0; bytes]), 100);
            let mut kept: Vec<u8> = cache.images.keys().map(|hash| hash.0[0]).collect();
            kept.sort_unstable();
            kept
        };
        assert_eq!(kept_after(1, 60), [1]);
        assert_eq!(kept_after(2, 40), [1, 2]);
        assert_eq!(kept_after(3, 1), [3]);
        assert_eq!(kept_after(4, 101), [4]);
        assert_eq!(kept_after(5, 1), [5]);
    }
}
