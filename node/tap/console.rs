//! Completes the writes of a recording QEMU, even if the host's buffer is full.
//!
//! QEMU's virtio console would drop the output, and its serial port would retry the write at a time that the log does
//! not record. The node empties the pipes of the devices that it relays, so the wait is usually short.

use super::internals::IoVec;
use super::runtime::{errno, set_errno};
use super::{IOTHREAD, VCPU, is_recording, output, thread, usleep};
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

const EINTR: c_int = 4;
const EAGAIN: c_int = 11;

/// How long the guest waits for space in the socket of a network, in milliseconds. The wait is limited because QEMU
/// cannot answer monitor commands during it. After this time, the tap drops data until space is available again.
const SOCKET_WAIT_MAX_MS: u32 = 3000;

/// How many milliseconds each socket has been full, indexed by the descriptor's lowest byte.
static WAITED: [AtomicU32; 256] = [const { AtomicU32::new(0) }; 256];

/// The first fields of `struct msghdr`.
#[repr(C)]
pub struct Message {
    name: *const c_void,
    name_bytes: u32,
    buffers: *const IoVec,
    count: usize,
}

/// Replaces `sendmsg`, which QEMU uses for sockets.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sendmsg(fd: c_int, message: *const Message, flags: c_int) -> isize {
    let send = || next!(c"sendmsg", fn(c_int, *const Message, c_int) -> isize, fd, message, flags);
    // SAFETY: the message and its buffers are valid, because the kernel has read them by then.
    unsafe {
        let written = send_blocking(fd, (*message).count == 1, send)
            .unwrap_or_else(|| length((*message).buffers, (*message).count));
        // In a replay, only monitors and debuggers have sockets.
        if is_recording() {
            report(fd, (*message).buffers, (*message).count, written);
        }
        written
    }
}

/// Replaces `writev`, which QEMU uses for pipes and terminals.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn writev(fd: c_int, buffers: *const IoVec, count: c_int) -> isize {
    let write =
        |buffers: *const IoVec| next!(c"writev", fn(c_int, *const IoVec, c_int) -> isize, fd, buffers, count);
    let written = match count == 1 && is_recording() && [VCPU, IOTHREAD].contains(&thread()) {
        // SAFETY: the caller passes one buffer.
        true => write_whole(unsafe { &*buffers }, |rest| write(rest)),
        false => write(buffers),
    };
    // SAFETY: the buffers are valid, because the kernel has just read them.
    unsafe { report(fd, buffers, count as usize, written) };
    written
}

/// Calls `write` with the rest of `buffer` until it has taken everything or has failed. Returns the result as `writev` does.
pub fn write_whole(buffer: &IoVec, write: impl Fn(&IoVec) -> isize) -> isize {
    let mut done = 0;
    while done < buffer.bytes {
        match write(&IoVec { from: buffer.from.wrapping_byte_add(done), bytes: buffer.bytes - done }) {
            written @ 1.. => done += written as usize,
            -1 if [EAGAIN, EINTR].contains(&errno()) => {
                // SAFETY: `usleep` takes no pointers.
                unsafe { usleep(1000) };
            }
            failed if done == 0 => return failed,
            _ => break,
        }
    }
    done as isize
}

/// Passes a write on to [`output`] if it may come from a character device, which uses a single buffer.
unsafe fn report(fd: c_int, buffers: *const IoVec, count: usize, written: isize) {
    if count == 1 {
        let error = errno();
        // SAFETY: the caller passes `count` buffers.
        unsafe { output::port_written(fd, &*buffers, written) };
        set_errno(error);
    }
}

/// Retries `write` while it fails with `EAGAIN`, and returns its result. Returns `None` after [`SOCKET_WAIT_MAX_MS`],
/// unless the write may be that of a character device.
fn send_blocking(fd: c_int, is_port: bool, write: impl Fn() -> isize) -> Option<isize> {
    if !is_recording() || thread() != VCPU {
        return Some(write());
    }
    let waited = &WAITED[usize::from(fd as u8)];
    loop {
        let written = write();
        if written >= 0 || errno() != EAGAIN {
            waited.store(0, Ordering::Relaxed);
            return Some(written);
        }
        if !is_port && waited.load(Ordering::Relaxed) >= SOCKET_WAIT_MAX_MS {
            return None;
        }
        waited.fetch_add(u32::from(!is_port), Ordering::Relaxed);
        // SAFETY: `usleep` takes no pointers.
        unsafe { usleep(1000) };
    }
}

unsafe fn length(buffers: *const IoVec, count: usize) -> isize {
    // SAFETY: the caller passes `count` buffers.
    (0..count).map(|at| unsafe { (*buffers.add(at)).bytes } as isize).sum()
}
