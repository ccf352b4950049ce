//! Keeps timers from firing while the guest is paused.
//!
//! QEMU disables the virtual clock when the guest stops, but the vCPU thread's loop enables it again, so a
//! timer that is due fires during the pause. This matters for the timer that adjusts the icount shift under
//! `shift=auto`. If it fires during a pause, it has no effect in the recording, but it changes the shift in a
//! replay.
//!
//! QEMU never disables the virtual real-time clock. During a pause, its timers pass their checkpoints, but skip their work and the
//! clock reads that this needs. A recording would so lose an idle period that its replay has, and a replay would stall when it resumes.

use super::exported::{at_stop_and_start, symbol};
use super::runtime::SetOnce;
use super::{VCPU, is_recording, thread};
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, Ordering};

/// `QEMU_CLOCK_VIRTUAL`.
const GUEST_CLOCK: c_int = 1;
/// `QEMU_CLOCK_VIRTUAL_RT`.
const VIRTUAL_RT_CLOCK: c_int = 3;
/// `RUN_STATE_DEBUG` and `RUN_STATE_PAUSED`.
const STOPPED_BY_GDB: c_int = 0;
const PAUSED: c_int = 4;
/// `RUN_STATE_PRELAUNCH`, which follows a reset during a pause.
const PAUSED_AND_RESET: c_int = 6;

struct Qemu {
    new_timer_list: extern "C" fn(c_int, extern "C" fn(*mut c_void, c_int), *mut c_void) -> *mut c_void,
    is_in_state: extern "C" fn(c_int) -> bool,
    enable_clock: extern "C" fn(c_int, bool),
}

static QEMU: SetOnce<Qemu> = SetOnce::new();

/// Keeps the virtual clock disabled during every pause of a recording, and the virtual real-time clock also during those of a
/// replay. Returns `None` if this QEMU lacks the functions needed.
pub fn hold_timers() -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    let qemu = unsafe {
        Qemu {
            new_timer_list: symbol(c"timerlist_new")?,
            is_in_state: symbol(c"runstate_check")?,
            enable_clock: symbol(c"qemu_clock_enable")?,
        }
    };
    QEMU.set(qemu)?;
    if is_recording() {
        at_stop_and_start(listen)?;
    }
    at_stop_and_start(switch_virtual_rt)
}

extern "C" fn switch_virtual_rt(_: *mut c_void, is_running: bool, state: c_int) {
    // A guest that has shut down has stopped in the recording too, and the log has the checkpoints of that time.
    if let Some(qemu) = QEMU.get().filter(|_| is_running || [STOPPED_BY_GDB, PAUSED].contains(&state)) {
        (qemu.enable_clock)(VIRTUAL_RT_CLOCK, is_running);
    }
}

/// On the first call, creates an empty timer list for the virtual clock. QEMU then calls [`notified`]
/// whenever it enables that clock, because it notifies all of the clock's timer lists.
extern "C" fn listen(_: *mut c_void, _is_running: bool, _state: c_int) {
    static HAS_LIST: AtomicBool = AtomicBool::new(false);
    if let Some(qemu) = QEMU.get()
        && !HAS_LIST.swap(true, Ordering::Relaxed)
    {
        (qemu.new_timer_list)(GUEST_CLOCK, notified, null_mut());
    }
}

extern "C" fn notified(_: *mut c_void, clock: c_int) {
    let is_paused = |qemu: &Qemu| (qemu.is_in_state)(PAUSED) || (qemu.is_in_state)(PAUSED_AND_RESET);
    if let Some(qemu) = QEMU.get().filter(|qemu| is_paused(qemu) && thread() == VCPU) {
        (qemu.enable_clock)(clock, false);
    }
}
