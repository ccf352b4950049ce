//! Stores guest files (images) as content-addressed blocks, and reads blocks through a cache.
//!
//! An image is a tree of three levels: a top index lists the hashes of index blocks, which list the hashes of
//! the data blocks. The functions here hold a whole file in memory; [`crate::files::disk_image`] streams disks.

mod archive_reader;
mod cache;
mod disk_cache;
mod fetch;

pub use cache::BlockCache;
pub use disk_cache::DiskCache;

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use heddle_link::boxed;
use heddle_proto::manifest::Image;
use heddle_proto::{EmulatorSpec, Event, Hash, Manifest, RecordingId, SnapshotPlace};
use heddle_qemu::shared_folder::StoredReply;
use heddle_replay_engine::page_tree::BlockSource;
use heddle_store::StoreClient;
use std::collections::HashSet;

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

fn hashes(bytes: &[u8]) -> Result<Vec<Hash>> {
    ensure!(
        bytes.len() % 32 == 0,
        "invalid index block: its size, {} bytes, is not a multiple of 32",
        bytes.len()
    );
    Ok(bytes.as_chunks().0.iter().copied().map(Hash).collect())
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
