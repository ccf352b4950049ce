//! Lets a replay continue from a snapshot of a guest that has a virtio-serial device.
//!
//! After loading a snapshot, the device finishes its work in a timer that is due at nanosecond 1 of the guest's clock.
//! The recording had no such timer, so the log has no checkpoint at which it may fire, and the overdue timer keeps the
//! vCPU from running. This module runs the timer when the guest resumes. The guest cannot observe the timer's effect.

use super::exported::{any_symbol, at_stop_and_start};
use super::internals::{Callback, Timer};
use super::runtime::SetOnce;
use super::{getenv, is_recording};
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI32, Ordering};

/// `QEMU_CLOCK_VIRTUAL`.
const GUEST_CLOCK: c_int = 1;
/// The time for which the device sets its timer.
const DUE_AT: i64 = 1;

struct Qemu {
    init: extern "C" fn(*mut Timer, *mut c_void, c_int, c_int, c_int, Option<Callback>, *mut c_void),
    set: extern "C" fn(*mut Timer, i64),
    delete: extern "C" fn(*mut Timer),
    icount: extern "C" fn() -> u64,
    uses_icount: &'static AtomicI32,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();

/// Registers the resume handler, if this is a replay and the node has found the device on the command line.
/// Returns `None` otherwise, or if this QEMU has no symbols for the functions needed.
pub fn finish_loading_at_resume() -> Option<()> {
    extern "C" fn changed(_: *mut c_void, is_running: bool, _state: c_int) {
        if let Some(qemu) = QEMU.get().filter(|_| is_running) {
            run_timers(qemu);
        }
    }
    // SAFETY: the name is NUL-terminated.
    if is_recording() || unsafe { getenv(c"HEDDLE_TAP_VIRTIO_SERIAL".as_ptr()) }.is_null() {
        return None;
    }
    // SAFETY: these are the types that QEMU declares.
    let qemu = unsafe {
        Qemu {
            init: any_symbol(c"timer_init_full")?,
            set: any_symbol(c"timer_mod_ns")?,
            delete: any_symbol(c"timer_del")?,
            icount: any_symbol(c"replay_get_current_icount")?,
            uses_icount: any_symbol(c"use_icount")?,
        }
    };
    QEMU.set(qemu)?;
    at_stop_and_start(changed)
}

/// Runs the timers of all such devices.
fn run_timers(&Qemu { init, set, delete, icount, uses_icount }: &Qemu) {
    // SAFETY: the vCPU is paused and the caller holds QEMU's main lock, so no other thread uses the guest's timers or
    // reads `use_icount`.
    unsafe {
        // A recording that starts from a saved state has the timer too, and its log says when the timer fired.
        if icount() == 0 {
            return;
        }
        let mut probe: Timer = core::mem::zeroed();
        let probe = &raw mut probe;
        init(probe, null_mut(), GUEST_CLOCK, 1, 0, None, null_mut());
        // QEMU sorts its timers, so those that follow a timer at time 0 are the earliest. With icount enabled,
        // setting a timer would read a checkpoint from the log.
        let mode = uses_icount.swap(0, Ordering::Relaxed);
        set(probe, 0);
        uses_icount.store(mode, Ordering::Relaxed);
        let mut timer = (*probe).next;
        delete(probe);
        while !timer.is_null() && (*timer).expire_time <= DUE_AT {
            // The callback frees the timer.
            let Timer { expire_time, callback, opaque, next, .. } = timer.read();
            if let Some(callback) = callback.filter(|_| expire_time == DUE_AT) {
                delete(timer);
                callback(opaque);
            }
            timer = next;
        }
    }
}
