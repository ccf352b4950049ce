//! The format of a checkpoint, which stores a group's catalog rows in the journal.
//!
//! A checkpoint is a sequence of `Rows` frames, followed by one `Checkpoint` frame that completes it. That frame
//! holds a [`CheckpointEnd`] and then the group's [carried entries](CarriedEntry), if there are any.

use crate::error::Error;
use crate::journal::{Frame, FrameKind, Location};
use crate::state::rows::Row;
use crate::state::schema::{GroupRow, encode};
use serde::{Deserialize, Serialize};

/// The approximate size of one frame of checkpoint rows, in bytes.
const ROWS_BYTES: usize = 256 << 10;

/// The contents of the frame that completes a group's checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointEnd {
    /// The number of the replica-wide checkpoint, or zero for a snapshot that was fetched from the leader.
    pub number: u64,
    /// The number of `Rows` frames that belong to this checkpoint.
    pub frames: u32,
    /// The group's applied index and membership at the checkpoint.
    pub group: GroupRow,
}

/// An unapplied entry in a segment that recovery does not scan.
///
/// An entry can stay unapplied for as long as a disk is full. If the scan had to start at the entry, no later segment
/// could be recycled.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CarriedEntry {
    /// The entry's position in the log.
    pub index: u64,
    /// The term of the leader that created the entry.
    pub term: u64,
    /// Whether the entry changes the group's membership.
    pub is_conf_change: bool,
    /// The location of the entry's data.
    pub at: Location,
}

/// Decodes the data of a `Checkpoint` frame, or returns `None` if it is invalid.
pub fn decode_end(bytes: &[u8]) -> Option<(CheckpointEnd, Vec<CarriedEntry>)> {
    let (end, rest) = postcard::take_from_bytes(bytes).ok()?;
    Some((end, if rest.is_empty() { vec![] } else { postcard::from_bytes(rest).ok()? }))
}

/// Encodes rows for a `Rows` frame. Each row is its key length (u32), value length (u32), key and value.
fn encode_rows(rows: &[Row]) -> Vec<u8> {
    let mut out = Vec::with_capacity(rows.iter().map(|(key, value)| 8 + key.len() + value.len()).sum());
    for (key, value) in rows {
        out.extend_from_slice(&(key.len() as u32).to_le_bytes());
        out.extend_from_slice(&(value.len() as u32).to_le_bytes());
        out.extend_from_slice(key);
        out.extend_from_slice(value);
    }
    out
}

/// Decodes the rows in a `Rows` frame.
pub fn decode_rows(bytes: &[u8]) -> Result<Vec<Row>, Error> {
    let short = || Error::Row("a checkpoint's rows are truncated".into());
    let mut rest = bytes;
    let mut rows = vec![];
    while !rest.is_empty() {
        let (lengths, tail) = rest.split_first_chunk::<8>().ok_or_else(short)?;
        let length =
            |at: usize| u32::from_le_bytes(lengths[at..at + 4].try_into().expect("4 bytes")) as usize;
        let key = length(0);
        let value = length(4);
        let bytes = tail.get(..key + value).ok_or_else(short)?;
        rows.push((bytes[..key].to_vec(), bytes[key..].to_vec()));
        rest = &tail[key + value..];
    }
    Ok(rows)
}

/// Returns all frames of a group's checkpoint: the `Rows` frames, followed by the completing frame.
pub fn checkpoint_frames(
    group: u32,
    number: u64,
    row: &GroupRow,
    rows: impl Iterator<Item = Row>,
) -> Vec<Frame> {
    let mut dump = CheckpointEncoder::new(group, row);
    let mut frames: Vec<Frame> = rows.filter_map(|row| dump.add(row)).collect();
    frames.extend(dump.end(number, &[]));
    frames
}

/// Encodes a group's checkpoint incrementally, so that its rows need not all be in memory.
pub(crate) struct CheckpointEncoder<'a> {
    group: u32,
    row: &'a GroupRow,
    part: Vec<Row>,
    bytes: usize,
    frames: u32,
}

impl CheckpointEncoder<'_> {
    pub(crate) fn new(group: u32, row: &GroupRow) -> CheckpointEncoder<'_> {
        CheckpointEncoder { group, row, part: vec![], bytes: 0, frames: 0 }
    }

    /// Adds a row, and returns a frame if enough rows have accumulated.
    pub(crate) fn add(&mut self, row: Row) -> Option<Frame> {
        self.bytes += row.0.len() + row.1.len();
        self.part.push(row);
        (self.bytes >= ROWS_BYTES).then(|| self.close())
    }

    /// Returns the frame with the remaining rows, if any, and the frame that completes the checkpoint.
    pub(crate) fn end(mut self, number: u64, carried: &[CarriedEntry]) -> impl Iterator<Item = Frame> {
        let last = (!self.part.is_empty()).then(|| self.close());
        let end = CheckpointEnd { number, frames: self.frames, group: self.row.clone() };
        let end = if carried.is_empty() { encode(&end) } else { encode(&(end, carried)) };
        last.into_iter().chain([self.frame(FrameKind::Checkpoint, end)])
    }

    fn close(&mut self) -> Frame {
        self.bytes = 0;
        self.frames += 1;
        let rows = encode_rows(&std::mem::take(&mut self.part));
        self.frame(FrameKind::Rows, rows)
    }

    fn frame(&self, kind: FrameKind, data: Vec<u8>) -> Frame {
        Frame { kind, group: self.group, term: self.row.term, index: self.row.applied, data: data.into() }
    }
}
