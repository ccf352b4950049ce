//! Intercepts the monitor commands that matter to a recording, by replacing their handlers in QEMU's tables.
//!
//! `quit` would end QEMU before the node has saved the final state, so a running guest's `quit` only asks the node to end
//! the recording. `stop` first empties the queue of events.
//! A QMP client therefore gets the reply to `quit` before the `STOP` and `SHUTDOWN` events of the recording's end.
//!
//! The other commands change the guest without an event in the log. The tap logs some of them itself, and
//! notes the rest so that the node can warn: bit N of the header's `monitor_commands` is set once command N has been used
//! without being logged. The node sets `allows_quit` before it sends its own `quit`.

use super::exported::symbol_or_local;
use super::{header, logged_commands, queued_events};
use core::ffi::{CStr, c_char, c_int, c_void};
use core::mem::transmute;
use core::sync::atomic::{AtomicUsize, Ordering};

/// The handlers of both monitors take at most three pointers, and return nothing.
type Handler = extern "C" fn(*mut c_void, *mut c_void, *mut c_void);

/// A command's name in QMP, and the symbols of its QMP handler and its HMP handler.
struct Command(&'static CStr, [&'static CStr; 2]);

/// The commands, in the order of `MonitorCommands` in `node/src/qemu/process/ring.rs`.
const COMMANDS: [Command; 9] = [
    Command(c"quit", [c"qmp_marshal_quit", c"hmp_quit"]),
    Command(c"system_reset", [c"qmp_marshal_system_reset", c"hmp_system_reset"]),
    Command(c"system_powerdown", [c"qmp_marshal_system_powerdown", c"hmp_system_powerdown"]),
    Command(c"inject-nmi", [c"qmp_marshal_inject_nmi", c"hmp_nmi"]),
    Command(c"device_add", [c"qmp_device_add", c"hmp_device_add"]),
    Command(c"device_del", [c"qmp_marshal_device_del", c"hmp_device_del"]),
    Command(c"set_link", [c"qmp_marshal_set_link", c"hmp_set_link"]),
    Command(c"snapshot-load", [c"qmp_marshal_snapshot_load", c"hmp_loadvm"]),
    Command(c"stop", [c"qmp_marshal_stop", c"hmp_stop"]),
];
const QUIT: usize = 0;
const STOP: usize = 8;
/// The commands that follow `quit` in the table.
const LOGGED: [logged_commands::Command; 2] =
    [logged_commands::Command::Reset, logged_commands::Command::PowerDown];
const QMP: usize = 0;
const HMP: usize = 1;
/// An upper bound on the size of the HMP table, which has about 120 entries of 10 words.
const HMP_WORDS_MAX: usize = 2048;

/// QEMU's own handlers, by command and monitor.
static ORIGINALS: [[AtomicUsize; 2]; COMMANDS.len()] =
    [const { [const { AtomicUsize::new(0) }; 2] }; COMMANDS.len()];

/// Replaces the handlers that this QEMU has symbols for.
pub fn intercept() {
    const fn pair<const COMMAND: usize>() -> [Handler; 2] {
        [handle::<COMMAND, QMP>, handle::<COMMAND, HMP>]
    }
    const HANDLERS: [[Handler; 2]; COMMANDS.len()] = [
        pair::<0>(),
        pair::<1>(),
        pair::<2>(),
        pair::<3>(),
        pair::<4>(),
        pair::<5>(),
        pair::<6>(),
        pair::<7>(),
        pair::<8>(),
    ];
    // SAFETY: these are the types that QEMU declares. QEMU 11 has a function in place of the variable `hmp_cmds`.
    let (find, qmp_table, hmp_table) = unsafe {
        (
            symbol_or_local::<extern "C" fn(*mut c_void, *const c_char) -> *mut usize>(c"qmp_find_command"),
            symbol_or_local::<*mut c_void>(c"qmp_commands"),
            symbol_or_local::<extern "C" fn(bool) -> *mut usize>(c"hmp_cmds_for_target")
                .map(|table| table(false))
                .or_else(|| symbol_or_local::<*mut usize>(c"hmp_cmds")),
        )
    };
    for ((Command(name, symbols), handlers), originals) in COMMANDS.iter().zip(HANDLERS).zip(&ORIGINALS) {
        let entry = find.zip(qmp_table).map(|(find, table)| find(table, name.as_ptr()));
        // The handler is the second word of a `QmpCommand`.
        for (monitor, (table, words)) in [(QMP, (entry, 2)), (HMP, (hmp_table, HMP_WORDS_MAX))] {
            let Some(table) = table.filter(|table| !table.is_null()) else { continue };
            // SAFETY: a handler's address fits in a word. The tables are writable, and the search ends at the handler,
            // which is in its table if QEMU has the symbol. No monitor has been started yet.
            unsafe {
                let Some(original) = symbol_or_local::<usize>(symbols[monitor]) else { continue };
                if let Some(slot) = (0..words).map(|word| table.add(word)).find(|slot| **slot == original) {
                    originals[monitor].store(original, Ordering::Relaxed);
                    *slot = handlers[monitor] as usize;
                }
            }
        }
    }
}

extern "C" fn handle<const COMMAND: usize, const MONITOR: usize>(
    a: *mut c_void,
    b: *mut c_void,
    c: *mut c_void,
) {
    let is_ending = header().is_none_or(|header| header.allows_quit.load(Ordering::Acquire) != 0);
    // After a pause that the user made, a replay may not reach the same state, so a final snapshot would do harm.
    let is_deferred = COMMAND == QUIT && !is_ending && is_guest_running();
    let note = || header().map(|header| header.monitor_commands.fetch_or(1 << COMMAND, Ordering::Release));
    let logged = COMMAND.checked_sub(1).and_then(|at| LOGGED.get(at));
    if COMMAND == STOP {
        queued_events::run_before_pause();
    } else if logged.is_none() && (COMMAND != QUIT || is_deferred) {
        note();
    }
    if !is_deferred {
        // SAFETY: `intercept` stored the handler before it installed this function.
        let original =
            unsafe { transmute::<usize, Handler>(ORIGINALS[COMMAND][MONITOR].load(Ordering::Relaxed)) };
        original(a, b, c);
        // SAFETY: the last argument of a QMP handler points to the place for its error.
        let has_succeeded =
            || MONITOR == HMP || unsafe { c.cast::<usize>().as_ref() }.is_none_or(|error| *error == 0);
        if logged.is_some_and(|command| has_succeeded() && logged_commands::write(*command).is_none()) {
            note();
        }
    } else if MONITOR == HMP
        // SAFETY: this is the type that QEMU declares, and an HMP handler's first argument is its monitor.
        && let Some(suspend) = unsafe { symbol_or_local::<extern "C" fn(*mut c_void) -> c_int>(c"monitor_suspend") }
    {
        // Like QEMU's own `quit`, print no prompt and read no further command.
        suspend(a);
    }
}

fn is_guest_running() -> bool {
    // SAFETY: this is the type that QEMU declares.
    unsafe { symbol_or_local::<extern "C" fn() -> bool>(c"runstate_is_running") }
        .is_some_and(|is_running| is_running())
}
