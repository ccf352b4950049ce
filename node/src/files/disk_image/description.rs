//! The description of a disk image, from which its tree of blocks can be built without reading the image.
//!
//! The tree is the one that [`crate::files::blocks`] builds for any file. A hole is an ordinary block of zeros, so
//! all holes share one block, and all index blocks that list only holes are equal too.

use super::{BLOCK, DiskImage};
use crate::files::blocks::{IMAGE_BLOCK_BYTES, IMAGE_BYTES_MAX, INDEX_HASHES};
use crate::files::input_file::BadFile;
use anyhow::Result;
use bytes::Bytes;
use heddle_proto::Hash;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::sync::LazyLock;

/// The BLAKE3 key derivation context for the hash of an image above [`IMAGE_BYTES_MAX`].
const LARGE_HASH_CONTEXT: &str = "heddle large disk image 1";

/// A whole block of zeros.
pub(super) static ZEROS: [u8; IMAGE_BLOCK_BYTES] = [0; IMAGE_BLOCK_BYTES];
/// The hash of a whole block of zeros.
pub(super) static ZERO_BLOCK: LazyLock<Hash> = LazyLock::new(|| Hash::of(&ZEROS));
/// The hash of a full index block that lists only whole blocks of zeros.
pub(super) static ZERO_INDEX: LazyLock<Hash> = LazyLock::new(|| Hash::of(&ZERO_BLOCK.0.repeat(INDEX_HASHES)));

/// The size and the hashes of a disk image.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) bytes: u64,
    /// The hash of the whole image if it has at most [`IMAGE_BYTES_MAX`] bytes. The hash of a larger image is
    /// derived from its top index block instead, so that its holes need not be hashed.
    pub(super) hash: Hash,
    /// The number and hash of each block that is not all zeros, in ascending order.
    data: Vec<(u32, Hash)>,
}

/// The distinct blocks of an image's tree.
pub(super) struct Tree {
    /// The hash of the top index block.
    pub(super) top: Hash,
    /// The hashes of all blocks, starting with the data blocks in the image's order.
    pub(super) hashes: Vec<Hash>,
    origins: HashMap<Hash, Origin>,
}

/// Where the contents of a tree's block come from.
enum Origin {
    /// The image's block with this number.
    Data(u32),
    /// The index block with this number.
    Index(usize),
    /// The contents are known.
    Known(Bytes),
}

impl Description {
    /// Reads and hashes the image's data, and skips its holes.
    pub(super) fn read(image: &DiskImage) -> Result<Description, BadFile> {
        let bytes = image.bytes();
        let mut whole = (bytes <= IMAGE_BYTES_MAX).then(blake3::Hasher::new);
        let mut data = vec![];
        let mut from = 0;
        while let Some(number) = image.next_block(from)? {
            let block = image.block(number)?;
            if let Some(whole) = &mut whole {
                pad_with_zeros(whole, u64::from(number) * BLOCK).update(&block);
            }
            if !is_zero(&block) {
                data.push((number, Hash::of(&block)));
            }
            from = number + 1;
        }
        let description = Description { bytes, hash: Hash::ZERO, data };
        let hash = match &mut whole {
            Some(whole) => *pad_with_zeros(whole, bytes).finalize().as_bytes(),
            None => blake3::derive_key(LARGE_HASH_CONTEXT, &description.tree().top.0),
        };
        Ok(Description { hash: Hash(hash), ..description })
    }

    /// Returns the hash of block `number`, or `None` if the block has only zeros.
    pub(super) fn data_hash(&self, number: u32) -> Option<Hash> {
        let at = self.data.binary_search_by_key(&number, |(number, _)| *number).ok()?;
        Some(self.data[at].1)
    }

