//! Takes over the devices whose work QEMU does not log, once the machine has been created.
//!
//! These devices defer their work to a *bottom half*, which QEMU's main loop runs at a moment that the log does not
//! record. The tap runs that work itself, at a point that is the same in a recording and in its replay.

mod bottom_halves;
mod nvme;
mod shared_folder;

pub use shared_folder::is_mounting_folder;

use super::has_device;
use super::internals::{Machine, Notifier, Opaque};
use super::layout::{NVME, SHARED_FOLDERS};
use super::runtime::fail;
use core::ffi::c_int;
use core::ptr::null_mut;

const UNSUPPORTED: &str = "Heddle cannot record or replay 9p or NVMe with this QEMU, because it does not recognize its \
                           internals; use your distribution's QEMU, or replace the device with virtio-blk-pci";

/// Arranges for the devices to be taken over, if the node has named any. Ends QEMU if that is impossible.
pub fn take_over_at_start() {
    static mut NOTIFIER: Notifier = Notifier { notify: machine_done, links: [null_mut(); 2] };
    if has_device(SHARED_FOLDERS | NVME) {
        let Some(machine) = Machine::get() else { fail(UNSUPPORTED) };
        // SAFETY: only QEMU accesses the notifier.
        unsafe { (machine.qemu_add_machine_init_done_notifier)(&raw mut NOTIFIER) };
    }
}

unsafe extern "C" fn machine_done(_: *mut Notifier, _: Opaque) {
    let Some((machine, ())) = Machine::get().zip(bottom_halves::find_list()) else { fail(UNSUPPORTED) };
    // SAFETY: this is QEMU's main thread, and the guest has not started.
    unsafe { (machine.object_child_foreach_recursive)((machine.object_get_root)(), take_over, null_mut()) };
}

unsafe extern "C" fn take_over(object: Opaque, _: Opaque) -> c_int {
    let Some(machine) = Machine::get() else { return 0 };
    // SAFETY: each function gets an object of the type that it expects.
    let taken = unsafe {
        if !(machine.object_dynamic_cast)(object, c"virtio-9p-device".as_ptr()).is_null() {
            shared_folder::take_over(object)
        } else if has_device(NVME) && !(machine.object_dynamic_cast)(object, c"nvme".as_ptr()).is_null() {
            nvme::take_over(machine, object)
        } else {
            Some(())
        }
    };
    taken.map_or_else(|| fail(UNSUPPORTED), |()| 0)
}
