//! A batch is a set of jobs of one kind that were submitted together, with one job for each recording. Only
//! unfinished work is held in memory, and an entry takes about 40 bytes until it starts. The store holds
//! these rows:
//!
//! ```text
//! batch/ID             the plan, the state and the counts of outcomes: a BatchRow
//! batch-entries/ID/N   message N of the submission: a BatchRequest
//! batch-results/ID/N   fifty jobs: zstd of a JSON list, with null for each job that has not ended
//! hunting/ID           exists only while the batch hunts its divergences: a Hunting as JSON
//! ```

use crate::work::job::{Job, Target, Task};
use crate::work::keep;
use crate::work::plan::{self, Limits};
use crate::work::spec::{InvalidSpec, JobSpec, Submission};
use crate::work::summary::Summary;
use heddle_proto::compress::{compress, decompress};
use heddle_proto::run::{GuestPlan, Keep};
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::{BatchState, JobKind, JobOutcome};
use heddle_proto::{RecordingId, v1};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The number of jobs in one row of results.
const ROW_JOBS: u32 = 50;
/// The maximum number of spans in a job of a batch. It keeps a row of results below the store's size limit
/// for a write.
const SPANS_MAX: usize = 64;
/// The maximum size of a decompressed row of results.
const ROW_BYTES_MAX: usize = 64 << 20;
/// The cap on an entry's instruction count. No real guest runs this long.
const INSTRUCTIONS_MAX: u64 = 1 << 50;
/// The maximum number of jobs in a batch.
pub const JOBS_MAX: usize = 1_000_000;
const ZSTD_LEVEL: i32 = 1;

/// The key prefix of the rows that describe batches.
pub const KEY: &str = "batch/";

/// The key prefix of the [`Hunting`] rows. Rows are written in key order and this prefix sorts after
/// `batch-results/`, so a batch's results are stored first.
pub const HUNTING_KEY: &str = "hunting/";

/// The stored marker of a batch that is investigating its divergences: its replays have ended, but its
/// findings are not stored yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hunting {
    /// The state that the batch will end in.
    pub final_state: BatchState,
    /// Whether a user has cancelled the batch, so that it starts no more hunts.
    pub is_cancelled: bool,
}

/// The stage of a batch, from running its jobs to storing its findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The batch runs the jobs of its entries.
    Jobs,
    /// A previous coordinator was hunting the batch's divergences, and this coordinator has not resumed that
    /// work yet.
    HuntingDue,
    /// The service is hunting the divergences.
    Hunting,
    /// The service has finished computing the findings, so the batch can end.
    Concluded,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    Started,
    Ended,
}

#[derive(Clone, Debug)]
struct Entry {
    recording: RecordingId,
    build: u32,
    against: u32,
    instructions: u64,
    can_split: bool,
    files: u64,
    state: State,
}

/// One row of results: the JSON of fifty jobs, with `None` for each job that has not ended.
pub type ResultsRow = Vec<Option<Vec<u8>>>;

/// A batch that has not ended.
#[derive(Debug)]
pub struct Batch {
    /// The batch's plan, state and counts of outcomes.
    pub row: v1::BatchRow,
    /// The progress towards the batch's findings.
    pub stage: Stage,
    /// Whether a user has cancelled the batch. Only such a batch skips hunting its divergences. A batch that
    /// stopped at its failure limit still hunts them.
    pub is_cancelled_by_user: bool,
    /// The jobs that have ended.
    pub summaries: Vec<Summary>,
    submission: Submission,
    /// The policy that selects the passing runs to keep. It is `Keep::All` unless the batch repeats a guest.
    keep: Keep,
    /// The number of passing runs that were kept. After a failover it is counted again from the stored results.
    passing_kept: u32,
    builds: Vec<String>,
    entries: Vec<Entry>,
    /// The numbers of the entries whose jobs have ended, in the order in which they ended.
    ended: Vec<u32>,
    /// The rows of results that are not full yet, by row number.
    open: BTreeMap<u32, ResultsRow>,
    changed: BTreeSet<u32>,
}

