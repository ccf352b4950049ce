//! Jobs and tasks, as they are kept.

use crate::work::snapshot_check::Doubted;
use crate::work::spec::{JobSpec, Submission};
use heddle_proto::report::JobResult;
use heddle_proto::verdict::{TaskResult, Verdict};
use heddle_proto::wire::Phase;
pub use heddle_proto::wire::{JobKind, JobState};
use heddle_proto::{RecordingId, v1};
use serde::{Deserialize, Serialize};

/// A task that ends in an error so often is given up.
pub const FAILURES_MAX: u32 = 4;

/// One user's request and all that came of it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Job {
    /// Made by the client.
    pub id: String,
    /// What for.
    pub kind: JobKind,
    /// What it was asked for together with, if with anything.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub batch: String,
    /// Who asked for it, if that was said: users share the nodes evenly.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub user: String,
    /// Higher ones go first.
    #[serde(default, skip_serializing_if = "is_default")]
    pub priority: i32,
    /// Of which recording.
    pub recording: RecordingId,
    /// The build that recorded it.
    pub build: String,
    /// The build to replay with.
    pub against: String,
    /// What else differs on the other side, for the nodes.
    #[serde(default)]
    pub side_b: Vec<u8>,
    /// Snapshots to make.
    #[serde(default)]
    pub snapshots: u32,
    /// How far it is.
    pub state: JobState,
    /// What a hunt is doing.
    pub phase: Phase,
    /// Its tasks, in the order of their spans; later phases are appended.
    pub tasks: Vec<Task>,
    /// `match`, `diverged` or `error`.
    pub outcome: String,
    /// What a hunt found, or why the job failed.
    pub result: JobResult,
    /// Milliseconds since 1970.
    pub created_unix_ms: u64,
    /// Milliseconds since 1970.
    pub ended_unix_ms: u64,
    /// Where it stands among those that wait.
    #[serde(skip)]
    pub rank: u64,
    /// What its guest's files are known by; 0: that is not known.
    #[serde(skip)]
    pub files: u64,
}

fn is_default(priority: &i32) -> bool {
    *priority == 0
}

/// How far a task is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TaskState {
    /// Nobody has it.
    Waiting,
    /// A node has it.
    Leased {
        /// Which.
        node: String,
        /// Until when, milliseconds since 1970.
        until_unix_ms: u64,
    },
    /// It has a result.
    Done,
    /// Its result is of no more use.
    Dropped,
}

/// What kind of work a task is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Work {
    /// Replay with `against`.
    Replay,
    /// Make snapshots.
    Index,
    /// Run the guest again.
    Record,
    /// Move the recording to or from the archive, or read it there.
    Archive,
    /// Compare the recorded build with `against`, coarse to fine.
    Lockstep,
    /// The same, after every instruction.
    Trace,
}

/// One span to work on.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Task {
    /// What to do.
    pub work: Work,
    /// The phase it belongs to.
    pub phase: Phase,
    /// Where.
    pub span: Span,
    /// How far it is.
    pub state: TaskState,
    /// Counts leases from 1.
    pub attempt: u32,
    /// Attempts that ended in an error.
    pub failures: u32,
    /// Leases that ended because nothing was heard of the node.
    #[serde(default)]
    pub silences: u32,
    /// A node that should not get it, if another can.
    pub avoid: Option<String>,
    /// Who did it.
    pub node: String,
    /// What came of it.
    pub result: Option<TaskResult>,
    /// What nodes had replayed of it that have left since: its span begins behind that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub before: Option<Box<Verdict>>,
    /// What came of it behind a snapshot that may be at fault: its span begins at power-on since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubted: Option<Box<Doubted>>,
    /// The last error.
    pub error: String,
    /// It was that the node's builds can't do such a task.
    #[serde(default)]
    pub is_incompatible: bool,
    /// Another attempt's result differs.
    pub is_disputed: bool,
    /// How long it took.
    pub elapsed_us: u64,
    /// It is among those that wait.
    #[serde(skip)]
    pub is_queued: bool,
    /// When it was leased, by the clock of leases.
    #[serde(skip)]
    pub leased_at: u64,
    /// The node that has it takes long: a second one may try.
    #[serde(skip)]
    pub is_late: bool,
    /// The second one.
    #[serde(skip)]
    pub copy: Option<Lease>,
    /// Nodes whose attempts ended in an error.
    #[serde(skip)]
    pub refused: Vec<String>,
}

/// Who else has a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lease {
    /// The node.
    pub node: String,
    /// Its attempt.
    pub attempt: u32,
    /// Until when, by the clock of leases.
    pub until: u64,
}

