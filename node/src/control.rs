//! What every replay has to do with those who asked for it: how it is stopped, and what it came to.

use crate::slots::SlotTicket;
use heddle_proto::verdict::TaskResult;
use heddle_replay_engine::Snapshot;
use heddle_replay_engine::io::ReplayOptions;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// How a task may be stopped and watched.
#[derive(Clone, Default)]
pub struct Control {
    /// Give up: the lease is gone.
    pub cancel: Arc<AtomicBool>,
    /// Position reached.
    pub progress: Arc<AtomicU64>,
    /// End soon, and say where another may go on: this node stops.
    pub hand_back: Arc<AtomicBool>,
    /// No progress for so long is a stall.
    pub stall_after: Option<Duration>,
    /// Say which functions ran, where symbols are known.
    pub notes_code: bool,
    /// Say at which icount each byte was printed; the built-in machine's.
    pub notes_console: bool,
    /// The task's ticket for one of the node's slots. `None` outside a node, where nothing limits concurrency.
    pub slot: Option<SlotTicket>,
}

impl Control {
    /// Waits until the task may run an emulator. Dropping the returned permit frees the slot.
    pub(crate) async fn acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        self.slot.as_ref()?.acquire().await
    }

    /// As the engine takes it.
    pub(crate) fn options(self) -> ReplayOptions {
        let defaults = ReplayOptions::default();
        ReplayOptions {
            stall_after: self.stall_after.unwrap_or(defaults.stall_after),
            cancel: self.cancel,
            progress: self.progress,
            hand_back: self.hand_back,
            notes_code: self.notes_code,
            notes_console: self.notes_console,
        }
    }
}

/// A finished replay: the verdict, and what the console printed.
pub struct Replayed {
    /// The verdict.
    pub result: TaskResult,
    /// Console bytes.
    pub console: Vec<u8>,
    /// At which icount each of them was printed, if that was asked for.
    pub console_at: Vec<u64>,
    /// Functions that ran, if that was asked for and can be told.
    pub functions: BTreeSet<String>,
    /// It was ended there, by [`Control::hand_back`].
    pub rest: Option<Snapshot>,
}
