//! Lets a semihosting guest read the standard input that it shares with a serial port or a monitor.
//!
//! QEMU makes such an input non-blocking, and a guest takes an empty read for the end of the file. With plain QEMU, piped
//! input is there from the start. The node passes it on later, and one byte at a time because it expects the serial port
//! to read it. The tap therefore tells the node when the guest first reads, and waits for the input to arrive.

use super::STDIN;
use crate::libc::poll;
use crate::runtime::unread;
use crate::{header, usleep};
use core::ffi::c_int;
use core::sync::atomic::{AtomicU32, Ordering};

unsafe extern "C" {
    fn fcntl(fd: c_int, command: c_int, ...) -> c_int;
}

const F_GETFL: c_int = 3;
const O_NONBLOCK: c_int = 0o4000;
/// The time after which an open input counts as empty. Later reads do not wait, because the guest may be polling.
const WAIT_MAX_MS: u32 = 5000;
/// The time for which the first read waits for more input after one byte has arrived.
const SINGLE_BYTE_WAIT_MS: u32 = 500;

/// The length of the latest wait, in milliseconds.
static WAITED: AtomicU32 = AtomicU32::new(0);

/// Waits until a read of standard input would return data or the end of the file. Returns whether it saw data
/// in a shared input. Call this only while recording.
pub fn wait() -> bool {
    // SAFETY: `F_GETFL` takes no argument.
    let is_shared = unsafe { fcntl(STDIN, F_GETFL) } & O_NONBLOCK != 0;
    let Some(header) = header().filter(|_| is_shared) else { return false };
    // A single byte may be the one that the node had sent for the serial port, ahead of the rest.
    let mut single_byte_wait_ms =
        if header.has_read_stdin.swap(1, Ordering::AcqRel) == 0 { SINGLE_BYTE_WAIT_MS } else { 0 };
    loop {
        let available = unread(STDIN);
        if available > 1 || (available == 1 && single_byte_wait_ms == 0) || has_ended() {
            WAITED.store(0, Ordering::Relaxed);
            return available > 0;
        }
        if available == 1 {
            single_byte_wait_ms -= 1;
        } else if WAITED.load(Ordering::Relaxed) < WAIT_MAX_MS {
            WAITED.fetch_add(1, Ordering::Relaxed);
        } else {
            return false;
        }
        // SAFETY: `usleep` takes no pointers.
        unsafe { usleep(1000) };
    }
}

/// Returns whether the node has closed its end of standard input.
fn has_ended() -> bool {
    // A `struct pollfd` that asks for no events, and so reports only a hang-up or an error.
    let mut polled: [c_int; 2] = [STDIN, 0];
    // SAFETY: `polled` is one entry.
    unsafe { poll(polled.as_mut_ptr().cast(), 1, 0) > 0 }
}
