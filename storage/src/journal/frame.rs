//! The on-disk format of the journal: segment headers, batches and frames.
//!
//! ```text
//! segment   block of 4 KiB: "HDLJ" | version u32 | number u64 | crc32c u32; then batches
//! batch     starts on a new block: "HDLB" | crc32c u32 | segment u64 | first lsn u64
//!           | synced lsn u64 | frames' bytes u32 | frames u32; then frames; zeros up to the block's end
//! frame     "HDLF" | head's crc32c u32 | data's crc32c u32 | data bytes u32 | kind u8 | 0 x3 | group u32
//!           | lsn u64 | term u64 | index u64; then data
//! ```
//! A header's checksum covers the rest of that header. Each batch stores its segment's number, and a recycled
//! file gets a new number, so batches left over from the file's previous use are ignored. The log sequence
//! number (LSN) numbers the frames of the journal consecutively.

use crate::error::Error;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// Batches start at multiples of this size, so a torn write never damages an earlier, synced batch.
pub const BLOCK: usize = 4 << 10;
/// The size of a frame header, in bytes.
pub const FRAME_BYTES: usize = 48;
/// The size of a batch header, in bytes.
pub const BATCH_BYTES: usize = 40;
/// The maximum size of a frame's data, in bytes. A header with a larger size is invalid.
pub const DATA_BYTES_MAX: usize = 16 << 20;
/// The highest valid log sequence number. It is far above any real value, and low enough that adding to it
/// cannot overflow.
const LSN_MAX: u64 = u64::MAX >> 1;
const VERSION: u32 = 2;
const SEGMENT_MAGIC: u32 = u32::from_le_bytes(*b"HDLJ");
const BATCH_MAGIC: u32 = u32::from_le_bytes(*b"HDLB");
const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"HDLF");

/// The type of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// A Raft entry.
    Entry,
    /// A Raft entry that changes the group's membership.
    ConfChange,
    /// A Raft hard state: the term, the vote (in `index`) and the commit index (8 bytes of data).
    HardState,
    /// The first frame of every segment. It records where the previous segment ends, where recovery must
    /// start, and the hard states of all groups.
    Opening,
    /// Data that was moved by compaction or fetched from a peer. Catalog rows point at it.
    Bulk,
    /// Some of the catalog rows in a group's checkpoint.
    Rows,
    /// Completes a group's checkpoint. The preceding `Rows` frames are the state at `term` and `index`.
    Checkpoint,
    /// Records that recovery can start at the segment whose number is in `index`.
    ScanFrom,
}

impl FrameKind {
    const ALL: [FrameKind; 8] = [
        FrameKind::Entry,
        FrameKind::ConfChange,
        FrameKind::HardState,
        FrameKind::Opening,
        FrameKind::Bulk,
        FrameKind::Rows,
        FrameKind::Checkpoint,
        FrameKind::ScanFrom,
    ];

    fn from_code(code: u8) -> Option<FrameKind> {
        FrameKind::ALL.into_iter().find(|kind| *kind as u8 == code)
    }
}

/// One record in the journal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// The frame's type.
    pub kind: FrameKind,
    /// The Raft group.
    pub group: u32,
    /// The Raft term.
    pub term: u64,
    /// The index of the Raft entry. A `HardState` frame stores the vote in this field instead, and a
    /// `ScanFrom` frame stores a segment number.
    pub index: u64,
    /// The frame's payload.
    pub data: Bytes,
}

/// The Raft state that a group must remember across restarts. A segment's opening frame stores the fields
/// in this order.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct StoredHardState {
    /// The highest term that the replica has seen.
    pub term: u64,
    /// The replica that it voted for in that term, or zero.
    pub vote: u64,
    /// The index of an entry that is known to be committed.
    pub commit: u64,
}

impl Frame {
    /// Creates the frame that stores a group's hard state.
    pub fn from_hard_state(group: u32, hard_state: StoredHardState) -> Frame {
        let StoredHardState { term, vote, commit } = hard_state;
        let data = Bytes::copy_from_slice(&commit.to_le_bytes());
        Frame { kind: FrameKind::HardState, group, term, index: vote, data }
    }

    /// Returns the term, vote and commit index of a hard state frame.
    pub fn hard_state(&self) -> StoredHardState {
        let commit = self.data.first_chunk::<8>().map_or(0, |bytes| u64::from_le_bytes(*bytes));
        StoredHardState { term: self.term, vote: self.index, commit }
    }

    /// Returns the frame's size in the journal, including its header.
    pub fn bytes(&self) -> usize {
        FRAME_BYTES + self.data.len()
    }

    /// Encodes the frame's header.
    pub fn head(&self, lsn: u64) -> [u8; FRAME_BYTES] {
        let mut head = [0; FRAME_BYTES];
        head[0..4].copy_from_slice(&FRAME_MAGIC.to_le_bytes());
        head[8..12].copy_from_slice(&crc32c::crc32c(&self.data).to_le_bytes());
        head[12..16].copy_from_slice(&(self.data.len() as u32).to_le_bytes());
        head[16] = self.kind as u8;
        head[20..24].copy_from_slice(&self.group.to_le_bytes());
        for (i, word) in [lsn, self.term, self.index].into_iter().enumerate() {
            head[24 + 8 * i..32 + 8 * i].copy_from_slice(&word.to_le_bytes());
        }
        let crc = crc32c::crc32c(&head[8..]);
        head[4..8].copy_from_slice(&crc.to_le_bytes());
        head
    }

