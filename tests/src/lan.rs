//! A simulated host on a recorded guest's network that answers ARP and ping.
//!
//! Each Ethernet frame is one datagram on a Unix socket, so tests need neither root nor a network interface.
//! The host supports no IP options or fragments, and only sends replies.

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::thread::JoinHandle;

/// The IP address of the host.
const ADDRESS: [u8; 4] = [10, 0, 0, 1];
/// A locally administered unicast MAC address.
const MAC: [u8; 6] = [0x52, 0x55, 10, 0, 0, 1];
/// A buffer size that exceeds any frame of the guest's network card.
const FRAME_BYTES_MAX: usize = 2048;
const ETHERNET_BYTES: usize = 14;
const IP_BYTES: usize = 20;
const ICMP_BYTES: usize = 8;
/// The first byte of an IPv4 header of five words.
const IP_WITHOUT_OPTIONS: u8 = 0x45;
const ICMP: u8 = 1;
const ECHO_REQUEST: u8 = 8;
const ECHO_REPLY: u8 = 0;
const ARP_REQUEST: [u8; 2] = [0, 1];
const ARP_REPLY: [u8; 2] = [0, 2];

/// A host at 10.0.0.1 that answers until it is stopped.
pub struct Neighbour {
    path: PathBuf,
    answering: JoinHandle<Vec<Vec<u8>>>,
}

impl Neighbour {
    /// Binds a socket at `path` and answers from a new thread, until the host is stopped or the process
    /// exits.
    pub fn new(path: PathBuf) -> Neighbour {
        let socket = UnixDatagram::bind(&path).unwrap();
        Neighbour { path, answering: std::thread::spawn(move || answer_all(&socket)) }
    }

    /// Stops the host, removes its socket, and returns all frames that it sent, in order.
    pub fn stop(self) -> Vec<Vec<u8>> {
        let sender = UnixDatagram::unbound().unwrap();
        sender.send_to(b"", &self.path).unwrap();
        std::fs::remove_file(&self.path).unwrap();
        self.answering.join().unwrap()
    }
}

/// Answers frames until an empty datagram arrives, which is the signal to stop. Returns the frames sent.
fn answer_all(socket: &UnixDatagram) -> Vec<Vec<u8>> {
    let mut sent = vec![];
    let mut frame = [0; FRAME_BYTES_MAX];
    loop {
        let (bytes, card) = socket.recv_from(&mut frame).unwrap();
        if bytes == 0 {
            return sent;
        }
        let answer = answer(&frame[..bytes]);
        if let (Some(answer), Some(card)) = (answer, card.as_pathname())
            && socket.send_to(&answer, card).is_ok()
        {
            sent.push(answer);
        }
    }
}

/// Returns the reply to an Ethernet frame, if the frame needs one.
///
/// ```text
///   0    6      12     14
///   | to | from | type | ARP or IP
/// ```
fn answer(frame: &[u8]) -> Option<Vec<u8>> {
    let (header, body) = frame.split_at_checked(ETHERNET_BYTES)?;
    let answer = match header[12..] {
        [0x08, 0x06] => arp(body)?,
        [0x08, 0x00] => echo(body)?,
        _ => return None,
    };
    Some([&header[6..12], &MAC[..], &header[12..], &answer[..]].concat())
}

/// Returns the reply to an ARP request for the host's address.
///
/// ```text
///   0                           6           8            14             18           24             28
///   | address types and lengths | operation | sender MAC  | sender IP   | target MAC | target IP       |
/// ```
fn arp(request: &[u8]) -> Option<Vec<u8>> {
    let is_for_us = request.get(6..8)? == ARP_REQUEST && request.get(24..28)? == ADDRESS;
    let sender_addresses = request.get(8..18)?;
    is_for_us.then(|| [&request[..6], &ARP_REPLY[..], &MAC[..], &ADDRESS[..], sender_addresses].concat())
}

/// Returns the reply to an ICMP echo request, which repeats the request's data.
///
/// ```text
///   0         9          12     16   20     21   22    24
///   | 0x45 .. | protocol .. | from | to | type | code | sum | id, number, data
/// ```
fn echo(packet: &[u8]) -> Option<Vec<u8>> {
    let (header, message) = packet.split_at_checked(IP_BYTES)?;
    let is_for_us = header[0] == IP_WITHOUT_OPTIONS && header[9] == ICMP && header[16..] == ADDRESS;
    if !is_for_us || message.len() < ICMP_BYTES || message[0] != ECHO_REQUEST {
        return None;
    }
    let mut message = message.to_vec();
    message[0] = ECHO_REPLY;
    message[2..4].fill(0);
    let sum = checksum(&message);
    message[2..4].copy_from_slice(&sum.to_be_bytes());
    // Swapping the addresses does not change the checksum of the IP header.
    Some([&header[..12], &header[16..], &header[12..16], &message[..]].concat())
}

/// Computes the Internet checksum (RFC 1071).
fn checksum(bytes: &[u8]) -> u16 {
    let word = |pair: &[u8]| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)]);
    let sum: u32 = bytes.chunks(2).map(|pair| u32::from(word(pair))).sum();
    // Adding the carry can produce a second carry.
    let once = (sum >> 16) + (sum & 0xffff);
    let twice = (once >> 16) + (once & 0xffff);
    !(twice as u16)
}
