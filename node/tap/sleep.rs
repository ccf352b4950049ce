//! Controls how QEMU's main loop sleeps during a replay, to make the replay faster.
//!
//! Many ranges of the log contain only events of the vCPU thread. While the replay is in such a range, the
//! tap keeps the main loop asleep in `ppoll`, where the main loop owns no lock. Otherwise the vCPU thread and
//! the main loop would pass the replay lock back and forth at every event. The node lists the ranges as pairs
//! of offsets in the file named by `HEDDLE_TAP_HOLDS`. For a growing log, that file is a ring buffer.
//!
//! Outside those ranges, the tap shortens the timeout of `ppoll`, because a replay need not wait as long as
//! the recording did. It also makes the vCPU thread sleep briefly instead of spinning while the main loop has
//! its turn.

use super::exported::symbol;
use super::libc::{self, close, lseek64, open64};
use super::runtime::thread_state;
use super::wake::{FUTEX_WAIT_PRIVATE, SLEEPER, SYS_FUTEX, WAKE_AT};
use super::{
    AT, IOTHREAD, MAP, MAP_BYTES, MAP_SHARED, MONITOR, PROT_READ, Timespec, VCPU, deadlock, getenv, header,
    is_following, mmap64, prctl, syscall, thread, usleep,
};
use core::ffi::{c_int, c_long, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicI64, AtomicPtr, AtomicU64, Ordering};

/// The maximum time for which the main loop is kept asleep while the log does not advance. The main loop then
/// runs, so that it can answer monitor commands.
static HOLD: Timespec = Timespec { seconds: 0, nanoseconds: 20_000_000 };
/// Set in the end offset of a range that leads up to a shutdown event. If the main loop ran there, it would
/// handle the shutdown too early. [`HOLD`] does not limit the sleep in such a range, because the host may be
/// keeping the vCPU thread from running. Only the node can tell, so it decides when the main loop wakes up.
const STRICT: u64 = 1 << 63;

/// The bounds of the main loop's poll timeout. It starts at the minimum whenever the log has advanced, and
/// doubles while the log does not advance.
const NAP_MIN_NANOSECONDS: c_long = 50_000;
const NAP_MAX_NANOSECONDS: c_long = 4_000_000;

/// How long the monitor thread sleeps before each poll. Without this sleep, QEMU would wake the thread at
/// every event, although the thread has nothing to do.
const MONITOR_NAP_MICROSECONDS: u32 = 2000;

/// A spinning vCPU thread sleeps once for this many signals, which is about two rounds of its loop.
const SIGNALS_PER_PAUSE: u64 = 6;
const PAUSE_MICROSECONDS: u32 = 15;
/// The maximum number of pauses at one log offset. If the main loop has not run by then, it is not waiting for a core.
const PAUSES_MAX: u64 = 100;
const PR_SET_TIMERSLACK: c_int = 29;

/// The ranges of the log that contain only vCPU events, as pairs of offsets.
static HOLDS: AtomicPtr<u64> = AtomicPtr::new(null_mut());
static HOLD_COUNT: AtomicU64 = AtomicU64::new(0);
/// The index of the first range that the replay has not passed yet.
static HOLD_NEXT: AtomicU64 = AtomicU64::new(0);
/// One bit for each eventfd that the vCPU thread has signalled since the main loop was last put to sleep.
static SIGNALLED: AtomicU64 = AtomicU64::new(0);
/// The log offset at which the main loop's sleep last timed out. A timeout means that the guest is either
/// computing or stopped. If the guest is stopped, the main loop must run to answer monitor commands, so it is
/// not put to sleep again at this offset.
static TIMED_OUT_AT: AtomicU64 = AtomicU64::new(u64::MAX);
/// The log offset at the vCPU thread's latest signal, and the number of its earlier signals at that offset.
static SIGNALLED_AT: AtomicU64 = AtomicU64::new(u64::MAX);
static REPEATED_SIGNALS: AtomicU64 = AtomicU64::new(0);
/// The log offset when the monitor thread last polled.
static POLLED_AT: AtomicU64 = AtomicU64::new(u64::MAX);
/// The main loop's previous poll timeout, in nanoseconds.
static NAP: AtomicI64 = AtomicI64::new(0);
/// The log offset when the main loop last polled.
static NAPPED_AT: AtomicU64 = AtomicU64::new(0);

/// A range of the log that contains only vCPU events.
struct HoldRange {
    start: u64,
    end: u64,
    /// Whether the range leads up to a shutdown event (see [`STRICT`]).
    is_strict: bool,
}

/// Makes the main loop search all ranges again, because QEMU has loaded a snapshot and may have gone back in the log.
pub fn log_moved() {
    HOLD_NEXT.store(0, Ordering::Relaxed);
}

