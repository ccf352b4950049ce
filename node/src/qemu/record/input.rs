//! Sends console input to a guest no faster than the guest reads it.
//!
//! QEMU accepts input whenever the UART has free space, but delivers it only at a later checkpoint. Several
//! bytes can then arrive together, and those that do not fit into the UART's FIFO are lost. The writer
//! therefore sends a few bytes at a time, and waits until they appear in the log and the guest has run.

use std::io::Write;
use std::process::ChildStdin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

/// The number of bytes sent at a time, which is half the FIFO of a 16550 UART.
const BATCH_BYTES: usize = 8;
/// The maximum wait for the guest to accept input before more is sent anyway.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(500);
const POLL: Duration = Duration::from_millis(2);

/// The guest's progress, according to the log.
#[derive(Clone, Default)]
pub(crate) struct InputProgress {
    /// The number of input bytes delivered to the guest's character devices.
    pub(crate) bytes: Arc<AtomicU64>,
    /// The guest's current icount.
    pub(crate) icount: Arc<AtomicU64>,
}

/// Forwards `input` to QEMU until the channel is closed or QEMU exits.
pub(crate) fn forward_input(input: &Receiver<Vec<u8>>, mut stdin: ChildStdin, progress: &InputProgress) {
    let mut written = 0;
    // The number of bytes that the guest had accepted when a wait last timed out. While that number is
    // unchanged, input is sent without waiting.
    let mut stalled_at = None;
    while let Ok(data) = input.recv() {
        for keys in data.chunks(BATCH_BYTES) {
            if stdin.write_all(keys).and_then(|()| stdin.flush()).is_err() {
                return;
            }
            written += keys.len() as u64;
            if stalled_at == Some(progress.bytes.load(Ordering::Relaxed)) {
                continue;
            }
            stalled_at = None;
            let start_time = Instant::now();
            wait(start_time, || progress.bytes.load(Ordering::Relaxed) >= written);
            let icount = progress.icount.load(Ordering::Relaxed);
            wait(start_time, || progress.icount.load(Ordering::Relaxed) != icount);
            if progress.bytes.load(Ordering::Relaxed) < written {
                stalled_at = Some(progress.bytes.load(Ordering::Relaxed));
            }
        }
    }
    // Keep the pipe open, because closing it would record an end-of-input event that the user did not send.
    std::mem::forget(stdin);
}

fn wait(start_time: Instant, is_done: impl Fn() -> bool) {
    while !is_done() && start_time.elapsed() < ACCEPT_TIMEOUT {
        std::thread::sleep(POLL);
    }
}
