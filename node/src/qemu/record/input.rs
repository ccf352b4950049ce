//! Sends console input to a guest no faster than the guest reads it.
//!
//! QEMU reads input whenever the UART has free space, but while recording it delivers the input only at a later
//! checkpoint. It therefore reads more bytes than fit, and the UART drops them; a polled UART holds a single byte. The
//! writer avoids this by sending one byte at a time, and waiting until that byte appears in the log. The tap
//! (`node/tap/input.rs`) then makes QEMU check the UART's free space again.

use std::io::Write;
use std::process::ChildStdin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::time::Duration;

/// The interval between checks while the guest keeps up with its input.
const FAST_POLL: Duration = Duration::from_micros(100);
/// The interval between checks after [`FAST_POLLS`] checks, when the guest is evidently busy with something else.
const SLOW_POLL: Duration = Duration::from_millis(5);
const FAST_POLLS: u32 = 100;
/// The interval between checks whether QEMU has exited, after the last input.
const END_POLL: Duration = Duration::from_millis(200);
/// The number of checks after which a byte that QEMU has read is assumed to bypass the log, as the input of a monitor
/// does. This takes at least ten seconds.
const UNLOGGED_POLLS: u32 = 2000;

/// The state that the writer shares with the reader of QEMU's log.
#[derive(Clone, Default)]
pub(crate) struct InputProgress {
    /// The number of input bytes delivered to the guest's character devices.
    pub(crate) bytes: Arc<AtomicU64>,
    /// Set when QEMU has exited.
    pub(crate) has_ended: Arc<AtomicBool>,
    is_typing: Arc<AtomicBool>,
}

impl InputProgress {
    /// Returns whether the writer expects a byte to appear in the log at any moment.
    pub(crate) fn is_typing(&self) -> bool {
        self.is_typing.load(Ordering::Relaxed)
    }
}

/// Forwards `input` to QEMU until QEMU exits.
pub(crate) fn forward_input(input: &Receiver<Vec<u8>>, mut stdin: ChildStdin, progress: &InputProgress) {
    // The number of logged bytes when a byte last bypassed the log. Waiting is useless while that number stays.
    let mut bypassed_at = None;
    for byte in input.iter().flatten() {
        let delivered = progress.bytes.load(Ordering::Relaxed);
        if stdin.write_all(&[byte]).is_err() {
            return;
        }
        if bypassed_at != Some(delivered) && !wait_until_logged(&stdin, progress, delivered) {
            bypassed_at = Some(delivered);
        }
    }
    // Keep the pipe open, because closing it would record an end-of-input event that the user did not send.
    while !progress.has_ended.load(Ordering::Relaxed) {
        std::thread::sleep(END_POLL);
    }
}

/// Waits until more than `delivered` bytes are in the log. Returns false if QEMU has exited or does not log the input.
fn wait_until_logged(stdin: &ChildStdin, progress: &InputProgress, delivered: u64) -> bool {
    let (mut polls, mut polls_since_read) = (0u32, 0);
    while progress.bytes.load(Ordering::Relaxed) == delivered && polls_since_read < UNLOGGED_POLLS {
        if progress.has_ended.load(Ordering::Relaxed) {
            break;
        }
        // The byte stays in the pipe for as long as the UART is full.
        polls_since_read += u32::from(rustix::io::ioctl_fionread(stdin).is_ok_and(|unread| unread == 0));
        polls = polls.saturating_add(1);
        progress.is_typing.store(polls < FAST_POLLS, Ordering::Relaxed);
        std::thread::sleep(if polls < FAST_POLLS { FAST_POLL } else { SLOW_POLL });
    }
    progress.is_typing.store(false, Ordering::Relaxed);
    progress.bytes.load(Ordering::Relaxed) != delivered
}
