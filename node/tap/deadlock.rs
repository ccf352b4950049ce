//! Ends the deadlock of a monitor command or a device that waits for a disk request while QEMU records.
//!
//! QEMU queues the completion of each request until the vCPU thread logs it. That thread needs the replay lock, which
//! the main thread holds for as long as it runs a monitor command. A command such as `drive-backup` therefore waits for
//! ever. So does a device that waits on the vCPU thread, unless the planner knows it and has left out its `blkreplay`
//! layer.
//!
//! When the tap finds this deadlock, it makes QEMU deliver asynchronous events at once, as it does without
//! record/replay, for the rest of the run. Logging the command's events would be useless, because a replay does not
//! make the command's requests, and so numbers the guest's later requests differently.
//!
//! Without the tap or QEMU's symbols, such a command hangs the monitor.

use super::exported::symbol_or_local;
use super::libc::{close, open64};
use super::runtime::{SetOnce, errno};
use super::{IOTHREAD, Timespec, VCPU, header, is_recording, syscall, thread};
use core::ffi::{CStr, c_char, c_int, c_long, c_uint, c_ulong, c_void};
use core::ptr::{null, null_mut};
use core::sync::atomic::{AtomicPtr, AtomicU32, Ordering};

unsafe extern "C" {
    fn opendir(path: *const c_char) -> *mut c_void;
    fn readdir64(directory: *mut c_void) -> *const c_char;
    fn closedir(directory: *mut c_void) -> c_int;
}

/// The longest poll of a watched thread. It exceeds the interval of the node's status queries, so that a main loop that
/// is not stuck rarely reaches it.
pub static POLL_MAX: Timespec = Timespec { seconds: 0, nanoseconds: 300_000_000 };
/// The number of times in a row that QEMU must look deadlocked. One look could miss a thread that wakes another.
const LOOKS: u32 = 2;
/// The offset of `d_name` in `struct dirent64`.
const NAME_OFFSET: usize = 19;
/// The offset of `ring_fd` in liburing's `struct io_uring`, in words of 32 bits.
const RING_FD: usize = 49;
const POLLIN: c_int = 1;
const EINTR: c_int = 4;
/// The system calls in which idle threads wait, as `/proc` shows them: `futex`, `poll`, `ppoll` and `restart_syscall`.
const IDLE_CALLS: &[&[u8]] = if cfg!(target_arch = "x86_64") {
    &[b"202 ", b"7 ", b"271 ", b"219 "]
} else {
    &[b"98 ", b"73 ", b"128 "]
};

struct Qemu {
    has_replay_lock: extern "C" fn() -> bool,
    has_events: extern "C" fn() -> bool,
    stop_queueing_events: extern "C" fn(),
    main_context: extern "C" fn() -> *mut c_void,
    schedule: extern "C" fn(*mut c_void, extern "C" fn(*mut c_void), *mut c_void, *const c_char),
}

static QEMU: SetOnce<Option<Qemu>> = SetOnce::new();
static LOOKED: AtomicU32 = AtomicU32::new(0);

/// Returns whether the calling thread can run into the deadlock.
pub fn is_watched() -> bool {
    is_recording() && matches!(thread(), IOTHREAD | VCPU)
}

/// Returns whether a poll of such a thread with this timeout must be shortened to [`POLL_MAX`].
pub fn is_long(timeout: Option<&Timespec>) -> bool {
    timeout.is_none_or(|timeout| timeout.seconds > 0 || timeout.nanoseconds > POLL_MAX.nanoseconds)
}

/// Handles the end of a poll of such a thread. `has_expired` is true if nothing happened for [`POLL_MAX`].
pub fn polled(has_expired: bool) {
    let looked = LOOKED.swap(0, Ordering::Relaxed);
    // The main loop releases the replay lock before it polls, but a wait inside a command does not.
    let is_waiting = |qemu: &&Qemu| (qemu.has_replay_lock)() && (qemu.has_events)();
    let Some(qemu) = has_expired.then(qemu).flatten().filter(is_waiting) else { return };
    if looked == LOOKS {
        // QEMU's polling code is not reentrant, so the events must run after it has returned.
        (qemu.schedule)((qemu.main_context)(), release, null_mut(), c"heddle-deadlock".as_ptr());
    } else if are_other_threads_idle() {
        LOOKED.store(looked + 1, Ordering::Relaxed);
    }
}

