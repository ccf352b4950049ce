//! A set of addresses that consists of few ranges.

use alloc::vec::Vec;
use core::ops::Range;

/// The size of a page.
pub const PAGE: u64 = 4096;
/// The size of a word.
pub const WORD: u64 = 4;

/// A set of addresses, as ascending ranges with gaps between them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Ranges(Vec<[u64; 2]>);

impl Ranges {
    /// Adds the addresses from `start` to before `end`. `start` must not be less than that of any earlier range.
    pub fn push(&mut self, start: u64, end: u64) {
        match self.0.last_mut() {
            _ if start >= end => {}
            Some([_, last_end]) if start <= *last_end => *last_end = end.max(*last_end),
            _ => self.0.push([start, end]),
        }
    }

    /// Adds those words of the page at `address` whose offsets `is_included` accepts.
    pub fn push_words(&mut self, address: u64, mut is_included: impl FnMut(u64) -> bool) {
        for offset in (0..PAGE).step_by(WORD as usize).filter(|offset| is_included(*offset)) {
            self.push(address + offset, (address + offset).saturating_add(WORD));
        }
    }

    /// Returns whether the set has all of the `bytes` addresses from `address` on.
    pub fn contains(&self, address: u64, bytes: u64) -> bool {
        let range = self.0.get(self.0.partition_point(|[_, end]| *end <= address));
        range.is_some_and(|[start, end]| *start <= address && bytes <= end - address)
    }

    /// Returns the start and the end of each range.
    pub fn as_slice(&self) -> &[[u64; 2]] {
        &self.0
    }

    /// Returns every address of the set whose distance from the start of its range is a multiple of `step`.
    pub fn step_by(&self, step: u64) -> impl Iterator<Item = u64> {
        self.0.iter().flat_map(move |[start, end]| (*start..*end).step_by(step as usize))
    }
}

/// Collects ranges in the order that [`Ranges::push`] needs.
impl FromIterator<Range<u64>> for Ranges {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(all: I) -> Ranges {
        let mut ranges = Ranges::default();
        all.into_iter().for_each(|range| ranges.push(range.start, range.end));
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contains_only_whole_accesses() {
        let mut ranges = Ranges::default();
        ranges.push_words(0x1000, |offset| offset != 8);
        ranges.push_words(0x2000, |offset| offset == 0);
        ranges.push_words(u64::MAX - 4095, |_| true);
        assert_eq!(ranges.as_slice(), [[0x1000, 0x1008], [0x100c, 0x2004], [u64::MAX - 4095, u64::MAX]]);
        assert!(ranges.contains(0x1000, 8) && ranges.contains(0x1ffc, 8));
        for (address, bytes) in [(0xfff, 2), (0x1007, 2), (0x100b, 1), (0x2004, 1), (u64::MAX - 3, 4)] {
            assert!(!ranges.contains(address, bytes), "{address:#x}");
        }
    }
}