    /// Decodes the frame at the start of `bytes`. Returns the frame, its log sequence number, and whether its
    /// data matches the checksum. Returns `None` if the header is invalid or the data is truncated.
    pub fn decode(bytes: &Bytes) -> Option<(Frame, u64, bool)> {
        let head = FrameHeader::decode(bytes)?;
        let len = head.bytes as usize;
        let data = bytes.get(FRAME_BYTES..FRAME_BYTES + len)?;
        let is_intact = crc32c::crc32c(data) == head.data_crc;
        let data = bytes.slice(FRAME_BYTES..FRAME_BYTES + len);
        let FrameHeader { kind, group, term, index, .. } = head;
        Some((Frame { kind, group, term, index, data }, head.lsn, is_intact))
    }
}

/// Returns a frame that stores data for catalog rows to point at.
pub fn bulk_frame(group: u32, data: Bytes) -> Frame {
    Frame { kind: FrameKind::Bulk, group, term: 0, index: 0, data }
}

/// The header that precedes a frame's data.
#[derive(Clone, Copy, Debug)]
pub struct FrameHeader {
    /// The frame's type.
    pub kind: FrameKind,
    /// The Raft group.
    pub group: u32,
    /// The frame's log sequence number.
    pub lsn: u64,
    /// The Raft term.
    pub term: u64,
    /// The Raft index, or the vote in a hard state.
    pub index: u64,
    /// The length of the frame's data, in bytes.
    pub bytes: u32,
    /// The CRC32C of the frame's data.
    pub data_crc: u32,
}

impl FrameHeader {
    /// Decodes the frame header at the start of `bytes`, or returns `None` if it is invalid.
    pub fn decode(bytes: &[u8]) -> Option<FrameHeader> {
        let head = bytes.get(..FRAME_BYTES)?;
        if u32_at(head, 0) != FRAME_MAGIC || u32_at(head, 4) != crc32c::crc32c(&head[8..]) {
            return None;
        }
        let bytes = u32_at(head, 12);
        if bytes as usize > DATA_BYTES_MAX {
            return None;
        }
        Some(FrameHeader {
            kind: FrameKind::from_code(head[16])?,
            group: u32_at(head, 20),
            lsn: u64_at(head, 24),
            term: u64_at(head, 32),
            index: u64_at(head, 40),
            bytes,
            data_crc: u32_at(head, 8),
        })
    }
}

/// The header of a batch, which is a sequence of frames that were written together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// The number of the segment that the batch was written to.
    pub segment: u64,
    /// The log sequence number of the batch's first frame.
    pub first_lsn: u64,
    /// All frames up to this log sequence number were durable when the batch was written.
    pub synced_lsn: u64,
    /// The total size of the batch's frames, in bytes.
    pub bytes: u32,
    /// The number of frames in the batch.
    pub frames: u32,
}

impl BatchHeader {
    /// Encodes the batch header.
    pub fn encode(&self) -> [u8; BATCH_BYTES] {
        let mut head = [0; BATCH_BYTES];
        head[0..4].copy_from_slice(&BATCH_MAGIC.to_le_bytes());
        for (i, word) in [self.segment, self.first_lsn, self.synced_lsn].into_iter().enumerate() {
            head[8 + 8 * i..16 + 8 * i].copy_from_slice(&word.to_le_bytes());
        }
        head[32..36].copy_from_slice(&self.bytes.to_le_bytes());
        head[36..40].copy_from_slice(&self.frames.to_le_bytes());
        let crc = crc32c::crc32c(&head[8..]);
        head[4..8].copy_from_slice(&crc.to_le_bytes());
        head
    }

    /// Decodes the batch header at the start of `bytes`, if it is valid and was written to `segment`.
    pub fn decode(bytes: &[u8], segment: u64) -> Option<BatchHeader> {
        let head = bytes.get(..BATCH_BYTES)?;
        let is_intact = u32_at(head, 0) == BATCH_MAGIC && u32_at(head, 4) == crc32c::crc32c(&head[8..]);
        let batch = BatchHeader {
            segment: u64_at(head, 8),
            first_lsn: u64_at(head, 16),
            synced_lsn: u64_at(head, 24),
            bytes: u32_at(head, 32),
            frames: u32_at(head, 36),
        };
        let is_sane = batch.first_lsn.max(batch.synced_lsn) <= LSN_MAX;
        (is_intact && is_sane && batch.segment == segment).then_some(batch)
    }

    /// Returns the offset of the next batch, given that this batch starts at offset `at`.
    pub fn end(&self, at: usize) -> usize {
        (at + BATCH_BYTES + self.bytes as usize).next_multiple_of(BLOCK)
    }
}

/// Encodes the header block of segment `number`.
pub fn segment_header(number: u64) -> [u8; BLOCK] {
    let mut header = [0; BLOCK];
    header[0..4].copy_from_slice(&SEGMENT_MAGIC.to_le_bytes());
    header[4..8].copy_from_slice(&VERSION.to_le_bytes());
    header[8..16].copy_from_slice(&number.to_le_bytes());
    let crc = crc32c::crc32c(&header[..16]);
    header[16..20].copy_from_slice(&crc.to_le_bytes());
    header
}

/// Returns the segment number in `header`, or `None` if the header is invalid. Fails if the segment has an
/// unsupported format version.
pub fn segment_number(header: &[u8], path: &Path) -> Result<Option<u64>, Error> {
    if header.len() < 20 || u32_at(header, 0) != SEGMENT_MAGIC {
        return Ok(None);
    }
    let version = u32_at(header, 4);
    if version != VERSION {
        return Err(Error::Version { path: path.to_path_buf(), found: version, known: VERSION });
    }
    Ok((u32_at(header, 16) == crc32c::crc32c(&header[..16])).then(|| u64_at(header, 8)))
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}
