//! Jobs and their tasks. The coordinator stores these types as JSON, so their serialized names must not
//! change.

mod snapshot_check;

use crate::work::confirm::INCONCLUSIVE_RETRIES;
use crate::work::spec::{JobSpec, Submission};
use heddle_proto::finding::Share;
use heddle_proto::qemu::{BROUGHT, BUILD_PREFIX, is_other_release};
use heddle_proto::report::{Explanation, JobResult, Judgement};
use heddle_proto::verdict::{TaskResult, Verdict, Waivers};
use heddle_proto::wire::Phase;
pub use heddle_proto::wire::{JobKind, JobState};
use heddle_proto::{RecordingId, SnapshotPlace, v1};
use serde::{Deserialize, Serialize};
use snapshot_check::SnapshotAttempt;

/// The number of failed attempts after which a task is no longer retried.
pub const FAILURES_MAX: u32 = 4;

/// The error for a request to inject a fault into QEMU.
pub const FAULT_NEEDS_BUILTIN: &str = "+flip injects a fault only into the built-in machine, but QEMU made this \
     recording; to test another QEMU, pass its version or path to --against";

/// One operation on one recording, with its tasks and its result.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    /// The job's id. The client chooses the id of a single job. The coordinator generates the ids of a
    /// batch's jobs and hunts.
    pub id: String,
    /// The operation that the job performs.
    pub kind: JobKind,
    /// The batch that the job belongs to, or empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub batch: String,
    /// The submitter, or empty if unknown. Users get equal shares of the nodes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// The scheduling priority. Jobs with a higher priority are leased first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub priority: i32,
    /// The recording that the job works on.
    pub recording: RecordingId,
    /// The emulator build that made the recording, unless the job [follows an open recording](Job::is_following).
    pub build: String,
    /// The build to replay with.
    pub against: String,
    /// The comparisons that a candidate emulator may lack and still match, if they are impossible.
    #[serde(default, skip_serializing_if = "is_default")]
    pub waived: Waivers,
    /// The share of the recording that a replay on a candidate emulator must compare.
    #[serde(default, skip_serializing_if = "is_default")]
    pub min_compared: Share,
    /// For a hunt, the icount at which it should start.
    #[serde(default, skip_serializing_if = "is_default")]
    pub from_icount: u64,
    /// For a hunt that replays only one span in one piece, the icount at which that ends. Such a hunt searches only if the
    /// span diverges.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<u64>,
    /// For a hunt, the files, disks or log that the candidate run uses instead of the recorded ones, as JSON
    /// that the nodes interpret.
    #[serde(default)]
    pub side_b: Vec<u8>,
    /// For an index job, the number of snapshots to create. For a hunt, its budget.
    #[serde(default)]
    pub snapshots: u32,
    /// Whether the job is running, done or failed.
    pub state: JobState,
    /// The current phase. Only a hunt passes through several phases.
    pub phase: Phase,
    /// The job's tasks, in the order of their spans. The tasks of later phases are appended.
    pub tasks: Vec<Task>,
    /// The name of the job's `JobOutcome`, such as `match`. It is empty while the job is running.
    pub outcome: String,
    /// The report of a hunt, the snapshots of an index job, or the error of a failed job.
    pub result: JobResult,
    /// The verdict of a replay or hunt whose spans have ended, unless it is an ordinary match.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub judgement: Option<Judgement>,
    /// The time at which the job was submitted, in milliseconds since the Unix epoch.
    pub created_unix_ms: u64,
    /// The time at which the job ended, in milliseconds since the Unix epoch, or 0 while it is running.
    pub ended_unix_ms: u64,
    /// The job's position in its queue. The lowest rank is leased first.
    #[serde(skip)]
    pub rank: u64,
    /// A key that identifies the guest's files, or 0 if they are unknown.
    #[serde(skip)]
    pub files: u64,
    /// The number of events in the recording, if it was truncated when the job was planned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut_at: Option<u64>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The scheduling state of a task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// The task is waiting to be leased.
    Waiting,
    /// A node holds a lease on the task.
    Leased {
        /// The name of the node.
        node: String,
        /// The time at which the lease expires, in milliseconds since the Unix epoch.
        until_unix_ms: u64,
    },
    /// The task has a result.
    Done,
    /// The task was abandoned, because its job no longer needs the result.
    Dropped,
}

