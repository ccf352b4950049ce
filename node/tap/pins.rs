//! Makes a replay pass each checkpoint on the thread that recorded it.
//!
//! QEMU gives a checkpoint to the first thread that asks for its kind. Before QEMU 10, setting a timer asks for the start
//! of a clock warp, so the vCPU thread can take the main loop's warp, and compute its end from other timers.
//!
//! The wrong thread holds QEMU's locks, so it cannot be made to wait. The tap hides the checkpoint from it instead. QEMU
//! reads the kind of the next event ahead, and the tap sets that copy for each thread that takes the locks. The node lists
//! each checkpoint's thread in the ring file's table of *pins*.
//!
//! A log of an earlier release may have checkpoints for timers that this QEMU fires without one. The tap passes such a
//! checkpoint itself. If a timer is merely late, the replay then stalls at that timer's interrupt or checkpoint.

use super::exported::symbol;
use super::internals::{Log, Opaque, REPLAY_STATE, REPLAY_STATE_WORDS};
use super::layout::{PAGE, PINNED_TO_IOTHREAD, UNPINNED};
use super::main_lock::{self, MAIN_LOCK};
use super::runtime::SetOnce;
use super::{AT, IOTHREAD, RING, getenv, header, is_following, is_recording, peek, sleep, thread};
use core::ffi::{c_char, c_int};
use core::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, Ordering};

/// The kind that a thread sees in place of another thread's checkpoint. It is `CHECKPOINT_INIT`, which nothing asks for once
/// the machine exists. It must be a checkpoint, because only then does the main loop wake an idle vCPU thread.
const HIDDEN: c_int = 0x25;
/// `CHECKPOINT_CLOCK_VIRTUAL`.
const TIMER: c_int = 0x22;
/// The number of turns after which a checkpoint that its thread does not ask for is shown to both threads. The replay has
/// diverged by then, and the node can report a wrong role instead of a stall.
const TURNS_MAX: u32 = 64;

/// `replay_state.data_kind`, which the replay lock guards.
static NEXT_KIND: SetOnce<&AtomicI32> = SetOnce::new();
/// The number of times that the next checkpoint's thread has taken the locks while the guest was running.
static TURNS: AtomicU32 = AtomicU32::new(0);
/// Whether the log may have checkpoints for timers that this QEMU fires without one.
static SKIPS_TIMERS: AtomicBool = AtomicBool::new(false);

/// Handles a seek in the log. The first one comes before QEMU reads an event or starts the vCPU thread.
pub fn log_moved() {
    static HAS_STARTED: AtomicBool = AtomicBool::new(false);
    TURNS.store(0, Ordering::Relaxed);
    if !is_recording() && !HAS_STARTED.swap(true, Ordering::Relaxed) {
        start();
    }
}

/// Returns `None` if this QEMU lacks a symbol.
fn start() -> Option<()> {
    // SAFETY: QEMU's structure has at least this many words.
    let state: &[AtomicI32; REPLAY_STATE_WORDS] = unsafe { symbol(REPLAY_STATE)? };
    let mut unset = state.iter().filter(|word| word.load(Ordering::Relaxed) == -1);
    let next_kind = unset.next().filter(|_| unset.next().is_none())?;
    // SAFETY: the name is NUL-terminated.
    SKIPS_TIMERS.store(!unsafe { getenv(c"HEDDLE_TAP_SKIPS_TIMERS".as_ptr()) }.is_null(), Ordering::Relaxed);
    main_lock::replace(lock)?;
    NEXT_KIND.set(next_kind)?;
    header()?.enforces_roles.store(1, Ordering::Release);
    Some(())
}

/// Returns what the calling thread sees of `byte`, which it has just read from the log.
pub fn filter(byte: c_int) -> c_int {
    TURNS.store(0, Ordering::Relaxed);
    if NEXT_KIND.get().is_some() && owns_next_checkpoint() == Some(false) { HIDDEN } else { byte }
}

/// Takes QEMU's main lock. A thread asks for a checkpoint only after it has taken the replay lock and then this one.
unsafe extern "C" fn lock(mutex: Opaque, file: *const c_char, line: c_int) {
    let Some(qemu) = MAIN_LOCK.get() else { return };
    let has_replay_lock = (qemu.has_replay_lock)();
    if has_replay_lock && thread() == IOTHREAD && (qemu.is_running)() {
        sleep::hold_at_start();
    }
    // SAFETY: the arguments are QEMU's own.
    unsafe { (qemu.take)(mutex, file, line) };
    if has_replay_lock
        && let Some(next_kind) = NEXT_KIND.get()
        && let Some(is_own) = owns_next_checkpoint()
        && let Some(kind) = peek(AT.load(Ordering::Relaxed) - 1).map(c_int::from)
        // While QEMU loads a snapshot, its state and the log's offset need not agree.
        && [kind, HIDDEN].contains(&next_kind.load(Ordering::Relaxed))
    {
        let turns = TURNS.load(Ordering::Relaxed).saturating_add((is_own && (qemu.is_running)()).into());
        TURNS.store(turns, Ordering::Relaxed);
        next_kind.store(if is_own || turns > TURNS_MAX { kind } else { HIDDEN }, Ordering::Relaxed);
        if is_own
            && turns >= TURNS_MAX
            && kind == TIMER
            && SKIPS_TIMERS.load(Ordering::Relaxed)
            && let Some(log) = Log::get()
        {
            // SAFETY: this thread holds the replay lock.
            unsafe { (log.replay_finish_event)() };
        }
    }
}

/// Returns whether the last byte read is a checkpoint of the calling thread, or `None` if it is no pinned checkpoint.
fn owns_next_checkpoint() -> Option<bool> {
    let header = header()?;
    let at = AT.load(Ordering::Relaxed).checked_sub(1)?;
    let capacity = header.pin_capacity.load(Ordering::Relaxed);
    let index = if is_following() { at.checked_rem(capacity)? } else { (at < capacity).then_some(at)? };
    let table =
        header.byte_capacity.load(Ordering::Relaxed) + header.mark_capacity.load(Ordering::Relaxed) * 8;
    // SAFETY: the index is inside the table of pins, which stays mapped until the process exits.
    let pin = unsafe { *RING.load(Ordering::Relaxed).add(PAGE + (table + index) as usize) };
    (pin != UNPINNED).then(|| (pin == PINNED_TO_IOTHREAD) == (thread() == IOTHREAD))
}
