//! Summarizes the result of one job in one row of a table.

use super::{Links, RecordingLink};
use crate::work::job::Job;
use heddle_proto::Divergence;
use heddle_proto::report::{CANCELLED, Conclusion, JobResult, Judgement};
use heddle_proto::run::{ConsoleComparison, Recorded, RunDetails};
use heddle_proto::units::grouped;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::{JobKind, JobOutcome, JobState};
use serde::{Deserialize, Serialize};

/// How a job ended, most urgent first. It refines the job's [`JobOutcome`] with its [`Conclusion`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// A replay differed from its recording.
    Diverged,
    /// A guest's run failed.
    Failed,
    /// The recording's own emulator cannot replay it.
    Unreplayable,
    /// A timeout or a missing emulator prevented a verdict.
    Inconclusive,
    /// The job ended with another error.
    Error,
    /// The job was stopped.
    Cancelled,
    /// A replay agreed with its recording.
    Match,
    /// A guest's run passed.
    Passed,
    /// A job that checks nothing, such as indexing, succeeded.
    Done,
}

impl Verdict {
    /// Returns the verdict of a job that has ended.
    pub(super) fn of(job: &Job) -> Verdict {
        match (judgement(job).map(|judgement| judgement.conclusion), job.outcome.parse()) {
            _ if error(job).is_some_and(|error| error.ends_with(CANCELLED)) => Verdict::Cancelled,
            (Some(Conclusion::Unreplayable), _) => Verdict::Unreplayable,
            (Some(Conclusion::Inconclusive), _) => Verdict::Inconclusive,
            _ if job.state == JobState::Failed => Verdict::Error,
            _ if matches!(job.kind, JobKind::Index | JobKind::Archive) => Verdict::Done,
            (_, Ok(JobOutcome::Match)) => Verdict::Match,
            (_, Ok(JobOutcome::Diverged)) => Verdict::Diverged,
            (_, Ok(JobOutcome::Passed)) => Verdict::Passed,
            (_, Ok(JobOutcome::Failed)) => Verdict::Failed,
            (_, Ok(JobOutcome::Error) | Err(_)) => Verdict::Error,
        }
    }

    pub(super) fn is_success(self) -> bool {
        self >= Verdict::Match
    }
}

/// The result of a job that has ended.
#[derive(Serialize)]
pub struct ResultView {
    job: String,
    /// The id of the job's batch, or an empty string.
    batch: String,
    kind: JobKind,
    /// The job's recording or, if the job ran a guest, the new recording.
    recording: RecordingLink,
    verdict: Verdict,
    /// One line about the verdict.
    detail: Option<String>,
    /// The end of the console output of a run that failed.
    console: Option<String>,
    /// Whether the job has a divergence that a finding's page can show.
    has_divergence: bool,
    against: String,
    seconds: f64,
    ended_unix_ms: u64,
}

impl ResultView {
    /// Returns `None` if the job's recording is not among the `links` that the caller may see.
    pub(super) fn new(job: &Job, links: &Links) -> Option<ResultView> {
        let (mut recording, mut console) = (links.get(job.recording)?, None);
        let first = divergences(job).next().map(|(_, divergence)| divergence);
        let located = match &job.result {
            JobResult::Hunt { hunted, .. } => hunted.finding.as_ref(),
            _ => None,
        };
        let mut details = vec![];
        details.extend(match (located, first) {
            (Some(found), _) => Some(format!("{} at instruction {}", found.kind, grouped(found.icount))),
            (_, Some(first)) => {
                Some(format!("{} at instruction {}", first.kind, grouped(first.position.icount)))
            }
            _ => None,
        });
        if let Some(mut run) = run(job).cloned() {
            let comparison = RunDetails::take_from(&mut run).and_then(|details| details.console_comparison);
            let has_changed = matches!(comparison, Some(ConsoleComparison::Changed(_)));
            console = run.failure.is_some().then_some(run.console);
            details
                .extend(run.failure.or_else(|| has_changed.then(|| "the console output has changed".into())));
            recording = RecordingLink { id: run.recording, name: run.name, exists: run.is_kept };
        } else {
            details
                .extend(judgement(job).and_then(|judgement| judgement.reason).or(error(job).map(Into::into)));
        }
        Some(ResultView {
            job: job.id.clone(),
            batch: job.batch.clone(),
            kind: job.kind,
            recording,
            verdict: Verdict::of(job),
            detail: (!details.is_empty()).then(|| details.join("; ")),
            console,
            has_divergence: job.outcome == JobOutcome::Diverged && (located.is_some() || first.is_some()),
            against: job.against.clone(),
            seconds: job.tasks.iter().map(|task| task.elapsed_us).sum::<u64>() as f64 / 1e6,
            ended_unix_ms: job.ended_unix_ms,
        })
    }
}

/// Returns each divergence that a job's replays found, with the icount at which that replay started.
pub(super) fn divergences(job: &Job) -> impl Iterator<Item = (u64, &Divergence)> {
    job.tasks.iter().filter_map(|task| match &task.result {
        Some(TaskResult::Replay(verdict)) => Some((verdict.from.icount, verdict.divergence()?)),
        _ => None,
    })
}

pub(super) fn judgement(job: &Job) -> Option<Judgement> {
    match (&job.result, job.kind) {
        (JobResult::Failed { error, incompatible }, JobKind::Replay | JobKind::Hunt) => {
            Judgement::from_error(error, *incompatible)
        }
        (_, JobKind::Record) => Judgement::from_error(run(job)?.failure.as_ref()?, false),
        _ => job.judgement.clone(),
    }
}

fn error(job: &Job) -> Option<&str> {
    match &job.result {
        JobResult::Failed { error, .. } => Some(error),
        _ => None,
    }
}

fn run(job: &Job) -> Option<&Recorded> {
    job.tasks.iter().find_map(|task| match &task.result {
        Some(TaskResult::Recorded(run)) => Some(run),
        _ => None,
    })
}
