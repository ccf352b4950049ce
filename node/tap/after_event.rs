//! Calls the tap's modules directly after QEMU has run an asynchronous event, such as a completed disk request.
//!
//! QEMU has no hook for that, but it frees each event as soon as it has run it. The tap recognizes the event by its contents,
//! because a compiler may move that code into any function. An event with an id must match a record in the log, and
//! one with data must point to the memory that QEMU has just freed. Keyboard and mouse events call no hook.

use super::exported::is_static;
use super::heap::malloc_usable_size;
use super::internals::{
    ASYNC_EVENT, EVENTS_WITH_DATA, EVENTS_WITH_ID, Event, ONESHOT_EVENT, Opaque, ReplayLock,
};
use super::{AT, logged, real};
use core::ffi::c_void;
use core::mem::transmute;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicPtr, Ordering};

/// The number of log bytes within which an event's record is sought. The events that concern the hooks log only a few clock reads.
const RECENT_BYTES: u64 = 4096;
/// The most bytes that an allocator adds to an event.
const SLACK_BYTES_MAX: usize = 32;

static IS_WATCHING: AtomicBool = AtomicBool::new(false);
/// The memory that was last freed under the replay lock.
static LAST_FREED: AtomicPtr<c_void> = AtomicPtr::new(null_mut());

/// The hook that does a device's deferred work.
pub static DEVICE: Hook = Hook(AtomicPtr::new(null_mut()));
/// The hook that queues input. It runs second, because the device's work may queue events of its own.
pub static INPUT: Hook = Hook(AtomicPtr::new(null_mut()));

/// A function to call after each event, or null.
pub struct Hook(AtomicPtr<c_void>);

/// Calls `function` after each event, with QEMU's locks held. Returns `None` if this QEMU lacks a symbol, or
/// contains GLib, so that the tap cannot replace `g_free`.
pub fn watch(hook: &Hook, function: unsafe fn()) -> Option<()> {
    ReplayLock::get().filter(|_| !real(&AtomicPtr::default(), c"g_free").is_null())?;
    hook.0.store(function as Opaque, Ordering::Release);
    IS_WATCHING.store(true, Ordering::Release);
    Some(())
}

/// Replaces GLib's `g_free`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn g_free(at: Opaque) {
    // SAFETY: the caller passes null or an allocation.
    let has_run_event = IS_WATCHING.load(Ordering::Acquire) && unsafe { is_finished_event(at) };
    next!(c"g_free", fn(Opaque) -> (), at);
    if has_run_event {
        for hook in [&DEVICE, &INPUT] {
            let function = hook.0.load(Ordering::Acquire);
            if !function.is_null() {
                // SAFETY: `watch` has stored such a function, and QEMU runs events with its locks held.
                unsafe { transmute::<Opaque, unsafe fn()>(function)() };
            }
        }
    }
}

/// Returns whether `at`, which is null or an allocation that is about to be freed, is an event that QEMU has just run.
unsafe fn is_finished_event(at: Opaque) -> bool {
    // SAFETY: the function needs no lock.
    if at.is_null() || !ReplayLock::get().is_some_and(|qemu| unsafe { (qemu.replay_mutex_locked)() }) {
        return false;
    }
    let last_freed = LAST_FREED.swap(at, Ordering::Relaxed);
    // SAFETY: GLib allocates with `malloc`, and any bytes are a valid `Event`.
    let event = unsafe {
        if !(size_of::<Event>()..=size_of::<Event>() + SLACK_BYTES_MAX).contains(&malloc_usable_size(at)) {
            return false;
        }
        at.cast::<Event>().read()
    };
    if event.subject.is_null() || event.links != [null_mut(); 2] {
        return false;
    }
    if EVENTS_WITH_DATA.contains(&event.kind) {
        return event.subject == last_freed && event.argument.is_null() && event.id == 0;
    }
    let is_function = event.kind == ONESHOT_EVENT;
    EVENTS_WITH_ID.contains(&event.kind)
        && (is_function || event.argument.is_null())
        && is_in_log(&event)
        && (!is_function || is_static(event.subject))
}

/// Returns whether QEMU has recently written or read the record of `event`, which is its kind and its id.
fn is_in_log(event: &Event) -> bool {
    let mut record = [ASYNC_EVENT + event.kind as u8; 9];
    record[1..].copy_from_slice(&event.id.to_be_bytes());
    let Some(last) = AT.load(Ordering::Relaxed).checked_sub(record.len() as u64) else { return false };
    let mut starts = (last.saturating_sub(RECENT_BYTES)..=last).rev();
    starts.any(|start| (start..).zip(record).all(|(at, byte)| logged(at) == Some(byte)))
}
