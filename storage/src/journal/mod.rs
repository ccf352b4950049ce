//! The journal: a write-ahead log that holds the Raft entries and hard states of all of a replica's groups.
//!
//! The journal consists of segment files that are preallocated and later recycled. Each group commit takes one
//! `fdatasync`. Chunks and blocks are stored only here: catalog rows point at their bytes inside the entry
//! frames.
//!
//! Writes use direct I/O (`O_DIRECT`) where the file system supports it, to save CPU time. With buffered
//! writes and three replicas on two cores, copying into the page cache took half of the CPU time. Throughput
//! is about the same either way (571 and 551 MB/s at 64 KiB). Followers get recent entries from the Raft
//! log's cache instead of the page cache.
//!
//! # Recovery after a crash
//!
//! - The last segment ends in an incomplete or garbled batch, and no later batch records it as synced. This
//!   is a torn tail, which was never acknowledged. Writing continues in a new segment whose first frame
//!   records where the valid data ends, so the tail is ignored from then on.
//! - A damaged batch anywhere else is corruption. If only a frame's data is damaged, opening succeeds and
//!   reports the frame, because peers can supply an applied entry. Any other damage makes opening fail.
//! - A segment has no batch, because it was prepared but not used, or recycled. It is prepared again.
//! - A `.part` file is a segment whose creation was interrupted. It is removed.

mod copy_on_write;
pub mod disk;
mod files;
mod frame;
mod location;
mod scan;
mod space;
mod window;
mod write_buffer;
mod zero_ahead;

pub use frame::{DATA_BYTES_MAX, FRAME_BYTES, Frame, FrameKind, StoredHardState, bulk_frame};
pub use location::{Location, object_of};
pub use window::Scanned;
pub use write_buffer::allocate_write_buffer;

use crate::error::{Error, IoContext};
use crate::journal::disk::{Disk, DiskFile};
use bytes::Bytes;
use files::{Files, lock};
use frame::{BATCH_BYTES, BLOCK, BatchHeader, segment_header};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use space::Space;
use std::collections::BTreeMap;
use std::io::IoSlice;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;
use zero_ahead::{ZERO_BLOCK, ZeroAhead};

/// The default length of a segment, in bytes.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// The length of a store's first segment, in bytes.
const FIRST_SEGMENT_BYTES: u64 = 16 << 20;
/// How many times opening a segment is retried when the process has run out of file descriptors.
const OPEN_TRIES: u32 = 20;
const OPEN_RETRY_DELAY: Duration = Duration::from_millis(50);
/// On a copy-on-write file system, an append must leave this many bytes free. The journal reports a full disk
/// earlier, when the free space drops below `SPARE_APPENDS` times this amount. The space between the two
/// limits remains available for writing deletions.
const SPARE_BYTES: u64 = 4 << 20;
const SPARE_APPENDS: u64 = 8;
/// The maximum number of recycled files that are kept for reuse. Any others are removed.
const POOL_MAX: usize = 12;

/// The settings of a journal.
#[derive(Clone, Copy, Debug)]
pub struct JournalConfig {
    /// The length of a segment. It must be a multiple of 4 KiB and large enough for the largest frame.
    pub segment_bytes: u64,
    /// The free space, in bytes, below which the disk counts as full. Only writes that help to free space may
    /// use this reserve.
    pub reserve_bytes: u64,
    /// Whether a background thread prepares the next segment in advance.
    pub in_background: bool,
}

impl Default for JournalConfig {
    fn default() -> Self {
        JournalConfig { segment_bytes: SEGMENT_BYTES, reserve_bytes: 64 << 20, in_background: true }
    }
}

/// The first frame of a segment.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Opening {
    /// The offset in the previous segment at which its last valid batch ends.
    previous_end: u64,
    /// The oldest segment that recovery must scan.
    scan_from: u64,
    /// The hard state of every group, with the group's id.
    hard_states: Vec<(u32, StoredHardState)>,
}

impl Opening {
    fn frame(&self) -> Frame {
        let data = postcard::to_vec(self).expect("serializing to memory cannot fail");
        Frame { kind: FrameKind::Opening, group: 0, term: 0, index: 0, data: data.into() }
    }
}

