//! Keeps uninitialized heap memory away from the guest.
//!
//! QEMU pads the last page of a multiboot kernel with whatever follows the kernel on its heap. Those bytes
//! differ between runs, so a replay would diverge.
//!
//! `MALLOC_PERTURB_` zeroes only the requested bytes of an allocation. The allocation may be a few bytes larger,
//! and `realloc` preserves this *slack*, so the tap zeroes it. The node turns that off for recordings that were
//! made without it, because their state contains what the slack happened to hold. `calloc` zeroes the slack itself.

use super::header;
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

unsafe extern "C" {
    pub fn malloc_usable_size(at: *mut c_void) -> usize;
}

/// Zeroes the allocation `at` from offset `bytes` to its real end, if the node asks for that. Returns `at`, which
/// must be null or an allocation.
unsafe fn zero_slack(at: *mut c_void, bytes: usize) -> *mut c_void {
    if !at.is_null() && header().is_some_and(|header| header.zeroes_slack.load(Ordering::Relaxed) != 0) {
        // SAFETY: the caller may use all bytes that `malloc_usable_size` reports.
        unsafe { at.cast::<u8>().add(bytes).write_bytes(0, malloc_usable_size(at).saturating_sub(bytes)) };
    }
    at
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn malloc(bytes: usize) -> *mut c_void {
    let at = next!(c"malloc", fn(usize) -> *mut c_void, bytes);
    // SAFETY: `at` is null or a new allocation.
    unsafe { zero_slack(at, bytes) }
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
    // SAFETY: `moved` is null or an allocation.
    unsafe { zero_slack(moved, bytes) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn memalign(alignment: usize, bytes: usize) -> *mut c_void {
    let at = next!(c"memalign", fn(usize, usize) -> *mut c_void, alignment, bytes);
    // SAFETY: `at` is null or a new allocation.
    unsafe { zero_slack(at, bytes) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn aligned_alloc(alignment: usize, bytes: usize) -> *mut c_void {
    let at = next!(c"aligned_alloc", fn(usize, usize) -> *mut c_void, alignment, bytes);
    // SAFETY: `at` is null or a new allocation.
    unsafe { zero_slack(at, bytes) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn valloc(bytes: usize) -> *mut c_void {
    let at = next!(c"valloc", fn(usize) -> *mut c_void, bytes);
    // SAFETY: `at` is null or a new allocation.
    unsafe { zero_slack(at, bytes) }
}

#[unsafe(no_mangle)]
pub unsafe extern "C" fn posix_memalign(out: *mut *mut c_void, alignment: usize, bytes: usize) -> c_int {
    let error = next!(c"posix_memalign", fn(*mut *mut c_void, usize, usize) -> c_int, out, alignment, bytes);
    if error == 0 {
        // SAFETY: the C library has stored null or a new allocation in `out`.
        unsafe { zero_slack(*out, bytes) };
    }
    error
}
