//! Replacements for the few parts of the standard library that the tap needs.

use super::syscall;
use core::cell::{Cell, UnsafeCell};
use core::ffi::{c_int, c_long};
use core::sync::atomic::{AtomicBool, Ordering};

#[cfg(target_arch = "x86_64")]
const SYS_IOCTL: c_long = 16;
#[cfg(not(target_arch = "x86_64"))]
const SYS_IOCTL: c_long = 29;
const FIONREAD: c_long = 0x541b;

unsafe extern "C" {
    fn abort() -> !;
    fn dprintf(fd: c_int, format: *const core::ffi::c_char, ...) -> c_int;
    fn __errno_location() -> *mut c_int;
    fn heddle_thread_state() -> *const ThreadState;
}

/// The variables of one thread. `thread_state.c` defines their storage.
#[repr(C)]
pub struct ThreadState {
    /// The cached result of [`crate::thread`], or `u8::MAX` before the first call.
    pub kind: Cell<u8>,
    /// Whether this is QEMU's main thread, whose reads of the tick counter are trapped. `kind` cannot answer
    /// this: it depends on the thread's name, and the other threads read a clock before QEMU has named them.
    pub is_main: Cell<bool>,
    /// Whether the tap has reduced the timer slack, which Linux keeps for each thread.
    pub is_timer_slack_set: Cell<bool>,
}

/// Returns the calling thread's variables.
pub fn thread_state() -> &'static ThreadState {
    // SAFETY: the storage lives as long as the thread, and `Cell` keeps the reference from leaving the thread.
    unsafe { &*heddle_thread_state() }
}

/// Returns the calling thread's `errno`.
pub fn errno() -> c_int {
    // SAFETY: the C library returns a valid pointer for every thread.
    unsafe { *__errno_location() }
}

/// Sets the calling thread's `errno`.
pub fn set_errno(error: c_int) {
    // SAFETY: the C library returns a valid pointer for every thread.
    unsafe { *__errno_location() = error };
}

/// Prints `message` to standard error and ends QEMU, as QEMU does when its log lacks an event.
pub fn fail(message: &str) -> ! {
    // SAFETY: the format limits the text to its length.
    unsafe {
        dprintf(2, c"%.*s\n".as_ptr(), message.len() as c_int, message.as_ptr());
        crate::_exit(1)
    }
}

/// A value that is set once and then read by any thread.
pub struct SetOnce<T> {
    is_claimed: AtomicBool,
    is_set: AtomicBool,
    value: UnsafeCell<Option<T>>,
}

// SAFETY: only the thread that wins `is_claimed` writes the value, and readers wait for `is_set`.
unsafe impl<T: Send + Sync> Sync for SetOnce<T> {}

impl<T> SetOnce<T> {
    pub const fn new() -> Self {
        SetOnce {
            is_claimed: AtomicBool::new(false),
            is_set: AtomicBool::new(false),
            value: UnsafeCell::new(None),
        }
    }

    /// Stores the value. Returns `None` if an earlier call has stored one.
    pub fn set(&self, value: T) -> Option<()> {
        if self.is_claimed.swap(true, Ordering::Relaxed) {
            return None;
        }
        // SAFETY: this is the only writer, and there is no reader until `is_set` is true.
        unsafe { *self.value.get() = Some(value) };
        self.is_set.store(true, Ordering::Release);
        Some(())
    }

    pub fn get(&self) -> Option<&T> {
        // SAFETY: the value never changes after `is_set` is true.
        self.is_set.load(Ordering::Acquire).then(|| unsafe { &*self.value.get() })?.as_ref()
    }
}

/// A value that QEMU's replay lock guards.
pub struct ReplayLocked<T>(UnsafeCell<T>);

// SAFETY: only the thread that holds the lock accesses the value.
unsafe impl<T> Sync for ReplayLocked<T> {}

impl<T> ReplayLocked<T> {
    pub const fn new(value: T) -> Self {
        ReplayLocked(UnsafeCell::new(value))
    }

    /// Returns a pointer that the caller may use while it holds the lock.
    pub fn get(&self) -> *mut T {
        self.0.get()
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    // SAFETY: `abort` has no preconditions.
    unsafe { abort() }
}

/// Returns whether `at` is aligned, and the process may read a `T` there. `T` must be no larger than a page.
pub fn is_readable<T>(at: *const T) -> bool {
    const SYS_SIGPROCMASK: c_long = if cfg!(target_arch = "x86_64") { 14 } else { 135 };
    const EINVAL: c_int = 22;
    // The kernel reads the eight bytes of the mask before it rejects the invalid operation.
    // SAFETY: the call fails either way, and changes nothing.
    let can_read = |address: usize| unsafe {
        syscall(SYS_SIGPROCMASK, -1 as c_long, address & !7, 0usize, 8usize) < 0 && errno() == EINVAL
    };
    at.addr() >= 4096 && at.is_aligned() && can_read(at.addr()) && can_read(at.addr() + size_of::<T>() - 1)
}

/// Returns the number of bytes that are waiting in the pipe `fd`.
pub fn unread(fd: c_int) -> c_int {
    let mut unread: c_int = 0;
    // SAFETY: `FIONREAD` writes one `int`.
    unsafe { syscall(SYS_IOCTL, c_long::from(fd), FIONREAD, &raw mut unread) };
    unread
}
