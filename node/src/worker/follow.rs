//! Runs the task that verifies a recording while its guest is still running.
//!
//! Such a task lasts as long as the guest, which may be for ever, and the guest may itself be a task of this node. The
//! task therefore takes no slot, and never joins the queue for memory, where it would hold up the tasks behind it. If the
//! node has no room for it before the recording ends, it becomes an ordinary replay.

use super::memory::MemoryDemand;
use super::{Worker, console_index};
use crate::backend::Recording;
use crate::control::Control;
use crate::error::Inconclusive;
use crate::verify;
use anyhow::{Result, ensure};
use heddle_proto::RecordingId;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::RecordingState;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The interval at which a task that has no room checks again.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

impl Worker {
    /// Replays all of a recording on its own emulator, without waiting for the recording to end if possible.
    pub(super) async fn follow(&self, id: RecordingId, control: Control) -> Result<TaskResult> {
        // A handoff would end the replay early with a match, and the next node could not resume from it.
        let control = Control { handoff: Arc::default(), ..control };
        loop {
            ensure!(!control.cancel.load(Ordering::Relaxed), "the task was cancelled");
            let recording = Recording::open(&self.context, id).await?;
            self.ensure_own_emulator(&recording).await?;
            let demand = MemoryDemand::for_replay(&recording.manifest);
            if recording.row.state != RecordingState::Recording {
                let _memory = self.memory.reserve(demand).await?;
                let replayed = recording.replay(None, control).await?;
                console_index::add(&self.console_index, &recording, &replayed, true).await;
                return Ok(replayed.result);
            }
            if let Ok(_follower) = self.followers.try_acquire()
                && let Some(memory) = self.memory.try_reserve(demand)
            {
                // A task that needs this memory would otherwise stop the node for as long as the guest runs.
                let yielding = async {
                    while !self.memory.is_contended() {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    drop(memory);
                    std::future::pending().await
                };
                let replayed = tokio::select! {
                    replayed = verify::follow(&recording, Control { slot: None, ..control }) => replayed?,
                    never = yielding => never,
                };
                if matches!(&replayed.result, TaskResult::Replay(verdict) if verdict.is_match()) {
                    let ended = Recording::open(&self.context, id).await?;
                    let is_open = ended.row.state == RecordingState::Recording;
                    ensure!(!is_open, Inconclusive("the replay ended before the recording did".into()));
                    console_index::add(&self.console_index, &ended, &replayed, true).await;
                }
                return Ok(replayed.result);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
