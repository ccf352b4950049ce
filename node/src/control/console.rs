//! Connects a running recording to its caller: the guest's console and the progress counters.

use heddle_proto::RecordingId;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc;

/// The progress of a running recording. The counters never decrease.
#[derive(Clone, Default)]
pub struct Watermarks {
    /// The number of events recorded.
    pub recorded: Arc<AtomicU64>,
    /// The icount of the last recorded event.
    pub icount: Arc<AtomicU64>,
    /// The number of events that are durable on a majority of the storage replicas.
    pub committed: Arc<AtomicU64>,
    /// Whether the guest is paused because the outbox or the snapshot queue is full.
    pub paused: Arc<AtomicBool>,
    /// Whether the guest has started and has not ended yet.
    pub is_running: Arc<AtomicBool>,
    /// Whether a QEMU guest has executed instructions since it last went idle.
    pub is_busy: Arc<AtomicBool>,
    /// The id of the recording, once it is open.
    pub recording: Arc<OnceLock<RecordingId>>,
}

/// The input and output channels of the guest's console.
pub struct Console {
    /// Receives the bytes to send to the guest's console.
    pub input: mpsc::Receiver<Vec<u8>>,
    /// Called with the bytes that the guest prints.
    pub output: Box<dyn FnMut(&[u8]) + Send>,
    /// Receives requests to power off the guest, for example on Ctrl-C. The value is the exit code to record.
    pub stop: mpsc::UnboundedReceiver<u16>,
}

/// The reason why the recorder ended a guest that had not powered off.
#[derive(Clone, Debug, PartialEq)]
pub enum Cutoff {
    /// The guest reached its instruction limit.
    InstructionLimit,
    /// The guest traps for ever. The text describes the first trap.
    TrapLoop(String),
    /// Every hart is in WFI, and nothing can wake one.
    Deadlock,
}

/// The way in which a guest ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GuestEnd {
    /// The guest powered off, or reported an exit code.
    #[default]
    Exit,
    /// The guest reset a machine that does not reboot. Some guests always end this way, but so does a crash.
    Reset,
    /// The guest reported a panic to QEMU.
    Panic,
    /// A watchdog stopped the machine.
    Watchdog,
    /// A signal that did not come from the recorder ended QEMU.
    Signal,
    /// The recorder or a monitor command stopped the guest.
    Stopped,
}

impl GuestEnd {
    /// Returns the end of a guest of the built-in machine.
    pub(crate) fn of_builtin(has_reset: bool, was_stopped: bool) -> GuestEnd {
        match (has_reset, was_stopped) {
            (true, _) => GuestEnd::Reset,
            (false, true) => GuestEnd::Stopped,
            (false, false) => GuestEnd::Exit,
        }
    }

    /// Describes an end that is a failure whatever the exit code is.
    pub fn failure(self) -> Option<&'static str> {
        match self {
            GuestEnd::Panic => Some("the guest reported a panic"),
            GuestEnd::Watchdog => Some("the guest's watchdog expired"),
            GuestEnd::Signal => Some("a signal ended QEMU before the guest had ended"),
            GuestEnd::Exit | GuestEnd::Reset | GuestEnd::Stopped => None,
        }
    }
}

/// Aborts a Tokio task when dropped, so that the task does not outlive its recording.
pub(crate) struct AbortOnDrop(pub(crate) tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