/// A shared handle for reading and recycling the journal's segments.
#[derive(Clone, Debug)]
pub struct Segments {
    disk: Arc<dyn Disk>,
    files: Arc<Mutex<Files>>,
    /// The names of recycled files, which can be reused for new segments.
    pool: Arc<Mutex<Vec<String>>>,
    /// The total length of all segment files, including recycled ones.
    bytes: Arc<AtomicU64>,
    /// The number of the segment that is being written.
    current: Arc<AtomicU64>,
    scan_from: Arc<AtomicU64>,
    segment_bytes: u64,
    /// The unused capacity of the current segment, in bytes.
    remaining_capacity: Arc<AtomicU64>,
    space: Arc<Space>,
}

impl Segments {
    /// Reads the bytes at `location` and verifies their checksum.
    pub fn read(&self, location: Location) -> Result<Bytes, Error> {
        if location.bytes == 0 {
            return Ok(Bytes::new());
        }
        if location.bytes as usize > DATA_BYTES_MAX {
            return Err(self.corrupt(location, "the range is longer than the largest frame"));
        }
        let bytes = self.read_part(location, 0, location.bytes)?;
        if crc32c::crc32c(&bytes) != location.crc {
            return Err(self.corrupt(location, "the data does not match its checksum"));
        }
        Ok(bytes)
    }

    fn corrupt(&self, at: Location, what: &str) -> Error {
        let path = self.disk.path(&segment_name(at.segment));
        Error::Corrupt { path, offset: u64::from(at.offset), what: what.into() }
    }

    /// Reads `bytes` bytes, starting `from` bytes into `location`. The caller must verify their checksum.
    pub fn read_part(&self, location: Location, from: u32, bytes: u32) -> Result<Bytes, Error> {
        if from.checked_add(bytes).is_none_or(|end| end > location.bytes) {
            return Err(self.corrupt(location, "the requested range extends past the end of the data"));
        }
        let file = self.file(location.segment)?;
        let file = file.ok_or_else(|| self.corrupt(location, "the segment does not exist"))?;
        let mut part = vec![0; bytes as usize];
        let read = file.read(&mut part, u64::from(location.offset) + u64::from(from));
        read.at("read", &self.disk.path(&segment_name(location.segment)))?;
        Ok(Bytes::from(part))
    }

    /// Returns a segment's file, or `None` if the segment is not in use.
    fn file(&self, number: u64) -> Result<Option<Arc<dyn DiskFile>>, Error> {
        let mut files = lock(&self.files);
        if !files.has(number) {
            return Ok(None);
        }
        if let Some(file) = files.find_open(number) {
            return Ok(Some(file));
        }
        drop(files);
        let file = self.with_descriptors(|| self.disk.open(&segment_name(number)))?;
        lock(&self.files).keep_open(number, file.clone());
        Ok(Some(file))
    }

    /// Calls `open`, and retries if the process has run out of file descriptors. Each retry first closes the
    /// journal's cached files and gives other threads time to close theirs.
    fn with_descriptors<T>(&self, open: impl Fn() -> Result<T, Error>) -> Result<T, Error> {
        for _ in 0..OPEN_TRIES {
            match open() {
                Err(error) if error.is_out_of_files() => lock(&self.files).close_all(),
                done => return done,
            }
            std::thread::sleep(OPEN_RETRY_DELAY);
        }
        open()
    }

    /// Returns the number of the segment that is being written.
    pub fn current(&self) -> u64 {
        self.current.load(Ordering::Acquire)
    }

    /// Returns the free space of the file system, in bytes.
    pub fn free_bytes(&self) -> Result<u64, Error> {
        self.disk.free_bytes()
    }

    /// Returns the numbers of all segments in use.
    pub fn numbers(&self) -> Vec<u64> {
        lock(&self.files).numbers()
    }

    /// Returns the total length of all segment files, including recycled ones.
    pub fn total_bytes(&self) -> u64 {
        self.bytes.load(Ordering::Acquire)
    }

