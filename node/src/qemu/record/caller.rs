//! Connects the QEMU process of a recording to the program that would otherwise have started QEMU itself.

use crate::delivery::OutagePolicy;
use rustix::process::Signal;
use std::fs::File;
use std::process::ExitStatus;
use std::sync::{Arc, OnceLock};

/// The parts of the QEMU process that the caller takes over.
#[derive(Default)]
pub struct Caller {
    /// QEMU's standard error. With `None`, its end is returned with the finished recording.
    pub stderr: Option<File>,
    /// Whether QEMU's standard error goes to the console instead, because the guest prints there.
    pub is_stderr_console: bool,
    /// Whether the guest gets its input as from plain QEMU: UARTs at full speed, and even where QEMU cannot log it.
    pub has_plain_input: bool,
    /// The signal with which to end QEMU when a stop is requested. Without one, QEMU gets the command `quit`.
    pub signal: Arc<OnceLock<Signal>>,
    /// How far the guest and the caller wait for an unreachable store.
    pub on_outage: OutagePolicy,
    /// Called when QEMU has created the machine and its sockets.
    pub on_ready: Option<Box<dyn FnOnce() + Send + Sync>>,
    /// Called when QEMU has exited and all of its output has been passed on. The recording is not sealed yet.
    pub on_exit: Option<Box<dyn FnOnce(QemuExit) + Send + Sync>>,
}

/// The way in which QEMU ended.
#[derive(Clone, Debug)]
pub enum QemuExit {
    /// QEMU ended as it would have without Heddle, with this status.
    Status(ExitStatus),
    /// QEMU failed before it ran the guest.
    NotStarted(ExitStatus),
    /// Heddle ended the guest, or could not finish its work, for this reason.
    Failed(String),
}
