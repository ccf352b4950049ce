//! Marks the point in the log at which the machine is reset.
//!
//! QEMU logs the request for a reset, and then releases the replay lock while it pauses the vCPU. The vCPU thread may
//! advance the clock meanwhile, or only after the reset, and the log does not say which. An empty record at the start of
//! the reset does. `replay-engine/qemu/src/feed.rs` moves the events in between before the request.

use super::internals::{Log, Opaque, Resets};
use super::is_recording;
use super::own_records::{self, Tag};
use core::ptr::null_mut;

const TAG: Tag = *b"HDRS";

/// Registers the handler, before that of any device. Returns `None` if this QEMU lacks the functions needed.
pub fn mark_resets() -> Option<()> {
    Log::get()?;
    // SAFETY: the caller is QEMU's main thread, which has yet to create the machine.
    unsafe { (Resets::get()?.qemu_register_reset)(on_reset, null_mut()) };
    Some(())
}

unsafe extern "C" fn on_reset(_: Opaque) {
    let Some((log, qemu)) = Log::get().zip(Resets::get()) else { return };
    // SAFETY: QEMU resets the machine with its locks held.
    unsafe {
        if is_recording() && (qemu.replay_get_current_icount)() > 0 {
            own_records::write(log, TAG, &[]);
        }
        // Recordings of earlier releases have no such record, and neither has the reset that loads a snapshot.
        if !is_recording() && own_records::may_be_next(TAG) && own_records::start(log, TAG).is_some() {
            (log.replay_finish_event)();
        }
    }
}
