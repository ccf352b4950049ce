//! The benchmark guest and its parameters.
//!
//! The source is `replay-engine/guest/bench.c`. The image is embedded in the binary, so the benchmark needs
//! no toolchain or download. The parameters are at fixed offsets in the image:
//!
//! ```text
//!  0  a jump
//! 16  iterations   number of iterations to compute before printing the checksum
//! 24  naps         number of one-second timer sleeps after the computation
//! 32  pages        if not 0, the guest only writes to this many pages in a loop
//! ```

use anyhow::{Context, Result};
use heddle_replay_engine::guest::BENCH_BIN;

/// The offset of the parameters in the image.
const PARAMETERS_AT: usize = 16;

/// The parameters of the benchmark guest.
#[derive(Clone, Copy, Debug, Default)]
pub struct Parameters {
    /// The number of iterations of the computation.
    pub iterations: u64,
    /// The number of one-second sleeps.
    pub naps: u64,
    /// If this is not zero, the guest does nothing but write to this many pages in an endless loop. It uses
    /// every third page of RAM.
    pub pages: u64,
}

impl Parameters {
    /// Returns a flat image with these parameters, to be loaded at the start of RAM.
    pub fn image(self) -> Vec<u8> {
        let words = [self.iterations, self.naps, self.pages].map(u64::to_le_bytes).concat();
        let mut image = BENCH_BIN.to_vec();
        image[PARAMETERS_AT..][..words.len()].copy_from_slice(&words);
        image
    }
}

/// Extracts the checksum from the guest's console output.
pub fn checksum(console: &str) -> Result<u64> {
    let printed = console.lines().find_map(|line| line.trim().strip_prefix("checksum "));
    let digits = printed.with_context(|| format!("the guest printed no checksum: {console:?}"))?;
    u64::from_str_radix(digits, 16).with_context(|| format!("cannot parse the checksum {digits:?}"))
}

#[cfg(test)]
mod tests;
