//! Computes the BLAKE3 hashes of many pages at once.
//!
//! Hashing dominates the cost of digests and snapshots. BLAKE3 splits its input into 1 KiB chunks, and a wide
//! SIMD unit can hash up to sixteen chunks in parallel, but one page has only four. This module hashes the
//! first chunks of sixteen pages together, then their second chunks, and so on. The result equals
//! [`Hash::of`], and takes less than half the time with AVX-512.
//!
//! The hash tree follows sections 2.1, 2.4 and 2.5 of the BLAKE3 paper: a chunk uses its index as the
//! counter, a parent hashes two chaining values, and the top node has the `ROOT` flag.

use crate::machine::ram::PAGE;
use blake3::platform::Platform;
use blake3::{CHUNK_LEN, IncrementCounter, OUT_LEN};
use heddle_proto::Hash;

/// The number of pages hashed together, which is the lane count of the widest SIMD implementation.
const LANES: usize = 16;
const CHUNKS: usize = PAGE / CHUNK_LEN;
/// The input length of a parent node, which hashes the chaining values of its two children.
const PARENT_LEN: usize = 2 * OUT_LEN;

/// The initial chaining value, which is the same as in SHA-256.
const IV: [u32; 8] =
    [0x6a09_e667, 0xbb67_ae85, 0x3c6e_f372, 0xa54f_f53a, 0x510e_527f, 0x9b05_688c, 0x1f83_d9ab, 0x5be0_cd19];
const CHUNK_START: u8 = 1;
const CHUNK_END: u8 = 2;
const PARENT: u8 = 4;
const ROOT: u8 = 8;

type ChainingValue = [u8; OUT_LEN];

/// Returns the hash of a page, or [`Hash::ZERO`] if all its bytes are zero.
pub fn page_hash(bytes: &[u8]) -> Hash {
    if repeated_word(bytes) == Some(0) { Hash::ZERO } else { Hash::of(bytes) }
}

/// Computes [`page_hash`] for many pages. Returns each hash with the caller's key for the page, in
/// unspecified order.
pub fn page_hashes<'a, K>(pages: impl IntoIterator<Item = (K, &'a [u8])>) -> Vec<(K, Hash)> {
    hash_all(pages.into_iter().map(|(name, bytes)| (name, bytes, false)))
}

/// Computes [`page_hash`] for the given page numbers of `memory`. The order of the results is unspecified.
pub fn hashes_in(memory: &[[u8; PAGE]], pages: impl IntoIterator<Item = u32>) -> Vec<(u32, Hash)> {
    let page = |page: u32| (page, &memory[page as usize][..], page as usize + 1 < memory.len());
    hash_all(pages.into_iter().map(page))
}

/// A page to be hashed with others.
#[derive(Clone, Copy)]
struct Page<'a> {
    bytes: &'a [u8; PAGE],
    /// Whether the page is followed by another page of the same allocation, which makes it safe to read
    /// slightly past this page's end.
    is_followed: bool,
}

fn hash_all<'a, K>(pages: impl Iterator<Item = (K, &'a [u8], bool)>) -> Vec<(K, Hash)> {
    let platform = Platform::detect();
    let mut hashes = Vec::with_capacity(pages.size_hint().0);
    let mut names = Vec::with_capacity(LANES);
    let mut group: Vec<Page> = Vec::with_capacity(LANES);
    // Guest kernels fill freed memory with one byte value, so hundreds of pages can be identical. Remember
    // the repeated word and the hash of the last such page, to avoid hashing it again.
    let mut filled_word = 0;
    let mut filled_hash = Hash::ZERO;
    for (name, bytes, is_followed) in pages {
        match (repeated_word(bytes), bytes.try_into()) {
            (None, Ok(page)) => {
                names.push(name);
                group.push(Page { bytes: page, is_followed });
            }
            (Some(word), Ok(_)) => {
                if filled_word != word {
                    filled_word = word;
                    filled_hash = page_hash(bytes);
                }
                hashes.push((name, filled_hash));
            }
            (_, Err(_)) => hashes.push((name, page_hash(bytes))),
        }
        if group.len() == LANES {
            hashes.extend(names.drain(..).zip(hash_batch(platform, &group)));
            group.clear();
        }
    }
    hashes.extend(names.into_iter().zip(hash_batch(platform, &group)));
    hashes
}

