//! Wakes the main loop that `sleep.rs` keeps asleep, once a replay has read far enough.

use super::syscall;
use core::ffi::{c_int, c_long};
use core::sync::atomic::{AtomicU32, AtomicU64, Ordering};

#[cfg(target_arch = "x86_64")]
pub const SYS_FUTEX: c_long = 202;
#[cfg(not(target_arch = "x86_64"))]
pub const SYS_FUTEX: c_long = 98;
pub const FUTEX_WAIT_PRIVATE: c_int = 128;
const FUTEX_WAKE_PRIVATE: c_int = 129;

/// The log offset at which to wake the main loop.
pub static WAKE_AT: AtomicU64 = AtomicU64::new(u64::MAX);
/// The futex on which the main loop sleeps.
pub static SLEEPER: AtomicU32 = AtomicU32::new(0);

/// Wakes the main loop if it is waiting for the log to pass offset `at`.
pub fn log_advanced(at: u64) {
    if at > WAKE_AT.load(Ordering::SeqCst) {
        WAKE_AT.store(u64::MAX, Ordering::SeqCst);
        SLEEPER.store(0, Ordering::SeqCst);
        // SAFETY: the futex word lives as long as the process.
        unsafe { syscall(SYS_FUTEX, SLEEPER.as_ptr(), FUTEX_WAKE_PRIVATE, 1) };
    }
}
