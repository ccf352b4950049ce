//! The two named pipes between the node and QEMU's plugin. The sandbox allows QEMU no connections.

use anyhow::{Context, Result};
use heddle_observe::probe_messages::{Command, MESSAGE_BYTES_MAX};
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fd::OwnedFd;
use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};
use rustix::io::{read, retry_on_intr, write};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The node's end of the pipes. One thread exchanges messages, while another starts and watches QEMU.
pub(crate) struct Link {
    /// The pipes, or `None` if QEMU was never started.
    pipes: OnceLock<Option<Pipes>>,
    /// An event that ends every wait.
    closed: OwnedFd,
    /// Whether the plugin is waiting for the node.
    is_busy: AtomicBool,
    has_sent: AtomicBool,
}

/// Closes a link when it is dropped, so that neither thread waits for one that has ended.
pub(crate) struct Closing<'a>(pub &'a Link);

impl Drop for Closing<'_> {
    fn drop(&mut self) {
        self.0.pipes.get_or_init(|| None);
        self.0.is_busy.store(false, Ordering::Relaxed);
        write(&self.0.closed, &1u64.to_ne_bytes()).expect("an event's counter has room");
    }
}

struct Pipes {
    stops: OwnedFd,
    commands: OwnedFd,
}

impl Link {
    pub(crate) fn new() -> Result<Link> {
        let closed = eventfd(0, EventfdFlags::CLOEXEC).context("cannot create an event")?;
        Ok(Link { pipes: OnceLock::new(), closed, is_busy: false.into(), has_sent: false.into() })
    }

    /// Creates the pipes in QEMU's working directory.
    pub(crate) fn install(&self, dir: &Path) -> Result<()> {
        let create = |name: &str| {
            let path = dir.join(name);
            let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let created = mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR);
            created
                .and_then(|()| open(&path, flags, Mode::empty()))
                .context("cannot create a pipe for the plugin")
        };
        let pipes = Pipes { stops: create("observer-stops")?, commands: create("observer-commands")? };
        self.pipes.set(Some(pipes)).ok().context("the plugin's pipes exist already")
    }

    /// Returns whether the node has held the guest since the last call. Such a replay has not stalled.
    pub(crate) fn take_activity(&self) -> bool {
        self.has_sent.swap(false, Ordering::Relaxed) || self.is_busy.load(Ordering::Relaxed)
    }

    /// Waits for the plugin's next message. Returns `None` once the link is closed.
    pub(super) fn receive(&self) -> Option<Vec<u8>> {
        self.is_busy.store(false, Ordering::Relaxed);
        let stops = &self.pipes.wait().as_ref()?.stops;
        self.wait(stops, PollFlags::IN)?;
        let mut message = [0; MESSAGE_BYTES_MAX];
        let bytes = read(stops, &mut message).ok()?;
        self.is_busy.store(true, Ordering::Relaxed);
        Some(message[..bytes].to_vec())
    }

    /// Sends commands, unless the link is closed first.
    pub(super) fn send(&self, commands: impl IntoIterator<Item = Command>) {
        self.has_sent.store(true, Ordering::Relaxed);
        self.is_busy.store(false, Ordering::Relaxed);
        let Some(Pipes { commands: pipe, .. }) = self.pipes.wait() else { return };
        // A write of at most this size is never split.
        for part in
            Vec::from_iter(commands.into_iter().flat_map(|command| command.encode())).chunks(libc::PIPE_BUF)
        {
            while write(pipe, part).is_err() && self.wait(pipe, PollFlags::OUT).is_some() {}
        }
    }

    fn wait(&self, pipe: &OwnedFd, ready: PollFlags) -> Option<()> {
        let mut both = [PollFd::new(pipe, ready), PollFd::new(&self.closed, PollFlags::IN)];
        retry_on_intr(|| poll(&mut both, None)).ok()?;
        both[1].revents().is_empty().then_some(())
    }
}
