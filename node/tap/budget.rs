//! Keeps the vCPU from running past a timer when `shift=auto` changes the shift during a recording.
//!
//! The vCPU thread converts the time until the next timer into a budget of instructions. QEMU 7.2 does this
//! before the thread takes the replay lock, and the main loop may raise the shift while the thread waits for
//! that lock. Each instruction then takes twice as long as the budget assumed, so the timer fires late. Plain
//! QEMU cannot replay such a log if the guest takes an exception or an interrupt while the timer is overdue.
//!
//! The main loop always logs a clock read after it changes the shift and before it releases the lock. At that
//! point, this module asks the vCPU to leave the guest's code, so that it computes a new budget.

use super::exported::symbol;
use super::internals::{EXTERNAL, GUEST_CLOCK, Opaque, Timer, Timers};
use super::runtime::SetOnce;
use super::{IOTHREAD, thread};
use core::ffi::{c_int, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI64, Ordering};

struct Qemu {
    nanoseconds: extern "C" fn(i64) -> i64,
    cpu: extern "C" fn(c_int) -> *mut c_void,
    kick: extern "C" fn(*mut c_void),
}

static QEMU: SetOnce<Qemu> = SetOnce::new();
/// The nanoseconds per instruction when the main thread last wrote to the log, or 0 before its first write.
static PACE: AtomicI64 = AtomicI64::new(0);

/// Starts to watch the shift. Returns `None` if this QEMU lacks the functions needed.
pub fn watch_shift() -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    let qemu = unsafe {
        Qemu {
            nanoseconds: symbol(c"icount_to_ns")?,
            cpu: symbol(c"qemu_get_cpu")?,
            kick: symbol(c"qemu_cpu_kick")?,
        }
    };
    QEMU.set(qemu)
}

/// Kicks the vCPU if the shift has risen. The caller is writing to the log, so it holds the replay lock.
pub fn log_written() {
    let Some(qemu) = QEMU.get().filter(|_| thread() == IOTHREAD) else { return };
    let pace = (qemu.nanoseconds)(1);
    if (1..pace).contains(&PACE.swap(pace, Ordering::Relaxed)) {
        kick();
    }
}

/// Asks the vCPU to leave the guest's code, and so to release the replay lock.
pub fn kick() {
    let Some(qemu) = QEMU.get() else { return };
    // QEMU sets the initial shift before it creates the CPU.
    let cpu = (qemu.cpu)(0);
    if !cpu.is_null() {
        (qemu.kick)(cpu);
    }
}

/// Makes `alarm` a timer that ends the vCPU's runs, from the `expire_time` on that its owner sets. QEMU calls `notified` when a timer
/// of the guest's clock may be due. The guest must not have started, and `alarm` must never move.
///
/// The alarm has a list of its own, because QEMU logs an event whenever a timer of an idle guest becomes the first of its list, and a
/// replay has no alarm.
pub unsafe fn add_alarm(qemu: &Timers, alarm: *mut Timer, notified: unsafe extern "C" fn(Opaque, c_int)) {
    // SAFETY: the group has a list for the guest's clock.
    unsafe {
        let mut group = [(qemu.timerlist_new)(GUEST_CLOCK, notified, null_mut()); 4];
        (qemu.timer_init_full)(alarm, group.as_mut_ptr().cast(), GUEST_CLOCK, 1, EXTERNAL, None, null_mut());
        (qemu.timer_mod_ns)(alarm, 0);
    }
}
