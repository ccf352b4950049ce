//! The state that the recording loop keeps between its iterations.

use crate::qemu::process::event_reader::EventReader;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::record::run_state::Progress;
use crate::qemu::snapshot::{Captured, Tracker, capture, discard};
use anyhow::{Context, Result};
use heddle_proto::Hash;
use std::time::{Duration, Instant};

const CAPTURE_POLL: Duration = Duration::from_millis(4);
/// The number of attempts to save the final state. The guest runs a little after each.
const FINAL_ATTEMPTS: u32 = 200;

/// A snapshot that a background thread is splitting into blocks. Meanwhile no space in the ring buffer is
/// released, because the buffered events are needed to determine the snapshot's event index.
pub(super) struct Capturing {
    pub(super) thread: std::thread::JoinHandle<(Tracker, Result<Captured>)>,
    pub(super) running_cpu: u8,
}

/// Who has stopped the guest, as far as Heddle has noticed. Heddle resumes only a guest that it has stopped itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RunControl {
    Running,
    StoppedByHeddle,
    /// The user or a debugger has stopped the guest, or the guest has ended or not started yet.
    StoppedByOthers,
}

/// The mutable state of a recording in progress.
pub(super) struct Session {
    pub(super) reader: EventReader,
    /// The page tracker, or `None` while the capture thread owns it.
    pub(super) tracker: Option<Tracker>,
    pub(super) capturing: Option<Capturing>,
    pub(super) next_snapshot: u64,
    /// Whether the guest is held because the outbox is full.
    pub(super) is_paused: bool,
    pub(super) run_control: RunControl,
    pub(super) is_ending: bool,
    pub(super) stop_code: Option<u16>,
    pub(super) saved: u32,
    final_refusals: u32,
    pub(super) digest: Option<Hash>,
    pub(super) snapshots: u64,
    pub(super) cpu_seconds: f64,
    /// The time of the last query of QEMU's run state.
    pub(super) status_checked_at: Instant,
    /// Whether snapshots are impossible, because QEMU cannot save the state of one of the machine's devices.
    pub(super) is_unsavable: bool,
    /// Whether the monitor command `commit` has moved writes out of an overlay, so that a snapshot would be incomplete.
    pub(super) has_committed_writes: bool,
    /// The meaning of the latest run state.
    pub(super) progress: Progress,
}

impl Session {
    /// Returns the state of a guest that has not run yet. Its first periodic snapshot is due at icount `next_snapshot`.
    pub(super) fn new(reader: EventReader, next_snapshot: u64) -> Session {
        Session {
            reader,
            tracker: Some(Tracker::default()),
            capturing: None,
            next_snapshot,
            is_paused: false,
            run_control: RunControl::Running,
            is_ending: false,
            stop_code: None,
            saved: 0,
            final_refusals: 0,
            digest: None,
            snapshots: 0,
            cpu_seconds: 0.0,
            status_checked_at: Instant::now(),
            is_unsavable: false,
            has_committed_writes: false,
            progress: Progress::Continues,
        }
    }

    /// Notes that QEMU has refused to save the final state. Returns whether that was the last attempt.
    pub(super) fn count_final_refusal(&mut self) -> bool {
        self.final_refusals += 1;
        self.final_refusals >= FINAL_ATTEMPTS
    }

    /// Starts to split the saved state `name` into blocks, and then to free its disk space.
    pub(super) fn start_capture(&mut self, name: String, scratch: &Scratch, running_cpu: u8) -> Result<()> {
        let mut tracker = self.tracker.take().context("another snapshot is still being captured")?;
        let vm_state = scratch.vm_state();
        let disks = scratch.overlays.clone();
        let thread = std::thread::spawn(move || {
            let captured = capture(&mut tracker, &name, &vm_state, &disks);
            let freed = discard(&name, &vm_state).and_then(|()| match &captured {
                Ok(Captured { root, .. }) => Ok(root.remove_tap_files(&vm_state)?),
                Err(_) => Ok(()),
            });
            if let Err(error) = freed {
                tracing::warn!("cannot free a snapshot's disk space: {error:#}");
            }
            (tracker, captured)
        });
        self.capturing = Some(Capturing { thread, running_cpu });
        Ok(())
    }

    /// Waits until the last snapshot has been read from QEMU's files.
    pub(super) fn wait_for_capture(&self) {
        while self.capturing.as_ref().is_some_and(|capturing| !capturing.thread.is_finished()) {
            std::thread::sleep(CAPTURE_POLL);
        }
    }
}
