//! Removes the timers that devices start when QEMU loads a snapshot.
//!
//! The recording loaded nothing at that point, so the log has no checkpoint at which they may fire, and an overdue
//! timer keeps the vCPU from running. This module deals with them when the guest resumes:
//!
//! - virtio-serial finishes loading in a timer that is due at nanosecond 1 of the guest's clock. The guest cannot observe
//!   its effect, so the tap runs it.
//! - virtio-net asks the guest to announce its address, as if it had moved to another host. The tap cancels that timer.
//!   The migration parameter `announce-rounds=0` would prevent it, but QEMU then crashes at the device's next reset.
//!
//! QEMU 11.1 fires overdue timers by itself, before the guest resumes. Its recordings therefore turn announcements off.
//!
//! After the user's `-loadvm`, the guest does announce its address, for about a second. QEMU does not save that
//! progress, so a snapshot from that second does not replay. With QEMU 11, none of that recording's snapshots do.

use super::exported::{at_stop_and_start, symbol_or_local};
use super::internals::{
    Callback, EXTERNAL, GUEST_CLOCK, Machine, Opaque, Resets, SERIAL_DUE_AT, Timer, USE_ICOUNT,
};
use super::runtime::SetOnce;
use super::{getenv, is_recording};
use core::ffi::{c_char, c_int};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicI32, AtomicPtr, Ordering};

struct Qemu {
    init: extern "C" fn(*mut Timer, Opaque, c_int, c_int, c_int, Option<Callback>, Opaque),
    set: extern "C" fn(*mut Timer, i64),
    delete: extern "C" fn(*mut Timer),
    icount: extern "C" fn() -> u64,
    uses_icount: &'static AtomicI32,
    /// The value of the option `rrsnapshot`, or null.
    snapshot: &'static AtomicPtr<c_char>,
    has_virtio_serial: bool,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();
/// The icount at which the recording starts. It is not 0 for an imported log that starts from a saved state.
static START: SetOnce<u64> = SetOnce::new();
/// Whether the machine was reset since the guest last resumed. A reset cancels the timer of virtio-net, and QEMU resets
/// the machine before it loads a snapshot. So if the device has a timer after a reset, that timer is from loading.
static WAS_RESET: AtomicBool = AtomicBool::new(false);

/// Registers the handlers, if this is a replay. Returns `None` otherwise, or if this QEMU has no symbols for the
/// functions needed.
pub fn remove_at_resume() -> Option<()> {
    extern "C" fn on_reset(_: Opaque) {
        WAS_RESET.store(true, Ordering::Relaxed);
    }
    if is_recording() {
        return None;
    }
    // SAFETY: these are the types that QEMU declares, and the variable's name is NUL-terminated.
    let qemu = unsafe {
        Qemu {
            init: symbol_or_local(c"timer_init_full")?,
            set: symbol_or_local(c"timer_mod_ns")?,
            delete: symbol_or_local(c"timer_del")?,
            icount: symbol_or_local(c"replay_get_current_icount")?,
            uses_icount: symbol_or_local(USE_ICOUNT)?,
            snapshot: symbol_or_local(c"replay_snapshot")?,
            has_virtio_serial: !getenv(c"HEDDLE_TAP_VIRTIO_SERIAL".as_ptr()).is_null(),
        }
    };
    QEMU.set(qemu)?;
    if let Some(resets) = Resets::get() {
        // SAFETY: the caller is QEMU's main thread.
        unsafe { (resets.qemu_register_reset)(on_reset, null_mut()) };
    }
    at_stop_and_start(on_state_change)
}

extern "C" fn on_state_change(_: Opaque, is_running: bool, _state: c_int) {
    let Some(qemu) = QEMU.get().filter(|_| is_running) else { return };
    let was_reset = WAS_RESET.swap(false, Ordering::Relaxed);
    let icount = (qemu.icount)();
    // Only the first resume sets this. A replay from a snapshot cannot see the start, and assumes the usual one.
    START.set(if qemu.snapshot.load(Ordering::Relaxed).is_null() { icount } else { 0 });
    // A recording that starts from a saved state has these timers in its log, so they must fire as usual.
    if START.get() == Some(&icount) {
        return;
    }
    // SAFETY: the vCPU is paused, and QEMU's main thread holds the main lock.
    unsafe {
        if qemu.has_virtio_serial {
            run_serial_timers(qemu);
        }
        if let Some(machine) = Machine::get().filter(|_| was_reset) {
            (machine.object_child_foreach_recursive)(
                (machine.object_get_root)(),
                cancel_net_timer,
                null_mut(),
            );
        }
    }
}

/// Runs the timers of all virtio-serial devices.
unsafe fn run_serial_timers(qemu: &Qemu) {
    // SAFETY: the caller meets the condition of `first_timer`.
    unsafe {
        let mut timer = first_timer(qemu);
        while !timer.is_null() && (*timer).expire_time <= SERIAL_DUE_AT {
            // The callback frees the timer.
            let Timer { expire_time, callback, opaque, next, .. } = timer.read();
            if let Some(callback) = callback.filter(|_| expire_time == SERIAL_DUE_AT) {
                (qemu.delete)(timer);
                callback(opaque);
            }
            timer = next;
        }
    }
}

/// If `object` is a virtio-net device, cancels the only timer that has the device itself as its argument.
unsafe extern "C" fn cancel_net_timer(object: Opaque, _: Opaque) -> c_int {
    let Some((qemu, machine)) = QEMU.get().zip(Machine::get()) else { return 0 };
    // SAFETY: the caller meets the condition of `first_timer`.
    unsafe {
        if (machine.object_dynamic_cast)(object, c"virtio-net-device".as_ptr()).is_null() {
            return 0;
        }
        let mut timer = first_timer(qemu);
        while !timer.is_null() && (*timer).opaque != object {
            timer = (*timer).next;
        }
        if !timer.is_null() {
            (qemu.delete)(timer);
        }
    }
    0
}

/// Returns the earliest timer of the guest's clock, or null. No other thread may use those timers or read `use_icount`.
unsafe fn first_timer(qemu: &Qemu) -> *mut Timer {
    // SAFETY: a zeroed timer is valid, and the probe leaves QEMU's list before it goes out of scope.
    unsafe {
        let mut probe: Timer = core::mem::zeroed();
        let probe = &raw mut probe;
        (qemu.init)(probe, null_mut(), GUEST_CLOCK, 1, EXTERNAL, None, null_mut());
        // QEMU sorts its timers, so those that follow a timer at time 0 are the earliest. With icount enabled,
        // setting a timer would read a checkpoint from the log.
        let mode = qemu.uses_icount.swap(0, Ordering::Relaxed);
        (qemu.set)(probe, 0);
        qemu.uses_icount.store(mode, Ordering::Relaxed);
        let first = (*probe).next;
        (qemu.delete)(probe);
        first
    }
}
