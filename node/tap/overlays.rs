//! Completes the work on the disk overlays when a guest ends QEMU through `exit`.
//!
//! `isa-debug-exit`, semihosting and RISC-V's test finisher call `exit` on the vCPU thread, which skips QEMU's
//! shutdown. The guest's data is then in the overlay's file, but the qcow2 tables that say where it belongs are
//! only in QEMU's memory.
//!
//! Call these functions with QEMU's global lock, or after the log has been closed. They return `None` if this QEMU has no
//! symbols for the functions needed.

use super::exported::{symbol, symbol_or_local};
use super::internals::Opaque;
use super::{disks, usleep};
use core::ffi::{CStr, c_char, c_int, c_void};
use core::ptr::null_mut;

/// QEMU's `BlockDriverState`.
type Node = *mut c_void;

/// The most polls for the requests in flight. One without progress takes a millisecond. Those during which the node
/// fetches a block do not count.
const POLLS_MAX: u32 = 5000;

/// Flushes every qcow2 image.
pub fn flush() -> Option<()> {
    // SAFETY: this is the type that QEMU declares.
    let flush: extern "C" fn(Node) -> c_int = unsafe { symbol_or_local(c"bdrv_flush")? };
    for image in lock_images(&[c"qcow2"])? {
        flush(image);
    }
    Some(())
}

/// Waits for the requests in flight, because a read changes the guest's RAM at a moment that the log omits. Also returns
/// `None` if that takes too long.
pub fn finish_requests() -> Option<()> {
    // SAFETY: these are the types that QEMU declares, except as noted below.
    unsafe {
        let is_busy: extern "C" fn(Node, usize, usize, usize) -> bool = symbol(c"bdrv_drain_poll")?;
        let context: extern "C" fn() -> Opaque = symbol(c"qemu_get_aio_context")?;
        let poll: extern "C" fn(Opaque, bool) -> bool = symbol(c"aio_poll")?;
        let has_drive: extern "C" fn(Node) -> bool = symbol(c"bdrv_has_blk")?;
        // QEMU aborts if it is asked about the top node of a drive, but a request also keeps a node below that one busy.
        let images = lock_images(&[c"qcow2", c"file"])?.filter(|image| !has_drive(*image));
        let mut polls = 0..POLLS_MAX;
        // The last argument excludes the nodes above the image. It is the third since QEMU 8.0. Before that, the third is a
        // pointer that is only compared.
        while images.clone().any(|image| is_busy(image, 0, 1, 1)) {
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

/// Takes QEMU's global lock for good, and returns the nodes of these formats. A request to a `blkreplay` node above them would wait
/// for a checkpoint, which never comes.
fn lock_images(formats: &[&CStr]) -> Option<impl Iterator<Item = Node> + Clone> {
    // SAFETY: these are the types that QEMU declares. QEMU 9 renamed the functions for its global lock. A format's
    // name is a NUL-terminated string or null.
    unsafe {
        let is_locked: extern "C" fn() -> bool =
            symbol_or_local(c"bql_locked").or_else(|| symbol_or_local(c"qemu_mutex_iothread_locked"))?;
        let lock: extern "C" fn(*const c_char, c_int) = symbol_or_local(c"bql_lock_impl")
            .or_else(|| symbol_or_local(c"qemu_mutex_lock_iothread_impl"))?;
        let next: extern "C" fn(Node) -> Node = symbol_or_local(c"bdrv_next_all_states")?;
        let format: extern "C" fn(Node) -> *const c_char = symbol_or_local(c"bdrv_get_format_name")?;
        if !is_locked() {
            lock(c"overlays.rs".as_ptr(), 0);
        }
        let after = move |node: &Node| Some(next(*node)).filter(|node| !node.is_null());
        let is_wanted =
            move |node: &Node| !format(*node).is_null() && formats.contains(&CStr::from_ptr(format(*node)));
        Some(core::iter::successors(after(&null_mut()), after).filter(is_wanted))
    }
}
