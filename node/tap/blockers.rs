//! Drops two of the reasons that QEMU collects against recording or saving a machine, because the tap makes both possible.
//!
//! QEMU has no hook for that, but it formats the reasons with GLib, and keeps them in lists of GLib.

use super::internals::{CPU_BLOCKERS, Opaque, REPLAY_BLOCKER};
use super::{IOTHREAD, cpus, devices, thread};
use core::ffi::{CStr, c_char, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicPtr, Ordering};

/// The message of QEMU's objection to several CPUs, from its creation until QEMU lists it.
static CPU_MESSAGE: AtomicPtr<c_char> = AtomicPtr::new(null_mut());

/// Replaces GLib's `g_strdup_vprintf`, which formats the message of an `Error`. Both supported hosts pass a `va_list` as a pointer.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn g_strdup_vprintf(format: *const c_char, arguments: Opaque) -> *mut c_char {
    let text = next!(c"g_strdup_vprintf", fn(*const c_char, Opaque) -> *mut c_char, format, arguments);
    if cpus::awaits_refusal() && !text.is_null() {
        // SAFETY: GLib returns a NUL-terminated string.
        let message = unsafe { CStr::from_ptr(text) }.to_bytes();
        if message.starts_with(REPLAY_BLOCKER) && CPU_BLOCKERS.iter().any(|end| message.ends_with(end)) {
            CPU_MESSAGE.store(text, Ordering::Relaxed);
        }
    }
    text
}

/// Replaces GLib's `g_slist_prepend`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn g_slist_prepend(list: Opaque, item: Opaque) -> Opaque {
    if devices::is_mounting_folder() {
        return list;
    }
    if !CPU_MESSAGE.load(Ordering::Relaxed).is_null() && thread() == IOTHREAD {
        let message = CPU_MESSAGE.swap(null_mut(), Ordering::Relaxed);
        // SAFETY: QEMU lists the `Error` directly after creating it, and its first field is the message.
        if unsafe { item.cast::<*mut c_char>().as_ref() } == Some(&message) {
            cpus::take_over();
            return list;
        }
    }
    next!(c"g_slist_prepend", fn(Opaque, Opaque) -> Opaque, list, item)
}
