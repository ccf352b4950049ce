//! Reports on finished jobs. The table, JSON and HTML outputs are all rendered from these types.

mod conclusion;
mod explanation;
mod reproducer;

pub use conclusion::{Conclusion, Judgement, WithJudgement};
pub use explanation::Explanation;
pub use reproducer::{Reproducer, Reproduction};

use crate::event::{Position, Role};
use crate::id::{Hash, RecordingId};
use crate::v1;
use crate::verdict::{Divergence, DivergenceKind, Finding, Outcome, Proof, Side, TaskResult, Verdict};
use crate::wire::{JobOutcome, Phase, TaskState, UnknownWord};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

/// The error message of a cancelled job. Clients compare against this text, so it must not change.
pub const CANCELLED: &str = "it was cancelled";

/// The details of a job's outcome, which `JobRow.result` holds as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum JobResult {
    /// The job has no details other than the results of its tasks.
    #[default]
    Nothing,
    /// The job failed.
    Failed {
        /// The error message, usually from the task that failed.
        error: String,
        /// Whether the job failed because no node has a suitable emulator version or host. The job might then
        /// succeed on another cluster.
        #[serde(default)]
        incompatible: bool,
    },
    /// The result of a hunt, which searches for the first instruction at which a replay diverges.
    Hunt {
        /// The number of spans (ranges between snapshots) that the hunt replayed in its first phase.
        spans: usize,
        /// The hunt's findings.
        #[serde(flatten)]
        hunted: Box<HuntResult>,
    },
    /// The result of an index job.
    Index {
        /// The instruction counts of the new snapshots.
        snapshots: Vec<u64>,
    },
}

/// The outcome of one replay of a recording, which the coordinator stores as the recording's last result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LastReplay {
    /// The recording that was replayed.
    pub recording: RecordingId,
    /// Whether the replay matched or diverged.
    pub outcome: JobOutcome,
    /// The emulator build that replayed the recording.
    pub emulator: String,
    /// The time at which the replay ended, in milliseconds since the Unix epoch.
    pub at_unix_ms: u64,
    /// The sum of the durations of the replay's tasks, in seconds.
    pub seconds: f64,
}

impl LastReplay {
    /// Returns whether the replay matched.
    pub fn is_match(&self) -> bool {
        self.outcome == JobOutcome::Match
    }
}

/// The result of a hunt, which searches for the first instruction at which a replay diverges.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct HuntResult {
    /// The first instruction after which the two machines differed.
    pub finding: Option<Finding>,
    /// The inputs that the user replaced in one of the two executions, if the replacement had no effect on
    /// the guest.
    pub inputs: Option<Vec<String>>,
    /// The index of the first span that diverged.
    pub bad_span: Option<usize>,
    /// The range between the last state check event that matched and the first that did not.
    pub interval: Option<Interval>,
    /// The instruction count of the snapshot at which the diverging span starts.
    pub last_good_snapshot: Option<u64>,
    /// The result of replaying the diverging span a second time.
    pub repeated: Option<Repeated>,
    /// The total number of instructions that the hunt's tasks replayed.
    #[serde(default)]
    pub replayed_instructions: u64,
}

/// The range of a log between the last state check event that matched and the first that did not.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Interval {
    /// The kind of mismatch that ended the range.
    pub kind: DivergenceKind,
    /// The position of the last state check that matched.
    pub from: Position,
    /// The position of the first state check that failed.
    pub to: Position,
    /// The event that the log has at the failed state check.
    pub expected: Side,
    /// The event that the replay produced instead.
    pub found: Side,
    /// The guest's program counter at the failed state check.
    pub pc: u64,
    /// The hart that `pc` belongs to, if the machine has several harts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hart: Option<u32>,
}

impl From<&Divergence> for Interval {
    fn from(divergence: &Divergence) -> Interval {
        Interval {
            kind: divergence.kind,
            from: divergence.last_good,
            to: divergence.position,
            expected: divergence.expected.clone(),
            found: divergence.found.clone(),
            pc: divergence.pc,
            hart: divergence.hart,
        }
    }
}

/// The result of replaying a diverging span a second time, on another node if possible.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repeated {
    /// The node that ran the first replay.
    pub first: String,
    /// The node that ran the second replay.
    pub node: String,
    /// Whether both replays had the same divergence and the same final digest.
    pub same: bool,
}

/// The report on one span of a job. A span is a range of the recording that one node replays.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct SpanReport {
    /// The instruction count at which the span starts.
    pub from: u64,
    /// The instruction count at which the span ends.
    pub to: u64,
    /// The node that last worked on the span.
    pub node: String,
    /// How many times the span has been leased to a node, including the current lease.
    pub attempt: u32,
    /// The name of a [`TaskState`]. It is a string, because a newer coordinator may send an unknown state.
    pub state: String,
    /// The outcome of the span's replay, or `None` if the replay has not finished.
    pub verdict: Option<JobOutcome>,
    /// The divergence, if the replay diverged in this span.
    pub divergence: Option<Divergence>,
    /// The number of events whose thread role was checked.
    pub role_checked: Option<u64>,
    /// The number of checked events that ran on the wrong thread role.
    pub role_mismatches: Option<u64>,
    /// The digest of the machine state at the end of the span.
    pub digest: Option<Hash>,
    /// The duration of the span's replay, in seconds.
    pub seconds: f64,
}

