//! Detects divergences that a faulty snapshot causes.
//!
//! Some of QEMU's devices do not save all of their state, so a replay from a snapshot can stall although the
//! recording is fine. A span that diverges after a snapshot is therefore replayed from power-on before the
//! divergence is reported. If QEMU cannot even load the snapshot, the node replays from power-on by itself.
//! Once one snapshot has proved faulty, a single replay from power-on takes the place of the spans that have not started.
//!
//! On a candidate emulator, only the first span that diverges is replayed from power-on. A later one would meet that first
//! difference again, so the recording's own emulator checks it from the same snapshot instead.
//!
//! Saving a snapshot can also change a device, so that no replay reaches the state of the next snapshot. A divergence
//! at the snapshot that ends a span therefore never makes a recording unreplayable. A replay of the whole recording,
//! which uses no snapshot but the final one, takes the place of that span.

use super::{Job, JobKind, Span, Task, TaskState, Work};
use crate::work::confirm;
use heddle_proto::Divergence;
use heddle_proto::qemu::BUILD_PREFIX;
use heddle_proto::verdict::{TaskResult, Verdict};
use heddle_proto::wire::Phase;
use serde::{Deserialize, Serialize};

/// A replay that diverged, and that started or ended at a snapshot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SnapshotAttempt {
    span: Span,
    verdict: Verdict,
    node: String,
    /// The number of the last attempt that started from the snapshot. Later attempts start at power-on.
    pub attempt: u32,
    elapsed_us: u64,
    /// Whether a replay of the whole recording has taken the place of the span.
    #[serde(default)]
    is_replaced: bool,
}

impl Job {
    /// Returns whether every divergence in this job must be confirmed by a replay from power-on. For a candidate, see
    /// [`Job::retry_first_difference`] and [`Job::restart_hunt`].
    pub fn needs_snapshot_check(&self) -> bool {
        self.build.starts_with(BUILD_PREFIX) && self.is_unchanged()
    }

    /// Requeues the first span that has not matched on a candidate QEMU, as a replay from power-on. Returns false if that is
    /// not needed.
    pub fn retry_first_difference(&mut self) -> bool {
        if !self.is_qemu() || !self.has_candidate() {
            return false;
        }
        let Some(task) = self.tasks.iter_mut().find(|task| task.is_match() != Some(true)) else {
            return false;
        };
        let Some(verdict) = task.verdict().cloned() else { return false };
        task.retry_from_power_on(&verdict, &task.node.clone(), task.elapsed_us)
    }

    /// Returns whether a span has failed from its snapshot but matched from power-on, on the recording's own emulator.
    /// A candidate's spans stay apart, because it may differ at only one snapshot.
    pub fn has_faulty_start(&self) -> bool {
        self.is_unchanged()
            && self.substitute().is_none()
            && self.tasks.iter().any(|task| !task.is_replaced() && task.snapshot_fault().is_some())
    }

    /// After a faulty start, replaces the waiting spans by one replay from power-on. Each of them would otherwise need its
    /// own. A span that has already diverged keeps its task, because the difference may not last until a later span.
    pub fn merge_waiting_spans(&mut self) {
        if !self.has_faulty_start()
            || self.tasks.iter().any(|task| task.is_merged || task.phase != Phase::Spans)
        {
            return;
        }
        let is_untried = |task: &&mut Task| {
            task.state == TaskState::Waiting && task.snapshot_attempt.is_none() && task.span.from_icount > 0
        };
        let waiting = Vec::from_iter(self.tasks.iter_mut().filter(is_untried));
        let [_, .., last] = &waiting[..] else { return };
        let merged = Task::new(Work::Replay, Phase::Spans, last.span.extended_to_power_on());
        waiting.into_iter().for_each(Task::merge);
        self.tasks.push(merged);
    }

    /// Requeues the span at `index` as a replay of the whole recording, if the recording's own emulator diverged only at
    /// the snapshot that ends the span. Otherwise returns false and changes nothing. If another span has already become such
    /// a replay, drops this one instead.
    pub fn retry_as_whole(&mut self, index: usize) -> bool {
        let task = &self.tasks[index];
        let own = self.confirming(index).filter(|task| task.is_baseline).last().unwrap_or(task);
        let is_at_end = |found: &Divergence| (1..=found.position.event).contains(&task.span.to_event);
        let diverged_at_end = own.verdict().and_then(Verdict::divergence).is_some_and(is_at_end);
        let Some(verdict) = task.verdict().filter(|_| self.is_qemu() && diverged_at_end).cloned() else {
            return false;
        };
        // The judgement on the first span is stricter, so that span always gets its own replay.
        let is_shared = index > 0 && self.kind == JobKind::Replay && self.tasks.iter().any(Task::is_replaced);
        self.requeue_as_whole(index, verdict);
        if is_shared {
            self.tasks[index].state = TaskState::Dropped;
            self.tasks[index].error.clear();
        }
        true
    }