/// The operation that a task performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Work {
    /// Replays the span with the job's `against` build.
    Replay,
    /// Creates snapshots.
    Index,
    /// Runs the guest again and records the run.
    Record,
    /// Copies the recording to or from the archive, or verifies the archived copy.
    Archive,
    /// Runs the recorded build and `against` in lockstep, comparing their states at ever shorter intervals.
    Lockstep,
    /// Runs both builds in lockstep, comparing their states after every instruction.
    Trace,
}

/// The unit of work that is leased to a node: one operation on one span.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Task {
    /// The operation to perform.
    pub work: Work,
    /// The phase of the job that this task belongs to.
    pub phase: Phase,
    /// The range of the recording that the task covers.
    pub span: Span,
    /// The earliest icount at which the task saves a temporary snapshot on the recorded build, before it does its work from
    /// there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_icount: Option<u64>,
    /// The scheduling state.
    pub state: TaskState,
    /// The number of the latest lease, counted from 1. It is 0 if the task was never leased.
    pub attempt: u32,
    /// The number of attempts that ended in an error.
    pub failures: u32,
    /// The number of those attempts that were inconclusive.
    #[serde(default, skip_serializing_if = "is_default")]
    pub inconclusive_attempts: u32,
    /// The index of the task whose divergence this task confirms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirms: Option<usize>,
    /// Whether the task replays on the recording's own emulator and inputs, instead of the job's candidate.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_baseline: bool,
    /// The span before the first handoff. A divergence is confirmed on this span, because the snapshot of a handoff may
    /// already contain the candidate's fault.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_span: Option<Box<Span>>,
    /// The number of leases that expired because the node sent no heartbeat.
    #[serde(default, rename = "silences")]
    pub expired_leases: u32,
    /// The node to avoid. It gets this task only if no other node can run the task.
    pub avoid: Option<String>,
    /// The node that holds the lease or that delivered the result.
    pub node: String,
    /// The result, once the task is done.
    pub result: Option<TaskResult>,
    /// The details that the node has sent with the result of a comparison.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub explanation: Option<Box<Explanation>>,
    /// The verdict for the part of the span that earlier nodes replayed before they shut down. `span` covers
    /// only the remaining part.
    #[serde(default, rename = "before", skip_serializing_if = "Option::is_none")]
    pub handed_off: Option<Box<Verdict>>,
    /// The task's earlier attempt, which started from a snapshot and diverged. If this is set, the task was
    /// requeued to replay from power-on.
    #[serde(default, rename = "doubted", skip_serializing_if = "Option::is_none")]
    pub snapshot_attempt: Option<Box<SnapshotAttempt>>,
    /// Whether the node replayed from power-on, because QEMU could not start from the planned snapshot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_broken_snapshot: bool,
    /// Whether the task was dropped because a later task, which starts at power-on, covers its span, or because
    /// a hunt cannot start within its span.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_merged: bool,
    /// The error message of the last failed attempt.
    pub error: String,
    /// Whether the last attempt failed because none of the node's builds can run the task.
    #[serde(default)]
    pub is_incompatible: bool,
    /// Whether two attempts returned different results.
    pub is_disputed: bool,
    /// The time that the node spent on the task, in microseconds.
    pub elapsed_us: u64,
    /// Whether the task is in the scheduler's queue.
    #[serde(skip)]
    pub is_queued: bool,
    /// The time of the latest lease, in milliseconds on the scheduler's monotonic clock.
    #[serde(skip)]
    pub leased_at: u64,
    /// Whether the task is taking so long that a second node may run it concurrently.
    #[serde(skip)]
    pub is_slow: bool,
    /// The lease of the second node, if the task was slow enough to get one.
    #[serde(skip)]
    pub backup: Option<Lease>,
    /// The nodes whose attempts ended in an error.
    #[serde(skip)]
    pub failed_nodes: Vec<String>,
}

/// A second, concurrent lease on a slow task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The node that holds the lease.
    pub node: String,
    /// The attempt number of this lease.
    pub attempt: u32,
    /// The time at which the lease expires, in milliseconds on the scheduler's monotonic clock.
    pub until: u64,
}

/// The part of a recording between two snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// The root block of the snapshot at which the span starts, or empty if it starts at power-on.
    pub snapshot_root: Vec<u8>,
    /// The instruction count at which the span starts.
    pub from_icount: u64,
    /// The index of the span's first event.
    pub from_event: u64,
    /// The instruction count at which the span ends, or 0 if it runs to the end of the log.
    pub to_icount: u64,
    /// The index of the first event after the span, or 0 if the span runs to the end of the log.
    pub to_event: u64,
    /// The expected digest of the machine state at the end of the span, or empty if the span runs to the end
    /// of the log.
    pub to_digest: Vec<u8>,
    /// The span's length in instructions, which is used for load balancing and display.
    pub instructions: u64,
}

