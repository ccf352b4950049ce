//! How the journal uses the file system's free space.
//!
//! The *reserve* is disk space that is held back for a full disk. A full-size segment is created only if the
//! reserve stays free; otherwise the disk counts as full. A full replica still accepts the writes that are
//! needed to free space. They go to *short segments*, which are allocated from the reserve and reclaimed like
//! other segments. A replica can therefore stay full indefinitely and still make progress.

use super::frame::{BLOCK, Frame};
use super::{FIRST_SEGMENT_BYTES, Journal, NextSegment, Prepared, Segments, files::lock};
use crate::error::{Error, IoContext};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// The reserved disk space includes room for this many checkpoints of the last checkpoint's size. One is for
/// a checkpoint that may be in progress. The other two are for the next checkpoint, which may be twice as
/// large because archiving adds catalog rows.
const RESERVED_CHECKPOINTS: u64 = 3;
/// Short segments must leave some disk space free for the catalog: the size of the reserve divided by this
/// number.
const CATALOG_FRACTION: u64 = 4;

/// The free space accounting that the journal's writer thread shares with the Raft thread.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// The configured amount of disk space to reserve, in bytes.
    reserve_bytes: u64,
    checkpoint_bytes: AtomicU64,
    /// The total size of the short segments that would fit in the free disk space, as last measured.
    short_bytes: AtomicU64,
    /// The number of the segment that the writer should close before it is full, or 0 for none.
    to_close: AtomicU64,
}

impl Space {
    pub(super) fn new(reserve_bytes: u64) -> Space {
        Space { reserve_bytes, ..Space::default() }
    }
}

impl Segments {
    /// Returns the length of each segment in use, by number.
    pub fn lengths(&self) -> BTreeMap<u64, u64> {
        lock(&self.files).lengths()
    }

    /// Returns the total length of the files that are prepared or recycled.
    pub fn unused_file_bytes(&self) -> u64 {
        self.total_bytes().saturating_sub(self.lengths().values().sum())
    }

    /// Returns the space that all files of the file system use, in bytes.
    pub fn used_bytes(&self) -> Result<u64, Error> {
        self.disk.used_bytes()
    }

    /// Returns how many bytes may still be unused when the disk counts as full. That is the reserve, an empty segment, and
    /// free space that is just too small for another segment.
    pub fn spare_bytes(&self) -> u64 {
        self.reserve_bytes() + 2 * self.segment_bytes
    }

    /// Returns how many bytes can still be written if the reserve is used too.
    pub fn writable_bytes(&self) -> u64 {
        self.remaining_capacity().saturating_add(self.space.short_bytes.load(Ordering::Relaxed))
    }

    /// Records the size of the last checkpoint, so that enough disk space is reserved for the next
    /// checkpoint.
    pub fn set_checkpoint_bytes(&self, bytes: u64) {
        self.space.checkpoint_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Asks the writer to continue in a new segment, so that segment `number` can be reclaimed.
    pub fn close_early(&self, number: u64) {
        self.space.to_close.store(number, Ordering::Relaxed);
    }

    /// Returns whether recycled files are waiting to be reused.
    pub fn has_pooled_files(&self) -> bool {
        self.pool.try_lock().is_some_and(|pool| !pool.is_empty())
    }

    /// Deletes the recycled segment files to free disk space. Keeps one file if the disk is too full to
    /// create a new segment later.
    pub fn release_pool(&self) -> Result<(), Error> {
        loop {
            // Hold the pool's lock while deleting the file, because the writer may be about to create a
            // segment with the same name.
            let mut pool = self.pool.lock();
            let Some(name) = pool.last() else { return Ok(()) };
            if pool.len() == 1 && self.disk.free_bytes()? < self.reserve_bytes() {
                return Ok(());
            }
            let file = self.with_descriptors(|| self.disk.open(name))?;
            let bytes = file.len().at("inspect", &self.disk.path(name))?;
            self.disk.remove(name)?;
            self.bytes.fetch_sub(bytes, Ordering::AcqRel);
            pool.pop();
        }
    }

    /// Returns the length of segment `number` if the disk is not full. A store's first segments are shorter,
    /// so that a small store takes little disk space.
    pub(super) fn regular_length(&self, number: u64) -> u64 {
        (FIRST_SEGMENT_BYTES << number.saturating_sub(1).min(16)).min(self.segment_bytes)
    }

    /// Returns how many bytes a regular segment must leave free.
    pub(super) fn reserve_bytes(&self) -> u64 {
        self.space.reserve_bytes + RESERVED_CHECKPOINTS * self.space.checkpoint_bytes.load(Ordering::Relaxed)
    }

    /// Returns the length of a short segment, and how many bytes it must leave free.
    fn short_segment(&self) -> (u64, u64) {
        (self.regular_length(1), self.space.reserve_bytes / CATALOG_FRACTION)
    }
}

impl Journal {
    /// Updates [`Segments::writable_bytes`].
    pub(super) fn measure(&mut self) {
        let (length, floor) = self.segments.short_segment();
        let free = self.segments.disk.free_bytes().unwrap_or(0).saturating_sub(floor);
        self.segments.space.short_bytes.store(free - free % length, Ordering::Relaxed);
        self.segments.remaining_capacity.store(self.remaining_capacity(), Ordering::Relaxed);
        self.measured_in = self.number;
    }

    /// Returns the next segment. If the disk is full, uses its reserve, provided that all of `frames` fit there.
    pub(super) fn take_next(&mut self, frames: &[Frame]) -> Result<Prepared, Error> {
        match (self.join_next(), std::mem::replace(&mut self.next, NextSegment::None)) {
            (Ok(()), NextSegment::Ready(prepared)) => return Ok(prepared),
            // The background thread found the disk full or prepared nothing. Try again here, because space
            // may have been freed since.
            (Ok(()) | Err(Error::Full { .. }), _) => {}
            (Err(error), _) => return Err(error),
        }
        let (length, floor) = self.segments.short_segment();
        let regular = self.segments.prepare(self.number + 1);
        self.next_failed = matches!(regular, Err(Error::Full { .. }));
        match (regular, count_segments(frames, length)) {
            (Err(Error::Full { .. }), Some(count)) => {
                self.segments.prepare_sized(self.number + 1, length, floor + (count - 1) * length)
            }
            (prepared, _) => prepared,
        }
    }

    /// Continues in a new segment if [`Segments::close_early`] asked for it and there is space.
    pub(super) fn close_if_requested(&mut self) -> Result<(), Error> {
        if self.segments.space.to_close.swap(0, Ordering::Relaxed) != self.number {
            return Ok(());
        }
        match self.roll(&[]) {
            Ok(()) => self.sync(),
            Err(Error::Full { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Returns how many segments of `length` bytes the frames need, or `None` if a frame is too long.
fn count_segments(frames: &[Frame], length: u64) -> Option<u64> {
    // Allow an eighth of the segment for its header and its opening frame.
    let room = (length - length / 8) as usize - BLOCK;
    let mut count = 1;
    let mut used = 0;
    for bytes in frames.iter().map(Frame::bytes) {
        if bytes > room {
            return None;
        }
        if used + bytes > room {
            count += 1;
            used = 0;
        }
        used += bytes;
    }
    Some(count)
}