/// The reason why a submission is not a valid batch.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum InvalidBatch {
    /// The first message has no plan.
    #[error("the batch has no plan")]
    NoPlan,
    /// The job kind is unknown, perhaps because the client is newer than this coordinator.
    #[error("unknown job kind {0:?}; the coordinator may be older than the client")]
    Kind(String),
    /// Another setting of the plan is invalid.
    #[error(transparent)]
    Plan(InvalidSpec),
    /// An entry has an invalid recording id or build index.
    #[error("entry {0} of the batch has an invalid recording id or build index")]
    Entry(usize),
    /// The batch is empty or has too many entries.
    #[error("a batch must have 1 to {JOBS_MAX} recordings")]
    Count,
}

/// An entry of a batch that has not started.
pub struct WaitingEntry<'a> {
    /// The entry's number in its batch.
    pub number: u32,
    /// The build that made the recording.
    pub build: &'a str,
    /// The build to replay with.
    pub against: &'a str,
    /// The length of the recording.
    pub instructions: u64,
}

impl Batch {
    /// Creates a batch from the messages of its submission.
    pub fn new(requests: &[v1::BatchRequest], created_unix_ms: u64) -> Result<Batch, InvalidBatch> {
        let mut plan = requests.first().and_then(|first| first.plan.clone()).ok_or(InvalidBatch::NoPlan)?;
        let keep = keep::take_policy(&mut plan);
        let submission = Submission::from_plan(&plan).map_err(|error| match error {
            InvalidSpec::Kind(_) => InvalidBatch::Kind(plan.kind.clone()),
            error => InvalidBatch::Plan(error),
        })?;
        let builds: Vec<String> = requests.iter().flat_map(|part| part.builds.iter().cloned()).collect();
        let entry = |(at, entry): (usize, &v1::BatchEntry)| {
            let is_known = |build: u32| (build as usize) < builds.len();
            let recording = RecordingId::from_slice(&entry.recording).map_err(|_| InvalidBatch::Entry(at))?;
            let entry = Entry {
                recording,
                build: entry.build,
                against: entry.against,
                // Cap the count so that sums of instruction counts do not overflow.
                instructions: entry.instructions.min(INSTRUCTIONS_MAX),
                can_split: entry.can_split,
                files: entry.files,
                state: State::Waiting,
            };
            if is_known(entry.build) && is_known(entry.against) {
                Ok(entry)
            } else {
                Err(InvalidBatch::Entry(at))
            }
        };
        let entries = requests.iter().flat_map(|part| &part.entries).enumerate().map(entry);
        let entries: Vec<Entry> = entries.collect::<Result<_, _>>()?;
        if !(1..=JOBS_MAX).contains(&entries.len()) {
            return Err(InvalidBatch::Count);
        }
        let row = v1::BatchRow {
            plan: Some(plan),
            state: BatchState::Running.into(),
            jobs: entries.len() as u32,
            created_unix_ms,
            instructions: entries.iter().fold(0, |sum, entry| sum.saturating_add(entry.instructions)),
            ..Default::default()
        };
        let ended = vec![];
        let open = BTreeMap::new();
        let changed = BTreeSet::new();
        Ok(Batch {
            row,
            stage: Stage::Jobs,
            is_cancelled_by_user: false,
            summaries: vec![],
            submission,
            keep,
            passing_kept: 0,
            builds,
            entries,
            ended,
            open,
            changed,
        })
    }

    /// Returns the settings that all jobs of the batch share.
    pub fn plan(&self) -> &v1::BatchPlan {
        self.row.plan.as_ref().expect("`Batch::new` requires a plan")
    }

    /// Returns the kind of the batch's jobs.
    pub fn kind(&self) -> JobKind {
        self.spec().kind()
    }

    /// Returns the operation that each job of the batch performs.
    pub fn spec(&self) -> &JobSpec {
        &self.submission.spec
    }

    /// Returns the limits for planning the batch's jobs.
    pub fn limits(&self) -> Limits {
        Limits { spans_max: SPANS_MAX, span_instructions: self.row.cut_above }
    }

