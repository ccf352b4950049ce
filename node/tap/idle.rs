//! Wakes a sleeping guest for input and finished disk requests during a recording.
//!
//! QEMU queues such events for the vCPU thread, but does not wake it. With a fixed shift, a guest without a timer would therefore
//! never get them.

pub mod skips;

use super::internals::{EXTERNAL, GUEST_CLOCK, Machine, MainLoopPoll, Notifier, Opaque, Timers, WakeUps};
use super::skips_idle_time;
use core::ptr::null_mut;

/// The longest time for which an event waits for the guest's next timer. With `shift=auto`, QEMU has a timer of this period.
const WAIT_NANOSECONDS_MAX: i64 = 100_000_000;

/// Starts to watch the queue, and to skip idle time if the node wants that. Returns `None` if QEMU lacks a function.
pub fn watch() -> Option<()> {
    static mut NOTIFIER: Notifier = Notifier { notify: around_poll, links: [null_mut(); 2] };
    if skips_idle_time() && skips::start().is_none() {
        skips::give_up();
    }
    Timers::get().zip(Machine::get())?;
    // SAFETY: QEMU's main loop has not started.
    unsafe { (WakeUps::get()?.main_loop_poll_add_notifier)(&raw mut NOTIFIER) };
    Some(())
}

/// The main loop calls this around each poll.
unsafe extern "C" fn around_poll(_: *mut Notifier, poll: Opaque) {
    // SAFETY: the caller holds the replay lock and the main lock, and passes a `MainLoopPoll`.
    unsafe {
        wake_if_needed();
        if skips_idle_time() {
            skips::polled(&mut *poll.cast::<MainLoopPoll>());
        }
    }
}

/// Wakes the vCPU thread if it has queued events and nothing else wakes it soon.
unsafe fn wake_if_needed() {
    let (Some(qemu), Some(timers), Some(machine)) = (WakeUps::get(), Timers::get(), Machine::get()) else {
        return;
    };
    // SAFETY: the caller holds the replay lock and the main lock.
    unsafe {
        if (qemu.replay_has_events)() && (machine.runstate_is_running)() && (timers.all_cpu_threads_idle)() {
            let wait = (timers.qemu_clock_deadline_ns_all)(GUEST_CLOCK, !EXTERNAL);
            if skips_idle_time() || !(0..=WAIT_NANOSECONDS_MAX).contains(&wait) {
                (qemu.qemu_clock_notify)(GUEST_CLOCK);
            }
        }
    }
}
