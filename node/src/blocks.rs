//! Stores guest files (images) as content-addressed blocks, and reads blocks through an in-memory cache.
//!
//! An image is a tree of three levels: a top index lists the hashes of index blocks, which list the hashes of
//! the data blocks. The functions here hold a whole file in memory; [`crate::disk_image`] streams disks.

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use futures_util::future::{OptionFuture, try_join_all};
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use heddle_link::boxed;
use heddle_proto::manifest::{Image, MachineSpec};
use heddle_proto::{EmulatorSpec, Event, Hash, Manifest, RecordingId, SnapshotPlace};
use heddle_qemu::shared_folder::StoredReply;
use heddle_replay_engine::machine::loader::Images;
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::StoreClient;
use parking_lot::Mutex;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::runtime::Handle;
use tracing::Instrument;

/// The size of an image's data blocks.
pub(crate) const IMAGE_BLOCK_BYTES: usize = 64 << 10;
/// The maximum number of hashes in one index block.
pub(crate) const INDEX_HASHES: usize = 8192;
/// The maximum size of a guest file other than a disk. Releases up to 0.5.0 refuse any larger image.
pub const IMAGE_BYTES_MAX: u64 = 4 << 30;
/// The maximum size of a disk image.
pub const DISK_BYTES_MAX: u64 = 4 << 40;
/// The number of blocks that [`put_missing`] looks up at a time.
const CLAIM_BLOCKS: usize = 8192;
/// The number of batches that [`put_missing`] reads and uploads at once.
const BATCHES_IN_FLIGHT: usize = 2;
/// The number of requests that [`read_ahead`] keeps in flight.
const READS_IN_FLIGHT: usize = 4;
/// The size limit of the block cache and, separately, of the image cache. A cache that exceeds the limit is
/// cleared.
const CACHE_BYTES_MAX: usize = 512 << 20;

/// Stores a file for the recording `owner` and returns its description for the manifest.
///
/// Blocks are deduplicated across files, and are kept as long as any recording refers to them.
#[boxed]
pub async fn put_image(store: &StoreClient, owner: RecordingId, name: &str, bytes: &Bytes) -> Result<Image> {
    ensure!(
        bytes.len() as u64 <= IMAGE_BYTES_MAX,
        "{name} has {} bytes; at most {IMAGE_BYTES_MAX} can be stored",
        bytes.len()
    );
    let (index, blocks) = file_blocks(bytes);
    store.put_blocks(owner, blocks).await.with_context(|| format!("cannot store {name}"))?;
    Ok(Image { hash: Hash::of(bytes), bytes: bytes.len() as u64, index, name: name.into() })
}

/// Splits a file into blocks. Returns the hash of the top index, and all blocks of the tree.
pub(crate) fn file_blocks(bytes: &Bytes) -> (Hash, Vec<(Hash, Bytes)>) {
    let blocks: Vec<(Hash, Bytes)> = (0..bytes.len())
        .step_by(IMAGE_BLOCK_BYTES)
        .map(|at| {
            let block = bytes.slice(at..bytes.len().min(at + IMAGE_BLOCK_BYTES));
            (Hash::of(&block), block)
        })
        .collect();
    let indexes: Vec<(Hash, Bytes)> = blocks
        .chunks(INDEX_HASHES)
        .map(|part| {
            let bytes = Bytes::from(part.iter().flat_map(|(hash, _)| hash.0).collect::<Vec<u8>>());
            (Hash::of(&bytes), bytes)
        })
        .collect();
    let top = Bytes::from(indexes.iter().flat_map(|(hash, _)| hash.0).collect::<Vec<u8>>());
    let index = Hash::of(&top);
    let mut all = blocks;
    all.extend(indexes);
    all.push((index, top));
    (index, all)
}

/// Makes the recording `owner` own the blocks `hashes`. Calls `read` for the blocks that the store lacks, with
/// at most `batch` hashes at a time, and works on several batches at once.
pub(crate) async fn put_missing<F: Future<Output = Result<Vec<Bytes>>>>(
    store: &StoreClient,
    owner: RecordingId,
    hashes: &[Hash],
    batch: usize,
    mut read: impl FnMut(Vec<Hash>) -> F,
) -> Result<()> {
    for part in hashes.chunks(CLAIM_BLOCKS) {
        let claim = &store.claim_blocks(owner, part).await?;
        let batches = Vec::from_iter(claim.missing().chunks(batch).map(<[Hash]>::to_vec));
        let uploads = stream::iter(batches).map(|missing| {
            let reading = read(missing.clone());
            async move {
                let blocks = reading.await?;
                anyhow::Ok(store.put_claimed(claim, missing.into_iter().zip(blocks).collect()).await?)
            }
        });
        uploads.buffer_unordered(BATCHES_IN_FLIGHT).try_collect::<()>().await?;
    }
    Ok(())
}

