//! What a guest prints, where its reader is slow. A serial port whose line is full tries again once the line has room.
//! That moment is in no log, so the recording would not replay. Here the guest waits instead.

use super::runtime::errno;
use super::{VCPU, is_recording, thread, usleep};
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

const EAGAIN: c_int = 11;

/// A guest that waits keeps QEMU from answering. After so many milliseconds without room its bytes are dropped, until
/// there is room again: a replay prints them.
const WAIT_MAX: u32 = 3000;

/// How long each descriptor has had no room, by its lowest byte.
static WAITED: [AtomicU32; 256] = [const { AtomicU32::new(0) }; 256];

/// `struct iovec`.
#[repr(C)]
pub struct Part {
    from: *const c_void,
    bytes: usize,
}

/// The beginning of `struct msghdr`.
#[repr(C)]
pub struct Message {
    name: *const c_void,
    name_bytes: u32,
    parts: *const Part,
    count: usize,
}

/// Of sockets.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn sendmsg(fd: c_int, message: *const Message, flags: c_int) -> isize {
    let send = || next!(c"sendmsg", fn(c_int, *const Message, c_int) -> isize, fd, message, flags);
    // SAFETY: the kernel has read the caller's message and its parts.
    patiently(fd, send).unwrap_or_else(|| unsafe { length((*message).parts, (*message).count) })
}

/// Of pipes and terminals.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn writev(fd: c_int, parts: *const Part, count: c_int) -> isize {
    let write = || next!(c"writev", fn(c_int, *const Part, c_int) -> isize, fd, parts, count);
    // SAFETY: the kernel has read the caller's parts.
    patiently(fd, write).unwrap_or_else(|| unsafe { length(parts, count as usize) })
}

/// What came of a write; none, if there was no room for too long.
fn patiently(fd: c_int, write: impl Fn() -> isize) -> Option<isize> {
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
        if waited.load(Ordering::Relaxed) >= WAIT_MAX {
            return None;
        }
        waited.fetch_add(1, Ordering::Relaxed);
        // SAFETY: no memory is involved.
        unsafe { usleep(1000) };
    }
}

unsafe fn length(parts: *const Part, count: usize) -> isize {
    // SAFETY: the caller has so many.
    (0..count).map(|at| unsafe { (*parts.add(at)).bytes } as isize).sum()
}