    /// Returns the regular length of a segment. A store's first segments are shorter.
    pub fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Returns the unused capacity of the current segment, in bytes.
    pub fn remaining_capacity(&self) -> u64 {
        self.remaining_capacity.load(Ordering::Relaxed)
    }

    /// Records that recovery can start at `segment`, because checkpoints cover all older segments. The first
    /// frame of the next segment stores this value.
    pub fn set_scan_from(&self, segment: u64) {
        self.scan_from.fetch_max(segment, Ordering::AcqRel);
    }

    /// Returns the oldest segment that recovery must scan.
    pub fn scan_from(&self) -> u64 {
        self.scan_from.load(Ordering::Acquire)
    }

    /// Recycles segments. The caller must ensure that no row, Raft log or reader needs them.
    pub fn recycle(&self, numbers: &[u64]) -> Result<(), Error> {
        for number in numbers {
            let Some(bytes) = lock(&self.files).remove(*number) else { continue };
            let mut pool = self.pool.lock();
            if pool.len() < POOL_MAX && bytes == self.segment_bytes {
                pool.push(segment_name(*number));
            } else {
                self.disk.remove(&segment_name(*number))?;
                self.bytes.fetch_sub(bytes, Ordering::AcqRel);
            }
        }
        Ok(())
    }

    /// Prepares segment `number` for writing, by reusing a recycled file or creating a new one.
    fn prepare(&self, number: u64) -> Result<Prepared, Error> {
        self.prepare_sized(number, self.regular_length(number), self.reserve_bytes())
    }

    /// Like [`Segments::prepare`], but if a new file must be created, it is `bytes` long and must leave
    /// `reserve_bytes` of the disk free.
    fn prepare_sized(&self, number: u64, bytes: u64, reserve_bytes: u64) -> Result<Prepared, Error> {
        let name = segment_name(number);
        let mut pool = self.pool.lock();
        // Prefer a recycled file that already has the new segment's name. If another file were renamed to
        // that name instead, the pool of recycled files would still list the name, although it now belongs to
        // a segment in use.
        let same = pool.iter().position(|old| *old == name).map(|at| pool.swap_remove(at));
        let recycled = same.or_else(|| pool.pop());
        drop(pool);
        // A file that already has the right name was prepared before a restart, and may never have been used.
        let is_reused = recycled.as_ref().is_some_and(|old| *old != name);
        let mut created_bytes = 0;
        match recycled {
            Some(old) if old == name => {}
            Some(old) => self.disk.rename(&old, &name)?,
            None => {
                let needed = bytes + reserve_bytes;
                if self.disk.free_bytes()? < needed {
                    return Err(Error::Full { path: self.disk.path(&name), needed });
                }
                self.with_descriptors(|| self.disk.create(&name, bytes)).map_err(|error| match error {
                    error if error.is_no_space() => Error::Full { path: self.disk.path(&name), needed },
                    error => error,
                })?;
                created_bytes = bytes;
            }
        }
        let file = self.with_descriptors(|| self.disk.open(&name))?;
        let path = self.disk.path(&name);
        file.write(&[IoSlice::new(&segment_header(number))], 0).at("write to", &path)?;
        file.sync().at("sync", &path)?;
        self.bytes.fetch_add(created_bytes, Ordering::AcqRel);
        Ok(Prepared { file, is_reused })
    }
}

/// A segment that has a header but no batches yet.
#[derive(Debug)]
struct Prepared {
    file: Arc<dyn DiskFile>,
    /// Whether the file held an earlier segment, so that most of its blocks have been written before.
    is_reused: bool,
}

/// The state of the segment that will follow the current one.
#[derive(Debug)]
enum NextSegment {
    None,
    Preparing(JoinHandle<Result<Prepared, Error>>),
    Ready(Prepared),
}

