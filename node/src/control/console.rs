//! Connects a running recording to its caller: the guest's console and the progress counters.

use crate::control::input_script::TextCounter;
use heddle_proto::RecordingId;
use heddle_replay_engine::io::Recording;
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

/// Describes a crash into a reset.
pub const CRASHED: &str = "a kernel panic, a triple fault or a watchdog reset the machine";

/// Notices the message after which Linux may reset the machine.
#[derive(Debug)]
pub(crate) struct PanicWatch {
    message: TextCounter,
    pub(crate) has_panicked: bool,
}

impl Default for PanicWatch {
    fn default() -> PanicWatch {
        PanicWatch { message: TextCounter::exact("Kernel panic"), has_panicked: false }
    }
}

impl PanicWatch {
    /// Processes output of the guest.
    pub(crate) fn printed(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.has_panicked = self.message.push(*byte) > 0);
    }
}

/// The way in which a guest ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum GuestEnd {
    /// The guest reported an exit code. With code 0, QEMU may only have been powered off.
    #[default]
    Exit,
    /// The guest powered the machine off, which says nothing about its success.
    PowerOff,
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
    pub(crate) fn of_builtin(recording: &Recording, was_stopped: bool) -> GuestEnd {
        match () {
            () if recording.has_reset => GuestEnd::Reset,
            () if was_stopped => GuestEnd::Stopped,
            () if recording.has_reported_exit => GuestEnd::Exit,
            () => GuestEnd::PowerOff,
        }
    }

    /// Returns whether the guest powered off or reported an exit code.
    pub fn is_exit(self) -> bool {
        matches!(self, GuestEnd::Exit | GuestEnd::PowerOff)
    }

    /// Describes an end that is a failure whatever the exit code is.
    pub fn failure(self) -> Option<&'static str> {
        match self {
            GuestEnd::Panic => Some("the guest reported a panic"),
            GuestEnd::Watchdog => Some("the guest's watchdog expired"),
            GuestEnd::Signal => Some("a signal ended QEMU before the guest had ended"),
            GuestEnd::Exit | GuestEnd::PowerOff | GuestEnd::Reset | GuestEnd::Stopped => None,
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
