//! Holds the number of the CPU whose turn it is.

use core::sync::atomic::{AtomicU8, Ordering};

static RUNNING: AtomicU8 = AtomicU8::new(0);

#[inline(always)]
pub fn running() -> u8 {
    RUNNING.load(Ordering::Relaxed)
}

pub fn set_running(number: u8) {
    RUNNING.store(number, Ordering::Relaxed);
}
