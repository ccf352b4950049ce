//! Chunks, which are consecutive events of a log, encoded by column and compressed.
//!
//! ```text
//! header, little-endian                                   payload, zstd of
//! magic "HDLC" | version u16 | codec u8 | 0 u8            4 x u32 column lengths
//! recording 16 | first event u64 | events u32 | 0 u32     kinds    one byte each: code | role << 7
//! first icount u64 | last icount u64                      icounts  varint deltas
//! payload bytes u32 | raw bytes u32                       values   zigzag varint deltas, by kind
//! payload BLAKE3 32 | previous chunk's id 32              bytes    varint length, then bytes
//! counts by kind 35 x u32
//! ```
//! A chunk's id is the BLAKE3 hash of its header. The header contains the hash of the payload and the id of
//! the previous chunk, so headers are enough to verify the order and the hash chain. A checkpoint and its
//! async events are always in the same chunk. Every length is checked against a limit before memory is
//! allocated.

use crate::compress::{compress, decompress};
use crate::event::{AsyncEvent, Body, Event, KINDS};
use crate::{Hash, RecordingId};
use bytes::Bytes;
use columns::Columns;

mod columns;

/// The size of a chunk header in bytes.
pub const HEADER_BYTES: usize = 4 + 4 + 16 + 16 + 16 + 8 + 64 + KINDS * 4;
/// The maximum size of a compressed payload.
pub const PAYLOAD_BYTES_MAX: usize = 4 << 20;
/// The maximum size of a decompressed payload.
pub const RAW_BYTES_MAX: usize = 32 << 20;
/// The maximum number of events in a chunk.
pub const EVENTS_MAX: usize = 1 << 20;
const MAGIC: &[u8; 4] = b"HDLC";
const VERSION: u16 = 2;
const CODEC_ZSTD: u8 = 1;
/// The zstd level for chunks. It is a fast level, because compressing a live log must not slow the guest. A
/// sealed log may be recompressed.
const ZSTD_LEVEL: i32 = 3;

/// An error in decoding or validating a chunk.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum ChunkError {
    /// The input is shorter than the format requires.
    #[error("chunk is truncated: expected {need} bytes of {what}, found {have}")]
    Truncated {
        /// The name of the truncated section.
        what: &'static str,
        /// The number of bytes required.
        need: usize,
        /// The number of bytes available.
        have: usize,
    },
    /// The input does not start with the chunk magic number.
    #[error("not a chunk: the data does not start with HDLC")]
    Magic,
    /// The chunk has a version or codec that this release cannot read.
    #[error("unsupported chunk {what} {number}; this release reads {what} {known}")]
    Version {
        /// The unsupported header field, "version" or "codec".
        what: &'static str,
        /// The value in the header.
        number: u16,
        /// The value that this release supports.
        known: u16,
    },
    /// A length or count exceeds its limit.
    #[error("chunk's {what} is {value}, which exceeds the limit of {bound}")]
    TooLong {
        /// The name of the header field.
        what: &'static str,
        /// The value in the header.
        value: u64,
        /// The maximum allowed value.
        bound: u64,
    },
    /// The payload does not match the hash in the header.
    #[error("chunk is corrupt: its payload does not match the hash in its header")]
    Corrupt,
    /// The header or the payload's columns are invalid.
    #[error("chunk is malformed: {0}")]
    Malformed(&'static str),
    /// The chunk does not continue the previous chunk.
    #[error("chunk does not follow the previous chunk: {0}")]
    Chain(&'static str),
}

/// The metadata of a chunk. The store reads only this header and never decodes the events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChunkHeader {
    /// The recording that the chunk belongs to.
    pub recording: RecordingId,
    /// The index in the log of the chunk's first event.
    pub first_event: u64,
    /// The number of events in the chunk.
    pub events: u32,
    /// The instruction count of the first event.
    pub first_icount: u64,
    /// The instruction count of the last event.
    pub last_icount: u64,
    /// The compressed size of the payload in bytes.
    pub payload_bytes: u32,
    /// The uncompressed size of the payload in bytes.
    pub raw_bytes: u32,
    /// The BLAKE3 hash of the compressed payload.
    pub payload_hash: Hash,
    /// The id of the previous chunk, or zero for the first chunk.
    pub previous: Hash,
    /// The number of events of each kind, indexed by kind code.
    pub counts: [u32; KINDS],
}

