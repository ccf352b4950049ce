//! Concludes a replay job. Each span that diverged is first confirmed by the extra tasks that [`confirm`] asks for.
//!
//! The extra tasks follow the job's spans, and never replace a span's verdict while the job runs. A coordinator of
//! release 0.5.0 that takes over therefore still sees the divergence, and cannot mistake a baseline's match for the
//! candidate's.

use crate::work::confirm::{self, Confirmation, Step};
use crate::work::job::{Job, JobKind, JobState, Task, TaskState, Work};
use heddle_proto::finding::Share;
use heddle_proto::report::{Conclusion, JobResult, Judgement, compared_instructions, compared_share};
use heddle_proto::verdict::{Comparison, TaskResult, Verdict};
use heddle_proto::wire::{JobOutcome, Phase};

/// The first words of the coverage of a replay on QEMU by a node before release 0.8.0, which compares no output.
const EARLIER_COVERAGE: [&str; 2] = ["ram by page", "icount"];

/// Adds the tasks that confirm the job's divergences, or ends the job if it needs no more replays.
pub fn advance(job: &mut Job) {
    job.merge_waiting_spans();
    let spans = job.span_count();
    if !job.tasks[..spans].iter().all(Task::has_ended) || job.retry_first_difference() {
        return;
    }
    // Visit every span even if an earlier one is undecided, so that the spans are confirmed in parallel.
    let judgements: Vec<Option<Judgement>> = (0..spans).map(|index| judge_span(job, index, false)).collect();
    let Some(mut judgements) = judgements.into_iter().collect::<Option<Vec<Judgement>>>() else { return };
    let has_waived_spans = waive_unadaptable(job, &mut judgements);
    let Some(mut judgement) = judgements.iter().min_by_key(|judgement| precedence(judgement)).cloned() else {
        return;
    };
    for (index, own) in judgements.iter().enumerate() {
        if job.tasks[index].is_match() == Some(true) {
            continue;
        }
        if own.conclusion == Conclusion::Match || own.conclusion == judgement.conclusion {
            let confirmation = confirmation(job, index, false);
            let verdict = confirmation.replays.get(confirmation.representative(own.conclusion));
            job.tasks[index].result = verdict.map(|verdict| TaskResult::Replay((*verdict).clone()));
        } else {
            // Findings are computed from the spans' verdicts, so remove a divergence that the job does not stand by.
            (job.tasks[index].state, job.tasks[index].result) = (TaskState::Dropped, None);
        }
    }
    let unjudged = |conclusion| judgements.iter().find(|other| other.conclusion == conclusion);
    if judgement.conclusion == Conclusion::Diverged
        && let Some(other) = unjudged(Conclusion::Inconclusive).or(unjudged(Conclusion::Unreplayable))
    {
        judgement = judgement.with_other_span(other);
    }
    if job.is_on_other_release() && (judgement.conclusion != Conclusion::Match || has_waived_spans) {
        judgement = judgement.with_remark(&coverage(&job.tasks[..spans]));
    }
    conclude(job, judgement);
}

/// Counts the spans that cannot be adapted to the candidate as matches, if the job's `min_compared` allows for them. Returns
/// whether there were any.
fn waive_unadaptable(job: &Job, judgements: &mut [Judgement]) -> bool {
    let spans = &job.tasks[..judgements.len()];
    let lost = spans.iter().zip(&*judgements).filter(|(_, judgement)| judgement.is_unadaptable());
    let lost = lost.map(|(task, _)| task.span.instructions).sum::<u64>();
    let total = length(spans);
    let is_waived = lost > 0 && Share::of(total.saturating_sub(lost), total) >= job.min_compared;
    for judgement in judgements.iter_mut().filter(|judgement| is_waived && judgement.is_unadaptable()) {
        *judgement = Judgement::new(Conclusion::Match, "a span could not be adapted to this release of QEMU");
    }
    is_waived
}

/// Returns the number of instructions in a replay's `spans`.
fn length(spans: &[Task]) -> u64 {
    // The first span of a recording that lacks its start has no start position.
    let start = spans.first().map_or(0, |first| first.span.to_icount.saturating_sub(first.span.instructions));
    spans.last().map_or(0, |last| last.span.extended_to_power_on().instructions).saturating_sub(start)
}

