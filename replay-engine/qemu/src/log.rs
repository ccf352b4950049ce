//! An incremental decoder and a lossless encoder for QEMU's record/replay log.
//!
//! ```text
//! u32 version | u64 0                  written when QEMU exits cleanly; zeros until then
//! u8 kind, then by kind:               all integers are big-endian
//!   00 INSTRUCTION   u32 count         instructions executed before the next event
//!   03 04 08 1C 1D   u64               bottom half, block, clock
//!   05 INPUT         u32 kind ...      17, 13, 9, 16 or 36 bytes by input kind; 9 for a key in QEMU 11.1
//!   07 CHAR_READ     u8, array         an array is a u32 length and its bytes
//!   09 NET           u8, u32, array
//!   16 CHAR_WRITE    u32, u32
//!   17 CHAR_READ_ALL array | 18 u32 | 19 u64 | 1B RANDOM u32, array
//!   1A AUDIO_IN      u64 recorded, u64 position, samples; no position since QEMU 11.0
//!   01 02 06 0A-15 1E-27               no payload
//!   F0               array             not QEMU's; see `heddle_proto::event::output`
//! ```
//! An INSTRUCTION record before an event determines that event's icount. An INSTRUCTION record that no event
//! follows becomes an event itself, so that encoding reproduces the original bytes.
//!
//! Records have no length field, so nothing after an unknown record can be parsed. The decoder returns the
//! rest of the log as raw bytes instead. It does the same after an audio capture with samples, because the
//! log does not give the sample count when the ring buffer is full.

use heddle_proto::event::output::{self, Output};
use heddle_proto::{AsyncEvent, Body, CheckpointKind, ClockKind, Event, QemuEvent};

/// The placeholder for the ring buffer position of a [`QemuEvent::AudioIn`], if its record has no position
/// field.
const NO_POSITION: u64 = u64::MAX;
/// The size of the header, which is also the offset of the first record.
pub const HEADER_BYTES: u64 = 12;
/// The kind byte of a record with random bytes.
pub(crate) const RANDOM: u8 = 0x1B;
/// The kind byte of the record that ends the log.
pub const END: u8 = 0x27;
/// The maximum length of an array in a record, in bytes. It exceeds any packet, pasted text or entropy
/// request, but is small enough that an event always fits in one stored chunk of the log.
const ARRAY_BYTES_MAX: usize = 2 << 20;
/// The maximum size of a raw event in bytes. The part of a log that cannot be parsed is split into such
/// events.
const RAW_BYTES: usize = 64 << 10;
const CHECKPOINTS: [CheckpointKind; 9] = [
    CheckpointKind::ClockWarpStart,
    CheckpointKind::ClockWarpAccount,
    CheckpointKind::ResetRequested,
    CheckpointKind::SuspendRequested,
    CheckpointKind::ClockVirtual,
    CheckpointKind::ClockHost,
    CheckpointKind::ClockVirtualRt,
    CheckpointKind::Init,
    CheckpointKind::Reset,
];

/// A variant of the log format. The [table of quirks](crate::capabilities) says which releases of QEMU write it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Dialect {
    /// The oldest format.
    Qemu7,
    /// Adds multi-touch input, but has the same header.
    Qemu10,
    /// Audio input has no position field.
    Qemu11,
    /// Key events use Linux key codes.
    Qemu11Linux,
    /// A later format, with this number in its header. It is decoded like the one before.
    Later(u32),
}

impl Dialect {
    /// All known dialects, oldest first.
    pub const ALL: [Dialect; 4] = [Dialect::Qemu7, Dialect::Qemu10, Dialect::Qemu11, Dialect::Qemu11Linux];

    /// Returns the newest dialect with this number in its header, or `None` if the number is older than all of them.
    pub fn from_header(number: u32) -> Option<Dialect> {
        let known = Dialect::ALL.into_iter().rfind(|dialect| dialect.version() == number);
        known.or((number > Dialect::Qemu11Linux.version()).then_some(Dialect::Later(number)))
    }

    /// Returns the version number in the log's header.
    pub fn version(self) -> u32 {
        match self {
            Dialect::Qemu7 | Dialect::Qemu10 => 0x00E0_200C,
            Dialect::Qemu11 => 0x00E0_200D,
            Dialect::Qemu11Linux => 0x00E0_200E,
            Dialect::Later(number) => number,
        }
    }

