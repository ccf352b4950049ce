//! Reads standard input for `heddle run`, one line at a time and only on request.
//!
//! Standard input often belongs to the calling script, so this module never reads ahead, limits its waits, and does
//! not read from a terminal while the process is in the background.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use std::io::IsTerminal;
use std::time::Duration;

/// The maximum number of bytes that the guest receives at once. Longer lines are split.
const LINE_BYTES_MAX: usize = 256;
/// How long the guest is paused for input that has not arrived yet. The pause makes the run independent of the
/// timing of the program that writes to the pipe.
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// How long a guest that only input can wake waits for the first input, unless `--console` is given.
const FIRST_INPUT_TIMEOUT: Duration = Duration::from_secs(4);
/// The interval at which a waiting process checks whether it is in the foreground.
const FOREGROUND_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The standard input of this process.
pub struct Input {
    /// The timeout of each read. It is zero for a terminal, and after a read has timed out.
    pause: Duration,
    /// Whether the user evidently wants to send input: `--console` was given, or some input has arrived.
    is_expected: bool,
    has_ended: bool,
}

impl Input {
    /// Creates the reader without reading anything.
    pub fn new(is_expected: bool) -> Input {
        let pause = if std::io::stdin().is_terminal() { Duration::ZERO } else { PAUSE_MAX };
        Input { pause, is_expected, has_ended: false }
    }

    /// Returns whether the end of the input has been read.
    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// Returns the next line, or as much of it as is available.
    pub fn read_line(&mut self) -> Option<Vec<u8>> {
        let mut line = vec![];
        while !self.has_ended && line.len() < LINE_BYTES_MAX && line.last() != Some(&b'\n') {
            if is_in_background() || !is_readable_within(self.pause) {
                self.pause = Duration::ZERO;
                break;
            }
            // Read single bytes, as a shell does, so that the following lines remain for the next reader.
            let mut byte = [0];
            match rustix::io::read(std::io::stdin(), &mut byte) {
                Ok(1) => line.push(byte[0]),
                Err(Errno::INTR | Errno::AGAIN) => {}
                _ => self.has_ended = true,
            }
        }
        self.is_expected |= !line.is_empty();
        Some(line).filter(|line| !line.is_empty())
    }

    /// Waits for a line on behalf of a guest that nothing else can wake. Returns `None` at the end of the input, or
    /// if the input stays silent and nothing suggests that it is meant for the guest.
    pub fn wait_for_line(&mut self) -> Option<Vec<u8>> {
        let mut waited = Duration::ZERO;
        loop {
            if let Some(line) = self.read_line() {
                return Some(line);
            }
            if self.has_ended || (!self.is_expected && waited >= FIRST_INPUT_TIMEOUT) {
                return None;
            }
            if is_in_background() {
                std::thread::sleep(FOREGROUND_CHECK_INTERVAL);
            } else {
                is_readable_within(FOREGROUND_CHECK_INTERVAL);
            }
            waited += FOREGROUND_CHECK_INTERVAL;
        }
    }
}

/// Returns whether standard input is this process's terminal and another job is in the foreground. Reading would
/// then stop this process with SIGTTIN.
fn is_in_background() -> bool {
    rustix::termios::tcgetpgrp(std::io::stdin()).is_ok_and(|group| group != rustix::process::getpgrp())
}

/// Waits until a read would not block, and returns false if the timeout expires first.
fn is_readable_within(timeout: Duration) -> bool {
    let stdin = std::io::stdin();
    let timeout = Timespec::try_from(timeout).expect("the timeouts are a few seconds at most");
    let ready = rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&timeout)));
    ready.is_ok_and(|count| count > 0)
}