    /// Returns the entries that have not started.
    pub fn waiting(&self) -> impl Iterator<Item = WaitingEntry<'_>> {
        let waiting = (0..).zip(&self.entries).filter(|(_, entry)| self.may_start(entry));
        waiting.map(|(number, entry)| {
            let build = |at: u32| self.builds[at as usize].as_str();
            WaitingEntry {
                number,
                build: build(entry.build),
                against: build(entry.against),
                instructions: entry.instructions,
            }
        })
    }

    fn may_start(&self, entry: &Entry) -> bool {
        entry.state == State::Waiting && self.stage == Stage::Jobs
    }

    /// Returns the build that made an entry's recording and the build to replay it with.
    pub fn builds(&self, number: u32) -> Option<(&str, &str)> {
        let entry = self.entries.get(number as usize)?;
        Some((&self.builds[entry.build as usize], &self.builds[entry.against as usize]))
    }

    /// Returns an entry's recording.
    pub fn recording(&self, number: u32) -> Option<RecordingId> {
        self.entries.get(number as usize).map(|entry| entry.recording)
    }

    /// Returns the key that identifies the files of an entry's guest, or 0 if the client sent no key.
    pub fn files(&self, number: u32) -> u64 {
        self.entries.get(number as usize).map_or(0, |entry| entry.files)
    }

    /// Sets the length above which a recording is split into spans. That length is the batch's total
    /// instruction count divided by `slots`, but at least `cost_min`. Without splitting, a longer recording
    /// would still be running after the other slots had run out of work.
    ///
    /// The threshold is stored, so that the next coordinator splits the same entries after a failover.
    pub fn set_split_threshold(&mut self, slots: u64, cost_min: u64) {
        self.row.cut_above = (self.row.instructions / slots.max(1)).max(cost_min);
    }

    /// Returns whether the planner splits an entry into spans.
    pub fn is_split(&self, number: u32) -> bool {
        let Some(entry) = self.entries.get(number as usize) else { return false };
        match self.spec() {
            JobSpec::Record { .. } | JobSpec::Archive { .. } | JobSpec::Replay { spans: Some(1) } => false,
            JobSpec::Replay { spans: None } => entry.can_split && entry.instructions > self.row.cut_above,
            JobSpec::Replay { .. } | JobSpec::Hunt { .. } | JobSpec::Index { .. } => true,
        }
    }

    /// Returns the number and recording of each waiting entry that must be split into spans.
    pub fn to_plan(&self) -> Vec<(u32, RecordingId)> {
        let waiting = (0..).zip(&self.entries).filter(|(_, entry)| self.may_start(entry));
        waiting
            .filter(|(number, _)| self.is_split(*number))
            .map(|(number, entry)| (number, entry.recording))
            .collect()
    }

    /// Returns the recordings of all entries.
    pub fn all_recordings(&self) -> impl Iterator<Item = RecordingId> {
        self.entries.iter().map(|entry| entry.recording)
    }

    /// Creates the job for an entry, with the tasks in `spans` or else one task for the whole recording.
    /// Returns `None` if the entry has already started.
    pub fn start_entry(&mut self, number: u32, spans: Option<Vec<Task>>) -> Option<Job> {
        let entry = self.entries.get(number as usize).filter(|entry| self.may_start(entry))?.clone();
        self.entries[number as usize].state = State::Started;
        let tasks = spans.unwrap_or_else(|| plan::whole(self.spec(), entry.instructions));
        let target = Target {
            recording: entry.recording,
            build: self.builds[entry.build as usize].clone(),
            against: self.builds[entry.against as usize].clone(),
            files: entry.files,
        };
        let id = job_id(&self.plan().id, number);
        Some(Job::new(id, &self.submission, target, tasks, self.row.created_unix_ms))
    }

    /// Records the result of an entry's job. Later results for the same entry are ignored.
    pub fn end(&mut self, number: u32, job: &Job) {
        let Some(entry) = self.entries.get_mut(number as usize) else { return };
        if entry.state == State::Ended {
            return;
        }
        entry.state = State::Ended;
        let instructions = entry.instructions;
        self.count(job, instructions);
        self.ended.push(number);
        self.summaries.push(Summary::new(number, job));
        let row = self.open.entry(number / ROW_JOBS).or_insert_with(|| vec![None; ROW_JOBS as usize]);
        row[(number % ROW_JOBS) as usize] =
            Some(serde_json::to_vec(job).expect("cannot encode a job as JSON"));
        self.changed.insert(number / ROW_JOBS);
        // A cancelled batch stays cancelled, even if cancelling its running jobs ends its last entry.
        if self.ended.len() == self.entries.len() && !self.is_over() {
            self.row.state = BatchState::Done.into();
        }
    }

    /// Returns whether the batch's policy keeps the next run of its guest that passes.
    pub fn keeps_next_passing_run(&self) -> bool {
        self.keep.keeps_passing_run(self.row.diverged, self.passing_kept)
    }

    fn count(&mut self, job: &Job, instructions: u64) {
        if let Some(TaskResult::Recorded(run)) = job.tasks.first().and_then(|task| task.result.as_ref()) {
            self.passing_kept += u32::from(run.is_kept && run.failure.is_none());
        }
        self.row.replayed_instructions = self.row.replayed_instructions.saturating_add(instructions);
        let count = match () {
            () if job.outcome == JobOutcome::Match || job.outcome == JobOutcome::Passed => {
                &mut self.row.matched
            }
            () if job.outcome == JobOutcome::Diverged || job.outcome == JobOutcome::Failed => {
                &mut self.row.diverged
            }
            () => &mut self.row.failed,
        };
        *count += 1;
    }

    /// Returns the batch's template, if it has one. A template is a recording that holds only the files and
    /// settings of the guest to run. The coordinator deletes it when the batch ends.
    pub fn template(&self) -> Option<RecordingId> {
        let JobSpec::Record { guest } = self.spec() else { return None };
        let guest = serde_json::from_slice::<GuestPlan>(guest).ok()?;
        self.entries.first().filter(|_| guest.is_template).map(|entry| entry.recording)
    }

    /// Returns whether the batch runs one guest many times.
    pub fn repeats_guest(&self) -> bool {
        let JobSpec::Record { guest } = self.spec() else { return false };
        serde_json::from_slice::<GuestPlan>(guest).is_ok_and(|guest| guest.is_repeated)
    }

    /// Returns whether the batch has reached its limit of diverged or failed jobs.
    pub fn has_failed(&self) -> bool {
        let limit = self.plan().failures;
        limit > 0 && self.row.diverged + self.row.failed >= limit
    }

    /// Returns the row that clients see while the scheduler holds the batch. The batch counts as running until its
    /// findings are stored, even if its jobs are over.
    pub fn running_row(&self) -> v1::BatchRow {
        v1::BatchRow { state: BatchState::Running.into(), ..self.row.clone() }
    }

    /// Returns the [`Hunting`] record to store, if the batch's jobs have ended and its findings are still to
    /// be computed.
    pub fn hunting(&self) -> Option<Hunting> {
        let needs_findings =
            self.kind() == JobKind::Replay && self.row.diverged > 0 && self.stage != Stage::Concluded;
        let final_state = self.row.state.parse().ok().filter(|_| self.is_over() && needs_findings)?;
        Some(Hunting { final_state, is_cancelled: self.is_cancelled_by_user })
    }

    /// Restores the state of a batch whose divergences a previous coordinator was hunting, and marks the
    /// batch so that this coordinator continues the hunts.
    pub fn resume_hunting(&mut self, hunting: Hunting) {
        self.row.state = hunting.final_state.into();
        self.is_cancelled_by_user = hunting.is_cancelled;
        self.stage = Stage::HuntingDue;
    }

    /// Returns whether all jobs have ended or the batch was stopped. The batch's findings may still have to
    /// be computed.
    pub fn is_over(&self) -> bool {
        self.row.state != BatchState::Running
    }

    /// Returns the numbers of the entries that have ended, in order of completion, skipping the first
    /// `after`.
    pub fn ended_after(&self, after: usize) -> &[u32] {
        self.ended.get(after..).unwrap_or_default()
    }

    /// Returns the rows of results that changed since the last call, with their keys. Drops full rows from
    /// memory.
    pub fn take_changed(&mut self) -> Vec<(String, ResultsRow)> {
        let id = self.plan().id.clone();
        let mut rows = vec![];
        for row in std::mem::take(&mut self.changed) {
            let Some(jobs) = self.open.get(&row) else { continue };
            let jobs = match self.is_full(row, jobs) {
                true => self.open.remove(&row).unwrap_or_default(),
                false => jobs.clone(),
            };
            rows.push((results_key(&id, row), jobs));
        }
        rows
    }

    fn is_full(&self, row: u32, jobs: &ResultsRow) -> bool {
        let last = self.entries.len() as u32 - 1;
        let size = if row == last / ROW_JOBS { last % ROW_JOBS + 1 } else { ROW_JOBS };
        jobs.iter().flatten().count() as u32 == size
    }

    /// Loads a row of results that a previous coordinator stored.
    pub fn restore(&mut self, row: u32, jobs: Vec<Option<Job>>) {
        for (at, job) in (0..).zip(jobs) {
            if let Some(job) = job {
                self.end(row * ROW_JOBS + at, &job);
            }
        }
        self.changed.clear();
        // A row of results never changes once all of its jobs have ended, so it need not stay in memory.
        if self.open.get(&row).is_some_and(|jobs| self.is_full(row, jobs)) {
            self.open.remove(&row);
        }
    }
}

