//! Converts the lists of 64-bit words in which the node and the QEMU plugin exchange jobs and results.

use alloc::vec::Vec;

/// Appends a count, and that many items of `N` words.
pub fn push_list<const N: usize>(words: &mut Vec<u64>, list: &[[u64; N]]) {
    words.push(list.len() as u64);
    words.extend(list.as_flattened());
}

/// Splits a count, and that many items of `N` words, off the start of `words`.
pub fn split_list<'a, const N: usize>(words: &mut &'a [u64]) -> Option<&'a [[u64; N]]> {
    let count = usize::try_from(*words.split_off_first()?).ok()?;
    Some(words.split_off(..count.checked_mul(N)?)?.as_chunks().0)
}

/// Converts words to little-endian bytes.
pub fn to_bytes(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

/// Converts little-endian bytes to words.
pub fn to_words(bytes: &[u8]) -> Vec<u64> {
    bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes).collect()
}
