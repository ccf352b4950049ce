//! Recognizes the code of Linux programs by its contents, at whatever address a process has mapped it.
//!
//! Each program has one range of addresses in the symbol table. A *shift* is the distance from an address in the guest
//! to the address of the same byte in that table.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The size of the pages that are compared. Linux moves a program by a multiple of it.
pub const PAGE: u64 = 4096;
/// The shift of code that has the address of a known program, but other contents. It leads to no symbol.
const FOREIGN: u64 = 1 << 60;

/// The first offset and the end of a page's largest sections. `strip` may change the padding between them.
pub type Parts = [[u16; 2]; 4];

/// The code in one page of a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CodePage {
    /// The address of the page.
    pub start: u64,
    /// The bytes that are compared.
    pub parts: Parts,
    /// The hash of those bytes.
    pub hash: u64,
    /// The only possible shift, unless the program is position-independent.
    pub fixed_shift: Option<u64>,
}

impl CodePage {
    /// Returns whether a whole page of the guest has this code.
    pub fn matches(&self, contents: &[u8]) -> bool {
        hash(contents, self.parts) == Some(self.hash)
    }

    /// Returns the number of compared bytes.
    pub fn bytes(&self) -> u64 {
        self.parts.iter().map(|[from, to]| u64::from(to - from)).sum()
    }
}

/// The code of all programs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CodePages {
    /// The pages by the offsets of their compared bytes, and then by their hash.
    pages: BTreeMap<Parts, BTreeMap<u64, Vec<CodePage>>>,
    /// The numbers of the pages in the symbol table.
    numbers: BTreeSet<u64>,
}

impl CodePages {
    /// Adds a page.
    pub fn push(&mut self, page: CodePage) {
        self.pages.entry(page.parts).or_default().entry(page.hash).or_default().push(page);
        self.numbers.insert(page.start / PAGE);
    }

    /// Returns whether there are no programs.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    /// Returns whether the code at an address in the guest could belong to a program.
    #[inline(always)]
    pub fn may_contain(&self, pc: u64) -> bool {
        !self.is_empty() && is_user_address(pc)
    }

    /// Returns whether an address in the symbol table lies in a page of a program's code.
    pub fn contains(&self, address: u64) -> bool {
        self.numbers.contains(&(address / PAGE))
    }

    /// Returns the shift of the code at `pc`, given the contents of its whole page if that is mapped.
    pub fn shift(&self, pc: u64, contents: Option<&[u8]>) -> u64 {
        let shift = |page: &CodePage| (page.start / PAGE).wrapping_sub(pc / PAGE).wrapping_mul(PAGE);
        let equal = self.pages.iter().filter_map(|(parts, by_hash)| by_hash.get(&hash(contents?, *parts)?));
        let possible = equal.flatten().filter(|page| page.fixed_shift.is_none_or(|only| only == shift(page)));
        let longest = possible.min_by_key(|page| core::cmp::Reverse(page.bytes()));
        longest.map_or(if self.contains(pc) { FOREIGN } else { 0 }, shift)
    }

    /// Encodes the pages for the plugin.
    pub fn encode(&self) -> Vec<[u64; 7]> {
        let pages = self.pages.values().flat_map(BTreeMap::values).flatten();
        pages
            .map(|page| {
                let [a, b, c, d] = page.parts.map(|[from, to]| u64::from(from) << 16 | u64::from(to));
                [page.start, page.hash, page.fixed_shift.unwrap_or(u64::MAX), a, b, c, d]
            })
            .collect()
    }

    /// Decodes the result of [`CodePages::encode`].
    pub fn decode(encoded: &[[u64; 7]]) -> CodePages {
        let mut pages = CodePages::default();
        for &[start, hash, shift, parts @ ..] in encoded {
            let parts = parts.map(|part| [(part >> 16) as u16, part as u16]);
            pages.push(CodePage { start, parts, hash, fixed_shift: (shift != u64::MAX).then_some(shift) });
        }
        pages
    }
}

/// Returns whether a 64-bit Linux may give this address to a process.
#[inline(always)]
pub fn is_user_address(address: u64) -> bool {
    address >> 56 == 0
}

/// Returns the hash of the code in a page. A guest that forges a collision only gets wrong names.
pub fn hash(contents: &[u8], parts: Parts) -> Option<u64> {
    parts.into_iter().try_fold(1, |hash: u64, [from, to]| {
        let (words, rest) = contents.get(from.into()..to.into())?.as_chunks();
        let words = words
            .iter()
            .map(|word| u64::from_le_bytes(*word))
            .chain(rest.iter().map(|byte| u64::from(*byte)));
        Some(words.fold(hash, |hash, word| (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_code_by_contents_and_fixed_address() {
        let mut pages = CodePages::default();
        let parts = [[0, 500], [512, 600], [0, 0], [0, 0]];
        for (start, byte, fixed_shift) in [(0x9000_0000, 1, None), (0x40_0000, 2, Some(0))] {
            pages.push(CodePage { start, parts, hash: hash(&[byte; 4096], parts).unwrap(), fixed_shift });
        }
        let pages = CodePages::decode(&pages.encode());
        let locate = |pc: u64, byte| pc.wrapping_add(pages.shift(pc, Some(&[byte; 4096])));
        assert_eq!(locate(0x5555_5555_5123, 1), 0x9000_0123);
        assert_eq!(locate(0x40_0123, 1), 0x9000_0123);
        assert_eq!(locate(0x40_0123, 2), 0x40_0123);
        assert_eq!(locate(0x50_0123, 2), 0x50_0123);
        assert!(!pages.contains(locate(0x40_0123, 3)));
    }
}
