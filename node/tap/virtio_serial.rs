//! Lets a replay continue from a snapshot of a guest that has a virtio-serial device.
//!
//! After loading a snapshot, the device finishes its work in a timer that is due at nanosecond 1 of the guest's clock.
//! The recording had no such timer, so the log has no checkpoint at which it may fire, and the overdue timer keeps the
//! vCPU from running. This module runs the timer when the guest resumes. The guest cannot observe the timer's effect.

use super::exported::{at_stop_and_start, symbol};
use super::{getenv, is_recording};
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI32, Ordering};

/// `QEMU_CLOCK_VIRTUAL`.
const GUEST_CLOCK: c_int = 1;
/// The time for which the device sets its timer.
const DUE_AT: i64 = 1;

type Callback = Option<extern "C" fn(*mut c_void)>;

/// `QEMUTimer`.
#[repr(C)]
struct Timer {
    expire_time: i64,
    list: *mut c_void,
    callback: Callback,
    opaque: *mut c_void,
    next: *mut Timer,
    attributes: c_int,
    scale: c_int,
}

/// Registers the resume handler, if this is a replay and the node has found the device on the command line.
pub fn finish_loading_at_resume() {
    extern "C" fn changed(_: *mut c_void, is_running: bool, _state: c_int) {
        if is_running {
            run_timers();
        }
    }
    // SAFETY: the name is NUL-terminated.
    if !is_recording() && !unsafe { getenv(c"HEDDLE_TAP_VIRTIO_SERIAL".as_ptr()) }.is_null() {
        at_stop_and_start(changed);
    }
}

/// Runs the timers of all such devices. Returns `None` if this QEMU does not export the functions needed.
fn run_timers() -> Option<()> {
    type Init = extern "C" fn(*mut Timer, *mut c_void, c_int, c_int, c_int, Callback, *mut c_void);
    // SAFETY: these are the types that QEMU declares. The vCPU is paused and the caller holds QEMU's main lock, so no
    // other thread uses the guest's timers or reads `use_icount`.
    unsafe {
        let init: Init = symbol(c"timer_init_full")?;
        let set: extern "C" fn(*mut Timer, i64) = symbol(c"timer_mod_ns")?;
        let delete: extern "C" fn(*mut Timer) = symbol(c"timer_del")?;
        let icount: extern "C" fn() -> u64 = symbol(c"replay_get_current_icount")?;
        let uses_icount: &AtomicI32 = symbol(c"use_icount")?;
        // A recording that starts from a saved state has the timer too, and its log says when the timer fired.
        if icount() == 0 {
            return Some(());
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
    Some(())
}
