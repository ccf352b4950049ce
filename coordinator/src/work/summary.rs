//! Condenses a job that has ended to the few bytes by which a batch's results are counted and ordered.

use crate::work::job::Job;
use heddle_proto::RecordingId;
use heddle_proto::report::{CANCELLED, Conclusion, JobResult, Judgement};
use heddle_proto::run::Recorded;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::{JobKind, JobOutcome, JobState};
use serde::{Deserialize, Serialize};

/// A job of a batch that has ended. Summaries are ordered by verdict, and then by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Summary {
    /// How the job ended.
    pub verdict: Verdict,
    /// The job's position in its batch.
    pub number: u32,
    /// The job's recording.
    pub recording: RecordingId,
    /// Whether the job ran on another emulator than the recording's own.
    pub is_on_candidate: bool,
    /// Whether the job matched only because of a waiver.
    pub is_waived_match: bool,
}

impl Summary {
    /// Summarizes the job with this number.
    pub fn new(number: u32, job: &Job) -> Summary {
        Summary {
            verdict: Verdict::of(job),
            number,
            recording: job.recording,
            is_on_candidate: !job.is_unchanged(),
            is_waived_match: job.is_waived_match(),
        }
    }
}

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
    pub fn of(job: &Job) -> Verdict {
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

    /// Returns whether the job needs no attention.
    pub fn is_success(self) -> bool {
        self >= Verdict::Match
    }
}

/// Returns the job's conclusion and its reason, unless the job is an ordinary success.
pub fn judgement(job: &Job) -> Option<Judgement> {
    match (&job.result, job.kind) {
        (JobResult::Failed { error, incompatible }, JobKind::Replay | JobKind::Hunt) => {
            Judgement::from_error(error, *incompatible)
        }
        (_, JobKind::Record) => Judgement::from_error(run(job)?.failure.as_ref()?, false),
        _ => job.judgement.clone(),
    }
}

/// Returns whether a replay or hunt has ended without a divergence, even if a missing comparison kept it from matching.
pub fn found_no_divergence(job: &Job) -> bool {
    job.outcome == JobOutcome::Match || judgement(job).is_some_and(|judgement| judgement.is_uncompared())
}

/// Returns the error of a job that has failed.
pub fn error(job: &Job) -> Option<&str> {
    match &job.result {
        JobResult::Failed { error, .. } => Some(error),
        _ => None,
    }
}

/// Returns the result of a job that has run a guest.
pub fn run(job: &Job) -> Option<&Recorded> {
    job.tasks.iter().find_map(|task| match &task.result {
        Some(TaskResult::Recorded(run)) => Some(run),
        _ => None,
    })
}
