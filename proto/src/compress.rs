//! zstd with contexts that a thread keeps, making one costs more than a small block; and two
//! quick ways for small blocks: pages, of which a running guest makes thousands at a time.
//!
//! ```text
//! zstd    a frame; its magic number begins with 0x28
//! LZ4     0x04 | bytes when decompressed u32, little-endian | an LZ4 block
//! words   0x05 | a page, by its words: see words.rs
//! ```

use crate::words::{self, PAGE};
use lz4_flex::block::{self, CompressTable};
use std::cell::RefCell;
use zstd::bulk::{Compressor, Decompressor};

// A compacted archive object stores its blocks in another encoding. Reading it rebuilds the original pack by
// calling `compress_small` again, and the result must have the pack's hash. The output of lz4_flex depends on the
// host's byte order, so a big-endian host could not read the archives that other hosts wrote, nor they its own.
#[cfg(target_endian = "big")]
compile_error!("Heddle supports only little-endian hosts: its archive format depends on the byte order");

/// First byte of what LZ4 has compressed.
const LZ4: u8 = 4;
/// First byte of a page that is told by its words.
const WORDS: u8 = 5;
/// Where a page takes more by its words, it is text or code rather than a kernel's data, and LZ4
/// does better. A little worse is good enough for a third of the time: of a boot's snapshots,
/// this takes 1.3 % more room than half a page less would.
const BY_WORDS_MAX: usize = PAGE * 7 / 8;
/// Longest input of [`compress_small`].
pub const SMALL_BYTES_MAX: usize = 32 << 10;

/// Of longer blocks, those of files: whoever records one waits for it.
const BLOCK_LEVEL: i32 = -1;