/// Hashes at most [`LANES`] pages in parallel. Entries past `pages.len()` in the result are meaningless.
fn hash_batch(platform: Platform, pages: &[Page]) -> [Hash; LANES] {
    let count = pages.len();
    // Chaining values, indexed by chunk and then by page.
    let mut chunks = [[[0; OUT_LEN]; LANES]; CHUNKS];
    // BLAKE3's SIMD code assumes that its inputs are contiguous in memory, and reads up to 16 bytes past the
    // end of some inputs. That read would fault if unmapped memory follows a page. For each page where this
    // is possible, hash a copy of its last chunk instead.
    let unfollowed = pages.iter().filter(|page| !page.is_followed);
    let ends: Vec<[u8; CHUNK_LEN]> = unfollowed.map(|page| page.bytes.as_chunks().0[CHUNKS - 1]).collect();
    for (number, values) in chunks.iter_mut().enumerate() {
        let mut inputs = [&[0; CHUNK_LEN]; LANES];
        let mut ends = ends.iter();
        for (input, page) in inputs.iter_mut().zip(pages) {
            let is_copied = number == CHUNKS - 1 && !page.is_followed;
            let end = if is_copied { ends.next() } else { None };
            *input = end.unwrap_or(&page.bytes.as_chunks().0[number]);
        }
        let out = values.as_flattened_mut();
        let counter = number as u64;
        let flags = 0;
        let first = CHUNK_START;
        let last = CHUNK_END;
        platform.hash_many(&inputs[..count], &IV, counter, IncrementCounter::No, flags, first, last, out);
    }
    let [a, b, c, d] = &chunks;
    let left = parents(platform, [a, b], count, PARENT);
    let right = parents(platform, [c, d], count, PARENT);
    parents(platform, [&left, &right], count, PARENT | ROOT).map(Hash)
}

/// Computes the parent chaining values of the first `count` pairs of left and right children.
fn parents(
    platform: Platform,
    children: [&[ChainingValue; LANES]; 2],
    count: usize,
    flags: u8,
) -> [ChainingValue; LANES] {
    let mut pairs = [[0; PARENT_LEN]; LANES];
    for (pair, (left, right)) in pairs.iter_mut().zip(children[0].iter().zip(children[1])) {
        pair[..OUT_LEN].copy_from_slice(left);
        pair[OUT_LEN..].copy_from_slice(right);
    }
    let inputs = pairs.each_ref();
    let mut values = [[0; OUT_LEN]; LANES];
    let out = values.as_flattened_mut();
    platform.hash_many(&inputs[..count], &IV, 0, IncrementCounter::No, flags, 0, 0, out);
    values
}

