//! Detects divergences that a faulty snapshot causes.
//!
//! Some of QEMU's devices do not save all of their state, so a replay from a snapshot can stall although the
//! recording is fine. A span that diverges after a snapshot is therefore replayed from power-on before the
//! divergence is reported. If QEMU cannot even load the snapshot, the node replays from power-on by itself.

use crate::work::confirm;
use crate::work::job::{Job, JobKind, Span, Task, TaskState};
use heddle_proto::qemu::BUILD_PREFIX;
use heddle_proto::verdict::{TaskResult, Verdict};
use heddle_proto::wire::Phase;
use serde::{Deserialize, Serialize};

/// A replay that started from a snapshot and diverged.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SnapshotAttempt {
    span: Span,
    verdict: Verdict,
    node: String,
    /// The number of the last attempt that started from the snapshot. Later attempts start at power-on.
    pub attempt: u32,
    elapsed_us: u64,
}

impl Job {
    /// Returns whether a divergence in this job must be confirmed by a replay from power-on. A hunt against
    /// another build needs no confirmation, because both builds start from the same snapshot, so a faulty
    /// snapshot affects both alike.
    pub fn needs_snapshot_check(&self) -> bool {
        self.build.starts_with(BUILD_PREFIX) && (self.kind == JobKind::Replay || self.is_unchanged())
    }
}

impl Task {
    /// Requeues the task to replay from power-on if the task started from a snapshot, `verdict` is a
    /// divergence, and the task has not been requeued this way before. Otherwise returns false and changes
    /// nothing.
    pub fn retry_from_power_on(&mut self, verdict: &Verdict, node: &str, elapsed_us: u64) -> bool {
        let starts_at_snapshot = self.phase == Phase::Spans && self.span.from_icount > 0;
        if verdict.is_match() || !starts_at_snapshot || self.snapshot_attempt.is_some() {
            return false;
        }
        let whole = self.span.extended_to_power_on();
        self.snapshot_attempt = Some(Box::new(SnapshotAttempt {
            span: std::mem::replace(&mut self.span, whole),
            verdict: verdict.clone(),
            node: node.into(),
            attempt: self.attempt,
            elapsed_us,
        }));
        (self.state, self.is_slow, self.backup) = (TaskState::Waiting, false, None);
        self.node.clear();
        true
    }

    /// Extends the span to power-on if `verdict` shows that the node had to start there, because QEMU crashed when it
    /// started from the span's snapshot.
    pub fn note_start(&mut self, verdict: &Verdict) {
        if verdict.from.icount < self.span.from_icount && self.span.from_icount <= verdict.to.icount {
            self.span = self.span.extended_to_power_on();
            self.has_broken_snapshot = true;
        }
    }

    /// Describes the failure that a faulty snapshot caused. That is the case if the task failed when it
    /// started from the snapshot, but matched when it started from power-on.
    pub fn snapshot_fault(&self) -> Option<String> {
        if self.is_match() != Some(true) {
            return None;
        }
        if self.has_broken_snapshot {
            return Some("QEMU exited during the replay from the snapshot".into());
        }
        self.snapshot_attempt.as_ref()?.verdict.divergence().map(ToString::to_string)
    }

    /// Returns whether the task diverged at the same position from its snapshot and from power-on.
    pub fn is_confirmed_from_power_on(&self) -> bool {
        let first = self.snapshot_attempt.as_ref().and_then(|first| first.verdict.divergence());
        first.zip(self.verdict().and_then(Verdict::divergence)).is_some_and(|(a, b)| confirm::is_same(a, b))
    }

    /// Compares the task's two replays, one from a snapshot and one from power-on. If both diverged at the
    /// same position, the snapshot is not at fault. The task then reports the first replay's result, whose
    /// shorter span locates the divergence more precisely.
    pub fn confirm_divergence(&mut self) {
        if self.is_confirmed_from_power_on()
            && let Some(first) = &self.snapshot_attempt
        {
            self.span = first.span.clone();
            self.node.clone_from(&first.node);
            self.elapsed_us = self.elapsed_us.saturating_add(first.elapsed_us);
            self.result = Some(TaskResult::Replay(first.verdict.clone()));
        }
    }
}
