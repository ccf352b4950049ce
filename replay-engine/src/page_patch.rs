//! Encodes a page as a patch against the file contents that were loaded into it.
//!
//! While it boots, a kernel changes a few words in most of its pages, to relocate addresses and to select
//! instructions for the CPU. The patch of such a page is about a tenth of the page's size. The patches of a
//! group of pages are concatenated into one block, each in this format:
//!
//! ```text
//! page index in the group   1 byte
//! bitmap of changed words   64 bytes: one bit for each of the 512 words, lowest bit first
//! the changed words         8 bytes each, in address order
//! ```
//!
//! Without patches, such pages would be the slowest to compress, and make up half the size of a boot's snapshots.

use crate::machine::ram::{PAGE, Ram};

/// The number of pages whose patches are stored together in one block. When one page changes, the whole block
/// is stored again.
pub const GROUP: u32 = 32;

const WORD: usize = 8;
/// The number of words covered by one 64-bit mask of the bitmap.
const WORDS_PER_MASK: usize = 64;
/// The number of words in a cache line.
const WORDS_PER_LINE: usize = 8;
const MASKS: usize = PAGE / WORD / WORDS_PER_MASK;
const HEADER_BYTES: usize = 1 + MASKS * WORD;
/// The maximum number of changed words in a patch. A page with more changes is stored whole, because its
/// patch would save less than half the space, and because whole pages can be deduplicated.
const WORDS_MAX: u32 = (PAGE / WORD / 2) as u32;

/// Appends the patch for `page` to `patches`. Returns false and appends nothing if no file was loaded into
/// the page, or if more than half of the page has changed.
pub fn add(ram: &Ram, page: u32, patches: &mut Vec<u8>) -> bool {
    let Some(loaded) = ram.loaded_page(page) else { return false };
    let loaded = loaded.as_chunks::<WORD>().0;
    let current = ram.page(page).as_chunks::<WORD>().0;
    let mut masks = [0_u64; MASKS];
    let mut words = 0;
    for (mask, (loaded, current)) in masks
        .iter_mut()
        .zip(loaded.as_chunks::<WORDS_PER_MASK>().0.iter().zip(current.as_chunks::<WORDS_PER_MASK>().0))
    {
        let lines =
            loaded.as_chunks::<WORDS_PER_LINE>().0.iter().zip(current.as_chunks::<WORDS_PER_LINE>().0);
        for (line, (loaded, current)) in lines.enumerate() {
            let pairs =
                || loaded.iter().zip(current).map(|(a, b)| u64::from_ne_bytes(*a) ^ u64::from_ne_bytes(*b));
            // Most cache lines are unchanged, and comparing a whole line is as fast as comparing one word.
            if pairs().fold(0, |any, differs| any | differs) != 0 {
                let differ = pairs().rev().fold(0, |bits, differs| bits << 1 | u64::from(differs != 0));
                *mask |= differ << (line * WORDS_PER_LINE);
            }
        }
        words += mask.count_ones();
        if words > WORDS_MAX {
            return false;
        }
    }
    let current = current.as_chunks::<WORDS_PER_MASK>().0;
    patches.reserve(HEADER_BYTES + words as usize * WORD);
    patches.push((page % GROUP) as u8);
    masks.iter().for_each(|mask| patches.extend_from_slice(&mask.to_le_bytes()));
    for (mask, current) in masks.iter().zip(current) {
        bits(*mask).for_each(|bit| patches.extend_from_slice(&current[bit]));
    }
    true
}

/// Appends to `patches` the patches in `old` that belong to pages before `page`. Returns the patches in `old`
/// that belong to pages after `page`, skipping any patch for `page` itself.
pub fn copy_before<'a>(old: &'a [u8], page: u32, patches: &mut Vec<u8>) -> &'a [u8] {
    let mut rest = old;
    let after = loop {
        match split_first(rest) {
            Some((patch, next)) if u32::from(patch[0]) < page % GROUP => rest = next,
            Some((patch, next)) if u32::from(patch[0]) == page % GROUP => break next,
            _ => break rest,
        }
    };
    patches.extend_from_slice(&old[..old.len() - rest.len()]);
    after
}

/// Splits `patches` into the first patch and the remainder. Returns `None` if the first patch is truncated.
fn split_first(patches: &[u8]) -> Option<(&[u8], &[u8])> {
    let words: u32 = patches.get(1..HEADER_BYTES)?.iter().map(|byte| byte.count_ones()).sum();
    patches.split_at_checked(HEADER_BYTES + words as usize * WORD)
}

/// Applies `patches`, the block for page group number `group`, to the file contents that were loaded into
/// `ram`. Returns the numbers of the patched pages.
pub fn apply(ram: &mut Ram, group: u32, mut patches: &[u8]) -> Result<Vec<u32>, String> {
    let mut pages = vec![];
    while !patches.is_empty() {
        let first = (group * GROUP, pages.last());
        let (page, current, rest) =
            decode_first(ram, first, patches).ok_or("the snapshot has a malformed group of page patches")?;
        ram.write(u64::from(page) * PAGE as u64, &current)
            .ok_or("the snapshot patches a page outside RAM")?;
        pages.push(page);
        patches = rest;
    }
    Ok(pages)
}