/// Reads blocks with overlapping requests, and yields them in order, in batches.
pub(crate) fn read_ahead(
    store: &StoreClient,
    hashes: &[Hash],
    batch: usize,
) -> BoxStream<'static, Result<Vec<Bytes>>> {
    let store = store.clone();
    let reads = stream::iter(Vec::from_iter(hashes.chunks(batch).map(<[Hash]>::to_vec))).map(move |part| {
        let store = store.clone();
        // A task keeps reading while the caller is busy. Unread data would block the connection for other requests.
        let reading = tokio::spawn(async move { store.get_blocks(&part).await }.in_current_span());
        async move { Ok(reading.await??) }
    });
    reads.buffered(READS_IN_FLIGHT).boxed()
}

fn hashes(bytes: &[u8]) -> Result<Vec<Hash>> {
    ensure!(
        bytes.len() % 32 == 0,
        "invalid index block: its size, {} bytes, is not a multiple of 32",
        bytes.len()
    );
    Ok(bytes.chunks_exact(32).map(|hash| Hash(hash.try_into().expect("chunks of 32"))).collect())
}

fn counted_hashes(image: &Image, block: &[u8], expected: u64) -> Result<Vec<Hash>> {
    let entries = hashes(block)?;
    let found = entries.len() as u64;
    ensure!(found == expected, "the index of {} lists {found} blocks instead of {expected}", image.name);
    Ok(entries)
}

/// Returns the hashes of the index blocks that `top`, the top index of `image`, lists.
pub(crate) fn top_entries(image: &Image, top: &[u8]) -> Result<Vec<Hash>> {
    ensure!(
        image.bytes <= DISK_BYTES_MAX,
        "{} is too large: the limit is {DISK_BYTES_MAX} bytes",
        image.name
    );
    counted_hashes(image, top, image.bytes.div_ceil((IMAGE_BLOCK_BYTES * INDEX_HASHES) as u64))
}

/// Returns the hashes of the data blocks that `block`, the index block `number` of `image`, lists.
pub(crate) fn index_entries(image: &Image, number: usize, block: &[u8]) -> Result<Vec<Hash>> {
    let left = image.bytes.div_ceil(IMAGE_BLOCK_BYTES as u64) - (number * INDEX_HASHES) as u64;
    counted_hashes(image, block, left.min(INDEX_HASHES as u64))
}

/// Returns the hashes of all blocks of an image, including its index blocks, without duplicates.
pub(crate) fn image_blocks(image: &Image, source: &mut dyn BlockSource) -> Result<Vec<Hash>> {
    let mut read = |hash: Hash| source.blocks(&[hash]).map(|blocks| blocks.concat()).map_err(|e| anyhow!(e));
    let indexes = top_entries(image, &read(image.index)?)?;
    let mut blocks = vec![];
    let mut seen = HashSet::new();
    let mut expanded = HashSet::new();
    for (number, index) in indexes.iter().enumerate() {
        // Read a repeated index block only once, because most index blocks of a sparse disk are equal.
        if expanded.insert(*index) || number == indexes.len() - 1 {
            let entries = index_entries(image, number, &read(*index)?)?;
            blocks.extend(entries.into_iter().filter(|hash| seen.insert(*hash)));
        }
    }
    blocks.extend(indexes.into_iter().chain([image.index]).filter(|hash| seen.insert(*hash)));
    Ok(blocks)
}