/// Maps the file that lists the log ranges in which all events belong to the vCPU thread. Does nothing if the
/// node has not provided that file.
pub fn map_holds() {
    // SAFETY: all strings are NUL-terminated, and the mapping is checked before it is used.
    unsafe {
        let path = getenv(c"HEDDLE_TAP_HOLDS".as_ptr());
        if path.is_null() {
            return;
        }
        let fd = open64(path, 0, 0);
        let bytes = lseek64(fd, 0, 2);
        let map = mmap64(null_mut(), bytes.max(1) as usize, PROT_READ, MAP_SHARED, fd, 0);
        close(fd);
        if map as isize != -1 {
            HOLDS.store(map.cast(), Ordering::Relaxed);
            HOLD_COUNT.store(bytes.max(0) as u64 / 16, Ordering::Release);
        }
    }
}

/// Puts the calling main thread to sleep while the vCPU thread replays a range of the log that contains only
/// vCPU events. If `is_strict` is true, only ranges that lead up to a shutdown event count.
fn hold(is_strict: bool) {
    let capacity = HOLD_COUNT.load(Ordering::Acquire);
    let mut next = HOLD_NEXT.load(Ordering::Relaxed);
    loop {
        let at = AT.load(Ordering::SeqCst);
        if at >= MAP_BYTES.load(Ordering::Relaxed) || at == TIMED_OUT_AT.load(Ordering::Relaxed) {
            return;
        }
        let count = header()
            .filter(|_| is_following())
            .map_or(capacity, |header| header.holds_listed.load(Ordering::Acquire));
        next = next.max(count.saturating_sub(capacity));
        // SAFETY: the index is below the number of mapped pairs.
        let range = |next: u64| unsafe {
            let pair = HOLDS.load(Ordering::Relaxed).add((next % capacity) as usize * 2);
            HoldRange { start: *pair, end: *pair.add(1) & !STRICT, is_strict: *pair.add(1) & STRICT != 0 }
        };
        while next < count && range(next).end < at {
            next += 1;
        }
        HOLD_NEXT.store(next, Ordering::Relaxed);
        if next >= count || at <= range(next).start || (is_strict && !range(next).is_strict) {
            return;
        }
        SIGNALLED.store(0, Ordering::SeqCst);
        SLEEPER.store(1, Ordering::SeqCst);
        WAKE_AT.store(range(next).end, Ordering::SeqCst);
        if AT.load(Ordering::SeqCst) <= range(next).end {
            // SAFETY: the futex word and the timeout are statics.
            unsafe { syscall(SYS_FUTEX, SLEEPER.as_ptr(), FUTEX_WAIT_PRIVATE, 1, &raw const HOLD) };
        }
        WAKE_AT.store(u64::MAX, Ordering::SeqCst);
        if AT.load(Ordering::SeqCst) == at && (!range(next).is_strict || is_woken_by_node()) {
            TIMED_OUT_AT.store(at, Ordering::Relaxed);
            return;
        }
    }
}

/// Holds the main thread before the first round of its loop. The guest is running, and the caller has only the replay lock.
///
/// QEMU 10 releases its locks between starting the guest and entering that loop, which handles a shutdown before it polls. A short
/// guest can request one in between.
pub fn hold_at_start() {
    static HAS_STARTED: AtomicBool = AtomicBool::new(false);
    // SAFETY: this is the type of both functions.
    let find = |name| unsafe { symbol::<extern "C" fn()>(name) };
    if !HAS_STARTED.swap(true, Ordering::Relaxed)
        && let Some((unlock, lock)) = find(c"replay_mutex_unlock").zip(find(c"replay_mutex_lock"))
    {
        unlock();
        hold(true);
        lock();
    }
}

/// Returns whether the node wants the main loop to run at the log offset that the tap last reported.
fn is_woken_by_node() -> bool {
    let Some(header) = header() else { return true };
    header.wakes_at.load(Ordering::Relaxed) == header.log_offset.load(Ordering::Relaxed) + 1
}

/// Returns the timeout for the main loop's next poll.
fn next_nap() -> Timespec {
    let at = AT.load(Ordering::Relaxed);
    let has_moved = NAPPED_AT.swap(at, Ordering::Relaxed) != at;
    let last = NAP.load(Ordering::Relaxed);
    let nap = if has_moved { NAP_MIN_NANOSECONDS } else { (last * 2).min(NAP_MAX_NANOSECONDS) };
    NAP.store(nap, Ordering::Relaxed);
    Timespec { seconds: 0, nanoseconds: nap }
}

