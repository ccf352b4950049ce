//! The options and the result of a replay.

use crate::state::Snapshot;
use heddle_proto::Verdict;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// Options for running a replay.
pub struct ReplayOptions {
    /// The replay counts as stalled if its threads use this much CPU time while neither the icount nor the
    /// log position advances.
    pub stall_timeout: Duration,
    /// The caller sets this flag to cancel the replay, for example after losing the task's lease.
    pub cancel: Arc<AtomicBool>,
    /// The icount that the replay has reached.
    pub progress: Arc<AtomicU64>,
    /// The caller sets this flag to end the replay early, with a snapshot from which another node can
    /// continue.
    pub handoff: Arc<AtomicBool>,
    /// The maximum number of console bytes for which to collect the icount at which they were printed.
    pub console_icounts_max: usize,
}

impl Default for ReplayOptions {
    fn default() -> Self {
        ReplayOptions {
            stall_timeout: Duration::from_secs(30),
            cancel: Arc::default(),
            progress: Arc::default(),
            handoff: Arc::default(),
            console_icounts_max: 0,
        }
    }
}

/// A finished replay.
pub struct Replay {
    /// The result of comparing the replay with the recording.
    pub verdict: Verdict,
    /// The guest's console output.
    pub console: Vec<u8>,
    /// For each console byte, the icount just after the instruction that printed it. Empty unless the options
    /// requested it.
    pub console_icounts: Vec<u64>,
    /// Whether the guest ended by requesting a reset.
    pub has_reset: bool,
    /// The snapshots that the caller requested.
    pub snapshots: Vec<Snapshot>,
    /// The number of instructions that ran as native code, or `None` if the replay is stuck inside a step.
    pub native_instructions: Option<u64>,
}
