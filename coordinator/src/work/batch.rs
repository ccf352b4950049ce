//! A batch: many jobs of one kind that were asked for at once, a recording each, and what came of them. In memory is
//! only what has not ended: a recording has some 40 bytes there until it is begun.
//!
//! ```text
//! batch/ID             its plan, how far it is, and how its jobs ended: a BatchRow
//! batch-entries/ID/N   its recordings, as they were told: BatchRequests
//! batch-results/ID/N   fifty jobs: zstd of a JSON list, null for each that has not ended
//! hunting/ID           exists only while the batch hunts its divergences: a Hunting as JSON
//! ```

use crate::work::job::{Job, Target, Task};
use crate::work::plan::{self, Limits};
use crate::work::spec::{JobSpec, Submission};
use heddle_proto::compress::{compress, decompress};
use heddle_proto::run::GuestPlan;
use heddle_proto::wire::{BatchState, JobKind, JobOutcome};
use heddle_proto::{RecordingId, v1};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Jobs in a row of results.
const ROW_JOBS: u32 = 50;
/// Most spans of a batch's job: rows of results stay below what the store takes at a time.
const SPANS_MAX: usize = 64;
/// Most that a row of results is decompressed to.
const ROW_BYTES_MAX: usize = 64 << 20;
/// More than any guest runs.
const INSTRUCTIONS_MAX: u64 = 1 << 50;
/// Most jobs of a batch.
pub const JOBS_MAX: usize = 1_000_000;
const ZSTD_LEVEL: i32 = 1;

/// The rows of batches have keys that begin so.
pub const KEY: &str = "batch/";

/// The key prefix of the [`Hunting`] rows. It sorts after the keys of results, so the results are written first.
pub const HUNTING_KEY: &str = "hunting/";

/// The record that a batch is in its last phase: its replays are over, but its findings are not stored yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hunting {
    /// The state that the batch will end in.
    pub final_state: BatchState,
    /// Whether a user has cancelled the batch, so that it starts no more hunts.
    pub is_cancelled: bool,
}

/// The progress of a batch towards its findings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The batch runs the jobs of its entries.
    Jobs,
    /// The batch was restored in its last phase, which the service has not resumed yet.
    HuntingDue,
    /// The service is hunting the divergences.
    Hunting,
    /// The service has finished with the findings.
    Concluded,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Waiting,
    Begun,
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

/// Fifty jobs, as JSON.
pub type ResultsRow = Vec<Option<Vec<u8>>>;

/// A batch that has not ended.
#[derive(Debug)]
pub struct Batch {
    /// Its plan, and how far it is.
    pub row: v1::BatchRow,
    /// The progress towards the batch's findings.
    pub stage: Stage,
    /// Whether a user has cancelled the batch. A batch that stops at its limit of failures still hunts them.
    pub is_cancelled_by_user: bool,
    submission: Submission,
    builds: Vec<String>,
    entries: Vec<Entry>,
    /// The jobs that have ended, in that order.
    ended: Vec<u32>,
    /// Rows of results that are not full.
    open: BTreeMap<u32, ResultsRow>,
    changed: BTreeSet<u32>,
}

/// What a batch can't be made of.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum BadBatch {
    /// The first message has no plan.
    #[error("the batch has no plan")]
    NoPlan,
    /// Another version's kind, maybe.
    #[error("{0:?} is no kind of job that this version knows")]
    Kind(String),
    /// An entry with an unknown build or recording.
    #[error("entry {0} names no recording, or a build that was not told")]
    Entry(usize),
    /// Too many.
    #[error("a batch has 1 to {JOBS_MAX} recordings")]
    Count,
}

