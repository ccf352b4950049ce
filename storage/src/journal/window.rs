//! Reads a segment during recovery through a sliding window, which bounds memory use.

use super::frame::{
    BATCH_BYTES, BLOCK, BatchHeader, FRAME_BYTES, Frame, FrameHeader, FrameKind, segment_number,
};
use super::{Location, Opening, segment_name};
use crate::error::{Error, IoContext};
use crate::journal::disk::{Disk, DiskFile};
use bytes::Bytes;
use std::path::PathBuf;
use std::sync::Arc;

/// The minimum size of a read, in bytes. Frame data shorter than this is always read along with its header.
const WINDOW: usize = 64 << 10;
/// The maximum size of the window, in bytes. The window doubles with each sequential read.
const WINDOW_MAX: usize = 1 << 20;

/// Selects the frames whose data is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadData {
    /// Read the data of every frame.
    All,
    /// Skip the data of long entry and bulk frames, which is read later if it is needed.
    Short,
}

/// A frame that was read while opening the journal.
#[derive(Debug)]
pub struct Scanned {
    /// The frame. Its data is empty unless `is_read` is set.
    pub frame: Frame,
    /// The location of the frame's data.
    pub at: Location,
    /// Whether the data matches its checksum. This is also true if the data was not read.
    pub is_intact: bool,
    /// Whether the data was read. The scan skips the data of long entries in closed segments.
    pub is_read: bool,
}

/// A buffered reader that holds one range of a segment in memory.
pub(super) struct Window {
    pub number: u64,
    pub file: Arc<dyn DiskFile>,
    pub len: usize,
    path: PathBuf,
    from: usize,
    bytes: Bytes,
}

impl Window {
    pub fn open(disk: &dyn Disk, number: u64) -> Result<Window, Error> {
        let name = segment_name(number);
        let path = disk.path(&name);
        let file = disk.open(&name)?;
        let len = file.len().at("inspect", &path)?;
        if len > u64::from(u32::MAX) {
            return Err(corrupt(disk, number, 0, format!("the segment is too long ({len} bytes)")));
        }
        let mut window = Window { number, file, len: len as usize, path, from: 0, bytes: Bytes::new() };
        let first = window.get(0, BLOCK.min(window.len))?.unwrap_or_default();
        segment_number(&first, &window.path)?;
        Ok(window)
    }

    /// Returns `bytes` bytes starting at offset `at`, or `None` if the file is too short.
    fn get(&mut self, at: usize, bytes: usize) -> Result<Option<Bytes>, Error> {
        let Some(end) = at.checked_add(bytes).filter(|end| *end <= self.len) else { return Ok(None) };
        let window_end = self.from + self.bytes.len();
        if at < self.from || end > window_end {
            let follows = at <= window_end && window_end - at < BLOCK;
            let next = if follows { (2 * self.bytes.len()).clamp(WINDOW, WINDOW_MAX) } else { WINDOW };
            let mut window = vec![0; bytes.max(next).min(self.len - at)];
            self.file.read(&mut window, at as u64).at("read", &self.path)?;
            self.from = at;
            self.bytes = Bytes::from(window);
        }
        Ok(Some(self.bytes.slice(at - self.from..end - self.from)))
    }

    /// Returns the batch header at offset `at`, if it is valid and belongs to this segment.
    pub fn head(&mut self, at: usize) -> Result<Option<BatchHeader>, Error> {
        Ok(self.get(at, BATCH_BYTES)?.and_then(|bytes| BatchHeader::decode(&bytes, self.number)))
    }

    /// Returns the offset and header of the first batch at or after offset `at` that satisfies `wanted`.
    pub fn find(
        &mut self,
        at: usize,
        wanted: impl Fn(&BatchHeader) -> bool,
    ) -> Result<Option<(usize, BatchHeader)>, Error> {
        for at in (at..self.len).step_by(BLOCK) {
            if let Some(head) = self.head(at)?.filter(&wanted) {
                return Ok(Some((at, head)));
            }
        }
        Ok(None)
    }

    /// Returns the frames of the batch at offset `at`, or `None` if the batch is damaged.
    pub fn frames(
        &mut self,
        head: &BatchHeader,
        at: usize,
        data: ReadData,
    ) -> Result<Option<Vec<Scanned>>, Error> {
        let mut frames = vec![];
        let mut from = at + BATCH_BYTES;
        let end = from + head.bytes as usize;
        for number in 0..head.frames {
            let frame = self.frame(from, data)?;
            let Some((frame, _)) = frame.filter(|(_, lsn)| *lsn == head.first_lsn + u64::from(number)) else {
                return Ok(None);
            };
            from += FRAME_BYTES + frame.at.bytes as usize;
            frames.push(frame);
        }
        Ok((from == end).then_some(frames))
    }

    fn frame(&mut self, at: usize, wanted: ReadData) -> Result<Option<(Scanned, u64)>, Error> {
        let Some(head) = self.get(at, FRAME_BYTES)?.and_then(|bytes| FrameHeader::decode(&bytes)) else {
            return Ok(None);
        };
        let bytes = head.bytes as usize;
        let location = Location {
            segment: self.number,
            offset: (at + FRAME_BYTES) as u32,
            bytes: head.bytes,
            crc: head.data_crc,
        };
        let is_entry = matches!(head.kind, FrameKind::Entry | FrameKind::Bulk);
        let is_read = wanted == ReadData::All || !is_entry || bytes < WINDOW;
        let data = if is_read { self.get(at + FRAME_BYTES, bytes)? } else { Some(Bytes::new()) };
        let Some(data) = data else { return Ok(None) };
        let is_intact = !is_read || crc32c::crc32c(&data) == head.data_crc;
        let frame = Frame { kind: head.kind, group: head.group, term: head.term, index: head.index, data };
        Ok(Some((Scanned { frame, at: location, is_intact, is_read }, head.lsn)))
    }

    /// Returns the contents of the segment's opening frame, or `None` if it is missing or damaged.
    pub fn opening(&mut self) -> Result<Option<Opening>, Error> {
        let Some(head) = self.head(BLOCK)? else { return Ok(None) };
        // After a torn write, a reused file may still hold the opening of its earlier segment.
        let first = self.frame(BLOCK + BATCH_BYTES, ReadData::All)?.filter(|(_, lsn)| *lsn == head.first_lsn);
        let first = first.filter(|(found, _)| found.is_intact && found.frame.kind == FrameKind::Opening);
        Ok(first.and_then(|(found, _)| postcard::from_bytes(&found.frame.data).ok()))
    }
}

pub(super) fn corrupt(disk: &dyn Disk, number: u64, offset: usize, what: String) -> Error {
    Error::Corrupt { path: disk.path(&segment_name(number)), offset: offset as u64, what }
}
