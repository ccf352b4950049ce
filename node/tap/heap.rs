//! Keeps uninitialized heap memory away from the guest.
//!
//! QEMU pads the last page of a multiboot kernel with whatever follows the kernel on its heap. Those bytes
//! differ between runs, so a replay would diverge.
//!
//! The tap therefore zeroes each allocation, including the few bytes of *slack* after the requested ones, which
//! `realloc` preserves. Older recordings were made with glibc's `MALLOC_PERTURB_`, and their state contains what the
//! slack happened to hold. The node sets that variable for them, and the tap then leaves new allocations alone.

use super::getenv;
use core::ffi::{CStr, c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, AtomicU8, Ordering};

unsafe extern "C" {
    pub fn malloc_usable_size(at: *mut c_void) -> usize;
}

/// The largest allocation that glibc caches for each thread. `calloc` bypasses that cache in older releases, but is better
/// for larger allocations, because it does not touch fresh pages.
const CACHED_BYTES_MAX: usize = 1024;

/// Returns whether the tap zeroes new allocations.
fn zeroes() -> bool {
    const UNKNOWN: u8 = 2;
    static ZEROES: AtomicU8 = AtomicU8::new(UNKNOWN);
    if ZEROES.load(Ordering::Relaxed) == UNKNOWN {
        // SAFETY: the name and any value are NUL-terminated.
        let value =
            unsafe { getenv(c"MALLOC_PERTURB_".as_ptr()).as_ref().map(|first| CStr::from_ptr(first)) };
        // A wrapper may set another value, with which glibc does not fill in zeros.
        ZEROES.store((value != Some(c"255")).into(), Ordering::Relaxed);
    }
    ZEROES.load(Ordering::Relaxed) != 0
}

/// Zeroes the allocation `at` from `offset` to its real end, unless that is left to glibc. Returns `at`, which must be null
/// or an allocation.
unsafe fn zero_from(at: *mut c_void, offset: usize) -> *mut c_void {
    if !at.is_null() && zeroes() {
        // SAFETY: the caller may use all bytes that `malloc_usable_size` reports.
        unsafe { at.cast::<u8>().add(offset).write_bytes(0, malloc_usable_size(at).saturating_sub(offset)) };
    }
    at
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn malloc(bytes: usize) -> *mut c_void {
    if bytes > CACHED_BYTES_MAX && zeroes() {
        let at = next!(c"calloc", fn(usize, usize) -> *mut c_void, 1, bytes);
        // SAFETY: `at` is null or a new allocation.
        return unsafe { zero_from(at, bytes) };
    }
    let at = next!(c"malloc", fn(usize) -> *mut c_void, bytes);
    // SAFETY: `at` is null or a new allocation.
    unsafe { zero_from(at, 0) }
}

/// Replaces `realloc`, and fills the added bytes with zeros.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn realloc(at: *mut c_void, bytes: usize) -> *mut c_void {
    if at.is_null() && zeroes() {
        // SAFETY: `malloc` has no requirements.
        return unsafe { malloc(bytes) };
    }
    // SAFETY: `at` is not null, so it points to a heap allocation.
    let old_bytes = if at.is_null() { 0 } else { unsafe { malloc_usable_size(at) } };
    let moved = next!(c"realloc", fn(*mut c_void, usize) -> *mut c_void, at, bytes);
    if !moved.is_null() && bytes > old_bytes {
        // SAFETY: the allocation now has at least `bytes` bytes.
        unsafe { moved.cast::<u8>().add(old_bytes).write_bytes(0, bytes - old_bytes) };
    }
    // SAFETY: `moved` is null or an allocation.
    unsafe { zero_from(moved, bytes) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn memalign(alignment: usize, bytes: usize) -> *mut c_void {
    let at = next!(c"memalign", fn(usize, usize) -> *mut c_void, alignment, bytes);
    // SAFETY: `at` is null or a new allocation.
    unsafe { zero_from(at, 0) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn aligned_alloc(alignment: usize, bytes: usize) -> *mut c_void {
    let at = next!(c"aligned_alloc", fn(usize, usize) -> *mut c_void, alignment, bytes);
    // SAFETY: `at` is null or a new allocation.
    unsafe { zero_from(at, 0) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn valloc(bytes: usize) -> *mut c_void {
    let at = next!(c"valloc", fn(usize) -> *mut c_void, bytes);
    // SAFETY: `at` is null or a new allocation.
    unsafe { zero_from(at, 0) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn posix_memalign(out: *mut *mut c_void, alignment: usize, bytes: usize) -> c_int {
    let error = next!(c"posix_memalign", fn(*mut *mut c_void, usize, usize) -> c_int, out, alignment, bytes);
    if error == 0 {
        // SAFETY: the C library has stored null or a new allocation in `out`.
        unsafe { zero_from(*out, 0) };
    }
    error
}
