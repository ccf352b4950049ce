//! Calls the C library's own versions of the functions that the tap both replaces and needs for itself.

use core::ffi::{c_char, c_int, c_ulong, c_void};
use core::ptr::null_mut;
use core::sync::atomic::AtomicPtr;

/// Opens `path`, which must be NUL-terminated.
pub unsafe fn open64(path: *const c_char, flags: c_int, mode: u32) -> c_int {
    next!(c"open64", fn(*const c_char, c_int, u32) -> c_int, path, flags, mode)
}

pub fn close(fd: c_int) -> c_int {
    next!(c"close", fn(c_int) -> c_int, fd)
}

/// Writes `bytes` bytes, which must be readable at `from`.
pub unsafe fn pwrite64(fd: c_int, from: *const u8, bytes: usize, offset: i64) -> isize {
    next!(c"pwrite64", fn(c_int, *const u8, usize, i64) -> isize, fd, from, bytes, offset)
}

pub fn lseek64(fd: c_int, offset: i64, whence: c_int) -> i64 {
    next!(c"lseek64", fn(c_int, i64, c_int) -> i64, fd, offset, whence)
}

/// Polls `fds`, which must have `count` entries.
pub unsafe fn poll(fds: *mut c_void, count: c_ulong, time: c_int) -> c_int {
    next!(c"poll", fn(*mut c_void, c_ulong, c_int) -> c_int, fds, count, time)
}