/// The writing end of the journal. Each replica has exactly one.
///
/// # Invariants
///
/// - A location is returned only after its frame and all earlier frames are synced.
/// - Frames have consecutive log sequence numbers (LSNs). Each batch starts at a block boundary after the previous
///   one, and lies within one segment. No batch is added to a segment that has a torn tail.
/// - The `synced_lsn` of a batch header was synced before the batch was written. Recovery relies on this to
///   tell corruption from a torn tail.
/// - A segment is synced before the next one gets its opening frame. That frame repeats every group's newest hard
///   state, so recycling old segments never loses a vote.
/// - The caller stops writing after any error other than [`Error::Full`].
#[derive(Debug)]
pub struct Journal {
    segments: Segments,
    config: JournalConfig,
    file: Arc<dyn DiskFile>,
    number: u64,
    /// The length of the current segment, in bytes.
    capacity: u64,
    /// The offset in the current segment at which the next batch is written.
    end: u64,
    /// Whether the current segment ends in a torn tail and therefore accepts no more batches.
    is_closed: bool,
    /// Whether the current segment is overwritten in place, so that its space is already allocated.
    overwrites_in_place: bool,
    zero_ahead: ZeroAhead,
    next: NextSegment,
    next_lsn: u64,
    synced_lsn: u64,
    /// The highest log sequence number (LSN) that a batch header records as synced.
    marked_lsn: u64,
    hard_states: BTreeMap<u32, StoredHardState>,
    /// Whether the last attempt to create the next segment failed.
    next_failed: bool,
    /// Whether anything was written since the last sync.
    is_dirty: bool,
    /// The segment that was current when the free space was last measured.
    measured_in: u64,
}

impl Journal {
    /// Opens the journal on `disk`, and calls `visit` for each frame that recovery needs, oldest first.
    pub fn open(
        disk: Arc<dyn Disk>,
        config: JournalConfig,
        visit: impl FnMut(Scanned),
    ) -> Result<Journal, Error> {
        scan::open(disk, config, visit)
    }

    /// Returns a handle for reading and recycling segments.
    pub fn segments(&self) -> Segments {
        self.segments.clone()
    }

    /// Writes and syncs `frames`, and returns the location of each frame's data.
    ///
    /// After [`Error::Full`], the call can be retried. It has written nothing, unless the frames need several new
    /// segments; then no other write may precede the retry. After any other error, the journal must not be written
    /// again, because the state of a file after a failed sync is unknown.
    pub fn append(&mut self, frames: &[Frame]) -> Result<Vec<Location>, Error> {
        if frames.iter().any(|frame| frame.data.len() > DATA_BYTES_MAX) {
            return Err(Error::Row(format!("cannot write a frame of more than {DATA_BYTES_MAX} bytes")));
        }
        let mut locations = Vec::with_capacity(frames.len());
        let mut from = 0;
        let bytes: usize = frames.iter().map(Frame::bytes).sum();
        if self.lacks_free_space(SPARE_BYTES + bytes as u64)? {
            let path = self.segments.disk.path(&segment_name(self.number));
            return Err(Error::Full { path, needed: SPARE_BYTES + bytes as u64 });
        }
        self.close_if_requested()?;
        // The next segment must exist before anything is written.
        let fitting = self.count_that_fit(frames);
        if fitting < frames.len() {
            self.next = NextSegment::Ready(self.take_next(&frames[fitting..])?);
        }
        while from < frames.len() {
            let to = from + self.count_that_fit(&frames[from..]);
            if to == from {
                self.roll(&frames[from..])?;
                continue;
            }
            self.write_batch(&frames[from..to], &mut locations)?;
            from = to;
        }
        self.sync()?;
        Ok(locations)
    }

    /// Writes a sync marker, which is an empty batch that records that the previous batch was synced. Without
    /// a marker, recovery could not distinguish damage to an idle journal's last batch from an interrupted
    /// write. The marker itself is not synced.
    pub fn write_sync_marker(&mut self) -> Result<(), Error> {
        self.measure();
        if self.lacks_free_space(SPARE_BYTES)? {
            return Ok(());
        }
        self.close_if_requested()?;
        if self.marked_lsn >= self.synced_lsn || self.remaining_capacity() < BLOCK as u64 {
            return Ok(());
        }
        self.write_batch(&[], &mut vec![])
    }

