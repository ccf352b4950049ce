//! Compression of blocks and chunks. zstd contexts are cached per thread, because creating one costs more
//! than compressing a small block. Small blocks use two faster codecs, because a running guest produces
//! thousands of memory pages at a time. The first byte identifies the codec:
//!
//! ```text
//! zstd    a zstd frame, whose magic number starts with 0x28
//! LZ4     0x04 | uncompressed length u32, little-endian | an LZ4 block
//! words   0x05 | a page compressed word by word (see words.rs)
//! ```

use crate::words::{self, PAGE};
use lz4_flex::block::{self, CompressTable};
use std::cell::RefCell;
use zstd::bulk::{Compressor, Decompressor};

// The archive format depends on the byte order. To read a compacted archive object, Heddle rebuilds the
// original pack by calling `compress_small` on its blocks, and then checks the pack's hash. `compress_small`
// uses lz4_flex, whose output depends on the host's byte order. Big-endian and little-endian hosts therefore
// could not read each other's archives.
#[cfg(target_endian = "big")]
compile_error!("Heddle supports only little-endian hosts: its archive format depends on the byte order");

/// The first byte of a block that is compressed with LZ4.
const LZ4: u8 = 4;
/// The first byte of a page that is compressed with the word codec.
const WORDS: u8 = 5;
/// If the word codec cannot shrink a page below this size, the page is compressed with LZ4 instead. Such a
/// page usually holds text or code, not kernel data.
///
/// The limit is high so that most pages use the word codec, which takes a third of the time of LZ4. This
/// costs little space: the snapshots of a booting guest are only 1.3% larger than with a limit of half a
/// page.
const WORD_CODEC_BYTES_MAX: usize = PAGE * 7 / 8;
/// The maximum input size of [`compress_small`].
pub const SMALL_BYTES_MAX: usize = 32 << 10;

/// The zstd level for large blocks, which come from files. The level is a fast one, because recording waits
/// until the files are compressed and uploaded.
const BLOCK_LEVEL: i32 = -1;

thread_local! {
    static WORD_CODEC_BUFFER: RefCell<[u8; words::BUFFER_BYTES]> = const { RefCell::new([0; words::BUFFER_BYTES]) };
    static SMALL: RefCell<(Vec<u8>, CompressTable)> = RefCell::new((
        vec![0; block::get_maximum_output_size(SMALL_BYTES_MAX)],
        CompressTable::small(),
    ));
    static COMPRESSORS: RefCell<Vec<(i32, Compressor<'static>)>> = const { RefCell::new(Vec::new()) };
    static DECOMPRESSOR: RefCell<Option<Decompressor<'static>>> = const { RefCell::new(None) };
}

/// Compresses a block for sending and storing, and appends the result to `out`. This must be fast, because
/// the guest is paused while the pages of a snapshot are compressed.
pub fn compress_block(bytes: &[u8], out: &mut Vec<u8>) {
    if bytes.len() <= SMALL_BYTES_MAX {
        compress_small(bytes, out);
    } else {
        out.extend(compress(bytes, BLOCK_LEVEL));
    }
}

/// Compresses `bytes` with zstd at the given level.
///
/// Panics if zstd cannot allocate memory.
pub fn compress(bytes: &[u8], level: i32) -> Vec<u8> {
    COMPRESSORS.with_borrow_mut(|cached| {
        let at = cached.iter().position(|(cached_level, _)| *cached_level == level).unwrap_or_else(|| {
            cached.push((level, Compressor::new(level).expect("cannot allocate a zstd context")));
            cached.len() - 1
        });
        cached[at].1.compress(bytes).expect("cannot compress with zstd")
    })
}

/// Compresses a small block and appends the result to `out`. This takes a third of the time of zstd's fastest
/// level.
///
/// The output for a given input must never change, because reading a compacted archive object compresses its
/// blocks again and checks the hash of the result.
///
/// Panics if `bytes` is longer than [`SMALL_BYTES_MAX`].
pub fn compress_small(bytes: &[u8], out: &mut Vec<u8>) {
    assert!(bytes.len() <= SMALL_BYTES_MAX, "a block of {} bytes exceeds SMALL_BYTES_MAX", bytes.len());
    if let Ok(page) = bytes.try_into() {
        let is_short = WORD_CODEC_BUFFER.with_borrow_mut(|buffer| {
            let compressed = words::compress(page, buffer);
            let is_short = compressed.len() < WORD_CODEC_BYTES_MAX;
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
    SMALL.with_borrow_mut(|(buffer, table)| {
        let length = block::compress_into_with_table(bytes, buffer, table)
            .expect("the buffer fits the largest output");
        out.push(LZ4);
        out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        out.extend_from_slice(&buffer[..length]);
    });
}

/// Decompresses the output of any function in this module. Returns `None` if the input is invalid or the
/// result would exceed `bytes_max`.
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
    DECOMPRESSOR.with_borrow_mut(|cached| {
        if cached.is_none() {
            *cached = Some(Decompressor::new().ok()?);
        }
        // Allocate no more than the size that the frame declares, because callers keep the buffer without
        // shrinking it.
        let declared = zstd::zstd_safe::get_frame_content_size(bytes).ok().flatten();
        let capacity = declared
            .map_or(bytes_max, |declared| bytes_max.min(usize::try_from(declared).unwrap_or(bytes_max)));
        cached.as_mut()?.decompress(bytes, capacity).ok()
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

    /// If this test fails, existing compacted archives are unreadable. Keep the old compressor for reading
    /// them.
    #[test]
    fn small_block_output_is_stable() {
        let mut all = vec![];
        for (number, length) in (1..400).zip([PAGE, 7, PAGE, 300, PAGE, SMALL_BYTES_MAX].into_iter().cycle())
        {
            // Build the input from pseudo-random words. The number of distinct words and the number of zeros
            // after each word vary from one input to the next.
            let word = |at: usize| {
                let choice = usize::from(crate::Hash::of(format!("{number} {at}").as_bytes()).0[0]) % number;
                let letters = crate::Hash::of(&[choice as u8]).0.into_iter().take(1 + choice % 32);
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
    fn round_trips_and_enforces_the_size_limit() {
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
        // A wrong length in the LZ4 header must be rejected.
        for length in [99, 101, u32::MAX] {
            let mut compressed = compress_small(&noise[..100]);
            compressed[1..5].copy_from_slice(&length.to_le_bytes());
            assert!(decompress(&compressed, SMALL_BYTES_MAX).is_none(), "{length}");
        }
    }
}
