//! A connection that carries the packets of gdb's remote protocol, either to gdb or to QEMU's gdb server.
//!
//! ```text
//! $ payload # two hexadecimal digits of checksum        a packet
//! +                                                     acknowledges a packet
//! 0x03                                                  interrupts the guest
//! ```

use crate::control::gdb_server::packet;
use anyhow::{Context, Result, bail, ensure};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::Duration;

const INTERRUPT: u8 = 3;
/// The maximum size of a packet. QEMU announces a limit of 4 KiB.
const PACKET_BYTES_MAX: usize = 1 << 20;

/// The next thing that the other side has sent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Message {
    /// The payload of a packet, with its escapes.
    Packet(Vec<u8>),
    Interrupt,
    Closed,
}

/// One end of a connection. The socket is reliable, so checksums are not verified and nothing is sent twice.
pub(crate) struct GdbLink {
    stream: UnixStream,
    unread: Vec<u8>,
}

impl GdbLink {
    pub(crate) fn new(stream: UnixStream) -> GdbLink {
        GdbLink { stream, unread: vec![] }
    }

    pub(crate) fn send(&mut self, payload: &[u8]) -> Result<()> {
        self.write(&packet(payload))
    }

    /// Acknowledges a packet. QEMU does not need this, and pauses the guest if the byte arrives late.
    pub(crate) fn acknowledge(&mut self) -> Result<()> {
        self.write(b"+")
    }

    pub(crate) fn interrupt(&mut self) -> Result<()> {
        self.write(&[INTERRUPT])
    }

    /// Returns the next message, or `None` if none arrives in time.
    pub(crate) fn receive(&mut self, timeout: Duration) -> Result<Option<Message>> {
        self.stream.set_read_timeout(Some(timeout))?;
        loop {
            if let Some(message) = self.take_message() {
                return Ok(Some(message));
            }
            ensure!(self.unread.len() <= PACKET_BYTES_MAX, "a gdb packet is larger than 1 MiB");
            let mut buffer = [0; 4096];
            match self.stream.read(&mut buffer) {
                Ok(0) => return Ok(Some(Message::Closed)),
                Ok(count) => self.unread.extend(&buffer[..count]),
                Err(error) => match error.kind() {
                    ErrorKind::WouldBlock | ErrorKind::Interrupted => return Ok(None),
                    ErrorKind::ConnectionReset => return Ok(Some(Message::Closed)),
                    _ => bail!("cannot read a gdb packet: {error}"),
                },
            }
        }
    }

    fn take_message(&mut self) -> Option<Message> {
        let start = self.unread.iter().position(|byte| matches!(*byte, b'$' | INTERRUPT));
        self.unread.drain(..start.unwrap_or(self.unread.len()));
        if *self.unread.first()? == INTERRUPT {
            self.unread.remove(0);
            return Some(Message::Interrupt);
        }
        let end =
            self.unread.iter().position(|byte| *byte == b'#').filter(|end| end + 3 <= self.unread.len())?;
        let payload = self.unread[1..end].to_vec();
        self.unread.drain(..end + 3);
        Some(Message::Packet(payload))
    }

    /// Writes bytes. A closed connection is not an error here, because the next read reports it.
    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        match self.stream.write_all(bytes) {
            Err(error) if matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
                Ok(())
            }
            result => result.context("cannot send a gdb packet"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joins_the_pieces_of_a_packet() {
        let (mut sender, stream) = UnixStream::pair().unwrap();
        let mut link = GdbLink::new(stream);
        let mut receive_after = |bytes: &[u8]| {
            sender.write_all(bytes).unwrap();
            link.receive(Duration::from_millis(1)).unwrap()
        };
        assert_eq!(receive_after(b"+$X\x03"), None);
        assert_eq!(receive_after(b"#5"), None);
        assert_eq!(receive_after(b"b\x03"), Some(Message::Packet(b"X\x03".into())));
        assert_eq!(receive_after(b"+"), Some(Message::Interrupt));
    }
}
