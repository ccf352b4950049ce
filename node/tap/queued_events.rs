//! Keeps QEMU's queue of asynchronous events from spoiling a recording at a pause, a shutdown or an exit.

use super::exported::{at_stop_and_start, symbol};
use super::internals::{Opaque, RECORD_MODE, REPLAY_MODE};
use super::main_lock::{self, MAIN_LOCK};
use super::runtime::SetOnce;
use super::{IOTHREAD, LOG, VCPU, on_behalf_of, overlays, thread, usleep};
use core::ffi::{c_char, c_int};
use core::sync::atomic::{AtomicI32, Ordering};

const POLL_MICROSECONDS: u32 = 100;
/// The limit of one wait for the main loop, which may be running a monitor command that waits for the vCPU thread.
const POLLS_MAX: usize = 5000;

struct Qemu {
    shutdown_request: extern "C" fn() -> c_int,
    reset_request: extern "C" fn() -> c_int,
    run_events: extern "C" fn(),
}

static QEMU: SetOnce<Qemu> = SetOnce::new();

/// Prepares a recording. Returns `None` if this QEMU lacks a symbol.
pub fn start() -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    unsafe {
        QEMU.set(Qemu {
            shutdown_request: symbol(c"qemu_shutdown_requested_get")?,
            reset_request: symbol(c"qemu_reset_requested_get")?,
            run_events: symbol(c"replay_async_events")?,
        })?;
    }
    main_lock::replace(lock)?;
    at_stop_and_start(finish_disk_requests)
}

/// Queues the completions of a stopped guest's disk requests. A later `savevm` then fails, instead of omitting these requests.
extern "C" fn finish_disk_requests(_: Opaque, is_running: bool, _state: c_int) {
    if !is_running && !LOG.load(Ordering::Relaxed).is_null() {
        overlays::finish_requests();
    }
}

/// Returns whether the main loop of a recording has yet to handle a request for a shutdown or a reset.
pub fn has_request() -> bool {
    QEMU.get().is_some_and(|qemu| (qemu.shutdown_request)() != 0 || (qemu.reset_request)() != 0)
}

/// Runs and logs the queued events. The caller has the main lock, and is about to pause the guest.
///
/// When the guest resumes, virtio-net queues its unfinished work a second time, which it does not in a replay.
pub fn run_before_pause() {
    let Some((qemu, main)) = QEMU.get().zip(MAIN_LOCK.get()) else { return };
    // On another thread, the command has come from an event, as the input of a multiplexer does.
    if thread() == IOTHREAD && (main.has_replay_lock)() && (main.is_running)() && !has_request() {
        on_behalf_of(VCPU, || (qemu.run_events)());
    }
}

/// Takes QEMU's main lock. After a run in which the guest has asked for a shutdown, first lets the main loop handle that.
///
/// The vCPU thread would otherwise go on to log events for which a replay needs the main loop, and that loop would stop the guest first.
unsafe extern "C" fn lock(mutex: Opaque, file: *const c_char, line: c_int) {
    let Some((qemu, main)) = QEMU.get().zip(MAIN_LOCK.get()) else { return };
    let must_wait = || {
        (qemu.shutdown_request)() != 0 && thread() == VCPU && !(main.has_replay_lock)() && (main.is_running)()
    };
    // SAFETY: `usleep` takes no pointers, and the arguments are QEMU's own.
    unsafe {
        for _ in (0..POLLS_MAX).take_while(|_| must_wait()) {
            usleep(POLL_MICROSECONDS);
        }
        (main.take)(mutex, file, line);
    }
}

/// Lets a QEMU that has closed its log run the remaining events as a recording does. A replay would fail if one of them
/// needs a random number.
pub fn log_closed() {
    // SAFETY: this is the variable's type.
    if let Some(mode) = unsafe { symbol::<&AtomicI32>(REPLAY_MODE) } {
        mode.store(RECORD_MODE, Ordering::Relaxed);
    }
}
