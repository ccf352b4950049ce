//! Writes the file of *holds*: the ranges of the log in which the tap may keep QEMU's main loop asleep (`tap/sleep.rs`).

use anyhow::{Context, Result};
use heddle_qemu::feed::VcpuOnly;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The capacity, in ranges, of the file for a growing log. It exceeds the number of events that the node feeds ahead of QEMU.
const HOLDS_MAX: u64 = 1 << 18;
/// The size of one range in the file.
const HOLD_BYTES: u64 = 16;
/// A flag bit in the end offset of a log range. It tells the tap library to keep QEMU's main loop asleep
/// throughout that range, unless the node wakes it with `Ring::wake_main_loop`.
const STRICT: u64 = 1 << 63;
const CANNOT_WRITE: &str = "cannot write the file of holds for the tap";

/// The file of holds of one replay.
pub(super) struct Holds {
    file: File,
    /// The number of ranges that [`Holds::add`] has written.
    added: u64,
}

impl Holds {
    /// Creates the file with `ranges`. If `is_strict` is true, the ranges that contain a shutdown get the [`STRICT`] flag. Pass
    /// true only if the replay will not be paused midway.
    pub(super) fn create(path: &Path, ranges: &[VcpuOnly], is_strict: bool) -> Result<Holds> {
        let file = File::create(path).context(CANNOT_WRITE)?;
        let bytes = Vec::from_iter(ranges.iter().flat_map(|range| encode(range, is_strict)));
        file.write_all_at(&bytes, 0).context(CANNOT_WRITE)?;
        Ok(Holds { file, added: 0 })
    }

    /// Makes the file a ring buffer for a growing log. QEMU must not have started.
    pub(super) fn reserve(&self) -> Result<()> {
        self.file.set_len(HOLDS_MAX * HOLD_BYTES).context(CANNOT_WRITE)
    }

    /// Adds ranges to the ring buffer, and returns the number of all added so far.
    pub(super) fn add(&mut self, ranges: &[VcpuOnly]) -> Result<u64> {
        for range in ranges {
            let at = self.added % HOLDS_MAX * HOLD_BYTES;
            self.file.write_all_at(&encode(range, true), at).context(CANNOT_WRITE)?;
            self.added += 1;
        }
        Ok(self.added)
    }
}

fn encode(range: &VcpuOnly, is_strict: bool) -> Vec<u8> {
    let flag = if range.has_shutdown && is_strict { STRICT } else { 0 };
    [range.from.to_ne_bytes(), (range.to | flag).to_ne_bytes()].concat()
}