impl Span {
    /// Returns a span with the same end that starts at the beginning of the recording.
    pub fn extended_to_power_on(&self) -> Span {
        Span {
            snapshot_root: vec![],
            from_icount: 0,
            from_event: 0,
            instructions: self.instructions.saturating_add(self.from_icount),
            ..self.clone()
        }
    }

    /// Returns the span that covers this one and the `next`.
    pub fn joined(self, next: Span) -> Span {
        Span {
            to_icount: next.to_icount,
            to_event: next.to_event,
            to_digest: next.to_digest,
            instructions: self.instructions + next.instructions,
            ..self
        }
    }

    /// Moves the start of the span forward to the snapshot with the root block `root`.
    fn start_at(&mut self, root: &[u8], icount: u64, event: u64) {
        self.instructions = self.instructions.saturating_sub(icount.saturating_sub(self.from_icount));
        self.snapshot_root = root.to_vec();
        self.from_icount = icount;
        self.from_event = event;
    }

    /// Converts the span to the message that nodes receive.
    pub fn bounds(&self) -> v1::SpanBounds {
        v1::SpanBounds {
            snapshot_root: self.snapshot_root.clone().into(),
            from_icount: self.from_icount,
            from_event: self.from_event,
            to_icount: self.to_icount,
            to_event: self.to_event,
            to_digest: self.to_digest.clone().into(),
        }
    }
}

/// The recording that a job works on, and the emulator builds that the job needs.
#[derive(Clone, Debug, Default)]
pub struct Target {
    /// The recording.
    pub recording: RecordingId,
    /// The build that made the recording.
    pub build: String,
    /// The build to replay with.
    pub against: String,
    /// A key that identifies the guest's files, or 0 if they are unknown.
    pub files: u64,
}

/// Returns whether `build` names an installed or uploaded QEMU.
fn is_qemu(build: &str) -> bool {
    build.starts_with(BUILD_PREFIX) || build.starts_with(BROUGHT)
}

/// Returns whether `build` names a QEMU with an injected fault, which does not exist.
pub fn is_faulty_qemu(build: &str) -> bool {
    is_qemu(build) && build.contains("+flip")
}

impl Job {
    /// Creates a running job whose first tasks are `tasks`.
    pub fn new(
        id: String,
        submission: &Submission,
        target: Target,
        tasks: Vec<Task>,
        created_unix_ms: u64,
    ) -> Job {
        let (side_b, snapshots) = match &submission.spec {
            JobSpec::Hunt { overrides, budget, .. } => (overrides.clone(), *budget),
            JobSpec::Index { snapshots } => (vec![], *snapshots),
            JobSpec::Replay { .. } | JobSpec::Record { .. } | JobSpec::Archive { .. } => (vec![], 0),
        };
        let (from_icount, until) = match submission.spec {
            JobSpec::Hunt { from_icount, until, .. } => (from_icount, until),
            _ => (0, None),
        };
        Job {
            id,
            kind: submission.spec.kind(),
            batch: submission.batch.clone(),
            user: submission.user.clone(),
            priority: submission.priority,
            recording: target.recording,
            build: target.build,
            against: target.against,
            waived: submission.waived.clone(),
            min_compared: submission.min_compared,
            from_icount,
            until,
            side_b,
            snapshots,
            state: JobState::Running,
            phase: Phase::Spans,
            tasks,
            outcome: String::new(),
            result: JobResult::Nothing,
            judgement: None,
            created_unix_ms,
            ended_unix_ms: 0,
            rank: 0,
            files: target.files,
            cut_at: None,
        }
    }

    /// Sets the expiry time of all leases on the job's tasks.
    pub fn extend_leases(&mut self, until: u64) {
        self.tasks.iter_mut().for_each(|task| task.extend(until));
    }

    /// Returns whether the job uses the build that made the recording and has no overrides.
    pub fn is_unchanged(&self) -> bool {
        !self.has_candidate() && self.side_b.is_empty()
    }

    /// Returns whether the job tests another build than the one that made the recording.
    pub fn has_candidate(&self) -> bool {
        self.against != self.recorded_build()
    }

    /// Returns the emulator build that made the recording.
    pub fn recorded_build(&self) -> &str {
        if self.is_following() { &self.against } else { &self.build }
    }

    /// Returns whether the candidate is another release of QEMU than the one that made the recording.
    pub fn is_on_other_release(&self) -> bool {
        is_other_release(&self.build, &self.against)
    }