/// Describes how many of a replay's `spans` have matched, and how much of the recording they have compared.
fn coverage(spans: &[Task]) -> String {
    let matched = spans.iter().filter(|task| task.is_match() == Some(true)).count();
    let compared = compared_instructions(spans.iter().filter_map(Task::verdict));
    format!("{matched} of {} spans matched, and {}", spans.len(), compared_share(compared, length(spans)))
}

/// Orders the judgements on a job's spans. The lowest becomes the judgement on the job.
fn precedence(judgement: &Judgement) -> (u8, bool) {
    match judgement.conclusion {
        Conclusion::Diverged => (0, false),
        Conclusion::Unreplayable => (1, false),
        Conclusion::Inconclusive => (2, false),
        Conclusion::Match => (3, judgement.reason.is_none()),
    }
}

/// Ends a replay or hunt, with the outcome that release 0.5.0 has for `judgement`.
pub fn conclude(job: &mut Job, mut judgement: Judgement) {
    if let Some(substitute) = job.substitute() {
        judgement = confirm::with_substitute(judgement, &job.build, substitute);
    }
    let verdicts = job.span_verdicts();
    if job.has_candidate() {
        judgement = confirm::require_comparisons(judgement, &verdicts, &job.waived);
    }
    let judgement = judgement.with_caveats(&verdicts);
    let outcome = match judgement.conclusion {
        Conclusion::Match => JobOutcome::Match,
        Conclusion::Diverged => JobOutcome::Diverged,
        Conclusion::Unreplayable if job.is_unchanged() => JobOutcome::Diverged,
        Conclusion::Unreplayable | Conclusion::Inconclusive => JobOutcome::Error,
    };
    job.outcome = outcome.into();
    job.state = JobState::Done;
    if outcome == JobOutcome::Error {
        let incompatible = judgement.needs_other_emulator();
        job.result = JobResult::Failed { error: judgement.to_string(), incompatible };
        job.state = JobState::Failed;
    }
    job.judgement = Some(judgement).filter(|judgement| *judgement != Conclusion::Match.into());
}

/// Returns the judgement on a span that has ended, or `None` while it needs more replays. Adds the task for the next
/// such replay.
pub fn judge_span(job: &mut Job, index: usize, skips_baseline: bool) -> Option<Judgement> {
    let task = &job.tasks[index];
    let Some(verdict) = task.verdict() else {
        if task.is_merged || (task.is_replaced() && task.error.is_empty()) {
            // Another task replays this span, and has the judgement.
            return Some(Conclusion::Match.into());
        }
        let stated = Judgement::from_error(&task.error, false);
        if stated.as_ref().is_some_and(Judgement::is_unadaptable) {
            return stated;
        }
        let stated = stated.and_then(|judgement| judgement.reason);
        let reason = format!("a span has no verdict: {}", stated.as_ref().unwrap_or(&task.error));
        return Some(Judgement::new(Conclusion::Inconclusive, reason));
    };
    let Some(divergence) = verdict.divergence().cloned() else {
        // The first span loaded no snapshot, so only a comparison of the final state can outweigh its divergence.
        if let Some(fault) =
            task.snapshot_fault().filter(|_| index == 0 && task.is_replaced() && verdict.digest.is_none())
        {
            let reason = format!(
                "the first span diverged ({fault}); the whole recording matched, but has no final state to compare"
            );
            return Some(Judgement::new(Conclusion::Inconclusive, reason));
        }
        let reason = match task.snapshot_fault() {
            Some(_) if task.has_broken_snapshot => {
                Some("QEMU could not continue from a snapshot, but the span matched from power-on")
            }
            Some(_) => Some("a span diverged because of a snapshot, but matched from power-on"),
            None => task.is_disputed.then_some("a second node reported a different result for a span"),
        };
        return Some(Judgement { conclusion: Conclusion::Match, reason: reason.map(String::from) });
    };
    let step = match confirmation(job, index, skips_baseline).next_step() {
        Step::Conclude(judgement) => {
            let is_unloadable =
                job.confirming(index).any(|task| task.is_baseline && task.has_broken_snapshot);
            if is_unloadable && divergence.is_crash() && !task.is_confirmed_from_power_on() {
                let reason = "the candidate has crashed after a snapshot from which the recording's own QEMU cannot continue either";
                return Some(Judgement::new(Conclusion::Inconclusive, reason));
            }
            if judgement.conclusion == Conclusion::Unreplayable && job.retry_as_whole(index) {
                return job.tasks[index].has_ended().then(|| Conclusion::Match.into());
            }
            return Some(judgement);
        }
        step => step,
    };
    let task = &job.tasks[index];
    if let Some(last) = job.confirming(index).last().filter(|last| last.verdict().is_none()) {
        let is_running = !last.has_ended() && !last.has_failed();
        return (!is_running)
            .then(|| confirm::unconfirmed(&divergence, &step, &last.error, last.is_incompatible));
    }
    let is_baseline = step == Step::Baseline;
    let previous = job.confirming(index).filter(|task| task.is_baseline == is_baseline).last();
    let mut span = task.planned_span.as_deref().unwrap_or(&task.span).clone();
    if is_baseline && previous.is_some() && job.is_qemu() {
        // The first baseline may have diverged only because QEMU's snapshot lacks the state of a device.
        span = span.extended_to_power_on();
    }
    let next = Task {
        confirms: Some(index),
        is_baseline,
        avoid: previous.or((!is_baseline).then_some(task)).map(|task| task.node.clone()),
        ..Task::new(Work::Replay, Phase::Repeat, span)
    };
    job.tasks.push(next);
    job.phase = Phase::Repeat;
    None
}

