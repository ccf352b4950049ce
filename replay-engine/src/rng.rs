//! Pseudo-random numbers that depend only on a seed.

use crate::stored::stored_whole;
use serde::{Deserialize, Serialize};

/// A small deterministic random number generator (SplitMix64), which avoids a dependency. Recordings with
/// chaos scheduling depend on its exact output.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SeededRng(u64);

stored_whole!(SeededRng);

impl SeededRng {
    /// Creates a generator whose output depends only on `seed`.
    pub fn new(seed: u64) -> SeededRng {
        SeededRng(seed)
    }

    /// Returns the next random number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ z >> 31
    }

    /// Returns a random number less than `bound`, or 0 if `bound` is 0.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound.max(1)
    }
}