/// Returns the id of an entry's job. The id cannot collide with a client's id, because those cannot contain a
/// dot.
pub fn job_id(batch: &str, number: u32) -> String {
    format!("{batch}.{number:06}")
}

/// Returns a range that contains the ids of all jobs of a batch, and no other id.
pub fn job_ids(batch: &str) -> Range<String> {
    // `/` follows `.` in ASCII, so this range covers exactly the ids that start with `BATCH.`.
    format!("{batch}.")..format!("{batch}/")
}

/// Splits an id that [`job_id`] made into the batch and the entry's number.
///
/// Use this only for an id that arrives in a request, because an entry that has not started has no job to look up.
pub fn parse_job_id(id: &str) -> Option<(&str, u32)> {
    let (batch, number) = id.split_once('.')?;
    Some((batch, number.parse().ok()?))
}

/// Returns the store key of a row of results.
pub fn results_key(batch: &str, row: u32) -> String {
    format!("batch-results/{batch}/{row:06}")
}

/// Returns the key prefix of a batch's rows of results.
pub fn results_prefix(batch: &str) -> String {
    format!("batch-results/{batch}/")
}

/// Returns the key prefix of the rows that hold the messages of a batch's submission.
pub fn entries_prefix(batch: &str) -> String {
    format!("batch-entries/{batch}/")
}