impl SpanReport {
    fn new(verdict: Option<&Verdict>) -> SpanReport {
        SpanReport {
            from: 0,
            to: 0,
            node: String::new(),
            attempt: 1,
            state: TaskState::Done.into(),
            verdict: verdict.map(|verdict| (&verdict.outcome).into()),
            divergence: verdict.and_then(|verdict| verdict.divergence().cloned()),
            role_checked: verdict.map(|verdict| verdict.role_checked),
            role_mismatches: verdict.map(|verdict| verdict.role_mismatches),
            digest: verdict.and_then(|verdict| verdict.digest),
            seconds: 0.0,
        }
    }
}

impl From<&v1::TaskRow> for SpanReport {
    fn from(task: &v1::TaskRow) -> SpanReport {
        SpanReport {
            from: task.from_icount,
            to: task.to_icount,
            node: task.node.clone(),
            attempt: task.attempt,
            state: task.state.clone(),
            seconds: task.elapsed_us as f64 / 1e6,
            ..SpanReport::new(verdict_of(task).as_ref())
        }
    }
}

/// Returns the verdict of a task that has replayed a span.
pub fn verdict_of(task: &v1::TaskRow) -> Option<Verdict> {
    match serde_json::from_slice(&task.verdict).ok()? {
        TaskResult::Replay(verdict) => Some(verdict),
        TaskResult::Lockstep { .. }
        | TaskResult::Index { .. }
        | TaskResult::Snapshot(_)
        | TaskResult::Recorded(_)
        | TaskResult::Archived(_) => None,
    }
}

/// Returns the number of instructions that the spans with these `verdicts` have compared with their recording.
///
/// A span counts in full if it matched or reached the comparison of its final state. Any other span counts up to its last
/// good event. An instruction that several spans have replayed counts once.
pub fn compared_instructions<'a>(verdicts: impl IntoIterator<Item = &'a Verdict>) -> u64 {
    covered_instructions(verdicts.into_iter().map(|verdict| match verdict.divergence() {
        Some(found) if found.kind != DivergenceKind::State => verdict.from.icount..found.last_good.icount,
        _ => verdict.from.icount..verdict.to.icount,
    }))
}

/// Returns the number of instructions that lie in at least one of `ranges`.
pub fn covered_instructions(ranges: impl IntoIterator<Item = Range<u64>>) -> u64 {
    let mut ranges = Vec::from_iter(ranges.into_iter().map(|range| (range.start, range.end)));
    ranges.sort_unstable();
    let mut counted_to = 0;
    let mut sum = 0;
    for (from, to) in ranges {
        sum += to.saturating_sub(from.max(counted_to));
        counted_to = counted_to.max(to);
    }
    sum
}

/// Formats the share of `total` instructions that was `compared`. It is rounded down, so that 100% means all.
pub fn compared_share(compared: u64, total: u64) -> String {
    let tenths = u128::from(compared.min(total)) * 1000 / u128::from(total.max(1));
    format!("{}.{}% of the instructions were compared", tenths / 10, tenths % 10)
}

impl From<&Outcome> for JobOutcome {
    fn from(outcome: &Outcome) -> JobOutcome {
        match outcome {
            Outcome::Match => JobOutcome::Match,
            Outcome::Diverged(_) => JobOutcome::Diverged,
        }
    }
}

/// The report on the replay of a recording, which may have been split into spans.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReplayReport {
    /// Whether the replay matched or diverged.
    pub verdict: JobOutcome,
    /// The divergence of the first span that diverged.
    pub divergence: Option<Divergence>,
    /// The number of instructions executed.
    pub instructions: u64,
    /// The number of log events replayed.
    pub events: u64,
    /// The number of events whose thread role was checked.
    pub role_checked: u64,
    /// The number of checked events that ran on the wrong thread role.
    pub role_mismatches: u64,
    /// The number of checkpoints executed, by kind and then by thread role.
    pub checkpoints: BTreeMap<String, BTreeMap<String, u64>>,
    /// The digest of the machine state at the end of the replay.
    pub digest: Option<Hash>,
    /// A description of the machine state that the digests cover.
    pub coverage: Option<String>,
    /// Whether the recording was replayed in one piece, or as separate spans between snapshots.
    pub proof: Proof,
    /// The elapsed time in seconds, including the time spent waiting for nodes.
    pub seconds: f64,
    /// The job's id, or empty if the replay ran in the client's process.
    pub job: String,
    /// The reports on the individual spans.
    pub spans: Vec<SpanReport>,
}

impl ReplayReport {
    /// The former name of [`ReplayReport::from_job`].
    #[deprecated = "use `from_job`"]
    pub fn of_job(job: &v1::JobRow, seconds: f64) -> Result<ReplayReport, UnknownWord> {
        ReplayReport::from_job(job, seconds)
    }

