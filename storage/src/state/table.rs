//! The format of a table, which is an immutable, sorted run of cold rows in the journal.
//!
//! ```text
//! table      directory bytes u32 | directory CRC u32 | directory | block ...
//! directory  postcard list with the last key, the length and the CRC of each block
//! block      zstd of: key bytes u16 | value bytes u16 | data bytes u32 | key | value | data, for each row
//! ```
//! A block is compressed on its own, so a lookup reads only one, and a merge copies the unchanged ones.

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};
use std::cell::RefCell;
use zstd::bulk::{Compressor, Decompressor};

/// The length of the fields before the directory.
pub const PREFIX_BYTES: usize = 8;
/// The uncompressed size above which a block is split.
const BLOCK_BYTES: usize = 8 << 10;
/// The limit on a block's uncompressed size. One row with a long manifest can exceed [`BLOCK_BYTES`].
const BLOCK_BYTES_MAX: u64 = 1 << 20;
/// The size above which a table is split.
const TABLE_BYTES: usize = 128 << 10;
const ROW_PREFIX_BYTES: usize = 8;

/// A row in a table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColdRow {
    /// The row's whole key.
    pub key: Bytes,
    /// The row's value.
    pub value: Bytes,
    /// The data that the value points at, such as a manifest.
    pub data: Bytes,
}

/// A block's item in the directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockInfo {
    /// The key of the block's last row.
    pub last_key: Vec<u8>,
    /// The compressed length.
    pub bytes: u32,
    crc: u32,
}

/// A compressed block.
#[derive(Clone, Debug)]
pub struct Block {
    /// The block's item in the directory.
    pub info: BlockInfo,
    /// The compressed rows.
    pub bytes: Bytes,
}

impl ColdRow {
    fn encoded_len(&self) -> usize {
        ROW_PREFIX_BYTES + self.key.len() + self.value.len() + self.data.len()
    }
}

impl BlockInfo {
    /// Returns whether `bytes` are this block.
    pub fn holds(&self, bytes: &[u8]) -> bool {
        crc32c::crc32c(bytes) == self.crc
    }
}

/// Compresses rows, which must be sorted, into blocks.
pub fn encode_blocks(rows: &[ColdRow]) -> Vec<Block> {
    thread_local! {
        static COMPRESSOR: RefCell<Compressor<'static>> = RefCell::new(Compressor::new(1).expect("a valid level"));
    }
    let encode = |rows: &[ColdRow]| {
        let mut plain = Vec::with_capacity(rows.iter().map(ColdRow::encoded_len).sum());
        for ColdRow { key, value, data } in rows {
            plain.put_u16_le(key.len() as u16);
            plain.put_u16_le(value.len() as u16);
            plain.put_u32_le(data.len() as u32);
            [key, value, data].into_iter().for_each(|part| plain.put_slice(part));
        }
        let bytes =
            COMPRESSOR.with_borrow_mut(|zstd| zstd.compress(&plain)).expect("compressing cannot fail");
        let last_key = rows[rows.len() - 1].key.to_vec();
        let info = BlockInfo { last_key, bytes: bytes.len() as u32, crc: crc32c::crc32c(&bytes) };
        Block { info, bytes: bytes.into() }
    };
    split_evenly(rows, ColdRow::encoded_len, BLOCK_BYTES).into_iter().map(encode).collect()
}

/// Decodes the rows of a block, or returns `None` if it is invalid.
pub fn decode_block(block: &[u8]) -> Option<Vec<ColdRow>> {
    thread_local! {
        static DECOMPRESSOR: RefCell<Decompressor<'static>> = RefCell::default();
    }
    let length =
        zstd::zstd_safe::get_frame_content_size(block).ok()?.filter(|bytes| *bytes <= BLOCK_BYTES_MAX)?;
    let mut rest =
        Bytes::from(DECOMPRESSOR.with_borrow_mut(|zstd| zstd.decompress(block, length as usize)).ok()?);
    let mut rows = vec![];
    while !rest.is_empty() {
        let key = rest.try_get_u16_le().ok()?.into();
        let value = rest.try_get_u16_le().ok()?.into();
        let data = rest.try_get_u32_le().ok()? as usize;
        let mut take = |bytes: usize| (bytes <= rest.len()).then(|| rest.split_to(bytes));
        rows.push(ColdRow { key: take(key)?, value: take(value)?, data: take(data)? });
    }
    Some(rows)
}

/// Divides blocks into the groups that each become a table.
pub fn split_tables(blocks: &[Block]) -> Vec<&[Block]> {
    split_evenly(blocks, |block| block.bytes.len(), TABLE_BYTES)
}

/// Encodes a table.
pub fn encode(blocks: &[Block]) -> Vec<u8> {
    let directory = Vec::from_iter(blocks.iter().map(|block| &block.info));
    let directory = postcard::to_vec(&directory).expect("serializing to memory cannot fail");
    let mut table = vec![];
    table.put_u32_le(directory.len() as u32);
    table.put_u32_le(crc32c::crc32c(&directory));
    table.put_slice(&directory);
    blocks.iter().for_each(|block| table.put_slice(&block.bytes));
    table
}

/// Returns the length of the directory, given the start of a table.
pub fn directory_bytes(mut prefix: &[u8]) -> Option<u32> {
    prefix.try_get_u32_le().ok()
}

/// Returns each block with its offset in the table, or `None` if the directory is invalid.
pub fn decode_directory(prefix: &[u8], directory: &[u8]) -> Option<Vec<(u32, BlockInfo)>> {
    prefix.get(4..)?.try_get_u32_le().ok().filter(|crc| *crc == crc32c::crc32c(directory))?;
    let mut next = u32::try_from(PREFIX_BYTES + directory.len()).ok()?;
    let place = |block: BlockInfo| {
        let offset = next;
        next = next.checked_add(block.bytes)?;
        Some((offset, block))
    };
    postcard::from_bytes::<Vec<BlockInfo>>(directory).ok()?.into_iter().map(place).collect()
}

/// Splits `items` into the fewest parts of about `limit`, with similar sizes so that each has room to grow.
fn split_evenly<T>(items: &[T], size: impl Fn(&T) -> usize, limit: usize) -> Vec<&[T]> {
    let total: usize = items.iter().map(&size).sum();
    let share = total.div_ceil(total.div_ceil(limit).max(1));
    let mut filled = 0;
    let is_last_of_part = |item: &T| {
        filled += size(item);
        let is_full = filled >= share;
        if is_full {
            filled = 0;
        }
        is_full
    };
    items.split_inclusive(is_last_of_part).collect()
}
