//! Registers the character devices of `-device ...,chardev=ID` for record/replay.
//!
//! QEMU logs the input and output of only those character devices that it connects with `qemu_chr_new`, as it does
//! for `-serial chardev:ID`. This module makes the same call for each id in the comma-separated list in
//! `HEDDLE_TAP_CHARDEVS`. The log identifies a device by its position in the order of registration, so the calls
//! happen after QEMU's own, both in a recording and in its replay.

use super::exported::{at_stop_and_start, symbol_or_local};
use super::runtime::SetOnce;
use super::{getenv, header};
use core::ffi::{c_char, c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, Ordering};

const PREFIX_BYTES: usize = "chardev:".len();
/// The size of the buffer for `chardev:ID`. The allowlist limits the length of an id.
const NAME_BYTES: usize = 256;

/// `qemu_chr_new`.
type New = extern "C" fn(*const c_char, *const c_char, *mut c_void) -> *mut c_void;

static NEW: SetOnce<New> = SetOnce::new();

/// Arranges for the devices to be registered before the guest first runs, and tells the node so. Returns `None` if there
/// are no such devices, or if this QEMU has no symbols for the functions needed.
pub fn register_at_start() -> Option<()> {
    extern "C" fn changed(_: *mut c_void, _is_running: bool, _state: c_int) {
        register();
    }
    // SAFETY: the name is NUL-terminated.
    if unsafe { getenv(c"HEDDLE_TAP_CHARDEVS".as_ptr()) }.is_null() {
        return None;
    }
    // SAFETY: this is the type that QEMU declares.
    NEW.set(unsafe { symbol_or_local(c"qemu_chr_new")? })?;
    at_stop_and_start(changed)?;
    header()?.registers_chardevs.store(1, Ordering::Release);
    Some(())
}

/// Registers the devices on the first call. The caller is QEMU's main thread, which has created the machine.
pub fn register() {
    static IS_DONE: AtomicBool = AtomicBool::new(false);
    if IS_DONE.swap(true, Ordering::Relaxed) {
        return;
    }
    // SAFETY: the name is NUL-terminated.
    let mut next = unsafe { getenv(c"HEDDLE_TAP_CHARDEVS".as_ptr()) };
    let Some(new) = NEW.get().filter(|_| !next.is_null()) else { return };
    let mut name = [0u8; NAME_BYTES];
    name[..PREFIX_BYTES].copy_from_slice(b"chardev:");
    let mut len = PREFIX_BYTES;
    loop {
        // SAFETY: the loop ends at the NUL that terminates the list.
        let byte = unsafe { next.cast::<u8>().read() };
        let Some(slot) = name.get_mut(len) else { return };
        *slot = if byte == b',' { 0 } else { byte };
        len += 1;
        if *slot == 0 {
            new(name.as_ptr().cast(), name.as_ptr().cast(), null_mut());
            len = PREFIX_BYTES;
        }
        if byte == 0 {
            return;
        }
        next = next.wrapping_add(1);
    }
}
