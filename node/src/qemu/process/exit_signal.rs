//! Wakes a polling loop as soon as a child process has exited.

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::os::fd::OwnedFd;
use std::process::Child;
use std::time::Duration;

/// A descriptor that becomes readable when the child exits, if the host provides one.
pub(super) struct ExitSignal(Option<OwnedFd>);

impl ExitSignal {
    /// The child must not have been reaped.
    pub(super) fn of(child: &Child) -> ExitSignal {
        ExitSignal(pidfd_open(Pid::from_child(child), PidfdFlags::empty()).ok())
    }

    /// Waits for at most `duration`.
    pub(super) fn wait(&self, duration: Duration) {
        let polled = self.0.as_ref().zip(Timespec::try_from(duration).ok());
        if polled.is_none_or(|(fd, limit)| poll(&mut [PollFd::new(fd, PollFlags::IN)], Some(&limit)).is_err())
        {
            std::thread::sleep(duration);
        }
    }
}
