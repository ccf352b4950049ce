//! Decides when the journal writes zeros after the end of its data, which makes small syncs faster.
//!
//! The space of a new segment is reserved with `fallocate`, and the file system marks that space as
//! unwritten. The first write to a block changes this mark, so the following sync must also commit file
//! system metadata. That cost is negligible for a large batch, but it is a large part of a small batch's
//! latency.
//!
//! During a run of small batches, the journal therefore appends zeros to an occasional batch. The batches
//! that follow overwrite those zeros, and their syncs commit no metadata. Large batches are written only once.

use super::frame::BLOCK;

/// A batch of at most this many bytes is small.
const SMALL_BATCH_BYTES: u64 = 32 << 10;
/// Zeros are written only after consecutive small batches have reached this total size, in bytes.
const RUN_BYTES_MIN: u64 = 64 << 10;
/// The maximum number of zeros that follow one batch. It bounds the delay of that batch.
const ZEROS_MAX: u64 = 256 << 10;

/// A block of zeros, which pads batches.
pub(super) static ZERO_BLOCK: [u8; BLOCK] = [0; BLOCK];

/// Tracks the recent batch sizes, and the part of the current segment that has never been written.
#[derive(Debug, Default)]
pub(super) struct ZeroAhead {
    /// The end of the zeros that were last written in the current segment.
    written: u64,
    /// The offset beyond which no zeros are written. It is 0 for a segment that needs none.
    limit: u64,
    /// The total size of the small batches since the last large one.
    run_bytes: u64,
}

impl ZeroAhead {
    /// Starts a segment in which zeros may be written up to offset `limit`.
    pub(super) fn start_segment(&mut self, limit: u64) {
        self.written = 0;
        self.limit = limit;
    }

    /// Records a batch from offset `start` to offset `end`, and returns how many zeros to write after it.
    ///
    /// The result never exceeds the size of the current run, so a load that mixes small and large batches
    /// writes few zeros.
    pub(super) fn after_batch(&mut self, start: u64, end: u64) -> u64 {
        let bytes = end - start;
        self.run_bytes = if bytes <= SMALL_BATCH_BYTES { self.run_bytes + bytes } else { 0 };
        if end <= self.written || self.run_bytes < RUN_BYTES_MIN {
            return 0;
        }
        let zeros = self.run_bytes.min(ZEROS_MAX).min(self.limit.saturating_sub(end));
        self.written = end + zeros;
        zeros
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes batches of the given sizes, and returns the end offset and the zeros of each batch that has
    /// zeros. All numbers are in KiB.
    fn zeros(limit: u64, batches: impl IntoIterator<Item = u64>) -> Vec<(u64, u64)> {
        let mut ahead = ZeroAhead::default();
        let mut end = 0;
        ahead.start_segment(limit << 10);
        let write = |kib: u64| {
            end += kib;
            (end, ahead.after_batch((end - kib) << 10, end << 10) >> 10)
        };
        batches.into_iter().map(write).filter(|(_, zeros)| *zeros > 0).collect()
    }

    #[test]
    fn zeros_grow_with_a_run_of_small_batches_and_stop_at_the_limit() {
        assert_eq!(zeros(600, [4; 150]), [(64, 64), (132, 132), (268, 256), (528, 72)]);
        assert_eq!(zeros(0, [4; 150]), []);
    }

    #[test]
    fn large_batches_and_short_runs_get_no_zeros() {
        assert_eq!(zeros(1 << 20, [68; 100]), []);
        assert_eq!(zeros(1 << 20, [4, 8, 4, 32, 1024].repeat(20)), []);
    }
}
