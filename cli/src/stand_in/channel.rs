//! The messages that the recorder sends to the front. The other direction of their socket carries the stand-in's
//! arguments, and then standard input.
//!
//! ```text
//! message:   tag u8 | length u32, little-endian | payload
//! arguments: length u32, little-endian | each argument, followed by a zero byte
//! ```
//!
//! Both processes are the same program, so the format may change freely.

use heddle_qemu::command::StdinUse;
use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

/// A message from the recorder to the front.
#[derive(Debug, PartialEq, Eq)]
pub enum Message {
    /// The front must run the real QEMU itself. This is the only message if it is sent.
    RunPlain,
    /// QEMU has started, and uses its standard input in this way.
    Started(StdinUse),
    /// QEMU has written to its standard output.
    Stdout(Vec<u8>),
    /// QEMU has written to its standard error.
    Stderr(Vec<u8>),
    /// The front must exit with this status.
    Exit(ExitStatus),
}

const STDIN_USES: [StdinUse; 4] =
    [StdinUse::Unused, StdinUse::Cooked, StdinUse::WithSignals, StdinUse::WithoutSignals];

impl Message {
    /// Returns the message that makes the front exit with `code`.
    pub fn exit(code: u8) -> Message {
        Message::Exit(ExitStatus::from_raw(i32::from(code) << 8))
    }

    /// Returns the bytes to send.
    pub fn encode(self) -> Vec<u8> {
        let (tag, payload) = match self {
            Message::RunPlain => (0, vec![]),
            Message::Started(used) => {
                (1, vec![STDIN_USES.iter().position(|known| *known == used).unwrap_or(0) as u8])
            }
            Message::Stdout(bytes) => (2, bytes),
            Message::Stderr(bytes) => (3, bytes),
            Message::Exit(status) => (4, status.into_raw().to_le_bytes().to_vec()),
        };
        [&[tag][..], &(payload.len() as u32).to_le_bytes(), &payload].concat()
    }

    /// Reads the next message. Fails when the recorder has exited.
    pub fn read(from: &mut impl Read) -> io::Result<Message> {
        let mut head = [0; 5];
        from.read_exact(&mut head)?;
        let [tag, length @ ..] = head;
        let mut payload = vec![];
        from.take(u32::from_le_bytes(length).into()).read_to_end(&mut payload)?;
        Ok(match (tag, &payload[..]) {
            (0, _) => Message::RunPlain,
            (1, &[index @ 0..4]) => Message::Started(STDIN_USES[usize::from(index)]),
            (2, _) => Message::Stdout(payload),
            (3, _) => Message::Stderr(payload),
            (4, &[a, b, c, d]) => Message::Exit(ExitStatus::from_raw(i32::from_le_bytes([a, b, c, d]))),
            _ => return Err(io::ErrorKind::InvalidData.into()),
        })
    }
}

/// Returns the bytes that send `arguments` to the recorder. They are not on its command line, so that
/// `pkill -9 -f qemu` spares the recorder, and with it the guest's disk writes.
pub fn encode_arguments<'a>(arguments: impl Iterator<Item = &'a OsStr>) -> Vec<u8> {
    let payload: Vec<u8> = arguments.flat_map(|argument| [argument.as_bytes(), &[0]].concat()).collect();
    [&(payload.len() as u32).to_le_bytes()[..], &payload].concat()
}

/// Reads the result of [`encode_arguments`].
pub fn read_arguments(from: &mut impl Read) -> io::Result<Vec<OsString>> {
    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let mut payload = vec![0; u32::from_le_bytes(length) as usize];
    from.read_exact(&mut payload)?;
    let arguments = payload.split_inclusive(|byte| *byte == 0);
    Ok(arguments.map(|bytes| OsStr::from_bytes(&bytes[..bytes.len() - 1]).into()).collect())
}
