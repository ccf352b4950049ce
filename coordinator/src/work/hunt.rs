//! The phases of a hunt. A hunt replays all spans in parallel, runs the first diverging span in lockstep, and
//! confirms the divergence by replaying that span again. The functions here derive a job's next tasks from its
//! results so far.
//!
//! ```text
//! a span diverges, other build:  spans -> narrowing -> repeat -> done   (finds the instruction)
//! the same, with QEMU:           spans -> repeat -> narrowing -> done   (QEMU may be unable to replay the span)
//! a span diverges, same build:   spans -> repeat -> done                (finds the interval between two checks)
//! QEMU stops early, same build:  spans -> repeat -> narrowing -> done   (finds where the replay stops)
//! all spans match, other build:  spans -> tracing -> done               (finds a difference that checks missed)
//! all spans match, same build:   spans -> done
//! ```
//!
//! A hunt that starts between two snapshots first has the recorded build save a temporary one there.
//!
//! Narrowing compares the states of both emulators at ever shorter intervals. Tracing compares hashes of the
//! registers' history, because a difference can disappear before a span ends. Such a difference is
//! reported as `masked`, with the icount from which the states are equal again.

use crate::work::job::{Job, JobKind, Span, Task, TaskState, Work};
use crate::work::replay;
use heddle_proto::qemu::BUILD_PREFIX;
use heddle_proto::report::{Conclusion, Explanation, HuntResult, JobResult, Judgement, Repeated};
use heddle_proto::units::grouped;
use heddle_proto::verdict::{Finding, TaskResult};
use heddle_proto::wire::{JobOutcome, Phase};
use heddle_proto::{Divergence, DivergenceKind};

/// The finding kind for two runs that differ only in the replaced input files themselves.
const INPUTS: &str = "inputs";
/// The length up to which the spans of the built-in machine are joined for tracing.
const TRACED_INSTRUCTIONS_MIN: u64 = 200_000_000;

/// Returns the first tasks of a hunt: one replay for each span.
pub fn tasks(spans: Vec<Span>) -> Vec<Task> {
    spans.into_iter().map(|span| Task::new(Work::Replay, Phase::Spans, span)).collect()
}

fn tasks_in_phase(job: &Job, phase: Phase) -> impl Iterator<Item = (usize, &Task)> {
    job.tasks.iter().enumerate().filter(move |(_, task)| task.phase == phase && !task.is_merged)
}

/// Returns the index of the first span that diverged, once all earlier spans are known to match.
fn first_diverged(job: &Job) -> Option<usize> {
    for (index, task) in tasks_in_phase(job, Phase::Spans) {
        match task.is_match() {
            Some(true) => {}
            Some(false) => return Some(index),
            None => return None,
        }
    }
    None
}

/// Returns the error that fails the job, if any, and whether incompatible builds caused it.
///
/// An error in a span fails the job only once all earlier spans have matched. If an earlier span has
/// diverged, this function drops the failed span, because that span cannot change the result. The result for
/// a damaged recording therefore does not depend on the order in which its spans end.
pub fn deciding_error(job: &mut Job) -> Option<(String, bool)> {
    if let Some(bad) = first_diverged(job) {
        let later = job.tasks.iter_mut().skip(bad + 1);
        later
            .filter(|task| task.phase == Phase::Spans && task.has_failed() && !task.has_ended())
            .for_each(|task| task.state = TaskState::Dropped);
    }
    if job.kind == JobKind::Replay && job.span_count() > 1 {
        // Another span may still diverge, which outranks a span without a verdict.
        let is_inconclusive =
            |task: &Task| task.has_failed() && Judgement::from_error(&task.error, false).is_some();
        let spans = job.tasks.iter_mut().filter(|task| task.phase == Phase::Spans && !task.has_ended());
        spans.filter(|task| is_inconclusive(task)).for_each(|task| task.state = TaskState::Dropped);
    }
    let has_failed = |task: &&Task| task.has_failed() && !task.has_ended();
    let first =
        tasks_in_phase(job, Phase::Spans).map(|(_, task)| task).find(|task| task.is_match() != Some(true));
    // A task that fails to confirm a divergence makes only its span inconclusive.
    let others = job.tasks.iter().filter(|task| task.phase != Phase::Spans && task.confirms.is_none());
    let failed = first.into_iter().chain(others).find(has_failed)?;
    Some((failed.error.clone(), failed.is_incompatible))
}

fn divergence(task: &Task) -> Option<&Divergence> {
    task.verdict()?.divergence()
}

/// Moves the hunt to its next phase if the current phase has all the results it needs.
pub fn advance(job: &mut Job) {
    match job.phase {
        Phase::Spans => after_spans(job),
        Phase::Narrowing if tasks_in_phase(job, Phase::Narrowing).all(|(_, task)| task.has_ended()) => {
            confirm(job)
        }
        Phase::Tracing => after_tracing(job),
        Phase::Repeat => confirm(job),
        _ => {}
    }
}