    /// Lists the blocks of the image's tree.
    pub(super) fn tree(&self) -> Tree {
        let mut tree = Tree { top: Hash::ZERO, hashes: vec![], origins: HashMap::new() };
        for (number, hash) in &self.data {
            tree.add(*hash, Origin::Data(*number));
        }
        let whole_blocks = (self.bytes / BLOCK) as usize;
        if self.data_before(whole_blocks) < whole_blocks {
            tree.add(*ZERO_BLOCK, Origin::Known(Bytes::from_static(&ZEROS)));
        }
        if let Some(zeros) = self.short_zero_block() {
            tree.add(Hash::of(zeros), Origin::Known(Bytes::from_static(zeros)));
        }
        let mut top = vec![];
        for index in 0..self.blocks().div_ceil(INDEX_HASHES) {
            let is_hole = (index + 1) * INDEX_HASHES <= whole_blocks && self.data_in(index).is_empty();
            let hash = if is_hole { *ZERO_INDEX } else { Hash::of(&self.index_block(index)) };
            tree.add(hash, Origin::Index(index));
            top.extend(hash.0);
        }
        tree.top = Hash::of(&top);
        tree.add(tree.top, Origin::Known(top.into()));
        tree
    }

    fn blocks(&self) -> usize {
        self.bytes.div_ceil(BLOCK) as usize
    }

    /// Returns how many of the blocks before number `end` hold data.
    fn data_before(&self, end: usize) -> usize {
        self.data.partition_point(|(number, _)| (*number as usize) < end)
    }

    /// Returns the data blocks that index block `index` lists.
    fn data_in(&self, index: usize) -> &[(u32, Hash)] {
        &self.data[self.data_before(index * INDEX_HASHES)..self.data_before((index + 1) * INDEX_HASHES)]
    }

    /// Returns the image's last block if it is shorter than the others and has only zeros.
    fn short_zero_block(&self) -> Option<&'static [u8]> {
        let zeros = &ZEROS[..(self.bytes % BLOCK) as usize];
        (!zeros.is_empty() && self.data_hash((self.bytes / BLOCK) as u32).is_none()).then_some(zeros)
    }

    fn index_block(&self, index: usize) -> Vec<u8> {
        let first = index * INDEX_HASHES;
        let mut block = ZERO_BLOCK.0.repeat((self.blocks() - first).min(INDEX_HASHES));
        let mut set =
            |number: usize, hash: Hash| block[(number - first) * 32..][..32].copy_from_slice(&hash.0);
        self.data_in(index).iter().for_each(|(number, hash)| set(*number as usize, *hash));
        if let Some(zeros) = self.short_zero_block().filter(|_| self.blocks() <= first + INDEX_HASHES) {
            set(self.blocks() - 1, Hash::of(zeros));
        }
        block
    }
}

impl Tree {
    fn add(&mut self, hash: Hash, origin: Origin) {
        self.origins.entry(hash).or_insert_with(|| {
            self.hashes.push(hash);
            origin
        });
    }

    /// Returns the contents of one of the tree's blocks. `read` supplies a data block by number and hash.
    pub(super) fn block(
        &self,
        description: &Description,
        hash: Hash,
        read: impl FnOnce(u32, Hash) -> Result<Bytes>,
    ) -> Result<Bytes> {
        match &self.origins[&hash] {
            Origin::Data(number) => read(*number, hash),
            Origin::Index(index) => Ok(description.index_block(*index).into()),
            Origin::Known(contents) => Ok(contents.clone()),
        }
    }
}

/// Returns the size of block `number` of an image of `image_bytes`, which is zero past the image's end.
pub(super) fn block_bytes(image_bytes: u64, number: u32) -> usize {
    image_bytes.saturating_sub(u64::from(number) * BLOCK).min(BLOCK) as usize
}

/// Returns whether a block has only zeros.
pub(super) fn is_zero(block: &[u8]) -> bool {
    *block == ZEROS[..block.len()]
}

/// Feeds zeros to `hasher` until it has hashed `bytes` in total.
fn pad_with_zeros(hasher: &mut blake3::Hasher, bytes: u64) -> &mut blake3::Hasher {
    while hasher.count() < bytes {
        hasher.update(&ZEROS[..(bytes - hasher.count()).min(BLOCK) as usize]);
    }
    hasher
}