/// Reads blocks from the store through a cache that all tasks of a node share.
#[derive(Clone)]
pub struct BlockCache {
    store: StoreClient,
    cache: Arc<Mutex<Cache>>,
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
        BlockCache { store, cache: Arc::default(), runtime: Handle::current() }
    }

    /// Returns a handle to the same cache for reading the blocks of recording `id`. The handle sends that id
    /// with each request, so that the store finds the blocks without searching.
    pub fn reading(&self, id: RecordingId) -> BlockCache {
        BlockCache { store: self.store.reading(id), ..self.clone() }
    }

    /// Returns the client through which the cache reads.
    pub(crate) fn store(&self) -> &StoreClient {
        &self.store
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
        let missing: Vec<Hash> = {
            let cache = self.cache.lock();
            wanted.iter().filter(|hash| !cache.blocks.contains_key(hash)).copied().collect()
        };
        let mut fetched: HashMap<Hash, Bytes> = HashMap::new();
        if !missing.is_empty() {
            let blocks = self.store.get_blocks(&missing).await?;
            fetched.extend(missing.into_iter().zip(blocks));
        }
        // Another task may have cleared the cache since the check above. In that case, fetch all blocks from
        // the store.
        match self.insert_and_collect(wanted, fetched) {
            Some(blocks) => Ok(blocks),
            None => Ok(self.store.get_blocks(wanted).await?),
        }
    }

    /// Returns blocks that are needed only once. This call blocks, so it must not run on an async thread.
    pub(crate) fn read_uncached(&self, wanted: &[Hash]) -> Result<Vec<Bytes>> {
        if wanted.is_empty() {
            return Ok(vec![]);
        }
        Ok(self.runtime.block_on(self.store.get_blocks(wanted))?)
    }

    /// Caches `fetched` and returns the `wanted` blocks, or `None` if one of them is neither fetched nor
    /// cached.
    fn insert_and_collect(&self, wanted: &[Hash], fetched: HashMap<Hash, Bytes>) -> Option<Vec<Bytes>> {
        let mut cache = self.cache.lock();
        let found =
            wanted.iter().map(|hash| fetched.get(hash).or_else(|| cache.blocks.get(hash)).cloned()).collect();
        if cache.bytes > CACHE_BYTES_MAX {
            cache.blocks.clear();
            cache.bytes = 0;
        }
        for (hash, bytes) in fetched {
            cache.bytes += bytes.len();
            cache.blocks.insert(hash, bytes);
        }
        found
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
            let mut parts = read_ahead(&self.store, &hashes(&index)?, 64);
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
        cache.insert_image(image.hash, bytes.clone(), CACHE_BYTES_MAX);
        Ok(bytes)
    }

    /// Fetches several files at once.
    pub(crate) async fn each_image(&self, images: &[Image]) -> Result<Vec<Bytes>> {
        try_join_all(Vec::from_iter(images.iter().map(|image| self.image(image)))).await
    }

    /// Fetches the firmware, kernel, initrd, device tree and disks of a built-in machine.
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
            images.drives.push(self.disk(drive).await?.into());
        }
        Ok(images)
    }
}

/// Blocks the calling thread, so it must be used on a replay thread and never on a Tokio worker thread.
impl BlockSource for BlockCache {
    fn blocks(&mut self, hashes: &[Hash]) -> Result<Vec<Vec<u8>>, String> {
        let blocks = self.runtime.block_on(self.get(hashes)).map_err(|error| format!("{error:#}"))?;
        Ok(blocks.into_iter().map(|block| block.to_vec()).collect())
    }
}

/// Lists the blocks of the snapshot with the given root. Each emulator has such a function for its snapshot format.
pub type ListBlocks = fn(Hash, &mut dyn BlockSource) -> Result<Vec<Hash>>;

/// Lists the blocks of a snapshot of the built-in machine.
pub(crate) fn builtin_snapshot_blocks(root: Hash, source: &mut dyn BlockSource) -> Result<Vec<Hash>> {
    heddle_replay_engine::snapshot_blocks(root, source).map_err(|error| anyhow!(error))
}

/// Returns the blocks that `events` refer to, with duplicates.
pub(crate) fn blocks_in(events: &[Event]) -> impl Iterator<Item = Hash> {
    let replies = events.iter().filter_map(|event| StoredReply::from_event(&event.body));
    replies.flat_map(|reply| reply.blocks).map(|part| part.hash)
}

/// Returns the guest's files.
pub(crate) fn images_of(manifest: &Manifest) -> Vec<&Image> {
    match &manifest.emulator {
        EmulatorSpec::Builtin { machine, .. } => {
            let files = [&machine.bios, &machine.kernel, &machine.initrd, &machine.dtb];
            files.into_iter().flatten().chain(&machine.drives).collect()
        }
        EmulatorSpec::Qemu(spec) => spec.images().collect(),
    }
}

/// Returns the hashes of all blocks that a recording's files and `snapshots` consist of, without duplicates.
pub(crate) fn referenced_blocks(
    manifest: &Manifest,
    snapshots: &[SnapshotPlace],
    list_blocks: ListBlocks,
    source: &mut dyn BlockSource,
) -> Result<Vec<Hash>> {
    let mut seen = HashSet::new();
    let mut all = vec![];
    let mut add = |hashes: Vec<Hash>| all.extend(hashes.into_iter().filter(|hash| seen.insert(*hash)));
    for image in images_of(manifest) {
        add(image_blocks(image, source)?);
    }
    for snapshot in snapshots {
        add(list_blocks(snapshot.root, source)?);
    }
    Ok(all)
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