    /// Returns whether QEMU made the recording.
    pub fn is_qemu(&self) -> bool {
        is_qemu(self.recorded_build())
    }
}

impl Task {
    /// Creates a waiting task.
    pub fn new(work: Work, phase: Phase, span: Span) -> Task {
        Task {
            work,
            phase,
            span,
            snapshot_icount: None,
            state: TaskState::Waiting,
            attempt: 0,
            failures: 0,
            inconclusive_attempts: 0,
            confirms: None,
            is_baseline: false,
            planned_span: None,
            expired_leases: 0,
            avoid: None,
            node: String::new(),
            result: None,
            explanation: None,
            handed_off: None,
            snapshot_attempt: None,
            has_broken_snapshot: false,
            is_merged: false,
            error: String::new(),
            is_incompatible: false,
            is_disputed: false,
            elapsed_us: 0,
            is_queued: false,
            leased_at: 0,
            is_slow: false,
            backup: None,
            failed_nodes: vec![],
        }
    }

    /// Sets the expiry time of the task's leases, if it has any.
    pub fn extend(&mut self, until: u64) {
        if let TaskState::Leased { until_unix_ms, .. } = &mut self.state {
            *until_unix_ms = until;
        }
        if let Some(backup) = &mut self.backup {
            backup.until = until;
        }
    }

    /// Renews the lease of `node`. Returns false if the task has ended or now belongs to another node.
    ///
    /// A node gets an expired lease back if the task has not been leased again, because the node may only
    /// have been unable to reach the coordinator.
    pub fn renew(&mut self, node: &str, until_unix_ms: u64) -> bool {
        if self.node != node || self.has_ended() {
            return false;
        }
        if self.state == TaskState::Waiting {
            self.expired_leases = self.expired_leases.saturating_sub(1);
        }
        self.state = TaskState::Leased { node: node.into(), until_unix_ms };
        true
    }

    /// Moves the start of the span to the snapshot that a node took when it shut down, so that the next node
    /// resumes there. A repeated handoff has no effect.
    pub fn resume_from(&mut self, handoff: &v1::GivenBack) {
        let Ok(verdict) = serde_json::from_slice::<Verdict>(&handoff.verdict) else { return };
        let start = self.span.from_icount;
        if !verdict.is_match() || verdict.from.icount != start || handoff.icount < start {
            return;
        }
        self.handed_off = Some(Box::new(match &self.handed_off {
            Some(before) => verdict.behind(before),
            None => verdict,
        }));
        self.planned_span.get_or_insert_with(|| Box::new(self.span.clone()));
        self.span.start_at(&handoff.snapshot_root, handoff.icount, handoff.event);
    }

    /// Turns a task that has saved a temporary snapshot into the replay that starts there. Drops it if it could not save one.
    pub fn continue_from_snapshot(&mut self, saved: Option<SnapshotPlace>) {
        let Some(saved) = saved else { return self.merge() };
        let mut span = self.span.clone();
        span.start_at(&saved.root.0, saved.icount, saved.event);
        // A backup lease has the next number, and may still report on the snapshot.
        *self = Task {
            attempt: self.attempt + 1,
            is_queued: self.is_queued,
            ..Task::new(Work::Replay, self.phase, span)
        };
    }

    /// Replaces the task's lease by its backup lease. Returns false if there is no backup lease.
    pub fn promote_backup(&mut self) -> bool {
        let Some(Lease { node, attempt, until }) = self.backup.take() else { return false };
        self.node = node.clone();
        self.attempt = attempt;
        self.state = TaskState::Leased { node, until_unix_ms: until };
        true
    }

    /// Returns whether the task is done or dropped.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, TaskState::Done | TaskState::Dropped)
    }

    /// Returns whether the task has failed too often to be retried, or in a way that would only recur.
    pub fn has_failed(&self) -> bool {
        let is_unadaptable =
            || Judgement::from_error(&self.error, false).is_some_and(|stated| stated.is_unadaptable());
        self.failures >= FAILURES_MAX
            || self.inconclusive_attempts > INCONCLUSIVE_RETRIES
            || (self.is_incompatible && is_unadaptable())
    }

    /// Returns whether the task's replay matched, or `None` if the task has no replay verdict.
    pub fn is_match(&self) -> Option<bool> {
        self.verdict().map(Verdict::is_match)
    }

    /// Returns the verdict of the task's replay, if it has one.
    pub fn verdict(&self) -> Option<&Verdict> {
        match &self.result {
            Some(TaskResult::Replay(verdict)) => Some(verdict),
            _ => None,
        }
    }
}
