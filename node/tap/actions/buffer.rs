//! A private copy of data that is scattered over the guest's memory.

use crate::internals::{Actions, IoVec, Opaque};
use crate::runtime::fail;
use core::ffi::{c_uint, c_void};
use core::ptr::null_mut;
use core::sync::atomic::AtomicPtr;

unsafe extern "C" {
    fn free(at: *mut c_void);
}

/// An allocation that is freed when this is dropped.
pub struct Buffer(pub(super) IoVec);

impl Buffer {
    /// Allocates `bytes` bytes, which are not initialized.
    pub(super) fn new(bytes: usize) -> Buffer {
        // The tap's own `malloc` would zero the memory.
        let from = next!(c"malloc", fn(usize) -> Opaque, bytes.max(1));
        if from.is_null() {
            fail("there is not enough memory for a copy of the guest's I/O request");
        }
        Buffer(IoVec { from, bytes })
    }

    /// Copies `bytes` bytes from the `count` readable `parts`, after skipping `skipped` bytes.
    pub(super) unsafe fn gather(parts: *const IoVec, count: c_uint, skipped: usize, bytes: usize) -> Buffer {
        let mut buffer = Buffer::new(bytes);
        // SAFETY: the caller's parts are readable, and the buffer has room for `bytes` bytes.
        buffer.0.bytes = Actions::get().map_or(0, |qemu| unsafe {
            (qemu.iov_to_buf_full)(parts, count, skipped, buffer.0.from.cast_mut().cast(), bytes)
        });
        buffer
    }

    /// Copies all of the `count` readable `parts`.
    pub unsafe fn of(parts: *const IoVec, count: c_uint) -> Buffer {
        // SAFETY: the caller's parts are readable.
        unsafe {
            Buffer::gather(parts, count, 0, Actions::get().map_or(0, |qemu| (qemu.iov_size)(parts, count)))
        }
    }

    /// Returns the contents, which must have been initialized.
    pub unsafe fn data(&self) -> &[u8] {
        // SAFETY: the allocation has that many bytes.
        unsafe { core::slice::from_raw_parts(self.0.from.cast(), self.0.bytes) }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        // SAFETY: the buffer owns the allocation.
        unsafe { free(self.0.from.cast_mut()) };
    }
}
