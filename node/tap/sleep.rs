//! The sleep of QEMU's main loop in a replay.
//!
//! It is kept in its poll, where it holds no lock, while the log has work for the vCPU thread
//! alone: QEMU's two threads would otherwise take turns at every event. The ranges of the log
//! where that is so come from the node, as pairs of offsets in the file that HEDDLE_TAP_HOLDS
//! names. Elsewhere its poll is cut to naps: the time that passed need not pass again.

use super::{
    AT, IOTHREAD, MAP, MAP_BYTES, MAP_SHARED, MONITOR, PROT_READ, Timespec, VCPU, close, getenv, lseek64,
    mmap64, open64, syscall, thread, usleep,
};
use core::ffi::{c_int, c_long, c_void};
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI64, AtomicPtr, AtomicU32, AtomicU64, Ordering};

#[cfg(target_arch = "x86_64")]
const SYS_FUTEX: c_long = 202;
#[cfg(not(target_arch = "x86_64"))]
const SYS_FUTEX: c_long = 98;
const FUTEX_WAIT_PRIVATE: c_int = 128;
const FUTEX_WAKE_PRIVATE: c_int = 129;
/// A range in which nothing moves for so long is left: somebody may want to ask something.
static HOLD: Timespec = Timespec { seconds: 0, nanoseconds: 20_000_000 };
/// The same where a shutdown comes, on which a main loop that is awake would act too soon.
static STRICT_HOLD: Timespec = Timespec { seconds: 2, nanoseconds: 0 };
/// The mark of such a range, in its end.
const STRICT: u64 = 1 << 63;

/// How long a replay's main loop may sleep before it looks at the log again: the first,
/// if the log has moved since the last time, and twice as long every time it has not.
const NAP_MIN_NANOSECONDS: c_long = 50_000;
const NAP_MAX_NANOSECONDS: c_long = 4_000_000;

/// How often the monitor's thread looks for a question in a replay: QEMU wakes it at
/// every event, for nothing.
const MONITOR_NAP_MICROSECONDS: u32 = 2000;

/// Ranges of the log that are the vCPU thread's alone, and the first not yet passed.
static HOLDS: AtomicPtr<u64> = AtomicPtr::new(null_mut());
static HOLD_COUNT: AtomicU64 = AtomicU64::new(0);
static HOLD_NEXT: AtomicU64 = AtomicU64::new(0);
/// The offset at which the sleeping main loop is woken; the futex it sleeps on.
static WAKE_AT: AtomicU64 = AtomicU64::new(u64::MAX);
static SLEEPER: AtomicU32 = AtomicU32::new(0);
/// The descriptors, a bit for each, by which the vCPU thread has called others during this sleep.
static CALLED: AtomicU64 = AtomicU64::new(0);
/// Where the log stood when a hold ended in vain: the guest computes, or is stopped and
/// somebody asks something.
static STILL_AT: AtomicU64 = AtomicU64::new(u64::MAX);
/// Where it stood when the monitor's thread polled last.
static POLLED_AT: AtomicU64 = AtomicU64::new(u64::MAX);
/// The main loop's last nap, and where the log stood then.
static NAP: AtomicI64 = AtomicI64::new(0);
static NAPPED_AT: AtomicU64 = AtomicU64::new(0);

/// The log is read up to `at`: wakes the main loop, if it sleeps until there.
pub fn moved(at: u64) {
    if at > WAKE_AT.load(Ordering::SeqCst) {
        WAKE_AT.store(u64::MAX, Ordering::SeqCst);
        SLEEPER.store(0, Ordering::SeqCst);
        // SAFETY: the futex word lives as long as the process.
        unsafe { syscall(SYS_FUTEX, SLEEPER.as_ptr(), FUTEX_WAKE_PRIVATE, 1) };
    }
}

/// Maps the ranges that are the vCPU thread's alone, if the node has any.
pub fn map_holds() {
    // SAFETY: names are terminated; the mapping is checked before it is used.
    unsafe {
        let path = getenv(c"HEDDLE_TAP_HOLDS".as_ptr());
        if path.is_null() {
            return;
        }
        let fd = open64(path, 0);
        let bytes = lseek64(fd, 0, 2);
        let map = mmap64(null_mut(), bytes.max(1) as usize, PROT_READ, MAP_SHARED, fd, 0);
        close(fd);
        if map as isize != -1 {
            HOLDS.store(map.cast(), Ordering::Relaxed);
            HOLD_COUNT.store(bytes.max(0) as u64 / 16, Ordering::Release);
        }
    }
}

