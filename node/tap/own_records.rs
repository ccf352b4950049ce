//! Writes and reads the records that the tap adds to QEMU's log for devices, monitor commands and switches of CPUs.
//!
//! They have the form of QEMU's record for random bytes, so that every decoder of the log accepts them. The tag takes
//! the place of the result, and `replay-engine/qemu/src/tap_record.rs` knows the same tags.
//!
//! ```text
//! 1B | tag, 4 bytes | u32 length of the rest, big-endian | the rest
//! ```
//!
//! Callers hold QEMU's replay lock, unless a function says otherwise.

use super::internals::Log;
use super::runtime::fail;
use super::semihosting::records::end_request;
use super::{
    AT, MAP, MAP_BYTES, advance, append, append_all, header, is_following, peek, thread, wait_for_byte, wake,
};
use core::sync::atomic::Ordering;

const RANDOM: u8 = 0x1b;

/// The kind of a record.
pub type Tag = [u8; 4];

/// Appends a record that consists of `parts`.
pub fn write(log: &Log, tag: Tag, parts: &[&[u8]]) {
    end_request();
    // SAFETY: the caller holds the replay lock.
    unsafe { (log.replay_save_instructions)() };
    // The instruction count may look like the exception of a semihosting request.
    end_request();
    append(RANDOM, thread());
    append_all(&tag);
    append_all(&(parts.iter().map(|part| part.len()).sum::<usize>() as u32).to_be_bytes());
    parts.iter().for_each(|part| append_all(part));
}

/// Returns whether a record with this tag seems to be the next event. The caller need not hold the lock.
pub fn may_be_next(tag: Tag) -> bool {
    // QEMU has already read the kind of the next event.
    let at = AT.load(Ordering::Relaxed);
    let fed =
        header().filter(|_| is_following()).map_or(u64::MAX, |header| header.fed.load(Ordering::Acquire));
    at > 0
        && at + 4 <= fed
        && (at - 1..).zip([RANDOM].iter().chain(&tag)).all(|(at, byte)| peek(at) == Some(*byte))
}

/// Starts to read a record, and returns its length. Returns `None` if the next event is something else. The caller
/// must [`read`] the whole record, and then call `replay_finish_event`.
pub fn start(log: &Log, tag: Tag) -> Option<usize> {
    // SAFETY: the caller holds the replay lock.
    let is_random = unsafe {
        (log.replay_account_executed_instructions)();
        (log.replay_next_event_is)(RANDOM.into())
    };
    if !is_random || !(AT.load(Ordering::Relaxed)..).zip(tag).all(|(at, byte)| peek(at) == Some(byte)) {
        return None;
    }
    let mut head = [0; 8];
    read(&mut head);
    Some(u64::from_be_bytes(head) as u32 as usize)
}

/// Fills `buffer` with the next bytes of the log.
pub fn read(mut buffer: &mut [u8]) {
    while !buffer.is_empty() {
        let at = AT.load(Ordering::Relaxed);
        let index = wait_for_byte(at);
        let available = match header().filter(|_| is_following()) {
            Some(header) => (header.fed.load(Ordering::Acquire) - at)
                .min(header.byte_capacity.load(Ordering::Relaxed) - index),
            None => MAP_BYTES.load(Ordering::Relaxed).saturating_sub(at),
        };
        if available == 0 {
            fail("error reading the replay data");
        }
        let (part, rest) = buffer.split_at_mut(buffer.len().min(available as usize));
        // SAFETY: the mapped log or the byte ring has `available` bytes from `index` on.
        unsafe { part.as_mut_ptr().copy_from(MAP.load(Ordering::Relaxed).add(index as usize), part.len()) };
        wake::log_advanced(advance(at, part.len()));
        buffer = rest;
    }
}