impl ChunkHeader {
    /// Returns the index of the first event after this chunk.
    pub fn end_event(&self) -> u64 {
        self.first_event.saturating_add(u64::from(self.events))
    }

    /// Encodes the header.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut out = Vec::with_capacity(HEADER_BYTES);
        out.extend_from_slice(MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&[CODEC_ZSTD, 0]);
        out.extend_from_slice(&self.recording.0);
        out.extend_from_slice(&self.first_event.to_le_bytes());
        out.extend_from_slice(&self.events.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.first_icount.to_le_bytes());
        out.extend_from_slice(&self.last_icount.to_le_bytes());
        out.extend_from_slice(&self.payload_bytes.to_le_bytes());
        out.extend_from_slice(&self.raw_bytes.to_le_bytes());
        out.extend_from_slice(&self.payload_hash.0);
        out.extend_from_slice(&self.previous.0);
        self.counts.iter().for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
        out.try_into().expect("the fields add up to HEADER_BYTES")
    }

    /// Decodes a header and checks its fields against their limits.
    pub fn decode(bytes: &[u8]) -> Result<ChunkHeader, ChunkError> {
        let mut r = Reader { bytes, what: "header" };
        if r.have() < HEADER_BYTES {
            let have = r.have();
            return Err(ChunkError::Truncated { what: "header", need: HEADER_BYTES, have });
        }
        if r.take(4)? != MAGIC {
            return Err(ChunkError::Magic);
        }
        let version = u16::from_le_bytes(r.array()?);
        if version != VERSION {
            return Err(ChunkError::Version { what: "version", number: version, known: VERSION });
        }
        let [codec, reserved] = r.array()?;
        if codec != CODEC_ZSTD {
            let number = u16::from(codec);
            return Err(ChunkError::Version { what: "codec", number, known: 1 });
        }
        let recording = RecordingId(r.array()?);
        let first_event = u64::from_le_bytes(r.array()?);
        let events = u32::from_le_bytes(r.array()?);
        let reserved_too: [u8; 4] = r.array()?;
        if reserved != 0 || reserved_too != [0; 4] {
            return Err(ChunkError::Malformed("reserved header bytes are set"));
        }
        let header = ChunkHeader {
            recording,
            first_event,
            events,
            first_icount: u64::from_le_bytes(r.array()?),
            last_icount: u64::from_le_bytes(r.array()?),
            payload_bytes: u32::from_le_bytes(r.array()?),
            raw_bytes: u32::from_le_bytes(r.array()?),
            payload_hash: Hash(r.array()?),
            previous: Hash(r.array()?),
            counts: {
                let mut counts = [0; KINDS];
                for n in &mut counts {
                    *n = u32::from_le_bytes(r.array()?);
                }
                counts
            },
        };
        header.check_bounds()?;
        Ok(header)
    }

    fn check_bounds(&self) -> Result<(), ChunkError> {
        let bounds = [
            ("event count", u64::from(self.events), EVENTS_MAX as u64),
            ("payload length", u64::from(self.payload_bytes), PAYLOAD_BYTES_MAX as u64),
            ("raw length", u64::from(self.raw_bytes), RAW_BYTES_MAX as u64),
            ("first event index", self.first_event, u64::MAX >> 1),
        ];
        for (what, value, bound) in bounds {
            if value > bound {
                return Err(ChunkError::TooLong { what, value, bound });
            }
        }
        if self.events == 0 || self.first_icount > self.last_icount {
            return Err(ChunkError::Malformed("it has no events, or its first icount exceeds its last"));
        }
        if self.counts.iter().map(|n| u64::from(*n)).sum::<u64>() != u64::from(self.events) {
            return Err(ChunkError::Malformed("the counts by kind do not add up to the event count"));
        }
        Ok(())
    }

    /// Returns the chunk's id, which is the hash of the encoded header.
    pub fn id(&self) -> Hash {
        Hash::of(&self.encode())
    }
}