/// If `bytes` is a single 8-byte word repeated, returns that word.
///
/// The loop compares several cache lines in each iteration, so that the compiler can vectorize it. A loop
/// that can exit after every byte would be slower than hashing the page.
fn repeated_word(bytes: &[u8]) -> Option<u64> {
    let (words, rest) = bytes.as_chunks();
    let first = words.first().map_or(0, |word| u64::from_le_bytes(*word));
    let is_first = |words: &[[u8; 8]]| {
        words.iter().fold(0, |differs, word| differs | (u64::from_le_bytes(*word) ^ first)) == 0
    };
    let (lines, last) = words.as_chunks::<32>();
    let is_all = lines.iter().all(|lines| is_first(lines)) && is_first(last);
    (is_all && *rest == first.to_le_bytes()[..rest.len()]).then_some(first)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rng::SeededRng;

    /// Batched hashes equal plain BLAKE3 for any number of pages, including zero-filled and short pages.
    #[test]
    fn batched_hashes_match_blake3() {
        let mut random = SeededRng::new(1);
        for count in 0..3 * LANES + 2 {
            let pages: Vec<Vec<u8>> = (0..count)
                .map(|_| match random.below(7) {
                    0 => vec![0; PAGE],
                    6 => vec![random.below(3) as u8; PAGE],
                    // A page of zeros with one byte set at a random offset.
                    5 => {
                        let mut page = vec![0; PAGE];
                        page[random.below(PAGE as u64) as usize] = 1;
                        page
                    }
                    1 => (0..random.below(PAGE as u64)).map(|_| random.next_u64() as u8).collect(),
                    _ => (0..PAGE).map(|_| random.next_u64() as u8).collect(),
                })
                .collect();
            let mut hashes = page_hashes(pages.iter().map(Vec::as_slice).enumerate());
            hashes.sort_by_key(|(page, _)| *page);
            assert_eq!(hashes.len(), count);
            for ((number, hash), page) in hashes.into_iter().zip(&pages) {
                let is_zero = page.iter().all(|byte| *byte == 0);
                let expected = if is_zero { Hash::ZERO } else { Hash::of(page) };
                assert_eq!(hash, expected, "page {number} of {count}");
            }
        }
    }

    /// Every tested range includes the last page of `memory`, which is a special case because the hash code
    /// must not read past the end of the allocation.
    #[test]
    fn hashes_by_page_number_match_single_page_hashes() {
        let mut random = SeededRng::new(3);
        let memory: Vec<[u8; PAGE]> = (0..3 * LANES)
            .map(|page| std::array::from_fn(|_| if page % 5 == 0 { 0 } else { random.next_u64() as u8 }))
            .collect();
        for from in 0..memory.len() as u32 {
            let mut hashes = hashes_in(&memory, from..memory.len() as u32);
            hashes.sort_by_key(|(page, _)| *page);
            let pages = (from..).zip(&memory[from as usize..]);
            assert_eq!(hashes, Vec::from_iter(pages.map(|(page, bytes)| (page, page_hash(bytes)))));
        }
    }

    /// Returns the BLAKE3 implementations that this CPU supports. `Platform::detect` is the only way to
    /// obtain the AVX-512 implementation.
    fn platforms() -> Vec<Platform> {
        let platforms = [
            Some(Platform::Portable),
            Some(Platform::detect()),
            #[cfg(target_arch = "x86_64")]
            Platform::sse2(),
            #[cfg(target_arch = "x86_64")]
            Platform::sse41(),
            #[cfg(target_arch = "x86_64")]
            Platform::avx2(),
        ];
        platforms.into_iter().flatten().collect()
    }

    /// Covers each SIMD implementation with both fewer and more pages than it has lanes.
    #[test]
    fn every_platform_gives_the_same_hashes() {
        let mut random = SeededRng::new(2);
        let pages: Vec<[u8; PAGE]> =
            (0..LANES).map(|_| std::array::from_fn(|_| random.next_u64() as u8)).collect();
        let expected: Vec<Hash> = pages.iter().map(|page| Hash::of(page)).collect();
        for platform in platforms() {
            for count in 1..=LANES {
                let group: Vec<Page> =
                    pages[..count].iter().map(|bytes| Page { bytes, is_followed: false }).collect();
                let hashes = hash_batch(platform, &group);
                assert_eq!(hashes[..count], expected[..count], "{count} pages, {platform:?}");
            }
        }
    }

    /// Guest RAM is an anonymous mapping, so its last page can be followed by unmapped memory.
    #[test]
    fn does_not_read_past_end_of_mapping() {
        let map = |pages: usize| memmap2::MmapMut::map_anon(pages * PAGE).expect("cannot map memory");
        // Find two adjacent mappings and unmap the upper one, which leaves a hole after the lower one.
        let mut others = vec![map(1)];
        let mut last = loop {
            let next = map(1);
            if next.as_ptr_range().end == others[others.len() - 1].as_ptr() {
                others.pop();
                break next;
            }
            others.push(next);
            assert!(others.len() < 1000, "cannot find two adjacent mappings");
        };
        last.fill(7);
        let other = [8; PAGE];
        for count in 1..=LANES {
            let mut pages = vec![&other[..]; count];
            for at in 0..count {
                pages[at] = &last;
                let hashes = page_hashes(pages.iter().copied().enumerate());
                assert_eq!(hashes[at].1, Hash::of(&last), "page {at} of {count}");
                pages[at] = &other;
            }
        }
    }
}