    /// Returns the length of an input event after its kind byte. Returns `None` if more bytes are needed, and
    /// `Some(None)` if the input kind is unknown.
    fn input_bytes(self, bytes: &[u8]) -> Option<Option<usize>> {
        Some(match u32_at(bytes, 1)? {
            0 if self >= Dialect::Qemu11Linux => Some(9),
            0 => match u32_at(bytes, 5)? {
                0 => Some(17),
                1 => Some(13),
                _ => None,
            },
            1 => Some(9),
            2 | 3 => Some(16),
            4 if self >= Dialect::Qemu10 => Some(36),
            _ => None,
        })
    }
}

/// A decoded event and its byte range in the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// The icount at which the event happened.
    pub icount: u64,
    /// The event's kind and payload.
    pub body: Body,
    /// The offset of the event's kind byte. A preceding INSTRUCTION record starts five bytes earlier.
    pub start: u64,
    /// The offset just past the event's last byte.
    pub end: u64,
}

/// Decodes a log incrementally, while QEMU may still be writing it.
#[derive(Debug)]
pub struct Decoder {
    dialect: Dialect,
    buffer: Vec<u8>,
    at: usize,
    /// The offset of `buffer[at]` in the log.
    offset: u64,
    icount: u64,
    /// The instruction count from the last INSTRUCTION record. It is kept until the event that follows the
    /// record is decoded.
    instructions: u32,
    is_raw: bool,
}

enum Parsed {
    /// The buffer ends in the middle of the record.
    Incomplete,
    Unknown,
    Instructions(u32),
    Event(Body, usize),
}

impl Decoder {
    /// Creates a decoder that starts at byte `offset` of the log, where the instruction count is `icount`.
    pub fn new(dialect: Dialect, offset: u64, icount: u64) -> Decoder {
        Decoder { dialect, buffer: vec![], at: 0, offset, icount, instructions: 0, is_raw: false }
    }

    /// Appends the next bytes of the log to the decoder's buffer.
    pub fn push(&mut self, bytes: &[u8]) {
        if self.at > 0 {
            self.buffer.drain(..self.at);
            self.at = 0;
        }
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns whether the decoder has met an unknown record, after which it returns only raw bytes.
    pub fn is_raw(&self) -> bool {
        self.is_raw
    }

    /// Returns the next event, or `None` if more bytes are needed.
    pub fn next_event(&mut self) -> Option<Located> {
        loop {
            if self.is_raw {
                let len = self.buffer.len() - self.at;
                return if len >= RAW_BYTES { Some(self.raw(RAW_BYTES)) } else { None };
            }
            match parse(&self.buffer[self.at..], self.dialect) {
                Parsed::Incomplete => return None,
                Parsed::Unknown => {
                    self.is_raw = true;
                    if let Some(pending) = self.flush_instructions() {
                        return Some(pending);
                    }
                }
                Parsed::Instructions(count) => {
                    let pending = self.flush_instructions();
                    self.advance(5);
                    self.instructions = count;
                    if pending.is_some() {
                        return pending;
                    }
                }
                Parsed::Event(body, len) => {
                    self.icount += u64::from(std::mem::take(&mut self.instructions));
                    let start = self.offset;
                    self.advance(len);
                    return Some(Located { icount: self.icount, body, start, end: self.offset });
                }
            }
        }
    }

    /// Returns the remaining events at the end of the log. These include a trailing INSTRUCTION record, and a
    /// truncated final record as raw bytes.
    pub fn finish(&mut self) -> Vec<Located> {
        let mut rest: Vec<Located> = std::iter::from_fn(|| self.next_event()).collect();
        rest.extend(self.flush_instructions());
        if self.at < self.buffer.len() {
            self.is_raw = true;
            rest.push(self.raw(self.buffer.len() - self.at));
        }
        rest
    }

    fn flush_instructions(&mut self) -> Option<Located> {
        let count = std::mem::take(&mut self.instructions);
        (count > 0).then(|| {
            self.icount += u64::from(count);
            let body = Body::Qemu(QemuEvent::Instruction);
            Located { icount: self.icount, body, start: self.offset, end: self.offset }
        })
    }

    fn raw(&mut self, len: usize) -> Located {
        let data = self.buffer[self.at..self.at + len].to_vec();
        let start = self.offset;
        self.advance(len);
        Located { icount: self.icount, body: Body::Qemu(QemuEvent::Raw { data }), start, end: self.offset }
    }

    fn advance(&mut self, len: usize) {
        self.at += len;
        self.offset += len as u64;
    }
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(bytes.get(at..at + 4)?.try_into().expect("the slice is not 4 bytes long")))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.get(at..at + 8)?.try_into().expect("the slice is not 8 bytes long")))
}

fn parse(bytes: &[u8], dialect: Dialect) -> Parsed {
    parse_record(bytes, dialect).unwrap_or(Parsed::Incomplete)
}