    /// Returns whether the disk is too full for the next segment, and retries creating that segment. While
    /// the disk is full, appends use the rest of the current segment and then the reserve.
    pub fn is_full(&mut self) -> bool {
        if let NextSegment::Preparing(thread) = &self.next
            && thread.is_finished()
        {
            let prepared = self.join_next();
            self.next_failed = counts_as_full(&prepared);
        }
        if self.next_failed || self.measured_in != self.number {
            self.measure();
        }
        let is_short = self.capacity < self.segments.regular_length(self.number);
        match &self.next {
            NextSegment::Ready(_) => self.next_failed = false,
            NextSegment::Preparing(_) => {}
            // Do not prepare the next segment until the current one is half used, so that a small store does
            // not take the disk space of a second segment.
            NextSegment::None
                if self.remaining_capacity() > self.capacity / 2 && !self.next_failed && !is_short => {}
            NextSegment::None if self.config.in_background => self.start_preparing_next(),
            NextSegment::None => {
                let prepared = self.segments.prepare(self.number + 1);
                self.next_failed = counts_as_full(&prepared);
                self.next = prepared.map_or(NextSegment::None, NextSegment::Ready);
            }
        }
        self.next_failed || self.lacks_free_space(SPARE_BYTES * SPARE_APPENDS).unwrap_or(true)
    }

    /// Returns whether the current segment is copy-on-write and the disk has less than `bytes` bytes free.
    fn lacks_free_space(&self, bytes: u64) -> Result<bool, Error> {
        Ok(!self.overwrites_in_place && self.segments.disk.free_bytes()? < bytes)
    }

    /// Returns the unused capacity of the current segment, in bytes.
    pub fn remaining_capacity(&self) -> u64 {
        if self.is_closed { 0 } else { self.capacity - self.end }
    }

    /// Returns whether frames with a total size of `bytes` fit in the current segment.
    pub fn fits(&self, bytes: usize) -> bool {
        (BATCH_BYTES + bytes) as u64 <= self.remaining_capacity()
    }

    fn start_preparing_next(&mut self) {
        let segments = self.segments.clone();
        let number = self.number + 1;
        let thread = std::thread::Builder::new().name("segment".into());
        if let Ok(thread) = thread.spawn(move || segments.prepare(number)) {
            self.next = NextSegment::Preparing(thread);
        }
    }

    fn join_next(&mut self) -> Result<(), Error> {
        self.next = match std::mem::replace(&mut self.next, NextSegment::None) {
            NextSegment::Preparing(thread) => {
                let died = || Error::Full { path: self.segments.disk.path("next"), needed: 0 };
                NextSegment::Ready(thread.join().map_err(|_| died())??)
            }
            other => other,
        };
        Ok(())
    }

    fn count_that_fit(&self, frames: &[Frame]) -> usize {
        let room = self.remaining_capacity() as usize;
        let mut bytes = BATCH_BYTES;
        let fits = |frame: &&Frame| {
            bytes += frame.bytes();
            bytes <= room
        };
        frames.iter().take_while(fits).count()
    }

    /// Switches to the next segment and writes its opening frame. `frames` are the frames that remain to be written.
    fn roll(&mut self, frames: &[Frame]) -> Result<(), Error> {
        self.sync()?;
        let Prepared { file, is_reused } = self.take_next(frames)?;
        let opening = Opening {
            previous_end: self.end,
            scan_from: self.segments.scan_from(),
            hard_states: self.hard_states.iter().map(|(group, state)| (*group, *state)).collect(),
        };
        // Close the finished segment, because readers do not need its direct I/O descriptor and buffer.
        lock(&self.segments.files).close(self.number);
        self.number += 1;
        self.capacity = file.len().at("inspect", &self.segments.disk.path(&segment_name(self.number)))?;
        lock(&self.segments.files).insert(self.number, self.capacity, Some(file.clone()));
        self.file = file;
        self.end = BLOCK as u64;
        self.is_closed = false;
        self.start_segment(is_reused);
        self.segments.current.store(self.number, Ordering::Release);
        self.write_batch(&[opening.frame()], &mut vec![])
    }

    /// Adapts the writes to the file of the current segment.
    fn start_segment(&mut self, is_reused: bool) {
        self.overwrites_in_place = self.file.overwrites_in_place();
        // On a copy-on-write file system, every sync commits metadata, so zeros would not help.
        let needs_zeros = self.overwrites_in_place && !is_reused;
        self.zero_ahead.start_segment(if needs_zeros { self.capacity } else { 0 });
    }