/// An encoded chunk whose payload matches its header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The decoded header.
    pub header: ChunkHeader,
    /// The encoded header and payload, as they are sent and stored.
    pub bytes: Bytes,
}

impl Chunk {
    /// Parses a chunk, and checks its header, length and payload hash.
    pub fn parse(bytes: Bytes) -> Result<Chunk, ChunkError> {
        let header = ChunkHeader::decode(&bytes)?;
        let need = header.payload_bytes as usize;
        let have = bytes.len() - HEADER_BYTES;
        if have < need {
            return Err(ChunkError::Truncated { what: "payload", need, have });
        }
        if have > need {
            return Err(ChunkError::Malformed("unexpected bytes after the payload"));
        }
        if Hash::of(&bytes[HEADER_BYTES..]) != header.payload_hash {
            return Err(ChunkError::Corrupt);
        }
        Ok(Chunk { header, bytes })
    }

    /// Encodes `events`, the first of which has index `first_event`.
    ///
    /// Panics if `events` is empty or longer than [`EVENTS_MAX`].
    pub fn encode(recording: RecordingId, first_event: u64, previous: Hash, events: &[Event]) -> Chunk {
        let mut columns = Columns::default();
        events.iter().for_each(|event| columns.push(event));
        Chunk::from_columns(recording, first_event, previous, &mut columns)
    }

    fn from_columns(
        recording: RecordingId,
        first_event: u64,
        previous: Hash,
        columns: &mut Columns,
    ) -> Chunk {
        let events = columns.events;
        let counts = columns.counts;
        let first_icount = columns.first_icount;
        let last_icount = columns.last_icount;
        assert!(
            events > 0 && events as usize <= EVENTS_MAX,
            "cannot encode a chunk with no events or more than EVENTS_MAX events"
        );
        let raw = columns.take();
        let payload = compress(&raw, ZSTD_LEVEL);
        assert!(payload.len() <= PAYLOAD_BYTES_MAX && raw.len() <= RAW_BYTES_MAX);
        let header = ChunkHeader {
            recording,
            first_event,
            events,
            first_icount,
            last_icount,
            payload_bytes: payload.len() as u32,
            raw_bytes: raw.len() as u32,
            payload_hash: Hash::of(&payload),
            previous,
            counts,
        };
        let bytes = Bytes::from([&header.encode()[..], &payload].concat());
        Chunk { header, bytes }
    }

    /// Returns the chunk's id, which is the hash of the encoded header.
    pub fn id(&self) -> Hash {
        Hash::of(&self.bytes[..HEADER_BYTES])
    }

    /// Decodes the events.
    pub fn events(&self) -> Result<Vec<Event>, ChunkError> {
        let mut events = vec![];
        self.append_events(0..u64::MAX, &mut events).map(|()| events)
    }

    /// Decodes and checks all events, and appends those whose indexes in the log are in `wanted`.
    pub fn append_events(
        &self,
        wanted: std::ops::Range<u64>,
        events: &mut Vec<Event>,
    ) -> Result<(), ChunkError> {
        let raw_bytes = self.header.raw_bytes as usize;
        let raw = decompress(&self.bytes[HEADER_BYTES..], raw_bytes)
            .ok_or(ChunkError::Malformed("cannot decompress the payload"))?;
        if raw.len() != raw_bytes {
            return Err(ChunkError::Malformed(
                "the decompressed length differs from the length in the header",
            ));
        }
        columns::decode(&raw, &self.header, wanted, events)
    }