thread_local! {
    static BY_WORDS: RefCell<[u8; words::ROOM]> = const { RefCell::new([0; words::ROOM]) };
    static SMALL: RefCell<(Vec<u8>, CompressTable)> = RefCell::new((
        vec![0; block::get_maximum_output_size(SMALL_BYTES_MAX)],
        CompressTable::small(),
    ));
    static COMPRESSORS: RefCell<Vec<(i32, Compressor<'static>)>> = const { RefCell::new(Vec::new()) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Compresses a block for the wire and the store, behind what `out` has. The guest stands still
/// while the pages of a snapshot are.
pub fn compress_block(bytes: &[u8], out: &mut Vec<u8>) {
    if bytes.len() <= SMALL_BYTES_MAX {
        compress_small(bytes, out);
    } else {
        out.extend(compress(bytes, BLOCK_LEVEL));
    }
}

/// Compresses at a level.
///
/// Panics if zstd can't have memory.
pub fn compress(bytes: &[u8], level: i32) -> Vec<u8> {
    COMPRESSORS.with_borrow_mut(|kept| {
        let at = kept.iter().position(|(of, _)| *of == level).unwrap_or_else(|| {
            kept.push((level, Compressor::new(level).expect("zstd has memory for a context")));
            kept.len() - 1
        });
        kept[at].1.compress(bytes).expect("zstd compresses to memory")
    })
}

/// Compresses a small block in a third of the time of zstd's quickest level, and puts it behind
/// what `out` has.
///
/// The bytes that it makes never change: dense objects of archives are read by compressing their blocks again.
///
/// Panics if it is longer than [`SMALL_BYTES_MAX`].
pub fn compress_small(bytes: &[u8], out: &mut Vec<u8>) {
    assert!(bytes.len() <= SMALL_BYTES_MAX, "{} bytes are no small block", bytes.len());
    if let Ok(page) = bytes.try_into() {
        let is_short = BY_WORDS.with_borrow_mut(|room| {
            let compressed = words::compress(page, room);
            let is_short = compressed.len() < BY_WORDS_MAX;
            if is_short {
                out.push(WORDS);
                out.extend_from_slice(compressed);
            }
            is_short
        });
        if is_short {
            return;
        }
    }
    SMALL.with_borrow_mut(|(room, table)| {
        let length =
            block::compress_into_with_table(bytes, room, table).expect("it has room for the longest");
        out.push(LZ4);
        out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        out.extend_from_slice(&room[..length]);
    });
}

/// Decompresses what is at most `bytes_max` long; `None` if it is longer, or neither
/// zstd's nor [`compress_small`]'s.
pub fn decompress(bytes: &[u8], bytes_max: usize) -> Option<Vec<u8>> {
    if let [WORDS, page @ ..] = bytes {
        return (PAGE <= bytes_max).then(|| words::decompress(page))?;
    }
    if let [LZ4, rest @ ..] = bytes {
        let (length, block) = rest.split_first_chunk()?;
        let length = u32::from_le_bytes(*length) as usize;
        let mut raw = vec![0; (length <= bytes_max).then_some(length)?];
        return (block::decompress_into(block, &mut raw).ok()? == length).then_some(raw);
    }
    DECOMPRESSOR.with_borrow_mut(|kept| {
        if kept.is_none() {
            *kept = Some(Decompressor::new().ok()?);
        }
        // What is said to be shorter is given no more: the bytes are kept as they come.
        let said = zstd::zstd_safe::get_frame_content_size(bytes).ok().flatten();
        let room = said.map_or(bytes_max, |said| bytes_max.min(usize::try_from(said).unwrap_or(bytes_max)));
        kept.as_mut()?.decompress(bytes, room).ok()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compress_small(bytes: &[u8]) -> Vec<u8> {
        let mut out = vec![];
        super::compress_small(bytes, &mut out);
        out
    }

    /// If this fails, archives of earlier builds can't be read: keep the old compressor for them.
    #[test]
    fn small_blocks_are_compressed_as_archives_have_them() {
        let mut all = vec![];
        for (number, length) in (1..400).zip([PAGE, 7, PAGE, 300, PAGE, SMALL_BYTES_MAX].into_iter().cycle())
        {
            // Words of any length from a vocabulary of any size, some with zeros behind them.
            let word = |at: usize| {
                let drawn = usize::from(crate::Hash::of(format!("{number} {at}").as_bytes()).0[0]) % number;
                let letters = crate::Hash::of(&[drawn as u8]).0.into_iter().take(1 + drawn % 32);
                letters.chain(std::iter::repeat_n(0, number % 17))
            };
            all.extend(compress_small(&Vec::from_iter((0..).flat_map(word).take(length))));
        }
        assert_eq!(
            crate::Hash::of(&all).to_string(),
            "2707474d4ac75117101751b2dfcd1d99a81e9150875516cede6a48eec3c919b8"
        );
    }

    #[test]
    fn what_was_compressed_comes_back_and_no_more_than_is_allowed() {
        let noise = |i: u64| (i.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 53) as u8;
        let noise: Vec<u8> = (0..SMALL_BYTES_MAX as u64).map(noise).collect();
        let pages = [&[0; PAGE], &noise[..PAGE], &[&noise[..100], &[0; PAGE - 100]].concat()[..]];
        for bytes in [&[][..], &[7], &[0; SMALL_BYTES_MAX], &noise, &noise[..100]].into_iter().chain(pages) {
            for compressed in [compress_small(bytes), compress(bytes, -1)] {
                assert_eq!(decompress(&compressed, SMALL_BYTES_MAX).as_deref(), Some(bytes));
                assert_eq!(decompress(&compressed, bytes.len()).as_deref(), Some(bytes));
                assert!(bytes.is_empty() || decompress(&compressed, bytes.len() - 1).is_none());
                assert!(decompress(&compressed[..compressed.len() - 1], SMALL_BYTES_MAX).is_none());
            }
        }
        // A length that is not the block's.
        for length in [99, 101, u32::MAX] {
            let mut compressed = compress_small(&noise[..100]);
            compressed[1..5].copy_from_slice(&length.to_le_bytes());
            assert!(decompress(&compressed, SMALL_BYTES_MAX).is_none(), "{length}");
        }
    }
}
