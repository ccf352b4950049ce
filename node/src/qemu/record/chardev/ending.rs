//! Waits for file descriptors in such a way that the end of the recording interrupts the wait.

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io::{ErrorKind, PipeReader, PipeWriter, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

/// The time that clients get to read the remaining output after QEMU has exited.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The signal that QEMU has exited.
pub(super) struct Ending {
    /// A pipe that reports a hang-up after the end.
    reader: PipeReader,
    writer: Mutex<Option<PipeWriter>>,
    ended_at: OnceLock<Instant>,
}

impl Ending {
    pub(super) fn new() -> std::io::Result<Ending> {
        let (reader, writer) = std::io::pipe()?;
        Ok(Ending { reader, writer: Mutex::new(Some(writer)), ended_at: OnceLock::new() })
    }

    /// Interrupts all current and later waits.
    pub(super) fn end(&self) {
        self.ended_at.get_or_init(Instant::now);
        self.writer.lock().take();
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended_at.get().is_some()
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

    /// Writes `bytes` to a non-blocking file. Gives up if the reader has hung up, or is still not reading
    /// [`FLUSH_TIMEOUT`] after the end.
    pub(super) fn write(&self, mut file: &File, mut bytes: &[u8]) {
        while !bytes.is_empty() && !poll_output(file, Duration::ZERO).contains(PollFlags::HUP) {
            match file.write(bytes) {
                Ok(written @ 1..) => bytes = &bytes[written..],
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    match self.ended_at.get().map(|at| FLUSH_TIMEOUT.checked_sub(at.elapsed())) {
                        None => self.wait([file.as_fd()], PollFlags::OUT, None),
                        Some(Some(left)) => _ = poll_output(file, left),
                        Some(None) => return,
                    }
                }
                _ => return,
            }
        }
    }
}

fn poll_output(file: &File, timeout: Duration) -> PollFlags {
    let mut polled = [PollFd::new(file, PollFlags::OUT)];
    let _ = poll(&mut polled, Timespec::try_from(timeout).ok().as_ref());
    polled[0].revents()
}