    /// Checks that this chunk directly follows the chunk with the header `before`.
    ///
    /// If `before` is `None`, this must be the first chunk of the log, and its `previous` field must equal
    /// `anchor`. `anchor` is normally zero. If the log was rewritten, `anchor` is the id of the old log's
    /// last chunk.
    pub fn check_follows(&self, before: Option<&ChunkHeader>, anchor: Hash) -> Result<(), ChunkError> {
        let (event, id, icount) = before.map_or((0, anchor, 0), |b| (b.end_event(), b.id(), b.last_icount));
        if self.header.first_event != event {
            return Err(ChunkError::Chain("its first event index leaves a gap or overlaps"));
        }
        if self.header.previous != id {
            return Err(ChunkError::Chain("its header has the wrong id for the previous chunk"));
        }
        if self.header.first_icount < icount {
            return Err(ChunkError::Chain("its first icount is below the last icount of that chunk"));
        }
        Ok(())
    }
}

/// Collects events into chunks. Each call of [`ChunkBuilder::take`] ends a chunk.
#[derive(Debug)]
pub struct ChunkBuilder {
    recording: RecordingId,
    next_event: u64,
    previous: Hash,
    columns: Columns,
    bytes: usize,
}

impl ChunkBuilder {
    /// Creates a builder for the first chunk of `recording`.
    pub fn new(recording: RecordingId) -> Self {
        ChunkBuilder::resume(recording, 0, Hash::ZERO)
    }

    /// Creates a builder that continues a log at event `next_event`, after the chunk with id `previous`.
    pub fn resume(recording: RecordingId, next_event: u64, previous: Hash) -> Self {
        ChunkBuilder { recording, next_event, previous, columns: Columns::default(), bytes: 0 }
    }

    /// Adds an event.
    pub fn push(&mut self, event: &Event) {
        self.bytes += 8 + match &event.body {
            Body::Async(AsyncEvent::Char { data }) => data.len(),
            Body::Digest { .. } => 64,
            Body::Qemu(event) => 8 + event.data().map_or(0, <[u8]>::len),
            _ => 0,
        };
        self.columns.push(event);
    }

    /// Returns whether the current chunk has no events.
    pub fn is_empty(&self) -> bool {
        self.columns.events == 0
    }

    /// Returns the uncompressed size of the current chunk's columns in bytes.
    pub fn raw_bytes(&self) -> usize {
        self.columns.bytes()
    }

    /// Returns an estimate of the encoded size, which callers use to decide when to end the chunk.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the total number of events in finished chunks, and the id of the last finished chunk.
    pub fn end(&self) -> (u64, Hash) {
        (self.next_event, self.previous)
    }

    /// Finishes and returns the current chunk, or `None` if it is empty. The caller must have added all async
    /// events of the last checkpoint.
    pub fn take(&mut self) -> Option<Chunk> {
        if self.is_empty() {
            return None;
        }
        self.bytes = 0;
        let chunk = Chunk::from_columns(self.recording, self.next_event, self.previous, &mut self.columns);
        self.next_event = chunk.header.end_event();
        self.previous = chunk.id();
        Some(chunk)
    }
}

/// A bounds-checked cursor over a byte slice.
struct Reader<'a> {
    bytes: &'a [u8],
    what: &'static str,
}

impl<'a> Reader<'a> {
    fn have(&self) -> usize {
        self.bytes.len()
    }
    #[inline]
    fn take(&mut self, need: usize) -> Result<&'a [u8], ChunkError> {
        if need > self.bytes.len() {
            return Err(ChunkError::Truncated { what: self.what, need, have: self.bytes.len() });
        }
        let (head, tail) = self.bytes.split_at(need);
        self.bytes = tail;
        Ok(head)
    }
    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], ChunkError> {
        Ok(self.take(N)?.try_into().expect("take returns N bytes"))
    }
    #[inline]
    fn varint(&mut self) -> Result<u64, ChunkError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let [byte] = self.array()?;
            if shift == 63 && byte > 1 {
                break;
            }
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(ChunkError::Malformed("varint is longer than 64 bits"))
    }
}

#[cfg(test)]
#[path = "chunk/tests.rs"]
mod tests;