fn confirmation(job: &Job, index: usize, skips_baseline: bool) -> Confirmation<'_> {
    let task = &job.tasks[index];
    let verdicts = |is_baseline: bool| {
        job.confirming(index).filter(move |task| task.is_baseline == is_baseline).filter_map(Task::verdict)
    };
    // The replay from power-on counts as a repetition, except in a hunt, whose report describes a repetition of its own.
    let from_power_on =
        task.verdict().filter(|_| task.is_confirmed_from_power_on() && job.kind == JobKind::Replay);
    Confirmation {
        replays: task.verdict().into_iter().chain(from_power_on).chain(verdicts(false)).collect(),
        baselines: verdicts(true).collect(),
        has_candidate: !job.is_unchanged(),
        is_qemu: job.is_qemu(),
        skips_baseline,
        diverged_from_power_on: task.snapshot_attempt.is_some(),
    }
}

impl Job {
    /// Returns the number of tasks in the first phase of a replay or hunt.
    pub fn span_count(&self) -> usize {
        self.tasks.iter().take_while(|task| task.phase == Phase::Spans).count()
    }

    /// Returns the tasks that confirm the divergence of a span, oldest first.
    pub fn confirming(&self, index: usize) -> impl Iterator<Item = &Task> {
        self.tasks.iter().filter(move |task| task.confirms == Some(index))
    }

    /// Returns whether the job has matched only because of a waiver or its `min_compared`. Such a match is no evidence for anyone else.
    pub fn is_waived_match(&self) -> bool {
        self.outcome == JobOutcome::Match
            && self.has_candidate()
            && (self.tasks.iter().any(|task| task.is_incompatible && task.result.is_none())
                || Comparison::missing_from(&self.span_verdicts())
                    .into_iter()
                    .any(|missing| self.waived.contains(missing)))
    }

    /// Returns the verdicts of the job's spans, including what an older node did not compare.
    fn span_verdicts(&self) -> Vec<Verdict> {
        let mut verdicts =
            Vec::from_iter(self.tasks[..self.span_count()].iter().filter_map(Task::verdict).cloned());
        for verdict in &mut verdicts {
            if EARLIER_COVERAGE.iter().any(|start| verdict.coverage.starts_with(start)) {
                ["output", "exit code"].into_iter().for_each(|what| verdict.add_not_compared(what));
                if verdict.role_checked > 0 {
                    verdict.set_roles_only_checked();
                }
            }
        }
        verdicts
    }
}
