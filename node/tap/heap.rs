//! Keeps uninitialized heap memory away from the guest.
//!
//! QEMU pads the last page of a multiboot kernel with whatever follows the kernel on its heap. Those bytes
//! differ between runs, so a replay would diverge.

use core::ffi::c_void;
use core::ptr::null_mut;
use core::sync::atomic::AtomicPtr;

unsafe extern "C" {
    fn malloc_usable_size(at: *mut c_void) -> usize;
}

/// Replaces `realloc`, and fills the added bytes with zeros.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn realloc(at: *mut c_void, bytes: usize) -> *mut c_void {
    // SAFETY: `at` is not null, so it points to a heap allocation.
    let old_bytes = if at.is_null() { 0 } else { unsafe { malloc_usable_size(at) } };
    let moved = next!(c"realloc", fn(*mut c_void, usize) -> *mut c_void, at, bytes);
    if !moved.is_null() && bytes > old_bytes {
        // SAFETY: the allocation now has at least `bytes` bytes.
        unsafe { moved.cast::<u8>().add(old_bytes).write_bytes(0, bytes - old_bytes) };
    }
    moved
}