/// Parses the record at the start of `bytes`, or returns `None` if more bytes are needed.
fn parse_record(bytes: &[u8], dialect: Dialect) -> Option<Parsed> {
    let kind = *bytes.first()?;
    let event = |body, len| Some(Parsed::Event(body, len));
    let qemu = |body, len| Some(Parsed::Event(Body::Qemu(body), len));
    // Parses the array at offset `at`, and returns its contents and the offset of its end.
    let array = |at: usize| -> Option<Result<(Vec<u8>, usize), ()>> {
        let len = u32_at(bytes, at)? as usize;
        if len > ARRAY_BYTES_MAX {
            return Some(Err(()));
        }
        Some(Ok((bytes.get(at + 4..at + 4 + len)?.to_vec(), at + 4 + len)))
    };
    macro_rules! array {
        ($at:expr) => {
            match array($at)? {
                Ok(array) => array,
                Err(()) => return Some(Parsed::Unknown),
            }
        };
    }
    match kind {
        // QEMU never writes an instruction count that is zero or exceeds `i32::MAX`.
        0x00 => match u32_at(bytes, 1)? {
            count @ 1..=0x7fff_ffff => Some(Parsed::Instructions(count)),
            _ => Some(Parsed::Unknown),
        },
        0x01 => qemu(QemuEvent::Interrupt, 1),
        0x02 => qemu(QemuEvent::Exception, 1),
        0x03 => event(Body::Async(AsyncEvent::BottomHalf { id: u64_at(bytes, 1)? }), 9),
        0x04 => qemu(QemuEvent::BottomHalfOneshot { id: u64_at(bytes, 1)? }, 9),
        0x05 => {
            let Some(len) = dialect.input_bytes(bytes)? else { return Some(Parsed::Unknown) };
            let data = bytes.get(1..1 + len)?.to_vec();
            qemu(QemuEvent::Input { data }, 1 + len)
        }
        0x06 => qemu(QemuEvent::InputSync, 1),
        0x07 => {
            let device = *bytes.get(1)?;
            let (data, len) = array!(2);
            qemu(QemuEvent::CharRead { device, data }, len)
        }
        0x08 => event(Body::Async(AsyncEvent::Block { id: u64_at(bytes, 1)? }), 9),
        0x09 => {
            let filter = *bytes.get(1)?;
            let flags = u32_at(bytes, 2)?;
            let (data, len) = array!(6);
            qemu(QemuEvent::Net { filter, flags, data }, len)
        }
        0x0A..=0x15 => qemu(QemuEvent::Shutdown { cause: kind - 0x0A }, 1),
        0x16 => qemu(QemuEvent::CharWrite { result: u32_at(bytes, 1)?, written: u32_at(bytes, 5)? }, 9),
        0x17 => {
            let (data, len) = array!(1);
            qemu(QemuEvent::CharReadAll { data }, len)
        }
        0x18 => qemu(QemuEvent::CharReadAllError { error: u32_at(bytes, 1)? }, 5),
        0x19 => qemu(QemuEvent::AudioOut { played: u64_at(bytes, 1)? }, 9),
        0x1A => match u64_at(bytes, 1)? {
            0 if dialect >= Dialect::Qemu11 => qemu(QemuEvent::AudioIn { position: NO_POSITION }, 9),
            0 => match u64_at(bytes, 9)? {
                NO_POSITION => Some(Parsed::Unknown),
                position => qemu(QemuEvent::AudioIn { position }, 17),
            },
            _ => Some(Parsed::Unknown),
        },
        RANDOM => {
            let result = u32_at(bytes, 1)?;
            let (data, len) = array!(5);
            qemu(QemuEvent::Random { result, data }, len)
        }
        0x1C | 0x1D => {
            let clock = if kind == 0x1C { ClockKind::Host } else { ClockKind::VirtualRt };
            event(Body::Clock { clock, value: u64_at(bytes, 1)? as i64 }, 9)
        }
        0x1E..=0x26 => event(Body::Checkpoint(CHECKPOINTS[usize::from(kind - 0x1E)]), 1),
        END => event(Body::End, 1),
        output::RECORD => {
            let (_, len) = array!(1);
            match Output::decode(&bytes[..len]) {
                Some(_) => qemu(QemuEvent::Raw { data: bytes[..len].to_vec() }, len),
                None => Some(Parsed::Unknown),
            }
        }
        _ => Some(Parsed::Unknown),
    }
}

