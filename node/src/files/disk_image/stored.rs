//! A stored disk image whose blocks are fetched when they are first read.

use super::description::{ZERO_BLOCK, ZERO_INDEX, ZEROS, block_bytes};
use super::{BATCH_BLOCKS, BLOCK, DiskImage, Source};
use crate::files::blocks::{BlockCache, INDEX_HASHES, index_entries, top_entries};
use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use heddle_proto::Hash;
use heddle_proto::manifest::Image;
use heddle_store::StoreError;
use parking_lot::Mutex;
use std::collections::HashSet;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// The number of index blocks that stay parsed. Each lists 512 MiB of the image.
const INDEXES_MAX: NonZeroUsize = NonZeroUsize::new(16).expect("the capacity is not zero");

/// The image. Its methods block, so they must not run on an async thread.
pub(super) struct StoredImage {
    blocks: BlockCache,
    image: Image,
    /// The hashes of the index blocks.
    indexes: Vec<Hash>,
    /// The contents of the recently used index blocks, by number.
    entries: Mutex<lru::LruCache<usize, Arc<[Hash]>>>,
    /// The numbers of the blocks that have been read.
    visited: Mutex<HashSet<u32>>,
}

impl BlockCache {
    /// Returns a stored disk image without fetching its data. The image must not be read on an async thread.
    pub async fn disk_on_demand(&self, image: &Image) -> Result<DiskImage> {
        let top = self.get(&[image.index]).await.with_context(|| format!("cannot fetch {}", image.name))?;
        let stored = StoredImage {
            blocks: self.clone(),
            image: image.clone(),
            indexes: top_entries(image, &top[0])?,
            entries: Mutex::new(lru::LruCache::new(INDEXES_MAX)),
            visited: Mutex::default(),
        };
        Ok(DiskImage::new(image.bytes, Source::Stored(Box::new(stored))))
    }
}

impl StoredImage {
    /// Returns the contents of the block `number`, which must be within the image.
    pub(super) fn block(&self, number: u32) -> Result<Bytes> {
        self.explained(self.try_block(number))
    }

    /// Returns the hash of the block `number`, or `None` if the image ends before it.
    pub(super) fn hash(&self, number: u32) -> Result<Option<Hash>> {
        if number >= self.block_count() {
            return Ok(None);
        }
        let entries = self.explained(self.entries(number as usize / INDEX_HASHES))?;
        Ok(Some(entries[number as usize % INDEX_HASHES]))
    }

    /// Returns the first block from number `from` on that may have data.
    pub(super) fn next_block(&self, from: u32) -> Result<Option<u32>> {
        let indexes = self.indexes.iter().enumerate().skip(from as usize / INDEX_HASHES);
        for (index, _) in indexes.filter(|(_, hash)| **hash != *ZERO_INDEX) {
            let first = (index * INDEX_HASHES) as u32;
            let entries = self.explained(self.entries(index))?;
            let mut blocks = (first..).zip(entries.iter()).skip(from.saturating_sub(first) as usize);
            if let Some((number, _)) = blocks.find(|(_, hash)| **hash != *ZERO_BLOCK) {
                return Ok(Some(number));
            }
        }
        Ok(None)
    }

    /// Fetches the whole image into a file.
    pub(super) fn as_file(&self) -> Result<DiskImage> {
        self.blocks.block_on(self.blocks.disk_file(&self.image))
    }

    fn try_block(&self, number: u32) -> Result<Bytes> {
        let entries = self.entries(number as usize / INDEX_HASHES)?;
        let hashes = &entries[number as usize % INDEX_HASHES..];
        let block = match hashes[0] {
            hash if hash == *ZERO_BLOCK => Bytes::from_static(&ZEROS),
            hash => self.blocks.in_memory(hash).map_or_else(|| self.fetch(number, hashes), Ok)?,
        };
        self.visited.lock().insert(number);
        let found = block.len();
        let expected = block_bytes(self.image.bytes, number);
        ensure!(found == expected, "block {number} has {found} bytes instead of {expected}");
        Ok(block)
    }

    /// Fetches the block `number`, whose hash is the first of `hashes`. If it continues a run of blocks that were read,
    /// also fetches as many of the following ones. At least half of the fetched blocks are therefore used.
    fn fetch(&self, number: u32, hashes: &[Hash]) -> Result<Bytes> {
        let visited = self.visited.lock();
        let run = (0..number).rev().take(BATCH_BLOCKS).take_while(|before| visited.contains(before)).count();
        drop(visited);
        let wanted = hashes.iter().take(run.max(1)).copied().filter(|hash| *hash != *ZERO_BLOCK);
        let wanted = Vec::from_iter(wanted);
        let get = |wanted: &[Hash]| Ok(self.blocks.block_on(self.blocks.get(wanted))?.swap_remove(0));
        get(&wanted).or_else(|error: anyhow::Error| {
            // A damaged block must not fail a replay that does not read it.
            let is_outage = matches!(error.downcast_ref(), Some(StoreError::Unavailable(_)));
            if wanted.len() > 1 && !is_outage { get(&wanted[..1]) } else { Err(error) }
        })
    }

    fn entries(&self, index: usize) -> Result<Arc<[Hash]>> {
        if let Some(entries) = self.entries.lock().get(&index) {
            return Ok(entries.clone());
        }
        let block = self.blocks.block_on(self.blocks.get(&self.indexes[index..=index]))?;
        let entries: Arc<[Hash]> = index_entries(&self.image, index, &block[0])?.into();
        self.entries.lock().put(index, entries.clone());
        Ok(entries)
    }

    fn block_count(&self) -> u32 {
        self.image.bytes.div_ceil(BLOCK) as u32
    }

    fn explained<T>(&self, result: Result<T>) -> Result<T> {
        let result = result.with_context(|| format!("cannot fetch a part of {}", self.image.name));
        result.inspect_err(|error| self.blocks.note_disk_error(error))
    }
}