/// The part of a recording between two snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Span {
    /// Root block of the snapshot at its beginning; empty for power-on.
    pub snapshot_root: Vec<u8>,
    /// Where it begins.
    pub from_icount: u64,
    /// Where it begins.
    pub from_event: u64,
    /// Where it ends, zero for the log's end.
    pub to_icount: u64,
    /// The event it ends before, zero for the log's end.
    pub to_event: u64,
    /// The state's digest there, empty for the log's end.
    pub to_digest: Vec<u8>,
    /// Instructions, for balance and display.
    pub instructions: u64,
}

impl Span {
    /// As it goes to a node.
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
            JobSpec::Hunt { overrides, .. } => (overrides.clone(), 0),
            JobSpec::Index { snapshots } => (vec![], *snapshots),
            JobSpec::Replay { .. } | JobSpec::Record { .. } | JobSpec::Archive { .. } => (vec![], 0),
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
            side_b,
            snapshots,
            state: JobState::Running,
            phase: Phase::Spans,
            tasks,
            outcome: String::new(),
            result: JobResult::Nothing,
            created_unix_ms,
            ended_unix_ms: 0,
            rank: 0,
            files: target.files,
        }
    }

    /// Who holds a lease has until then to be heard.
    pub fn extend_leases(&mut self, until: u64) {
        self.tasks.iter_mut().for_each(|task| task.extend(until));
    }

    /// Whether the recording is replayed as it was recorded.
    pub fn is_unchanged(&self) -> bool {
        self.against == self.build && self.side_b.is_empty()
    }
}

impl Task {
    /// A task nobody has.
    pub fn new(work: Work, phase: Phase, span: Span) -> Task {
        Task {
            work,
            phase,
            span,
            state: TaskState::Waiting,
            attempt: 0,
            failures: 0,
            silences: 0,
            avoid: None,
            node: String::new(),
            result: None,
            before: None,
            doubted: None,
            error: String::new(),
            is_incompatible: false,
            is_disputed: false,
            elapsed_us: 0,
            is_queued: false,
            leased_at: 0,
            is_late: false,
            copy: None,
            refused: vec![],
        }
    }

    /// Who holds a lease of it has until then to be heard.
    pub fn extend(&mut self, until: u64) {
        if let TaskState::Leased { until_unix_ms, .. } = &mut self.state {
            *until_unix_ms = until;
        }
        if let Some(copy) = &mut self.copy {
            copy.until = until;
        }
    }

    /// `node` works on it: the lease lasts until then. One that has expired, while the
    /// coordinator itself could not be heard, and that nobody else has got since, is taken back.
    /// False, if it is not this node's any more.
    pub fn renew(&mut self, node: &str, until_unix_ms: u64) -> bool {
        if self.node != node || self.has_ended() {
            return false;
        }
        if self.state == TaskState::Waiting {
            self.silences = self.silences.saturating_sub(1);
        }
        self.state = TaskState::Leased { node: node.into(), until_unix_ms };
        true
    }

    /// A node that has left was so far: whoever gets it next goes on there. What is given back twice counts once.
    pub fn go_on_from(&mut self, given: &v1::GivenBack) {
        let Ok(verdict) = serde_json::from_slice::<Verdict>(&given.verdict) else { return };
        let done = given.icount.checked_sub(self.span.from_icount);
        let (true, Some(done)) = (verdict.is_match() && verdict.from.icount == self.span.from_icount, done)
        else {
            return;
        };
        self.before = Some(Box::new(match &self.before {
            Some(before) => verdict.behind(before),
            None => verdict,
        }));
        self.span.snapshot_root = given.snapshot_root.to_vec();
        (self.span.from_icount, self.span.from_event) = (given.icount, given.event);
        self.span.instructions = self.span.instructions.saturating_sub(done);
    }

    /// Whoever had it first is out: the second one has it alone, if there is one.
    pub fn promote_copy(&mut self) -> bool {
        let Some(Lease { node, attempt, until }) = self.copy.take() else { return false };
        (self.node, self.attempt) = (node.clone(), attempt);
        self.state = TaskState::Leased { node, until_unix_ms: until };
        true
    }

    /// Whether it needs nobody any more.
    pub fn has_ended(&self) -> bool {
        matches!(self.state, TaskState::Done | TaskState::Dropped)
    }

    /// Whether it ended in an error so often that nobody gets it any more.
    pub fn has_failed(&self) -> bool {
        self.failures >= FAILURES_MAX
    }

    /// Whether its replay matched; `None` without a replay's verdict.
    pub fn is_match(&self) -> Option<bool> {
        match &self.result {
            Some(TaskResult::Replay(verdict)) => Some(verdict.is_match()),
            _ => None,
        }
    }
}