/// Replaces the function in which QEMU 11 waits inside a command, if the host allows io_uring.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn io_uring_submit_and_wait(ring: *mut c_int, count: c_uint) -> c_int {
    let submit = |count| next!(c"io_uring_submit_and_wait", fn(*mut c_int, c_uint) -> c_int, ring, count);
    if count == 0 || !is_watched() {
        return submit(count);
    }
    let submitted = submit(0);
    if submitted < 0 {
        return submitted;
    }
    // SAFETY: the caller passes a `struct io_uring`. The two words form a `struct pollfd`.
    let mut entry = [unsafe { *ring.add(RING_FD) }, POLLIN];
    loop {
        let ready = next!(
            c"ppoll",
            fn(*mut c_int, c_ulong, *const Timespec, *const c_void) -> c_int,
            entry.as_mut_ptr(),
            1,
            &raw const POLL_MAX,
            null()
        );
        let is_interrupted = ready < 0 && errno() == EINTR;
        polled(ready == 0);
        if ready != 0 && !is_interrupted {
            let more = submit(count);
            return if more < 0 { more } else { submitted + more };
        }
    }
}

/// Returns whether QEMU has queued events that the vCPU thread has not delivered yet, or `None` if this QEMU lacks
/// the symbols.
pub fn has_queued_events() -> Option<bool> {
    qemu().map(|qemu| (qemu.has_events)())
}

extern "C" fn release(_: *mut c_void) {
    if let (Some(qemu), Some(header)) = (qemu(), header()) {
        header.has_unlogged_events.store(1, Ordering::Release);
        (qemu.stop_queueing_events)();
    }
}

/// Looks up QEMU's functions on the first call, because searching its symbol table is slow.
fn qemu() -> Option<&'static Qemu> {
    // SAFETY: these are the types that QEMU declares.
    let find = || unsafe {
        Some(Qemu {
            has_replay_lock: symbol_or_local(c"replay_mutex_locked")?,
            has_events: symbol_or_local(c"replay_has_events")?,
            stop_queueing_events: symbol_or_local(c"replay_finish_events")?,
            main_context: symbol_or_local(c"qemu_get_aio_context")?,
            schedule: symbol_or_local(c"aio_bh_schedule_oneshot_full")?,
        })
    };
    if QEMU.get().is_none() {
        QEMU.set(find());
    }
    QEMU.get()?.as_ref()
}

/// Returns whether no other thread can end the caller's wait. A thread that waits for a core or for the host's disk is
/// not idle, so an overloaded host does not look like a deadlock.
fn are_other_threads_idle() -> bool {
    // SAFETY: the path and each entry's name are NUL-terminated, and an entry is not used after the next call.
    unsafe {
        let directory = opendir(c"/proc/self/task".as_ptr());
        if directory.is_null() {
            return false;
        }
        let entries = core::iter::from_fn(|| Some(readdir64(directory)).filter(|entry| !entry.is_null()));
        let names = entries.map(|entry| CStr::from_ptr(entry.add(NAME_OFFSET)).to_bytes());
        let busy = names.filter(|name| !name.starts_with(b".") && !is_idle(name)).count();
        closedir(directory);
        // The caller is the one busy thread, because it is reading its own file.
        busy == 1
    }
}

/// Returns whether the thread with this decimal id is waiting for work.
fn is_idle(id: &[u8]) -> bool {
    const SYS_READ: c_long = if cfg!(target_arch = "x86_64") { 0 } else { 63 };
    let mut path = [0u8; 64];
    let mut call = [0u8; 8];
    let parts = b"/proc/self/task/".iter().chain(id).chain(b"/syscall");
    path.iter_mut().take(63).zip(parts).for_each(|(to, from)| *to = *from);
    // SAFETY: `path` is NUL-terminated, and `read` writes at most `call.len()` bytes.
    unsafe {
        let fd = open64(path.as_ptr().cast(), 0, 0);
        syscall(SYS_READ, c_long::from(fd), call.as_mut_ptr(), call.len());
        close(fd);
    }
    IDLE_CALLS.iter().any(|idle| call.starts_with(idle))
}
