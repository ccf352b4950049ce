//! Waits for file descriptors in such a way that the end of the recording interrupts the wait.

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io::{ErrorKind, PipeReader, PipeWriter, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The signal that QEMU has exited.
pub(super) struct Ending {
    /// A pipe that reports a hang-up after the end.
    reader: PipeReader,
    writer: Mutex<Option<PipeWriter>>,
    has_ended: AtomicBool,
}

impl Ending {
    pub(super) fn new() -> std::io::Result<Ending> {
        let (reader, writer) = std::io::pipe()?;
        Ok(Ending { reader, writer: Mutex::new(Some(writer)), has_ended: AtomicBool::new(false) })
    }

    /// Interrupts all current and later waits.
    pub(super) fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
        self.writer.lock().take();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// Waits until one of `files` is ready for `flags`, the timeout has passed, or the recording has ended.
    pub(super) fn wait<'a>(
        &'a self,
        files: impl IntoIterator<Item = BorrowedFd<'a>>,
        flags: PollFlags,
        timeout: Option<Duration>,
    ) {
        let mut polled: Vec<_> =
            files.into_iter().map(|file| PollFd::from_borrowed_fd(file, flags)).collect();
        polled.push(PollFd::new(&self.reader, PollFlags::IN));
        // Every caller checks its condition again, so an interrupted wait does no harm.
        let _ = poll(&mut polled, timeout.and_then(|timeout| Timespec::try_from(timeout).ok()).as_ref());
    }

    /// Writes input to a non-blocking pipe of QEMU. Gives up when the recording ends.
    pub(super) fn write(&self, pipe: &File, bytes: &[u8]) {
        write_waiting(pipe, bytes, || {
            self.wait([pipe.as_fd()], PollFlags::OUT, None);
            !self.has_ended()
        });
    }
}

/// Writes `bytes` to a non-blocking file, unless its reader has hung up. Calls `wait` whenever the file is full. If that returns
/// false, returns the bytes that are left.
pub(super) fn write_waiting<'a>(
    mut file: &File,
    mut bytes: &'a [u8],
    mut wait: impl FnMut() -> bool,
) -> &'a [u8] {
    while !bytes.is_empty() && !poll_output(file, Duration::ZERO).contains(PollFlags::HUP) {
        match file.write(bytes) {
            Ok(written @ 1..) => bytes = &bytes[written..],
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                if !wait() {
                    return bytes;
                }
            }
            _ => break,
        }
    }
    &[]
}

/// Waits up to `timeout` until a file has room for output, and returns its state.
pub(super) fn poll_output(file: &File, timeout: Duration) -> PollFlags {
    let mut polled = [PollFd::new(file, PollFlags::OUT)];
    let _ = poll(&mut polled, Timespec::try_from(timeout).ok().as_ref());
    polled[0].revents()
}
