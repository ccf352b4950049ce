//! Helps the main loop read console input promptly and without loss during a recording.
//!
//! The main loop asks the UART for its free space before it polls, but the vCPU thread delivers the previous byte
//! during that poll. The answer is then out of date, and the next byte would overwrite an unread one. The tap
//! therefore hides each byte from the main loop once, which makes it ask again.
//!
//! The main loop also needs the replay lock to read a byte, and a busy guest without timers holds that lock for
//! seconds. The tap therefore kicks the vCPU whenever the main loop wakes up while input is flowing.

use super::{budget, syscall};
use core::ffi::{c_int, c_long, c_short};
use core::sync::atomic::{AtomicBool, AtomicU32, Ordering};

#[cfg(target_arch = "x86_64")]
const SYS_IOCTL: c_long = 16;
#[cfg(not(target_arch = "x86_64"))]
const SYS_IOCTL: c_long = 29;
const FIONREAD: c_long = 0x541b;
const STDIN: c_int = 0;
/// The number of wake-ups after the last byte that still kick the vCPU, because the next byte may be about to arrive.
const KICKS_AFTER_INPUT: u32 = 16;

/// `struct pollfd`.
#[repr(C)]
pub struct PollFd {
    fd: c_int,
    events: c_short,
    revents: c_short,
}

/// Whether the main loop has ever polled its standard input.
static READS_INPUT: AtomicBool = AtomicBool::new(false);
/// Whether the waiting byte has been hidden already.
static WAS_HIDDEN: AtomicBool = AtomicBool::new(false);
static KICKS_LEFT: AtomicU32 = AtomicU32::new(0);

/// Adjusts the result of one of the main loop's polls.
pub fn polled(fds: &mut [PollFd]) {
    let input = fds.iter_mut().find(|polled| polled.fd == STDIN);
    if !READS_INPUT.fetch_or(input.is_some(), Ordering::Relaxed) && input.is_none() {
        return;
    }
    let mut unread: c_int = 0;
    // SAFETY: `FIONREAD` writes one `int`.
    unsafe { syscall(SYS_IOCTL, c_long::from(STDIN), FIONREAD, &raw mut unread) };
    if unread > 0 {
        KICKS_LEFT.store(KICKS_AFTER_INPUT, Ordering::Relaxed);
        if let Some(input) = input.filter(|input| input.revents != 0)
            && !WAS_HIDDEN.fetch_not(Ordering::Relaxed)
        {
            input.revents = 0;
        }
    }
    if let Some(left) = KICKS_LEFT.load(Ordering::Relaxed).checked_sub(1) {
        KICKS_LEFT.store(left, Ordering::Relaxed);
        budget::kick();
    }
}
