//! Summarizes the result of one job in one row of a table.

use super::{Links, RecordingLink};
use crate::work::job::{Job, Task};
use crate::work::summary::{Verdict, error, judgement, run};
use heddle_proto::Divergence;
use heddle_proto::run::{ConsoleComparison, RunDetails};
use heddle_proto::units::grouped;
use heddle_proto::wire::{JobKind, JobOutcome};
use serde::Serialize;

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
        let mut recording = links.get(job.recording)?;
        let mut console = None;
        let first = divergences(job).next().map(|(_, divergence)| divergence);
        let located = job.hunt_result().and_then(|hunted| hunted.finding.as_ref());
        let mut details = vec![];
        details.extend(match (located, first) {
            (Some(found), _) => Some(format!("{} at instruction {}", found.kind, grouped(found.icount))),
            (_, Some(first)) => {
                Some(format!("{} at instruction {}", first.kind, grouped(first.position.icount)))
            }
            _ => None,
        });
        details.extend((!job.side_b.is_empty()).then(|| "with replaced inputs".into()));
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
    let verdicts = job.tasks.iter().filter_map(Task::verdict);
    verdicts.filter_map(|verdict| Some((verdict.from.icount, verdict.divergence()?)))
}