impl Batch {
    /// From what was told of it; `created_unix_ms` is when.
    pub fn new(told: &[v1::BatchRequest], created_unix_ms: u64) -> Result<Batch, BadBatch> {
        let plan = told.first().and_then(|first| first.plan.clone()).ok_or(BadBatch::NoPlan)?;
        let submission = Submission::from_plan(&plan).map_err(|_| BadBatch::Kind(plan.kind.clone()))?;
        let builds: Vec<String> = told.iter().flat_map(|part| part.builds.iter().cloned()).collect();
        let entry = |(at, entry): (usize, &v1::BatchEntry)| {
            let is_known = |build: u32| (build as usize) < builds.len();
            let recording = RecordingId::from_slice(&entry.recording).map_err(|_| BadBatch::Entry(at))?;
            let entry = Entry {
                recording,
                build: entry.build,
                against: entry.against,
                // Sums of them must not overflow.
                instructions: entry.instructions.min(INSTRUCTIONS_MAX),
                can_split: entry.can_split,
                files: entry.files,
                state: State::Waiting,
            };
            if is_known(entry.build) && is_known(entry.against) {
                Ok(entry)
            } else {
                Err(BadBatch::Entry(at))
            }
        };
        let entries = told.iter().flat_map(|part| &part.entries).enumerate().map(entry);
        let entries: Vec<Entry> = entries.collect::<Result<_, _>>()?;
        if !(1..=JOBS_MAX).contains(&entries.len()) {
            return Err(BadBatch::Count);
        }
        let row = v1::BatchRow {
            plan: Some(plan),
            state: BatchState::Running.into(),
            jobs: entries.len() as u32,
            created_unix_ms,
            instructions: entries.iter().fold(0, |sum, entry| sum.saturating_add(entry.instructions)),
            ..Default::default()
        };
        let (ended, open, changed) = (vec![], BTreeMap::new(), BTreeSet::new());
        Ok(Batch {
            row,
            stage: Stage::Jobs,
            is_cancelled_by_user: false,
            submission,
            builds,
            entries,
            ended,
            open,
            changed,
        })
    }

    /// The plan.
    pub fn plan(&self) -> &v1::BatchPlan {
        self.row.plan.as_ref().expect("a batch is made with one")
    }

    /// What its jobs are for.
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

    /// Entries that wait: number, build, the build to replay with, instructions.
    pub fn waiting(&self) -> impl Iterator<Item = (u32, &str, &str, u64)> {
        let waiting = (0..).zip(&self.entries).filter(|(_, entry)| self.may_start(entry));
        waiting.map(|(number, entry)| {
            let build = |at: u32| self.builds[at as usize].as_str();
            (number, build(entry.build), build(entry.against), entry.instructions)
        })
    }

    fn may_start(&self, entry: &Entry) -> bool {
        entry.state == State::Waiting && self.stage == Stage::Jobs
    }

    /// The builds of an entry.
    pub fn builds(&self, number: u32) -> Option<(&str, &str)> {
        let entry = self.entries.get(number as usize)?;
        Some((&self.builds[entry.build as usize], &self.builds[entry.against as usize]))
    }

    /// What an entry's files are known by; 0: nobody said so.
    pub fn files(&self, number: u32) -> u64 {
        self.entries.get(number as usize).map_or(0, |entry| entry.files)
    }

    /// Fixes from which length on recordings are cut: those that others would wait for at the end, being longer than
    /// the `slots`' share of all. What nodes have begun means the same to the next coordinator so.
    pub fn fix_cuts(&mut self, slots: u64, cost_min: u64) {
        self.row.cut_above = (self.row.instructions / slots.max(1)).max(cost_min);
    }

    /// Whether an entry is more than one task.
    pub fn is_cut(&self, number: u32) -> bool {
        let Some(entry) = self.entries.get(number as usize) else { return false };
        match self.spec() {
            JobSpec::Record { .. } | JobSpec::Archive { .. } | JobSpec::Replay { spans: Some(1) } => false,
            JobSpec::Replay { spans: None } => entry.can_split && entry.instructions > self.row.cut_above,
            JobSpec::Replay { .. } | JobSpec::Hunt { .. } | JobSpec::Index { .. } => true,
        }
    }

    /// Entries that wait and are more than one task, with their recordings.
    pub fn to_plan(&self) -> Vec<(u32, RecordingId)> {
        let waiting = (0..).zip(&self.entries).filter(|(_, entry)| self.may_start(entry));
        waiting
            .filter(|(number, _)| self.is_cut(*number))
            .map(|(number, entry)| (number, entry.recording))
            .collect()
    }

    /// All its recordings.
    pub fn all_recordings(&self) -> impl Iterator<Item = RecordingId> {
        self.entries.iter().map(|entry| entry.recording)
    }

