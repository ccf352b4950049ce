//! Whether a snapshot is at fault. Some of QEMU's devices don't save all of their state, so that a replay from a snapshot
//! stalls where the recording does not. Such a span is replayed from power-on before anybody is told that it diverges.

use crate::work::job::{Job, JobKind, Span, Task, TaskState};
use heddle_proto::qemu::BUILD_PREFIX;
use heddle_proto::verdict::{Divergence, TaskResult, Verdict};
use heddle_proto::wire::Phase;
use serde::{Deserialize, Serialize};

/// What a replay from a snapshot came to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Doubted {
    span: Span,
    verdict: Verdict,
    node: String,
    /// Attempts up to this one were of `span`.
    pub attempt: u32,
    elapsed_us: u64,
}

impl Job {
    /// Whether a snapshot could be at fault when it diverges. A hunt for another build's divergence compares two
    /// machines from the same snapshot anyway.
    pub fn may_doubt(&self) -> bool {
        self.build.starts_with(BUILD_PREFIX) && (self.kind == JobKind::Replay || self.is_unchanged())
    }
}

impl Task {
    /// A first divergence behind a snapshot: the task waits again, from power-on. False, if the verdict stands.
    pub fn doubt(&mut self, verdict: &Verdict, node: &str, elapsed_us: u64) -> bool {
        let is_behind_snapshot = self.phase == Phase::Spans && self.span.from_icount > 0;
        if verdict.is_match() || !is_behind_snapshot || self.doubted.is_some() {
            return false;
        }
        let whole = Span {
            snapshot_root: vec![],
            from_icount: 0,
            from_event: 0,
            instructions: self.span.instructions.saturating_add(self.span.from_icount),
            ..self.span.clone()
        };
        self.doubted = Some(Box::new(Doubted {
            span: std::mem::replace(&mut self.span, whole),
            verdict: verdict.clone(),
            node: node.into(),
            attempt: self.attempt,
            elapsed_us,
        }));
        (self.state, self.is_late, self.copy) = (TaskState::Waiting, false, None);
        self.node.clear();
        true
    }

    /// How the span diverged behind its snapshot, if it matches from power-on.
    pub fn snapshot_fault(&self) -> Option<&Divergence> {
        let matches = matches!(&self.result, Some(TaskResult::Replay(second)) if second.is_match());
        self.doubted.as_ref().filter(|_| matches)?.verdict.divergence()
    }

    /// It diverges from power-on, too, and at the same place: the snapshot is good, and tells more closely where.
    pub fn believe(&mut self) {
        let (Some(first), Some(TaskResult::Replay(second))) = (&self.doubted, &self.result) else { return };
        let place = |verdict: &Verdict| verdict.divergence().map(|found| (found.kind, found.position));
        if place(&first.verdict) == place(second) {
            self.span = first.span.clone();
            self.node.clone_from(&first.node);
            self.elapsed_us = self.elapsed_us.saturating_add(first.elapsed_us);
            self.result = Some(TaskResult::Replay(first.verdict.clone()));
        }
    }
}