/// Returns the row of results that holds an entry's job, and the job's index in that row.
pub fn row_and_index(number: u32) -> (u32, usize) {
    (number / ROW_JOBS, (number % ROW_JOBS) as usize)
}

/// Returns the number of the first entry in a row of results.
pub fn first_entry(row: u32) -> u32 {
    row * ROW_JOBS
}

/// Encodes a row of results for the store.
pub fn encode_results(jobs: &ResultsRow) -> Vec<u8> {
    let mut json = vec![b'['];
    for (at, job) in jobs.iter().enumerate() {
        if at > 0 {
            json.push(b',');
        }
        json.extend_from_slice(job.as_deref().unwrap_or(b"null"));
    }
    json.push(b']');
    compress(&json, ZSTD_LEVEL)
}

/// The reason why a stored row of results cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum CorruptResults {
    /// The row is not valid zstd data, or it expands beyond the size limit.
    #[error("cannot decompress the results")]
    Compression,
    /// The row does not contain a JSON list of jobs.
    #[error("cannot parse the results: {0}")]
    Json(#[from] serde_json::Error),
}

/// Decodes a stored row of results. A job that has not ended is `None`.
pub fn decode_results(value: &[u8]) -> Result<Vec<Option<Job>>, CorruptResults> {
    let json = decompress(value, ROW_BYTES_MAX).ok_or(CorruptResults::Compression)?;
    Ok(serde_json::from_slice(&json)?)
}

#[cfg(test)]
mod tests;
