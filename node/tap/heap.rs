//! QEMU's heap where it reaches the guest: a multiboot kernel's last page is padded with what lies behind the kernel,
//! and that is whatever the heap had there. Each QEMU would show its guest something else.

use core::ffi::c_void;
use core::ptr::null_mut;
use core::sync::atomic::AtomicPtr;

unsafe extern "C" {
    fn malloc_usable_size(at: *mut c_void) -> usize;
}

/// The C library's, but what is new is zeros.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn realloc(at: *mut c_void, bytes: usize) -> *mut c_void {
    // SAFETY: the caller's is the heap's, or null.
    let had = if at.is_null() { 0 } else { unsafe { malloc_usable_size(at) } };
    let moved = next!(c"realloc", fn(*mut c_void, usize) -> *mut c_void, at, bytes);
    if !moved.is_null() && bytes > had {
        // SAFETY: it has so many bytes now.
        unsafe { moved.cast::<u8>().add(had).write_bytes(0, bytes - had) };
    }
    moved
}
