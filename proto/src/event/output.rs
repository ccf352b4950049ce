//! The records in which a QEMU recording keeps what its guest produced. QEMU's own log has only the guest's inputs.
//!
//! ```text
//! F0 | u32 length of the rest | u8 kind | ...              all integers are big-endian
//!   0 to 3    a write: u8 descriptor, the bytes
//!   + 0x80    a long write: u8 descriptor, its first bytes, u64 length, u64 hash of all bytes
//!   4         the final state, as text
//!   5         u16 exit code
//!   6 to 14   see [`super::action`]
//! ```
//!
//! `node/tap/output.rs` writes them. A record is stored as a [`QemuEvent::Raw`], so that a release that does not know it
//! refuses to replay the recording, instead of passing the record to QEMU and reporting a divergence.

use super::action::{Action, WATCHED, Watched};
use crate::{Body, QemuEvent};
use std::fmt;

/// The first byte of a record, which is not the kind of any of QEMU's events.
pub const RECORD: u8 = 0xF0;
const IS_LONG: u8 = 0x80;
const FINAL_STATE: u8 = 4;
const EXIT: u8 = 5;
/// The most bytes of a write that its description shows.
const SHOWN_BYTES: usize = 60;

/// Something that a guest produced. A replay compares it, and QEMU never reads it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Output<'a> {
    /// The bytes of the write that the preceding event logs.
    Write(Write<'a>),
    /// A line `RAM HASH NAME` for each RAM block, unless there is a final snapshot, and QEMU's dump of each CPU's
    /// registers. The text is empty if QEMU has no symbols.
    FinalState(&'a [u8]),
    /// The code with which the guest made QEMU exit.
    Exit(u16),
    /// The kinds of action that the log has. The record precedes the first instruction, since release 0.9.0.
    Watched(Watched),
    /// An action of a device. It belongs to no other event.
    Action(Action<'a>),
}

/// One write of a guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Write<'a> {
    /// Where the bytes went.
    pub destination: Destination,
    /// The lowest byte of QEMU's file descriptor, or the guest's handle for a file, or 0 if neither is known. A port may have
    /// another descriptor in a replay.
    pub descriptor: u8,
    /// The bytes, or the start of a long write.
    pub bytes: &'a [u8],
    /// The length and the hash of a long write.
    pub whole: Option<(u64, u64)>,
}

/// The kind of place to which a guest writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Destination {
    /// A character device, such as a serial port.
    Port,
    /// The host's standard output or standard error, through semihosting.
    HostStream,
    /// A file of the host, through semihosting.
    HostFile,
    /// The host itself. The bytes are a line with the arguments of a semihosting request, such as a file name or a command.
    Request,
}