/// Replaces `ppoll`, in which the main loop sleeps.
///
/// The main loop normally owns no lock here, so the tap can keep it asleep. In a nested wait it may own one,
/// and then the sleep lasts until its timeout. Shortening the poll is safe because a replay reads all clocks
/// from the log.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn ppoll(
    fds: *mut c_void,
    count: core::ffi::c_ulong,
    time: *const c_void,
    signals: *const c_void,
) -> c_int {
    if HOLD_COUNT.load(Ordering::Relaxed) > 0 && thread() == IOTHREAD {
        hold(false);
    }
    let nap;
    let mut time = time;
    if !MAP.load(Ordering::Relaxed).is_null() && thread() == IOTHREAD {
        super::logged_commands::schedule_if_due();
        nap = next_nap();
        // SAFETY: `time` is null or points to a `timespec`.
        let wanted = unsafe { time.cast::<Timespec>().as_ref() };
        if wanted.is_none_or(|wanted| wanted.seconds > 0 || wanted.nanoseconds > nap.nanoseconds) {
            time = (&raw const nap).cast();
        }
    }
    let is_recording_loop = count > 0 && deadlock::is_watched();
    // SAFETY: `time` is null or points to a `timespec`.
    let is_shortened = is_recording_loop && deadlock::is_long(unsafe { time.cast::<Timespec>().as_ref() });
    if is_shortened {
        time = (&raw const deadlock::POLL_MAX).cast();
    }
    let ready = next!(
        c"ppoll",
        fn(*mut c_void, core::ffi::c_ulong, *const c_void, *const c_void) -> c_int,
        fds,
        count,
        time,
        signals
    );
    if ready >= 0 && is_recording_loop {
        deadlock::polled(is_shortened && ready == 0);
    }
    if ready >= 0 && is_recording_loop && thread() == IOTHREAD {
        // SAFETY: the caller passes `count` entries, and the kernel has just written to them.
        super::input::polled(unsafe { core::slice::from_raw_parts_mut(fds.cast(), count as usize) });
    }
    // During the poll, the replay may have entered a log range that leads up to a shutdown event. If so,
    // sleep again, so that the main loop does not handle the shutdown too early.
    if HOLD_COUNT.load(Ordering::Relaxed) > 0 && thread() == IOTHREAD {
        hold(true);
    }
    ready
}

/// Replaces `poll`, in which the monitor thread sleeps.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn poll(fds: *mut c_void, count: core::ffi::c_ulong, time: c_int) -> c_int {
    if HOLD_COUNT.load(Ordering::Relaxed) > 0 && thread() == MONITOR {
        let at = AT.load(Ordering::Relaxed);
        // Sleep only if the log has advanced since the last poll. Otherwise a monitor command woke this
        // thread, and that command must not be delayed.
        if POLLED_AT.swap(at, Ordering::Relaxed) != at {
            // SAFETY: `usleep` takes no pointers.
            unsafe { usleep(MONITOR_NAP_MICROSECONDS) };
        }
    }
    // SAFETY: the caller passes `count` entries.
    unsafe { libc::poll(fds, count, time) }
}

/// Replaces `write`, to drop redundant wake-ups.
///
/// The vCPU thread signals the other threads three times per event by adding 1 to an eventfd. While the tap
/// keeps the main loop asleep, only the first signal is needed, because the eventfd stays readable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, from: *const c_void, bytes: usize) -> isize {
    if let Some(written) = super::semihosting::write(fd, from, bytes) {
        return written;
    }
    let may_be_signal = bytes == 8 && (0..64).contains(&fd) && !MAP.load(Ordering::Relaxed).is_null();
    // SAFETY: `from` holds eight bytes.
    let is_signal = may_be_signal && thread() == VCPU && unsafe { from.cast::<u64>().read_unaligned() } == 1;
    let is_held = is_signal && WAKE_AT.load(Ordering::SeqCst) != u64::MAX;
    if is_held && SIGNALLED.fetch_or(1 << fd, Ordering::SeqCst) & 1 << fd != 0 {
        return 8;
    }
    let written = next!(c"write", fn(c_int, *const c_void, usize) -> isize, fd, from, bytes);
    if is_signal && written == 8 {
        pause_if_spinning();
    }
    written
}

/// Gives the core to the main loop if the vCPU thread keeps signalling without reading the log.
///
/// QEMU's vCPU thread spins while the next event belongs to the main loop. If no other core is free, the main loop
/// would otherwise wait until the scheduler preempts that thread.
fn pause_if_spinning() {
    let at = AT.load(Ordering::Relaxed);
    let is_repeated = SIGNALLED_AT.swap(at, Ordering::Relaxed) == at;
    let repeats = if is_repeated { REPEATED_SIGNALS.load(Ordering::Relaxed) + 1 } else { 0 };
    REPEATED_SIGNALS.store(repeats, Ordering::Relaxed);
    if repeats.is_multiple_of(SIGNALS_PER_PAUSE) && (1..=PAUSES_MAX).contains(&(repeats / SIGNALS_PER_PAUSE))
    {
        // By default, Linux may extend each sleep by 50 microseconds.
        if !thread_state().is_timer_slack_set.replace(true) {
            // SAFETY: this `prctl` takes no pointers.
            unsafe { prctl(PR_SET_TIMERSLACK, 1 as c_long) };
        }
        // SAFETY: `usleep` takes no pointers.
        unsafe { usleep(PAUSE_MICROSECONDS) };
    }
}
