//! Logs the monitor commands `system_reset` and `system_powerdown`, and repeats them in a replay.
//!
//! QEMU's main thread runs a command while it holds the replay lock, so the command has a definite place in the log.
//! Its record holds one byte, the number of the [`Command`].

use super::exported::symbol;
use super::internals::{BREAK_ICOUNT, BottomHalves, Commands, Log, Machine, Opaque, RUN_STATES};
use super::own_records::{self, Tag};
use super::runtime::fail;
use core::ptr::null_mut;

const TAG: Tag = *b"HDMC";

/// A command that can be logged. The numbers are stored in recordings.
#[derive(Clone, Copy)]
pub enum Command {
    Reset = 0,
    PowerDown = 1,
}

/// Returns the functions that a replay needs, or `None` if this QEMU lacks them.
fn functions() -> Option<(&'static Log, &'static Commands, &'static Machine, &'static BottomHalves)> {
    Some((Log::get()?, Commands::get()?, Machine::get()?, BottomHalves::get()?))
}

/// Looks up QEMU's functions. The caller is its main thread, which has not started the guest.
pub fn prepare() {
    functions();
}

/// Logs a command that has just succeeded. Returns `None` if a replay could not repeat it.
pub fn write(command: Command) -> Option<()> {
    let (log, qemu, ..) = functions()?;
    // SAFETY: the table is a `QEnumLookup`, and the caller holds QEMU's locks.
    let is_live = unsafe {
        let names = symbol(RUN_STATES)?;
        let states = [c"running", c"paused", c"prelaunch"];
        states
            .iter()
            .any(|state| (qemu.runstate_check)((qemu.qapi_enum_parse)(names, state.as_ptr(), -1, null_mut())))
    };
    // A replay does not continue past any other state, such as that of a guest that has powered off.
    is_live.then(|| own_records::write(log, TAG, &[&[command as u8]]))
}

/// Makes the main loop repeat a command, if the replay has reached one. The caller is about to poll, without any lock.
pub fn schedule_if_due() {
    let Some((_, _, machine, qemu)) = own_records::may_be_next(TAG).then(functions).flatten() else { return };
    // SAFETY: these functions need no lock.
    unsafe {
        if (machine.runstate_is_running)() {
            (qemu.aio_bh_schedule_oneshot_full)(
                (qemu.qemu_get_aio_context)(),
                repeat,
                null_mut(),
                c"heddle-command".as_ptr(),
            );
        }
    }
}

unsafe extern "C" fn repeat(_: Opaque) {
    let Some((log, commands, machine, _)) = functions() else { return };
    // SAFETY: the main loop holds QEMU's locks while it runs a bottom half.
    unsafe {
        // A replay that pauses at this instruction must show the state before the command.
        let is_at_break = symbol::<*const u64>(BREAK_ICOUNT)
            .is_some_and(|at| *at == (commands.replay_get_current_icount)());
        let is_running = (machine.runstate_is_running)() && !is_at_break;
        let Some(bytes) = is_running.then(|| own_records::start(log, TAG)).flatten() else { return };
        let mut number = [0];
        own_records::read(&mut number);
        let handlers = [commands.qmp_system_reset, commands.qmp_system_powerdown];
        let Some(handler) = handlers.get(usize::from(number[0])).filter(|_| bytes == 1) else {
            fail("Unknown monitor command in the replay log")
        };
        (log.replay_finish_event)();
        handler(null_mut());
    }
}