impl<'a> Output<'a> {
    /// Returns the record that an event holds, if any.
    pub fn from_event(body: &'a Body) -> Option<Output<'a>> {
        let Body::Qemu(QemuEvent::Raw { data }) = body else { return None };
        Output::decode(data)
    }

    /// Decodes a record. Returns `None` unless `bytes` are exactly one record of a known kind.
    pub fn decode(bytes: &'a [u8]) -> Option<Output<'a>> {
        let (&[first, length @ .., kind], rest) = bytes.split_first_chunk::<6>()?;
        if first != RECORD || u32::from_be_bytes(length) as usize != rest.len() + 1 {
            return None;
        }
        let destinations =
            [Destination::Port, Destination::HostStream, Destination::HostFile, Destination::Request];
        let destination = match kind {
            FINAL_STATE => return Some(Output::FinalState(rest)),
            EXIT => return Some(Output::Exit(u16::from_be_bytes(rest.try_into().ok()?))),
            WATCHED => return Some(Output::Watched(Watched(u8::from_be_bytes(rest.try_into().ok()?)))),
            _ if (WATCHED..IS_LONG).contains(&kind) => return Action::decode(kind, rest).map(Output::Action),
            _ => *destinations.get(usize::from(kind & !IS_LONG))?,
        };
        let (&descriptor, bytes) = rest.split_first()?;
        let mut write = Write { destination, descriptor, bytes, whole: None };
        if kind & IS_LONG != 0 {
            let (rest, hash) = bytes.split_last_chunk()?;
            let (start, length) = rest.split_last_chunk()?;
            write.bytes = start;
            write.whole = Some((u64::from_be_bytes(*length), u64::from_be_bytes(*hash)));
        }
        Some(Output::Write(write))
    }

    /// Returns the event that holds this record.
    pub fn to_event(self) -> Body {
        let rest = match self {
            Output::Write(Write { destination, descriptor, bytes, whole: None }) => {
                [&[destination as u8, descriptor], bytes].concat()
            }
            Output::Write(Write { destination, descriptor, bytes, whole: Some((length, hash)) }) => {
                let head = [destination as u8 | IS_LONG, descriptor];
                [&head, bytes, &length.to_be_bytes(), &hash.to_be_bytes()].concat()
            }
            Output::FinalState(text) => [&[FINAL_STATE], text].concat(),
            Output::Exit(code) => [&[EXIT][..], &code.to_be_bytes()].concat(),
            Output::Watched(Watched(bits)) => vec![WATCHED, bits],
            Output::Action(action) => action.encode(),
        };
        let data = [&[RECORD][..], &(rest.len() as u32).to_be_bytes(), &rest].concat();
        Body::Qemu(QemuEvent::Raw { data })
    }
}

impl fmt::Display for Output<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Output::Write(Write { bytes, .. }) if bytes.len() > SHOWN_BYTES => {
                write!(f, "output \"{}\"...", bytes[..SHOWN_BYTES].escape_ascii())
            }
            Output::Write(Write { bytes, .. }) => write!(f, "output \"{}\"", bytes.escape_ascii()),
            Output::FinalState(text) => write!(f, "final state {}", crate::Hash::of(text).short()),
            Output::Exit(code) => write!(f, "exit code {code}"),
            Output::Watched(_) => f.write_str("start of the devices' actions"),
            Output::Action(action) => action.fmt(f),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::action::{Timer, Transfer, TransferKind};

    #[test]
    fn decodes_the_stored_layout_and_rejects_truncated_records() {
        let short = Write { destination: Destination::Port, descriptor: 7, bytes: b"ok", whole: None };
        let long = Write { destination: Destination::HostFile, whole: Some((9, 5)), ..short };
        let kind = TransferKind::Write;
        let transfer = Transfer { kind, device: b"d0", offset: 512, bytes: 9, hash: 5, start: b"ok" };
        let timer = Timer { is_on_host_clock: true, due_ns: 258, device: b"rtc" };
        for (output, bytes) in [
            (Output::Write(short), &b"\xf0\0\0\0\x04\x00\x07ok"[..]),
            (Output::Write(long), b"\xf0\0\0\0\x14\x82\x07ok\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x05"),
            (Output::FinalState(b"x"), b"\xf0\0\0\0\x02\x04x"),
            (Output::Exit(258), b"\xf0\0\0\0\x03\x05\x01\x02"),
            (Output::Watched(Watched(15)), b"\xf0\0\0\0\x02\x06\x0f"),
            (
                Output::Action(Action::Transfer(transfer)),
                b"\xf0\0\0\0\x1e\x08\0\0\0\0\0\0\x02\0\0\0\0\0\0\0\0\x09\0\0\0\0\0\0\0\x05\x02d0ok",
            ),
            (Output::Action(Action::Timer(timer)), b"\xf0\0\0\0\x0c\x0e\0\0\0\0\0\0\x01\x02rtc"),
        ] {
            assert_eq!(Output::decode(bytes), Some(output));
            assert_eq!(output.to_event(), Body::Qemu(QemuEvent::Raw { data: bytes.into() }));
            assert!((0..bytes.len()).all(|end| Output::decode(&bytes[..end]).is_none()));
        }
        assert_eq!(Output::decode(b"\xf0\0\0\0\x02\x0fx"), None);
    }
}
