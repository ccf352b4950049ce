//! The views of a job.

use super::View;
use crate::report::{Conclusion, Judgement, SpanReport};
use crate::wire::TaskState;
use crate::{RecordingId, v1};
use serde::Serialize;
use serde_json::Value;

/// A job, as `heddle get jobs` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct JobView {
    /// The job's id.
    pub name: String,
    /// The name of the job's [`JobKind`](crate::wire::JobKind).
    pub kind: String,
    /// The name of the job's recording, or its short id if the name is unknown.
    pub recording: String,
    /// The name of the job's [`JobState`](crate::wire::JobState).
    pub state: String,
    /// The name of the job's current [`Phase`](crate::wire::Phase).
    pub phase: String,
    /// The name of the job's [`JobOutcome`](crate::wire::JobOutcome), or an empty string while the job runs.
    pub outcome: String,
    /// The verdict of a replay or hunt, or `None` if the job has none.
    pub conclusion: Option<Conclusion>,
    /// The explanation of the verdict, if it needs one.
    pub reason: Option<String>,
    /// The emulator build that the job runs the recording against.
    pub against: String,
    /// The id of the job's batch, or an empty string if the job has no batch.
    pub batch: String,
    /// The number of finished tasks and the total, as in `3/8`.
    pub tasks_done: String,
    /// The creation time in milliseconds since the Unix epoch.
    pub created_unix_ms: u64,
    /// The end time in milliseconds since the Unix epoch, or 0 while the job runs.
    pub ended_unix_ms: u64,
}

impl JobView {
    /// Creates the view. `recording_name` is `None` if the job's recording was deleted or cannot be read.
    pub fn new(job: &v1::JobRow, recording_name: Option<&str>) -> JobView {
        let short_id = || RecordingId::from_slice(&job.recording).unwrap_or_default().short();
        let is_finished =
            |task: &&v1::TaskRow| task.state != TaskState::Waiting && task.state != TaskState::Leased;
        let judgement = Judgement::from_job(job);
        JobView {
            name: job.id.clone(),
            kind: job.kind.clone(),
            recording: recording_name.map_or_else(short_id, String::from),
            state: job.state.clone(),
            phase: job.phase.clone(),
            outcome: job.outcome.clone(),
            conclusion: judgement.as_ref().map(|judgement| judgement.conclusion),
            reason: judgement.and_then(|judgement| judgement.reason),
            against: job.against.clone(),
            batch: job.batch.clone(),
            tasks_done: format!("{}/{}", job.tasks.iter().filter(is_finished).count(), job.tasks.len()),
            created_unix_ms: job.created_unix_ms,
            ended_unix_ms: job.ended_unix_ms,
        }
    }
}

impl View for JobView {
    fn is_named(&self, name: &str) -> bool {
        self.name == name
    }

    fn created_unix_ms(&self) -> Option<u64> {
        Some(self.created_unix_ms)
    }
}

/// A job, as `heddle describe` prints it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct JobDetails {
    /// The fields of the listing.
    #[serde(flatten)]
    pub summary: JobView,
    /// The state and result of each task.
    pub tasks: Vec<SpanReport>,
    /// The job's result, or `null`. It is passed on unparsed, so that fields from a newer coordinator are kept.
    pub result: Value,
}

impl JobDetails {
    /// Extends `summary` with the tasks and the result of `job`.
    pub fn new(summary: JobView, job: &v1::JobRow) -> JobDetails {
        JobDetails {
            summary,
            tasks: job.tasks.iter().map(SpanReport::from).collect(),
            result: serde_json::from_slice(&job.result).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_see_the_fields_and_age_of_a_job() {
        let task = |state: TaskState| v1::TaskRow { state: state.into(), ..Default::default() };
        let job = v1::JobRow {
            kind: "replay".into(),
            tasks: [TaskState::Done, TaskState::Leased, TaskState::Waiting].map(task).into(),
            created_unix_ms: 1_000,
            ..Default::default()
        };
        let selector =
            "kind=replay,recording=boot,tasks_done=1/3,age=60,ended_unix_ms<1,!team".parse().unwrap();
        assert!(JobView::new(&job, Some("boot")).matches(&selector, 61_000));
        assert!(!JobView::new(&job, None).matches(&selector, 61_000));
    }
}