/// Sleeps while the log's place is in a range that is the vCPU thread's alone; with
/// `is_strict`, only where a shutdown comes.
fn hold(is_strict: bool) {
    let count = HOLD_COUNT.load(Ordering::Acquire);
    let mut next = HOLD_NEXT.load(Ordering::Relaxed);
    loop {
        let at = AT.load(Ordering::SeqCst);
        if at >= MAP_BYTES.load(Ordering::Relaxed) || at == STILL_AT.load(Ordering::Relaxed) {
            return;
        }
        // SAFETY: `next` is below the number of mapped pairs.
        let range = |next: u64| unsafe {
            let pair = HOLDS.load(Ordering::Relaxed).add(next as usize * 2);
            (*pair, *pair.add(1) & !STRICT, *pair.add(1) & STRICT != 0)
        };
        while next < count && range(next).1 < at {
            next += 1;
        }
        HOLD_NEXT.store(next, Ordering::Relaxed);
        if next >= count || at <= range(next).0 || (is_strict && !range(next).2) {
            return;
        }
        CALLED.store(0, Ordering::SeqCst);
        SLEEPER.store(1, Ordering::SeqCst);
        WAKE_AT.store(range(next).1, Ordering::SeqCst);
        if AT.load(Ordering::SeqCst) <= range(next).1 {
            let time = if range(next).2 { &raw const STRICT_HOLD } else { &raw const HOLD };
            // SAFETY: the futex word and the time live as long as the call.
            unsafe { syscall(SYS_FUTEX, SLEEPER.as_ptr(), FUTEX_WAIT_PRIVATE, 1, time) };
        }
        WAKE_AT.store(u64::MAX, Ordering::SeqCst);
        if AT.load(Ordering::SeqCst) == at {
            STILL_AT.store(at, Ordering::Relaxed);
            return;
        }
    }
}

/// The main loop's next nap.
fn next_nap() -> Timespec {
    let at = AT.load(Ordering::Relaxed);
    let has_moved = NAPPED_AT.swap(at, Ordering::Relaxed) != at;
    let last = NAP.load(Ordering::Relaxed);
    let nap = if has_moved { NAP_MIN_NANOSECONDS } else { (last * 2).min(NAP_MAX_NANOSECONDS) };
    NAP.store(nap, Ordering::Relaxed);
    Timespec { seconds: 0, nanoseconds: nap }
}

/// The main loop's poll. It holds no lock here, but where it waits inside of something
/// else: then a hold ends with its time. A replay need not wait out the time that
/// passed while it was recorded: all clocks are read from the log, so the main loop only
/// looks again soon.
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
        nap = next_nap();
        // SAFETY: the caller's time is null or a whole one.
        let wanted = unsafe { time.cast::<Timespec>().as_ref() };
        if wanted.is_none_or(|wanted| wanted.seconds > 0 || wanted.nanoseconds > nap.nanoseconds) {
            time = (&raw const nap).cast();
        }
    }
    let ready = next!(
        c"ppoll",
        fn(*mut c_void, core::ffi::c_ulong, *const c_void, *const c_void) -> c_int,
        fds,
        count,
        time,
        signals
    );
    // The log went on while it polled.
    if HOLD_COUNT.load(Ordering::Relaxed) > 0 && thread() == IOTHREAD {
        hold(true);
    }
    ready
}

/// The monitor's thread polls by this.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn poll(fds: *mut c_void, count: core::ffi::c_ulong, time: c_int) -> c_int {
    if HOLD_COUNT.load(Ordering::Relaxed) > 0 && thread() == MONITOR {
        let at = AT.load(Ordering::Relaxed);
        // Where the log stands still, what wakes it is a question.
        if POLLED_AT.swap(at, Ordering::Relaxed) != at {
            // SAFETY: no memory is involved.
            unsafe { usleep(MONITOR_NAP_MICROSECONDS) };
        }
    }
    next!(c"poll", fn(*mut c_void, core::ffi::c_ulong, c_int) -> c_int, fds, count, time)
}

/// The vCPU thread calls the other threads three times for each event, by adding 1 to an eventfd. While the main loop
/// sleeps, the first call is enough: the descriptor stays readable.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn write(fd: c_int, from: *const c_void, bytes: usize) -> isize {
    let may_be_call = bytes == 8 && (0..64).contains(&fd) && WAKE_AT.load(Ordering::SeqCst) != u64::MAX;
    // SAFETY: the caller has eight bytes there.
    let is_call = may_be_call && thread() == VCPU && unsafe { from.cast::<u64>().read_unaligned() } == 1;
    if is_call && CALLED.fetch_or(1 << fd, Ordering::SeqCst) & 1 << fd != 0 {
        return 8;
    }
    next!(c"write", fn(c_int, *const c_void, usize) -> isize, fd, from, bytes)
}