    /// An entry as a job; with `spans` of its recording, or whole. None, if it was begun before.
    pub fn begin(&mut self, number: u32, spans: Option<Vec<Task>>) -> Option<Job> {
        let entry = self.entries.get(number as usize).filter(|entry| self.may_start(entry))?.clone();
        self.entries[number as usize].state = State::Begun;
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

    /// Takes the end of one of its jobs; the first one counts.
    pub fn end(&mut self, number: u32, job: &Job) {
        let Some(entry) = self.entries.get_mut(number as usize) else { return };
        if entry.state == State::Ended {
            return;
        }
        entry.state = State::Ended;
        let instructions = entry.instructions;
        self.count(job, instructions);
        self.ended.push(number);
        let row = self.open.entry(number / ROW_JOBS).or_insert_with(|| vec![None; ROW_JOBS as usize]);
        row[(number % ROW_JOBS) as usize] =
            Some(serde_json::to_vec(job).expect("a job has string keys only"));
        self.changed.insert(number / ROW_JOBS);
        if self.ended.len() == self.entries.len() {
            self.row.state = BatchState::Done.into();
        }
    }

    fn count(&mut self, job: &Job, instructions: u64) {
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

    /// The recording that is nothing but the guest of this batch, and of no use behind it.
    pub fn template(&self) -> Option<RecordingId> {
        let JobSpec::Record { guest } = self.spec() else { return None };
        let guest = serde_json::from_slice::<GuestPlan>(guest).ok()?;
        self.entries.first().filter(|_| guest.is_template).map(|entry| entry.recording)
    }

    /// Whether as many jobs went wrong as the plan bears.
    pub fn has_failed(&self) -> bool {
        let most = self.plan().failures;
        most > 0 && self.row.diverged + self.row.failed >= most
    }

    /// Returns the row that clients see while the scheduler holds the batch. The batch counts as running until its
    /// findings are stored, even if its jobs are over.
    pub fn running_row(&self) -> v1::BatchRow {
        v1::BatchRow { state: BatchState::Running.into(), ..self.row.clone() }
    }

    /// Returns the record of the last phase, if the batch's jobs are over and its divergences still need findings.
    pub fn hunting(&self) -> Option<Hunting> {
        let needs_findings =
            self.kind() == JobKind::Replay && self.row.diverged > 0 && self.stage != Stage::Concluded;
        let final_state = self.row.state.parse().ok().filter(|_| self.is_over() && needs_findings)?;
        Some(Hunting { final_state, is_cancelled: self.is_cancelled_by_user })
    }

    /// Puts a restored batch back into the last phase, which a previous coordinator had started.
    pub fn resume_hunting(&mut self, hunting: Hunting) {
        self.row.state = hunting.final_state.into();
        self.is_cancelled_by_user = hunting.is_cancelled;
        self.stage = Stage::HuntingDue;
    }

    /// Returns whether all jobs have ended or the batch was stopped. The batch may still need its findings.
    pub fn is_over(&self) -> bool {
        self.row.state != BatchState::Running
    }

    /// Jobs that ended behind the first `after` ones.
    pub fn ended_after(&self, after: usize) -> &[u32] {
        self.ended.get(after..).unwrap_or_default()
    }

    /// Rows of results that changed since the last call. Those that are full are not kept here.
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

    /// Takes what another coordinator has kept of its results.
    pub fn restore(&mut self, row: u32, jobs: Vec<Option<Job>>) {
        for (at, job) in (0..).zip(jobs) {
            if let Some(job) = job {
                self.end(row * ROW_JOBS + at, &job);
            }
        }
        self.changed.clear();
        // What is full is in the store alone.
        if self.open.get(&row).is_some_and(|jobs| self.is_full(row, jobs)) {
            self.open.remove(&row);
        }
    }
}

/// The id of a batch's job. Clients make none with a dot.
pub fn job_id(batch: &str, number: u32) -> String {
    format!("{batch}.{number:06}")
}

/// Returns a range that contains the ids of all jobs of a batch, and no other id.
pub fn job_ids(batch: &str) -> Range<String> {
    // The slash is the character after the dot.
    format!("{batch}.")..format!("{batch}/")
}

/// Splits an id that [`job_id`] made into the batch and the entry's number.
///
/// Use this only for an id that arrives in a request, because an entry that has not started has no job to look up.
pub fn of_job(id: &str) -> Option<(&str, u32)> {
    let (batch, number) = id.split_once('.')?;
    Some((batch, number.parse().ok()?))
}

/// Where the results of a row are.
pub fn results_key(batch: &str, row: u32) -> String {
    format!("batch-results/{batch}/{row:06}")
}

/// All rows of results of a batch begin so.
pub fn results_prefix(batch: &str) -> String {
    format!("batch-results/{batch}/")
}

/// Where a part of its entries is.
pub fn entries_prefix(batch: &str) -> String {
    format!("batch-entries/{batch}/")
}

/// The row of a job, and its place there.
pub fn place(number: u32) -> (u32, usize) {
    (number / ROW_JOBS, (number % ROW_JOBS) as usize)
}

/// The number of the first job of a row.
pub fn first_of(row: u32) -> u32 {
    row * ROW_JOBS
}

/// A row of results as it is stored.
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