    /// Replaces the span at `index` and all later ones by a replay of the whole recording, if the baseline of a hunt has
    /// diverged from that span's snapshot. Otherwise returns false and changes nothing.
    pub fn restart_hunt(&mut self, index: usize) -> bool {
        let task = &self.tasks[index];
        let is_faulty = task.span.from_icount > 0
            && self.is_qemu()
            && !self.is_on_other_release()
            && self
                .confirming(index)
                .any(|task| task.is_baseline && (task.is_match() == Some(false) || task.has_broken_snapshot));
        let Some(verdict) = task.verdict().filter(|_| is_faulty).cloned() else { return false };
        self.requeue_as_whole(index, verdict);
        let count = self.span_count();
        self.tasks[index + 1..count].iter_mut().for_each(Task::merge);
        true
    }

    fn requeue_as_whole(&mut self, index: usize, verdict: Verdict) {
        let last = &self.tasks[self.span_count() - 1].span;
        let whole = Span { instructions: last.extended_to_power_on().instructions, ..Span::default() };
        for other in self.tasks.iter_mut().filter(|other| other.confirms == Some(index)) {
            other.confirms = None;
        }
        let task = &mut self.tasks[index];
        let node = task.node.clone();
        let elapsed_us = task.elapsed_us;
        task.requeue(whole, verdict, &node, elapsed_us);
        task.snapshot_attempt.iter_mut().for_each(|attempt| attempt.is_replaced = true);
        self.phase = Phase::Spans;
    }
}

impl Task {
    /// Drops the task, because another one replays its span.
    pub(super) fn merge(&mut self) {
        self.state = TaskState::Dropped;
        self.is_merged = true;
        self.result = None;
        // An older coordinator reports this, because it does not know the flag.
        self.error = "it was merged into another span; replay the recording again".into();
    }

    /// Requeues the task to replay from power-on if the task started from a snapshot, `verdict` is a
    /// divergence, and the task has not been requeued this way before. Otherwise returns false and changes
    /// nothing.
    pub fn retry_from_power_on(&mut self, verdict: &Verdict, node: &str, elapsed_us: u64) -> bool {
        let starts_at_snapshot = self.phase == Phase::Spans && self.span.from_icount > 0;
        if verdict.is_match() || !starts_at_snapshot || self.snapshot_attempt.is_some() {
            return false;
        }
        self.requeue(self.span.extended_to_power_on(), verdict.clone(), node, elapsed_us);
        true
    }

    /// Remembers the replay that gave `verdict`, and requeues the task with another span.
    fn requeue(&mut self, span: Span, verdict: Verdict, node: &str, elapsed_us: u64) {
        // A backup lease has the next number, and may still report on the old span.
        self.attempt += 1;
        self.snapshot_attempt = Some(Box::new(SnapshotAttempt {
            span: std::mem::replace(&mut self.span, span),
            verdict,
            node: node.into(),
            attempt: self.attempt,
            elapsed_us,
            is_replaced: false,
        }));
        self.state = TaskState::Waiting;
        self.is_slow = false;
        self.backup = None;
        self.result = None;
        self.node.clear();
    }

    /// Returns whether a replay of the whole recording has taken the place of this task's span.
    pub fn is_replaced(&self) -> bool {
        self.snapshot_attempt.as_ref().is_some_and(|attempt| attempt.is_replaced)
    }

    /// Extends the span to power-on if `verdict` shows that the node had to start there, because QEMU cannot continue
    /// from the span's snapshot.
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
            return Some("QEMU cannot continue from the snapshot".into());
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
            && !self.is_replaced()
            && let Some(first) = &self.snapshot_attempt
        {
            self.span = first.span.clone();
            self.node.clone_from(&first.node);
            self.elapsed_us = self.elapsed_us.saturating_add(first.elapsed_us);
            self.result = Some(TaskResult::Replay(first.verdict.clone()));
        }
    }
}
