//! Blocks the guest when the reader of its console is slow.
//!
//! When the host's buffer is full, QEMU's serial port retries the write once space is available. The log does
//! not record when that happens, so the recording would not replay. This module makes the vCPU thread wait
//! instead.

use super::internals::IoVec;
use super::runtime::{errno, set_errno};
use super::{VCPU, is_recording, output, thread, usleep};
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

const EAGAIN: c_int = 11;

/// How long to wait for buffer space, in milliseconds. The wait is limited because QEMU cannot answer monitor
/// commands during it. After this time, the tap drops output until space is available again. A replay still
/// prints the dropped output.
const WAIT_MAX_MS: u32 = 3000;

/// How many milliseconds each file descriptor has been full, indexed by the descriptor's lowest byte.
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
        let written =
            write_blocking(fd, send).unwrap_or_else(|| length((*message).buffers, (*message).count));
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
    let write = || next!(c"writev", fn(c_int, *const IoVec, c_int) -> isize, fd, buffers, count);
    // SAFETY: the buffers are valid, because the kernel has just read them.
    let written = write_blocking(fd, write).unwrap_or_else(|| unsafe { length(buffers, count as usize) });
    // SAFETY: as above.
    unsafe { report(fd, buffers, count as usize, written) };
    written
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

/// Retries `write` while it fails with `EAGAIN`, and returns its result. Returns `None` after
/// [`WAIT_MAX_MS`].
fn write_blocking(fd: c_int, write: impl Fn() -> isize) -> Option<isize> {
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
        if waited.load(Ordering::Relaxed) >= WAIT_MAX_MS {
            return None;
        }
        waited.fetch_add(1, Ordering::Relaxed);
        // SAFETY: `usleep` takes no pointers.
        unsafe { usleep(1000) };
    }
}

unsafe fn length(buffers: *const IoVec, count: usize) -> isize {
    // SAFETY: the caller passes `count` buffers.
    (0..count).map(|at| unsafe { (*buffers.add(at)).bytes } as isize).sum()
}
