//! Reports the bytes that the guest writes, which QEMU does not log. `proto/src/event/output.rs` has the format.
//!
//! A recording appends each record to the log. A replay passes it to the node through the mark ring, and the node compares
//! the two. This needs none of QEMU's symbols: a character device writes with `writev`, directly before QEMU logs the
//! write, or directly after it has read that event.
//!
//! QEMU's replay lock guards all state in this module.

use super::idle::skips;
use super::internals::IoVec;
use super::layout::{REPORT_BYTES, REPORT_END};
use super::runtime::ReplayLocked;
use super::{AT, IOTHREAD, LOG, VCPU, append, is_recording, push_mark, thread};
use core::ffi::c_int;
use core::sync::atomic::Ordering;

const RECORD: u8 = 0xf0;
const IS_LONG: u8 = 0x80;
/// The kind bytes and the sizes of two of QEMU's events.
const INSTRUCTION: u8 = 0x00;
const INSTRUCTION_BYTES: usize = 5;
const CHAR_WRITE: u8 = 0x16;
const CHAR_WRITE_BYTES: usize = 9;
/// The most bytes of one write that a record holds. A replay must use the same numbers as its recording.
const TEXT_BYTES: usize = 64 << 10;
const FILE_BYTES: usize = 256;

/// The kind of a record. The numbers are stored in recordings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Port = 0,
    HostStream = 1,
    HostFile = 2,
    Request = 3,
    FinalState = 4,
    Watched = 6,
    Packet = 7,
    DiskWrite = 8,
    DiskZeros = 9,
    DiskDiscard = 10,
    DiskFlush = 11,
    FolderRequest = 12,
    GuestTimer = 13,
    HostTimer = 14,
}

/// The latest `writev` of a recording, until the log shows whether it was the guest's.
struct Pending {
    thread: u8,
    fd: c_int,
    /// The number of bytes written, or 0 if no write is pending.
    bytes: usize,
    hash: u64,
    /// Whether the host took only some bytes, so that the next `writev` continues this one.
    is_partial: bool,
    /// The bytes that QEMU has logged since, without an instruction count.
    event: [u8; CHAR_WRITE_BYTES],
    event_bytes: usize,
    start: [u8; TEXT_BYTES],
}

// SAFETY: all fields are numbers or flags.
static PENDING: ReplayLocked<Pending> = ReplayLocked::new(unsafe { core::mem::zeroed() });

/// Notes a `writev` of `buffer` that has returned `written`.
pub unsafe fn port_written(fd: c_int, buffer: &IoVec, written: isize) {
    if LOG.load(Ordering::Relaxed).is_null() || buffer.bytes == 0 || ![VCPU, IOTHREAD].contains(&thread()) {
        return;
    }
    // SAFETY: the caller passes a valid buffer.
    let bytes = unsafe { core::slice::from_raw_parts(buffer.from.cast::<u8>(), buffer.bytes) };
    if !is_recording() {
        return report_write(Kind::Port, fd, bytes);
    }
    // SAFETY: both threads hold the replay lock while they write to a character device.
    let pending = unsafe { &mut *PENDING.get() };
    if !(pending.bytes > 0 && pending.is_partial && pending.fd == fd) {
        pending.bytes = 0;
        pending.hash = 0;
    }
    let taken = &bytes[..written.max(0) as usize];
    pending.start.iter_mut().skip(pending.bytes).zip(taken).for_each(|(kept, byte)| *kept = *byte);
    pending.bytes += taken.len();
    pending.hash = extend_hash(pending.hash, taken);
    pending.is_partial = taken.len() < bytes.len();
    pending.thread = thread();
    pending.fd = fd;
    pending.event_bytes = 0;
}

/// Notes that QEMU has logged `byte`. If that completes the event for the pending write, appends the write's record.
pub fn log_written(byte: u8) {
    // SAFETY: the caller holds the replay lock.
    let pending = unsafe { &mut *PENDING.get() };
    if pending.bytes == 0 {
        return;
    }
    pending.event[pending.event_bytes] = byte;
    pending.event_bytes += 1;
    match (pending.event, pending.event_bytes) {
        ([INSTRUCTION, ..], INSTRUCTION_BYTES) => pending.event_bytes = 0,
        ([INSTRUCTION | CHAR_WRITE, ..], ..CHAR_WRITE_BYTES) => {}
        ([kind, _, _, _, _, written @ ..], _) => {
            let bytes = core::mem::take(&mut pending.bytes);
            // A monitor writes in the same way, and a port without a backend logs its event without a write.
            if kind == CHAR_WRITE
                && pending.thread == thread()
                && u32::from_be_bytes(written) as usize == bytes
            {
                let start = &pending.start[..bytes.min(TEXT_BYTES)];
                report_start(Kind::Port, pending.fd, start, bytes, || pending.hash);
            }
        }
    }
}

/// Reports a write. In a recording, the log must end with the write's event.
pub fn report_write(kind: Kind, fd: c_int, bytes: &[u8]) {
    let kept = bytes.len().min(if kind == Kind::HostFile { FILE_BYTES } else { TEXT_BYTES });
    report_start(kind, fd, &bytes[..kept], bytes.len(), || extend_hash(0, bytes));
}

/// Reports a write of `bytes` bytes that begins with `start`.
fn report_start(kind: Kind, fd: c_int, start: &[u8], bytes: usize, hash: impl FnOnce() -> u64) {
    skips::note_activity();
    if bytes == start.len() {
        report(kind as u8, &[&[fd as u8], start]);
    } else {
        report(
            kind as u8 | IS_LONG,
            &[&[fd as u8], start, &(bytes as u64).to_be_bytes(), &hash().to_be_bytes()],
        );
    }
}

/// Reports a record that consists of `parts`.
pub fn report(kind: u8, parts: &[&[u8]]) {
    let length = 1 + parts.iter().map(|part| part.len() as u32).sum::<u32>();
    let head = [RECORD].into_iter().chain(length.to_be_bytes()).chain([kind]);
    let bytes = head.chain(parts.iter().copied().flatten().copied());
    if is_recording() {
        let thread = thread();
        return bytes.for_each(|byte| append(byte, thread));
    }
    let mut bytes = bytes.peekable();
    while bytes.peek().is_some() {
        let mut mark = [0; 8];
        let count = mark[1..].iter_mut().zip(&mut bytes).map(|(slot, byte)| *slot = byte).count();
        mark[0] = REPORT_BYTES + count as u8;
        push_mark(u64::from_le_bytes(mark));
    }
    push_mark(AT.load(Ordering::Relaxed) << 8 | u64::from(REPORT_END));
}

fn extend_hash(hash: u64, bytes: &[u8]) -> u64 {
    bytes.iter().fold(hash, |hash, byte| mix(hash, u64::from(*byte)))
}

/// Adds `word` to a hash that is stored in recordings. Each step can be inverted, so a change of one word always changes
/// the result. The hash does not resist an attacker.
pub fn mix(hash: u64, word: u64) -> u64 {
    let product = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (product ^ product >> 29).wrapping_mul(0xd6e8_feb8_6659_fd93).rotate_left(31).wrapping_add(1)
}