    fn write_batch(&mut self, frames: &[Frame], locations: &mut Vec<Location>) -> Result<(), Error> {
        let bytes: usize = frames.iter().map(Frame::bytes).sum();
        let head = BatchHeader {
            segment: self.number,
            first_lsn: self.next_lsn,
            synced_lsn: self.synced_lsn,
            bytes: bytes as u32,
            frames: frames.len() as u32,
        };
        let batch_head = head.encode();
        let lsns = self.next_lsn..;
        let heads: Vec<_> = frames.iter().zip(lsns).map(|(frame, lsn)| frame.head(lsn)).collect();
        let mut parts = Vec::with_capacity(2 * frames.len() + 2);
        parts.push(IoSlice::new(&batch_head));
        let mut at = self.end as usize + BATCH_BYTES;
        for (frame, head) in frames.iter().zip(&heads) {
            parts.push(IoSlice::new(head));
            parts.push(IoSlice::new(&frame.data));
            at += FRAME_BYTES;
            let crc = u32::from_le_bytes([head[8], head[9], head[10], head[11]]);
            let bytes = frame.data.len() as u32;
            locations.push(Location { segment: self.number, offset: at as u32, bytes, crc });
            at += frame.data.len();
            // A `ScanFrom` frame changes the segment at which recovery starts. Remember the new value right
            // away, because the next segment's opening frame stores it.
            if frame.kind == FrameKind::ScanFrom {
                self.segments.set_scan_from(frame.index);
            }
            if frame.kind == FrameKind::HardState {
                self.hard_states.insert(frame.group, frame.hard_state());
            }
        }
        let end = head.end(self.end as usize);
        parts.push(IoSlice::new(&ZERO_BLOCK[..end - at]));
        let zeros = self.zero_ahead.after_batch(self.end, end as u64);
        parts.extend(std::iter::repeat_n(IoSlice::new(&ZERO_BLOCK), zeros as usize / BLOCK));
        let path = self.segments.disk.path(&segment_name(self.number));
        self.file.write(&parts, self.end).at("write to", &path)?;
        self.end = end as u64;
        self.segments.remaining_capacity.store(self.remaining_capacity(), Ordering::Relaxed);
        self.is_dirty = true;
        self.next_lsn += frames.len() as u64;
        self.marked_lsn = head.synced_lsn;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), Error> {
        // Sync even if only a sync marker is pending, because the next segment will record that this
        // segment's valid data includes the marker.
        if self.is_dirty {
            self.file.sync().at("sync", &self.segments.disk.path(&segment_name(self.number)))?;
            self.synced_lsn = self.next_lsn - 1;
            self.is_dirty = false;
        }
        Ok(())
    }
}

/// Returns whether a failure to create the next segment should make the disk count as full.
///
/// Errors other than a lack of space are logged here, because callers see only a full disk. Running out of
/// file descriptors does not count as a full disk, because it may be temporary. It stops the replica only if
/// it persists when the segment is needed.
fn counts_as_full<T>(prepared: &Result<T, Error>) -> bool {
    if let Err(error) = prepared
        && !error.is_no_space()
    {
        tracing::error!(%error, "cannot create the next journal segment");
    }
    prepared.as_ref().is_err_and(|error| !error.is_out_of_files())
}

fn segment_name(number: u64) -> String {
    format!("{number:016x}.seg")
}

/// Returns the number of the segment that has exactly this file name.
pub(crate) fn parse_segment_name(name: &str) -> Option<u64> {
    let number = u64::from_str_radix(name.strip_suffix(".seg")?, 16).ok()?;
    (segment_name(number) == name).then_some(number)
}

/// Returns whether a file is a segment whose creation was interrupted.
pub(crate) fn is_partial_segment(name: &str) -> bool {
    name.strip_suffix(".part").is_some_and(|stem| parse_segment_name(&format!("{stem}.seg")).is_some())
}

#[cfg(test)]
mod tests;