/// Decodes the first patch, and returns its page number, the patched contents and the remaining patches.
/// Returns `None` if the patch is truncated, is out of order, or does not refer to a loaded page of this
/// group.
fn decode_first<'a>(
    ram: &Ram,
    (first, before): (u32, Option<&u32>),
    patches: &'a [u8],
) -> Option<(u32, [u8; PAGE], &'a [u8])> {
    let (patch, rest) = split_first(patches)?;
    let number = u32::from(patch[0]);
    let page = first + number;
    let is_next = number < GROUP && before.is_none_or(|before| page > *before);
    let mut current = is_next.then(|| ram.loaded_page(page))??.into_owned();
    let (masks, words) = patch[1..].split_at(MASKS * WORD);
    let mut words = words.as_chunks::<WORD>().0.iter();
    for (mask, current) in
        masks.as_chunks::<WORD>().0.iter().zip(current.as_chunks_mut().0.chunks_mut(WORDS_PER_MASK))
    {
        for (bit, word) in bits(u64::from_le_bytes(*mask)).zip(&mut words) {
            current[bit] = *word;
        }
    }
    Some((page, current, rest))
}

/// Returns the indexes of the set bits in `mask`, in ascending order.
fn bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let bit = mask.trailing_zeros();
        mask &= mask.wrapping_sub(1);
        (bit < u64::BITS).then_some(bit as usize)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    const WORDS: usize = PAGE / WORD;

    /// Returns RAM whose first group of pages holds a loaded file of ascending words, followed by one
    /// untouched page.
    fn loaded() -> Ram {
        let mut ram = Ram::new((GROUP as usize + 1) * PAGE);
        let file: Vec<u8> =
            (0..GROUP as usize * WORDS).flat_map(|word| (word as u64).to_le_bytes()).collect();
        ram.write(0, &file).expect("the file does not fit in RAM");
        ram.keep_loaded_image(0, Bytes::from(file));
        ram
    }

    fn change(ram: &mut Ram, page: usize, words: impl IntoIterator<Item = usize>) {
        words.into_iter().for_each(|word| {
            ram.write((page * PAGE + word * WORD) as u64, &[0xff; WORD]).expect("the word is outside RAM")
        });
    }

    #[test]
    fn patches_restore_changed_words() {
        let mut ram = loaded();
        change(&mut ram, 0, [0, WORDS - 1]);
        change(&mut ram, 3, [63, 64, 65]);
        change(&mut ram, 31, (0..WORDS).step_by(2));
        change(&mut ram, 5, 0..WORDS / 2 + 1);
        let mut patches = vec![];
        for page in 0..=GROUP {
            let is_patched = add(&ram, page, &mut patches);
            assert_eq!(is_patched, page != 5 && page != GROUP, "page {page}");
        }
        assert_eq!(patches.len(), 31 * HEADER_BYTES + (2 + 3 + WORDS / 2) * WORD);
        // Replacing one page's patch must preserve the patches before and after it.
        for (page, before, after) in [(0, 0, 30), (1, 1, 29), (5, 5, 26), (6, 5, 25), (31, 30, 0)] {
            let mut kept = vec![7];
            let rest = copy_before(&patches, page, &mut kept);
            let count = |mut patches: &[u8]| {
                std::iter::from_fn(|| split_first(patches).map(|(_, rest)| patches = rest)).count()
            };
            assert_eq!((count(&kept[1..]), count(rest)), (before, after), "page {page}");
            assert!(patches.starts_with(&kept[1..]) && patches.ends_with(rest));
        }
        let mut other = loaded();
        let pages = apply(&mut other, 0, &patches).expect("cannot apply the patches");
        assert_eq!(pages, Vec::from_iter((0..GROUP).filter(|page| *page != 5)));
        assert!(pages.iter().all(|page| other.page(*page) == ram.page(*page)));
        assert!(other.page(5) == loaded().page(5));
    }

    #[test]
    fn rejects_invalid_patches() {
        let mut ram = loaded();
        change(&mut ram, 1, [7, 8]);
        let mut good = vec![];
        assert!(add(&ram, 1, &mut good) && apply(&mut loaded(), 0, &good).is_ok());
        let truncated = |bytes: usize| good[..good.len() - bytes].to_vec();
        let for_page = |page: u8| [&[page], &good[1..]].concat();
        // These inputs are invalid: truncated patches, a duplicate page and pages outside the group. The last
        // assertion patches a page into which no file was loaded.
        for bad in [
            truncated(1),
            truncated(WORD),
            truncated(good.len() - 1),
            good.repeat(2),
            for_page(GROUP as u8),
            for_page(200),
        ] {
            assert!(apply(&mut loaded(), 0, &bad).is_err());
        }
        assert!(apply(&mut loaded(), 1, &good).is_err());
    }
}
