//! Notices that a debugger has attached to a guest that is being recorded.
//!
//! The node names the socket of QEMU's gdb stub in `HEDDLE_TAP_GDB`. A debugger stops the guest when it attaches, or
//! else starts it.
//!
//! With several CPUs, the turns do not follow the debugger. Under gdb's `scheduler-locking on`, the guest therefore
//! hangs at a step of a CPU whose turn it is not.

use super::exported::at_stop_and_start;
use super::internals::{Machine, Opaque};
use super::{getenv, header};
use core::ffi::{CStr, c_int};
use core::ptr::null_mut;
use core::sync::atomic::Ordering;

const VARIABLE: &CStr = c"HEDDLE_TAP_GDB";

/// Starts to watch the socket. Returns `None` if there is none, or if this QEMU lacks the functions needed.
pub fn watch() -> Option<()> {
    // SAFETY: the name is NUL-terminated.
    unsafe { getenv(VARIABLE.as_ptr()).as_ref() }?;
    Machine::get()?;
    at_stop_and_start(changed)
}

extern "C" fn changed(_: Opaque, _is_running: bool, _state: c_int) {
    let Some((machine, header)) = Machine::get().zip(header()) else { return };
    // SAFETY: the variable is set, and the caller holds QEMU's main lock.
    unsafe {
        let socket = (machine.qemu_chr_find)(getenv(VARIABLE.as_ptr()));
        if !socket.is_null() && (machine.object_property_get_bool)(socket, c"connected".as_ptr(), null_mut())
        {
            header.has_had_debugger.store(1, Ordering::Release);
        }
    }
}