fn after_spans(job: &mut Job) {
    if job.has_no_start() {
        let reason = "the recording's own emulator cannot save a snapshot between that position and the end";
        return replay::conclude(job, Judgement::new(Conclusion::Inconclusive, reason));
    }
    let all_ended = tasks_in_phase(job, Phase::Spans).all(|(_, task)| task.has_ended());
    match first_diverged(job) {
        Some(bad) => {
            // Spans after the first divergence cannot change the result.
            for task in job.tasks.iter_mut().skip(bad + 1).filter(|task| !task.has_ended()) {
                task.state = TaskState::Dropped;
            }
            if job.is_unchanged() || job.is_qemu() { confirm(job) } else { narrow(job, bad) }
        }
        None if all_ended && (job.is_unchanged() || job.until.is_some()) => finish(job, None),
        None if all_ended => {
            let spans = traced_spans(job);
            job.tasks.extend(spans.into_iter().map(|span| Task::new(Work::Trace, Phase::Tracing, span)));
            job.phase = Phase::Tracing;
        }
        None => {}
    }
}

/// Returns the spans to trace. The built-in machine needs as long to start a short span as to run it, so those are joined.
fn traced_spans(job: &Job) -> Vec<Span> {
    let mut spans: Vec<Span> = vec![];
    for (_, task) in tasks_in_phase(job, Phase::Spans) {
        // A handoff moves the start of a task's span.
        let span = task.planned_span.as_deref().unwrap_or(&task.span);
        match spans.last_mut() {
            Some(last) if !job.is_qemu() && last.instructions < TRACED_INSTRUCTIONS_MIN => {
                *last = std::mem::take(last).joined(span.clone());
            }
            _ => spans.push(span.clone()),
        }
    }
    spans
}

/// Ends the hunt once all spans up to the first difference have been traced.
fn after_tracing(job: &mut Job) {
    let has_finding =
        |task: &Task| matches!(task.result, Some(TaskResult::Lockstep { finding: Some(_), .. }));
    let deciding =
        tasks_in_phase(job, Phase::Tracing).find(|(_, task)| !task.has_ended() || has_finding(task));
    if deciding.is_none_or(|(_, task)| task.has_ended()) {
        job.tasks
            .iter_mut()
            .filter(|task| !task.has_ended())
            .for_each(|task| task.state = TaskState::Dropped);
        finish(job, None);
    }
}

/// Adds the task that runs the diverging span in lockstep.
fn narrow(job: &mut Job, bad: usize) {
    let mut span = job.tasks[bad].span.clone();
    if let Some(divergence) = divergence(&job.tasks[bad]) {
        let to = divergence.position.icount.max(divergence.found.icount).saturating_add(1);
        span.to_icount = if span.to_icount == 0 { to } else { to.min(span.to_icount) };
    }
    job.tasks.push(Task::new(Work::Lockstep, Phase::Narrowing, span));
    job.phase = Phase::Narrowing;
}

/// Returns whether a hunt without a candidate should find the instruction at which QEMU stops following the
/// log. That takes another replay, and only the report of a single hunt shows the result.
fn should_locate_stop(job: &Job, bad: usize) -> bool {
    let has_stopped = |found: &Divergence| {
        !matches!(found.kind, DivergenceKind::State | DivergenceKind::WrongRole | DivergenceKind::Output)
    };
    job.build.starts_with(BUILD_PREFIX)
        && job.batch.is_empty()
        && divergence(&job.tasks[bad]).is_some_and(has_stopped)
}

/// Replays the diverging span until it has a judgement, and then continues or ends the hunt.
fn confirm(job: &mut Job) {
    let Some(bad) = first_diverged(job) else { return finish(job, None) };
    // The built-in machine is deterministic, so a difference in lockstep already shows that the candidate is at fault.
    let skips_baseline = !job.is_qemu() && findings(job).next().is_some();
    let Some(mut judgement) = replay::judge_span(job, bad, skips_baseline) else { return };
    let is_narrowed = tasks_in_phase(job, Phase::Narrowing).next().is_some();
    if judgement.conclusion != Conclusion::Unreplayable && !is_narrowed && job.restart_hunt(bad) {
        return;
    }
    match judgement.conclusion {
        Conclusion::Diverged if !job.is_unchanged() && !is_narrowed => narrow(job, bad),
        Conclusion::Unreplayable if job.is_unchanged() && !is_narrowed && should_locate_stop(job, bad) => {
            narrow(job, bad)
        }
        Conclusion::Match => {
            // The later spans were dropped, so the hunt cannot report a match.
            judgement.conclusion = Conclusion::Inconclusive;
            finish(job, Some(judgement));
        }
        _ => finish(job, Some(judgement)),
    }
}

