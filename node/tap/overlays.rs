//! Completes the work on the disk overlays when a guest ends QEMU through `exit`.
//!
//! `isa-debug-exit`, semihosting and RISC-V's test finisher call `exit` on the vCPU thread, which skips QEMU's
//! shutdown. The guest's data is then in the overlay's file, but the qcow2 tables that say where it belongs are
//! only in QEMU's memory.
//!
//! Call these functions with QEMU's global lock, or after the log has been closed. They return `None` if this QEMU has no
//! symbols for the functions needed.

use super::exported::{symbol, symbol_or_local};
use super::internals::{Opaque, Requests};
use super::{disks, usleep};
use core::ffi::{CStr, c_char, c_int, c_void};
use core::ptr::null_mut;

/// QEMU's `BlockDriverState`.
type Node = *mut c_void;
type NextNode = unsafe extern "C" fn(Node) -> Node;
type FormatName = unsafe extern "C" fn(Node) -> *const c_char;

/// The most polls for the requests in flight. One without progress takes a millisecond. Those during which the node
/// fetches a block do not count.
const POLLS_MAX: u32 = 5000;

/// Flushes every qcow2 image.
pub fn flush() -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    unsafe {
        let flush: extern "C" fn(Node) -> c_int = symbol_or_local(c"bdrv_flush")?;
        let next = symbol_or_local(c"bdrv_next_all_states")?;
        let format = symbol_or_local(c"bdrv_get_format_name")?;
        lock()?;
        for image in images(next, format, &[c"qcow2"]) {
            flush(image);
        }
    }
    Some(())
}

/// Waits for the requests in flight, because a read changes the guest's RAM at a moment that the log omits. Also returns
/// `None` if that takes too long.
pub fn finish_requests() -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    unsafe {
        let context: extern "C" fn() -> Opaque = symbol(c"qemu_get_aio_context")?;
        let poll: extern "C" fn(Opaque, bool) -> bool = symbol(c"aio_poll")?;
        Requests::get().and_then(|_| lock())?;
        let mut polls = 0..POLLS_MAX;
        while has_requests()? {
            if !disks::is_waiting() {
                polls.next()?;
            }
            if !poll(context(), false) {
                usleep(1000);
            }
        }
    }
    Some(())
}

/// Returns whether the host is still working on a disk request. The caller must hold QEMU's global lock.
pub fn has_requests() -> Option<bool> {
    let qemu = Requests::get()?;
    // SAFETY: the caller holds the lock.
    unsafe {
        let mut images = images(qemu.bdrv_next_all_states, qemu.bdrv_get_format_name, &[c"qcow2", c"file"]);
        // QEMU aborts if it is asked about the top node of a drive, but a request also keeps a node below that one busy.
        Some(images.any(|image| !(qemu.bdrv_has_blk)(image) && (qemu.bdrv_drain_poll)(image, 0, 1, 1)))
    }
}

/// Takes QEMU's global lock for good.
fn lock() -> Option<()> {
    // SAFETY: these are the types that QEMU declares. QEMU 9 renamed the functions.
    unsafe {
        let is_locked: extern "C" fn() -> bool =
            symbol_or_local(c"bql_locked").or_else(|| symbol_or_local(c"qemu_mutex_iothread_locked"))?;
        let lock: extern "C" fn(*const c_char, c_int) = symbol_or_local(c"bql_lock_impl")
            .or_else(|| symbol_or_local(c"qemu_mutex_lock_iothread_impl"))?;
        if !is_locked() {
            lock(c"overlays.rs".as_ptr(), 0);
        }
    }
    Some(())
}

/// Returns the nodes of these formats. A request to a `blkreplay` node above them would wait for a checkpoint, which never comes.
/// The caller holds QEMU's global lock.
unsafe fn images(next: NextNode, format: FormatName, formats: &[&CStr]) -> impl Iterator<Item = Node> {
    // SAFETY: the caller holds the lock. A format's name is a NUL-terminated string or null.
    unsafe {
        let after = move |node: &Node| Some(next(*node)).filter(|node| !node.is_null());
        let is_wanted =
            move |node: &Node| !format(*node).is_null() && formats.contains(&CStr::from_ptr(format(*node)));
        core::iter::successors(after(&null_mut()), after).filter(is_wanted)
    }
}