    /// The former name of [`ReplayReport::from_verdict`].
    #[deprecated = "use `from_verdict`"]
    pub fn of_verdict(verdict: &Verdict, seconds: f64) -> ReplayReport {
        ReplayReport::from_verdict(verdict, seconds)
    }

    /// Builds the report for a finished replay job.
    pub fn from_job(job: &v1::JobRow, seconds: f64) -> Result<ReplayReport, UnknownWord> {
        let verdicts: Vec<Verdict> = job.tasks.iter().filter_map(verdict_of).collect();
        let spans = job.tasks.iter().map(SpanReport::from).collect();
        Ok(ReplayReport::new(job.outcome.parse()?, job.id.clone(), &verdicts, spans, seconds))
    }

    /// Builds the report for a replay that ran in this process.
    pub fn from_verdict(verdict: &Verdict, seconds: f64) -> ReplayReport {
        let span = SpanReport {
            from: verdict.from.icount,
            to: verdict.to.icount,
            node: "this process".into(),
            seconds,
            ..SpanReport::new(Some(verdict))
        };
        let verdicts = std::slice::from_ref(verdict);
        ReplayReport::new((&verdict.outcome).into(), String::new(), verdicts, vec![span], seconds)
    }

    fn new(
        outcome: JobOutcome,
        job: String,
        verdicts: &[Verdict],
        spans: Vec<SpanReport>,
        seconds: f64,
    ) -> ReplayReport {
        let sum = |field: fn(&Verdict) -> u64| verdicts.iter().map(field).sum::<u64>();
        let mut checkpoints: BTreeMap<String, BTreeMap<String, u64>> = BTreeMap::new();
        for (kind, roles) in verdicts.iter().flat_map(|verdict| &verdict.checkpoints) {
            for (role, count) in roles {
                *checkpoints.entry(kind.clone()).or_default().entry(role.clone()).or_default() += count;
            }
        }
        ReplayReport {
            verdict: outcome,
            divergence: verdicts.iter().find_map(|verdict| verdict.divergence().cloned()),
            instructions: sum(|v| v.instructions),
            events: sum(|v| v.events),
            role_checked: sum(|v| v.role_checked),
            role_mismatches: sum(|v| v.role_mismatches),
            checkpoints,
            digest: verdicts.last().and_then(|verdict| verdict.digest),
            coverage: verdicts.first().cloned().map(|mut first| {
                verdicts.iter().for_each(|verdict| first.add_caveats_of(verdict));
                first.coverage
            }),
            proof: match verdicts {
                [one] => one.proof,
                _ => Proof::Spans,
            },
            seconds,
            job,
            spans,
        }
    }
}

/// The report of a hunt, which locates the first instruction at which a replay diverges.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DivergenceReport {
    /// Whether the hunt found a divergence.
    pub outcome: JobOutcome,
    /// The emulator version that was compared with the version that made the recording.
    pub against: String,
    /// The id of the hunt's job.
    pub job: String,
    /// The elapsed time in seconds, including the time spent waiting for nodes.
    pub seconds: f64,
    /// The spans (ranges between snapshots) that the hunt replayed in its first phase.
    pub spans: Vec<SpanReport>,
    /// The hunt's findings.
    #[serde(flatten)]
    pub hunted: HuntResult,
    /// The log's events within the interval in which the replay diverged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub events: Option<Vec<EventLine>>,
}

/// A log event, described for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventLine {
    /// The event's index in the log.
    pub event: u64,
    /// The instruction count at which the event occurred.
    pub icount: u64,
    /// The thread role on which the event occurred.
    pub role: Role,
    /// A description of the event.
    pub what: String,
}

/// The error for a job row that cannot be parsed, perhaps because a newer release wrote it.
#[derive(Debug, thiserror::Error)]
pub enum UnreadableJob {
    /// The job's outcome is unknown.
    #[error(transparent)]
    Outcome(#[from] UnknownWord),
    /// The job's result is not JSON of a known form.
    #[error("cannot parse the job's result, which may come from a newer version of Heddle: {0}")]
    Result(#[from] serde_json::Error),
}

impl DivergenceReport {
    /// Builds the report for a finished hunt.
    pub fn new(job: &v1::JobRow, seconds: f64) -> Result<DivergenceReport, UnreadableJob> {
        let hunted = match serde_json::from_slice(&job.result)? {
            JobResult::Hunt { hunted, .. } => *hunted,
            JobResult::Nothing | JobResult::Failed { .. } | JobResult::Index { .. } => HuntResult::default(),
        };
        Ok(DivergenceReport {
            outcome: job.outcome.parse()?,
            against: job.against.clone(),
            job: job.id.clone(),
            seconds,
            spans: job.tasks.iter().filter(|task| task.what == Phase::Spans).map(SpanReport::from).collect(),
            hunted,
            events: None,
        })
    }
}

/// The former name of [`LastReplay`].
#[deprecated = "use `LastReplay`"]
pub type Judged = LastReplay;

/// The former name of [`DivergenceReport`].
#[deprecated = "use `DivergenceReport`"]
pub type Card = DivergenceReport;

/// The former name of [`HuntResult`].
#[deprecated = "use `HuntResult`"]
pub type Hunted = HuntResult;