/// Ends the hunt. `judgement` is the judgement on the diverging span, if there is one.
fn finish(job: &mut Job, judgement: Option<Judgement>) {
    // If the two runs differ only in the input files that the user replaced, the replacement had no effect on
    // the guest. Do not report that as a divergence, unless semihosting has passed the replaced bytes on as output.
    let first = first_diverged(job).and_then(|bad| divergence(&job.tasks[bad]));
    let has_other_output = first.is_some_and(|found| found.kind == DivergenceKind::Output);
    let inputs = findings(job)
        .find(|finding| finding.kind == INPUTS && !has_other_output)
        .map(|found| found.inputs.clone());
    let finding = findings(job).filter(|f| f.kind != INPUTS).min_by_key(|f| f.icount).cloned();
    let bad = first_diverged(job).filter(|_| inputs.is_none() || finding.is_some());
    // The counts come from nodes, so their sum could overflow.
    let replayed = job.tasks.iter().map(instructions).fold(0, u64::saturating_add);
    let is_found = bad.is_some() || finding.is_some();
    let hunted = HuntResult {
        finding,
        inputs,
        bad_span: bad,
        interval: bad.and_then(|bad| divergence(&job.tasks[bad])).map(Into::into),
        last_good_snapshot: bad.map(|bad| job.tasks[bad].span.from_icount),
        repeated: bad.and_then(|bad| repeated(job, bad)),
        replayed_instructions: replayed,
    };
    job.result =
        JobResult::Hunt { spans: tasks_in_phase(job, Phase::Spans).count(), hunted: Box::new(hunted) };
    let judgement = match judgement {
        _ if !is_found => {
            let start = job.first_compared().filter(|start| *start > job.from_icount && job.from_icount > 0);
            let reason = start.map(|start| {
                format!(
                    "the comparison started only at icount {}, where the first snapshot was possible",
                    grouped(start)
                )
            });
            Judgement { conclusion: Conclusion::Match, reason }
        }
        Some(judgement) => judgement,
        None => Conclusion::Diverged.into(),
    };
    replay::conclude(job, judgement);
}

/// Returns the differences between the recorded execution and the candidate. Without a candidate there are
/// none: a task then reports where the replay stopped, which may be long after the first difference.
fn findings(job: &Job) -> impl Iterator<Item = &Finding> {
    job.tasks.iter().filter(|_| !job.is_unchanged()).filter_map(|task| match &task.result {
        Some(TaskResult::Lockstep { finding, .. }) => finding.as_ref(),
        _ => None,
    })
}

fn instructions(task: &Task) -> u64 {
    match &task.result {
        Some(TaskResult::Replay(verdict)) => verdict.instructions,
        Some(TaskResult::Lockstep { replayed_instructions, .. }) => *replayed_instructions,
        Some(
            TaskResult::Index { .. }
            | TaskResult::Snapshot(_)
            | TaskResult::Recorded(_)
            | TaskResult::Archived(_),
        )
        | None => 0,
    }
}

/// Compares the first replay of the diverging span with its repetition. Returns `None` unless both have a
/// verdict.
fn repeated(job: &Job, bad: usize) -> Option<Repeated> {
    let again = job.confirming(bad).next()?;
    let first = job.tasks[bad].verdict()?;
    let second = again.verdict()?;
    let is_same = first.divergence() == second.divergence() && first.digest == second.digest;
    Some(Repeated { first: job.tasks[bad].node.clone(), node: again.node.clone(), same: is_same })
}

impl Job {
    /// Returns whether the job is a hunt that could not save the temporary snapshot for its only span.
    pub fn has_no_start(&self) -> bool {
        self.tasks.iter().all(|task| task.is_merged)
    }

    /// Returns the icount from which a hunt has compared the spans up to its first divergence.
    pub fn first_compared(&self) -> Option<u64> {
        let spans = &self.tasks[..first_diverged(self).map_or(self.span_count(), |bad| bad + 1)];
        spans.iter().filter_map(Task::verdict).map(|verdict| verdict.from.icount).min()
    }

    /// Returns the task of the span in which a hunt has confirmed a divergence, even if it then failed to narrow it.
    pub fn diverged_span(&self) -> Option<&Task> {
        let is_confirmed = self.outcome == JobOutcome::Diverged
            || (self.is_qemu() && self.tasks.iter().any(|task| task.phase == Phase::Narrowing));
        first_diverged(self).filter(|_| is_confirmed).map(|bad| &self.tasks[bad])
    }

    /// Returns the result of a hunt that has ended with a verdict.
    pub fn hunt_result(&self) -> Option<&HuntResult> {
        match &self.result {
            JobResult::Hunt { hunted, .. } => Some(hunted),
            _ => None,
        }
    }

    /// Returns the details of a hunt's finding.
    pub fn explanation(&self) -> Option<&Explanation> {
        let wanted = self.hunt_result()?.finding.as_ref()?;
        let has_it = |task: &&Task| matches!(&task.result, Some(TaskResult::Lockstep { finding: Some(own), .. }) if own == wanted);
        self.tasks.iter().find(has_it)?.explanation.as_deref()
    }
}