/// The reason why an event cannot be encoded in a QEMU log.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum EncodeError {
    /// The event kind exists only on the built-in machine.
    #[error("cannot encode {0}: QEMU's log format has no such event")]
    Kind(String),
    /// The instruction count is too large for one INSTRUCTION record.
    #[error(
        "cannot encode {0} instructions between two events: the count is too large for a QEMU log record"
    )]
    Instructions(u64),
}

/// Appends an INSTRUCTION record that advances `icount` to `to`, unless `icount` is already there.
pub fn encode_instructions(out: &mut Vec<u8>, icount: &mut u64, to: u64) -> Result<(), EncodeError> {
    let delta = to.saturating_sub(*icount);
    if delta > 0 {
        let count = i32::try_from(delta).map_err(|_| EncodeError::Instructions(delta))?;
        out.push(0);
        out.extend_from_slice(&count.to_be_bytes());
        *icount = to;
    }
    Ok(())
}

/// Appends the record for `body`, without a preceding INSTRUCTION record.
pub fn encode_body(out: &mut Vec<u8>, body: &Body) -> Result<(), EncodeError> {
    let put_array = |out: &mut Vec<u8>, data: &[u8]| {
        out.extend_from_slice(&(data.len() as u32).to_be_bytes());
        out.extend_from_slice(data);
    };
    match body {
        Body::Clock { clock, value } => {
            out.push(if *clock == ClockKind::Host { 0x1C } else { 0x1D });
            out.extend_from_slice(&value.to_be_bytes());
        }
        Body::Checkpoint(kind) => {
            let at = CHECKPOINTS.iter().position(|known| known == kind);
            out.push(0x1E + at.ok_or_else(|| EncodeError::Kind(format!("checkpoint {kind:?}")))? as u8);
        }
        Body::Async(AsyncEvent::BottomHalf { id }) => {
            out.push(0x03);
            out.extend_from_slice(&id.to_be_bytes());
        }
        Body::Async(AsyncEvent::Block { id }) => {
            out.push(0x08);
            out.extend_from_slice(&id.to_be_bytes());
        }
        Body::End => out.push(END),
        Body::Async(AsyncEvent::Char { .. })
        | Body::Shutdown { .. }
        | Body::Check { .. }
        | Body::Digest { .. } => return Err(EncodeError::Kind(body.to_string())),
        Body::Qemu(event) => match event {
            QemuEvent::Instruction => {}
            QemuEvent::Interrupt => out.push(0x01),
            QemuEvent::Exception => out.push(0x02),
            QemuEvent::BottomHalfOneshot { id } => {
                out.push(0x04);
                out.extend_from_slice(&id.to_be_bytes());
            }
            QemuEvent::Input { data } => {
                out.push(0x05);
                out.extend_from_slice(data);
            }
            QemuEvent::InputSync => out.push(0x06),
            QemuEvent::CharRead { device, data } => {
                out.extend_from_slice(&[0x07, *device]);
                put_array(out, data);
            }
            QemuEvent::Net { filter, flags, data } => {
                out.extend_from_slice(&[0x09, *filter]);
                out.extend_from_slice(&flags.to_be_bytes());
                put_array(out, data);
            }
            QemuEvent::Shutdown { cause } => out.push(0x0A + (*cause).min(0x0B)),
            QemuEvent::CharWrite { result, written } => {
                out.push(0x16);
                out.extend_from_slice(&result.to_be_bytes());
                out.extend_from_slice(&written.to_be_bytes());
            }
            QemuEvent::CharReadAll { data } => {
                out.push(0x17);
                put_array(out, data);
            }
            QemuEvent::CharReadAllError { error } => {
                out.push(0x18);
                out.extend_from_slice(&error.to_be_bytes());
            }
            QemuEvent::AudioOut { played } => {
                out.push(0x19);
                out.extend_from_slice(&played.to_be_bytes());
            }
            QemuEvent::AudioIn { position } => {
                out.push(0x1A);
                out.extend_from_slice(&0u64.to_be_bytes());
                if *position != NO_POSITION {
                    out.extend_from_slice(&position.to_be_bytes());
                }
            }
            QemuEvent::Random { result, data } => {
                out.push(RANDOM);
                out.extend_from_slice(&result.to_be_bytes());
                put_array(out, data);
            }
            QemuEvent::Raw { data } => out.extend_from_slice(data),
        },
    }
    Ok(())
}

/// Appends the records for `events`. `icount` is the instruction count before the first event, and is
/// advanced to that of the last event.
pub fn encode(out: &mut Vec<u8>, icount: &mut u64, events: &[Event]) -> Result<(), EncodeError> {
    for event in events {
        encode_instructions(out, icount, event.icount)?;
        encode_body(out, &event.body)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
