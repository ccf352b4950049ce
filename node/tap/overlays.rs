//! Flushes the disk overlays when a guest ends QEMU through `exit`.
//!
//! `isa-debug-exit`, semihosting and RISC-V's test finisher call `exit` on the vCPU thread, which skips QEMU's
//! shutdown. The guest's data is then in the overlay's file, but the qcow2 tables that say where it belongs are
//! only in QEMU's memory.

use super::exported::any_symbol;
use super::strcmp;
use core::ffi::{c_char, c_int, c_void};
use core::ptr::null_mut;

/// QEMU's `BlockDriverState`.
type Node = *mut c_void;

/// Flushes every qcow2 image. Call this on the vCPU thread, after the log has been closed. Returns `None` if this
/// QEMU has no symbols for the functions needed.
pub fn flush() -> Option<()> {
    // SAFETY: these are the types that QEMU declares. QEMU 9 renamed the functions for its global lock. A format's
    // name is a NUL-terminated string or null.
    unsafe {
        let is_locked: extern "C" fn() -> bool =
            any_symbol(c"bql_locked").or_else(|| any_symbol(c"qemu_mutex_iothread_locked"))?;
        let lock: extern "C" fn(*const c_char, c_int) =
            any_symbol(c"bql_lock_impl").or_else(|| any_symbol(c"qemu_mutex_lock_iothread_impl"))?;
        let next: extern "C" fn(Node) -> Node = any_symbol(c"bdrv_next_all_states")?;
        let format: extern "C" fn(Node) -> *const c_char = any_symbol(c"bdrv_get_format_name")?;
        let flush: extern "C" fn(Node) -> c_int = any_symbol(c"bdrv_flush")?;
        if !is_locked() {
            lock(c"overlays.rs".as_ptr(), 0);
        }
        let mut node = next(null_mut());
        while !node.is_null() {
            // A request to a `blkreplay` node would wait for a checkpoint, which never comes.
            let name = format(node);
            if !name.is_null() && strcmp(name, c"qcow2".as_ptr()) == 0 {
                flush(node);
            }
            node = next(node);
        }
    }
    Some(())
}
