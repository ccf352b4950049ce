//! The means by which a caller drives either emulator. [`Control`] stops and monitors a replay, and [`Replayed`] is its
//! result. The submodules connect a guest to its console, its input and gdb.

pub mod chaos;
pub mod console;
pub mod gdb_server;
pub mod input_script;
pub mod slots;
pub mod spool;

use crate::control::slots::SlotTicket;
use heddle_proto::query::console::TEXT_BYTES_MAX;
use heddle_proto::verdict::TaskResult;
use heddle_replay_engine::Snapshot;
use heddle_replay_engine::io::ReplayOptions;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// The interval at which [`Control::unless_cancelled`] checks for a cancellation.
const CANCEL_POLL: Duration = Duration::from_millis(50);

/// The flags and options with which a caller monitors and stops a task.
#[derive(Clone, Default)]
pub struct Control {
    /// Set to cancel the task, for example because its lease was lost.
    pub cancel: Arc<AtomicBool>,
    /// The icount that the task has reached.
    pub progress: Arc<AtomicU64>,
    /// Set when this node shuts down. The replay then stops early and returns a snapshot from which another
    /// node can resume.
    pub handoff: Arc<AtomicBool>,
    /// The replay counts as stalled after this long without progress. `None` selects the emulator's default.
    pub stall_timeout: Option<Duration>,
    /// Whether to collect the icount of every console byte, even beyond the size that the console index can hold.
    pub collect_console_icounts: bool,
    /// The ticket with which the task waits for one of the worker node's execution slots. `None` for a local
    /// command, whose concurrency is not limited.
    pub slot: Option<SlotTicket>,
}

impl Control {
    /// Returns the control for a further replay that this task needs, whose progress is not the task's.
    pub(crate) fn for_side_replay(&self) -> Control {
        Control { cancel: self.cancel.clone(), stall_timeout: self.stall_timeout, ..Control::default() }
    }

    /// Waits until the task may run an emulator. Dropping the returned permit frees the slot.
    pub(crate) async fn acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        self.slot.as_ref()?.acquire().await
    }

    /// Runs `work`, and drops it if the task is cancelled.
    pub(crate) async fn unless_cancelled<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let cancelled = async {
            while !self.cancel.load(Ordering::Relaxed) {
                tokio::time::sleep(CANCEL_POLL).await;
            }
        };
        tokio::select! {
            result = work => result,
            () = cancelled => anyhow::bail!("the task was cancelled"),
        }
    }

    /// Converts these settings to the replay engine's options.
    pub(crate) fn options(self) -> ReplayOptions {
        let defaults = ReplayOptions::default();
        ReplayOptions {
            stall_timeout: self.stall_timeout.unwrap_or(defaults.stall_timeout),
            cancel: self.cancel,
            progress: self.progress,
            handoff: self.handoff,
            console_icounts_max: if self.collect_console_icounts { usize::MAX } else { TEXT_BYTES_MAX },
        }
    }
}

/// The result of a finished replay.
pub struct Replayed {
    /// The replay's verdict.
    pub result: TaskResult,
    /// The bytes that the guest printed.
    pub console: Vec<u8>,
    /// The icount at which each byte of `console` was printed. The list is shorter if some icounts are unknown.
    pub console_icounts: Vec<u64>,
    /// Whether a guest of the built-in machine ended by requesting a reset, which its log does not show.
    pub has_reset: bool,
    /// The snapshot to resume from, if the replay stopped early to be handed off to another node.
    pub handoff_snapshot: Option<Snapshot>,
}
