//! How the journal uses the file system's free space.
//!
//! A full-size segment is created only if the *reserve* stays free; otherwise the disk counts as full. The writes that
//! a full replica still accepts, which are those needed to free space, continue in *short segments* taken from the
//! reserve. These are reclaimed like any other, so a replica can stay full indefinitely and still make progress.

use super::frame::BLOCK;
use super::{FIRST_SEGMENT_BYTES, Journal, NextSegment, Segments, files::lock};
use crate::error::{Error, IoContext};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

/// The reserve grows by this many checkpoints: one is being written, and rows may double when they are archived.
const RESERVED_CHECKPOINTS: u64 = 3;
/// Short segments leave this fraction of the configured reserve to the catalog.
const CATALOG_FRACTION: u64 = 4;

/// The state that the journal's writer shares with the core.
#[derive(Debug, Default)]
pub(super) struct Space {
    /// The configured reserve.
    reserve_bytes: u64,
    checkpoint_bytes: AtomicU64,
    /// The capacity of the short segments that could be created, as last measured.
    short_bytes: AtomicU64,
    /// The segment to close early, or 0.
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

    /// Returns how many bytes can still be written if the reserve is used too.
    pub fn writable_bytes(&self) -> u64 {
        self.remaining_capacity().saturating_add(self.space.short_bytes.load(Ordering::Relaxed))
    }

    /// Sets the size of the last checkpoint. The reserve keeps space for the next one.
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

    /// Returns recycled files to the file system. The last one stays if the journal could not create it again.
    pub fn release_pool(&self) -> Result<(), Error> {
        loop {
            // The lock is held during the removal, because the next segment may have the same name.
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

    /// Returns the length of segment `number` when there is space. The first ones are shorter, so that a small store
    /// is created quickly.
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

    /// Prepares the next segment for frames of `bytes` bytes, from the reserve if necessary.
    pub(super) fn prepare_next(&mut self, bytes: usize) -> Result<(), Error> {
        match self.join_next() {
            Ok(()) if matches!(self.next, NextSegment::Ready(_)) => return Ok(()),
            // The background attempt may have failed before space was freed.
            Ok(()) | Err(Error::Full { .. }) => {}
            Err(error) => return Err(error),
        }
        let (length, floor) = self.segments.short_segment();
        // An eighth is left for the segment's header and first frame.
        let fits = (bytes + BLOCK) as u64 <= length - length / 8;
        let regular = self.segments.prepare(self.number + 1);
        self.next_failed = matches!(regular, Err(Error::Full { .. }));
        let file = match regular {
            Err(Error::Full { .. }) if fits => self.segments.prepare_sized(self.number + 1, length, floor),
            prepared => prepared,
        };
        self.next = NextSegment::Ready(file?);
        Ok(())
    }

    /// Continues in a new segment if [`Segments::close_early`] asked for it and there is space.
    pub(super) fn close_if_requested(&mut self) -> Result<(), Error> {
        if self.segments.space.to_close.swap(0, Ordering::Relaxed) != self.number {
            return Ok(());
        }
        match self.prepare_next(0) {
            Ok(()) => self.roll().and_then(|()| self.sync()),
            Err(Error::Full { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
