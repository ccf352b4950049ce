//! The random numbers of chaos scheduling.

/// The generator SplitMix64, with its seed.
pub struct Random(pub u64);

impl Random {
    pub fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ self.0 >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ mixed >> 31
    }

    /// Returns a number from 0 to `limit - 1`. The limit must be positive.
    pub fn below(&mut self, limit: i64) -> i64 {
        (self.next() % limit as u64) as i64
    }

    /// Returns true once in `odds` calls.
    pub fn one_in(&mut self, odds: i64) -> bool {
        self.below(odds) == 0
    }

    pub fn pick<T: Copy>(&mut self, values: &[T]) -> T {
        values[self.below(values.len() as i64) as usize]
    }

    /// Returns the position of one of the bits that are set in `bits`, or `None` if none is.
    pub fn pick_bit(&mut self, bits: u32) -> Option<u32> {
        let chosen = self.below(bits.count_ones().max(1).into());
        (0..u32::BITS).filter(|index| bits >> index & 1 == 1).nth(chosen as usize)
    }
}
