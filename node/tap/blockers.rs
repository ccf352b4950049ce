//! Drops two of the reasons that QEMU collects against recording or saving a machine, because the tap makes both possible.
//!
//! QEMU has no hook for that, but it keeps the reasons in lists of GLib.

use super::internals::Opaque;
use super::{cpus, devices};
use core::ffi::c_void;
use core::ptr::null_mut;
use core::sync::atomic::AtomicPtr;

/// Replaces GLib's `g_slist_prepend`. Passes its own return address to [`prepend_for`] as a third argument.
#[unsafe(no_mangle)]
#[unsafe(naked)]
pub unsafe extern "C" fn g_slist_prepend(list: Opaque, item: Opaque) -> Opaque {
    #[cfg(target_arch = "x86_64")]
    core::arch::naked_asm!("mov rdx, [rsp]", "jmp {}", sym prepend_for);
    #[cfg(not(target_arch = "x86_64"))]
    core::arch::naked_asm!("mov x2, x30", "b {}", sym prepend_for);
}

/// Adds an item to a list for the code at address `caller`.
unsafe extern "C" fn prepend_for(list: Opaque, item: Opaque, caller: usize) -> Opaque {
    // SAFETY: these are the item and the caller of one call.
    if devices::is_mounting_folder() || unsafe { cpus::take_over_if_refused(item, caller) } {
        return list;
    }
    next!(c"g_slist_prepend", fn(Opaque, Opaque) -> Opaque, list, item)
}
