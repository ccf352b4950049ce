//! Plans what is asked for: jobs of a recording each, and batches.

use super::{Coordinator, now_unix_ms};
use crate::work::batch::{self, Batch};
use crate::work::hunt;
use crate::work::job::{Job, JobKind, JobState, Task, Work};
use crate::work::plan;
use heddle_link::caller::Caller;
use heddle_proto::manifest::Manifest;
use heddle_proto::qemu::EVENT_COST;
use heddle_proto::report::JobResult;
use heddle_proto::run::files_key;
use heddle_proto::verdict::SideB;
use heddle_proto::wire::{Phase, RecordingState, UnknownWord};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreError;
use prost::Message as _;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tonic::Status;

/// Longest description of a hunt's other side.
const SIDE_B_BYTES_MAX: usize = 64 << 10;
/// Most spans of a job.
const SPANS_MAX: usize = 1024;
/// Recordings whose rows are read at a time.
const READS: usize = 16;
/// Shorter recordings of a batch are not split: a slot does them in a second or two.
const SPLIT_MIN: u64 = 500_000_000;

/// Whether the other side of a hunt has other files or disks.
fn puts_in_files(side_b: &[u8]) -> Result<bool, Status> {
    if side_b.is_empty() {
        return Ok(false);
    }
    let side: SideB = serde_json::from_slice(side_b)
        .map_err(|error| Status::invalid_argument(format!("the hunt's other side: {error}")))?;
    Ok(!side.files.is_empty() || !side.disks.is_empty())
}

/// The first tasks of a job, of as many spans as are wanted and can be had.
fn tasks(row: &v1::RecordingRow, manifest: &Manifest, kind: JobKind, spans: usize) -> Vec<Task> {
    let event_cost = if manifest.qemu().is_some() { EVENT_COST } else { 0 };
    let spans = plan::spans(row, manifest.beginning(&row.snapshots), spans, event_cost).into_iter();
    match kind {
        JobKind::Replay => spans.map(|span| Task::new(Work::Replay, Phase::Spans, span)).collect(),
        JobKind::Hunt => hunt::tasks(spans.collect()),
        JobKind::Index => spans.map(|span| Task::new(Work::Index, Phase::Index, span)).collect(),
        JobKind::Record => spans.map(|span| Task::new(Work::Record, Phase::Recording, span)).collect(),
        JobKind::Archive => spans.map(|span| Task::new(Work::Archive, Phase::Archiving, span)).collect(),
    }
}

/// Why a recording can't be replayed, if that is so.
fn refusal(row: &v1::RecordingRow) -> Result<(), Status> {
    if row.state == RecordingState::Recording {
        return Err(Status::failed_precondition("the recording has not ended yet"));
    }
    if row.committed_events == 0 {
        return Err(Status::not_found("the recording has no events: nothing of it was committed"));
    }
    Ok(())
}

impl Coordinator {
    pub(super) async fn recording_row(
        &self,
        id: RecordingId,
    ) -> Result<(v1::RecordingRow, Manifest), Status> {
        let row = self.store.get(id).await.map_err(|error| match error {
            StoreError::NotFound(what) => Status::not_found(what),
            other => Status::unavailable(other.to_string()),
        })?;
        let manifest = Manifest::decode(&row.manifest).map_err(|e| Status::data_loss(e.to_string()))?;
        Ok((row, manifest))
    }

    /// The job that a request asks for.
    pub(super) async fn plan(&self, caller: &Caller, request: v1::SubmitRequest) -> Result<Job, Status> {
        let id = RecordingId::from_slice(&request.recording)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let (row, manifest) = self.recording_row(id).await?;
        caller.may(&manifest.labels)?;
        refusal(&row)?;
        if request.side_b.len() > SIDE_B_BYTES_MAX {
            return Err(Status::invalid_argument("the other side's description is too long"));
        }
        let kind: JobKind =
            request.kind.parse().map_err(|error: UnknownWord| Status::invalid_argument(error.to_string()))?;
        if kind != JobKind::Hunt && !request.side_b.is_empty() {
            return Err(Status::invalid_argument("only a hunt has another side"));
        }
        if kind == JobKind::Index && !request.against.is_empty() {
            return Err(Status::invalid_argument("an index is made by the recorded build"));
        }
        if matches!(kind, JobKind::Record | JobKind::Archive) {
            return Err(Status::invalid_argument(format!("a job of kind {kind} is asked for as a batch")));
        }
        let spans = match kind {
            JobKind::Replay => request.spans.max(1) as usize,
            // Every snapshot is a border: the more spans, the nearer the first bad one begins.
            // What is put in at power-on is in no snapshot of the recording's.
            JobKind::Hunt if puts_in_files(&request.side_b)? => {
                if manifest.is_tail {
                    let why = "the recording has the guest's last part alone, and a file can only be replaced at its beginning";
                    return Err(Status::invalid_argument(why));
                }
                1
            }
            JobKind::Hunt => row.snapshots.len() + 1,
            JobKind::Index | JobKind::Record | JobKind::Archive => 1,
        };
        let mut tasks = tasks(&row, &manifest, kind, spans.min(SPANS_MAX));
        if kind == JobKind::Hunt {
            let last = tasks.iter().rposition(|task| task.span.from_icount <= request.from_icount);
            tasks.drain(..last.unwrap_or(0));
        }
        let against = if request.against.is_empty() { manifest.build.clone() } else { request.against };
        Ok(Job {
            id: request.id,
            kind,
            batch: request.batch,
            user: request.user,
            priority: request.priority,
            recording: id,
            files: files_key(&manifest),
            build: manifest.build,
            against,
            side_b: request.side_b.to_vec(),
            snapshots: request.snapshots.min(SPANS_MAX as u32),
            state: JobState::Running,
            phase: Phase::Spans,
            tasks,
            outcome: String::new(),
            result: JobResult::Nothing,
            created_unix_ms: now_unix_ms(),
            ended_unix_ms: 0,
            rank: 0,
        })
    }

    /// Begins those jobs of a batch that are more than one task, but for those that are `left_out`. Of replays these
    /// are the ones that others would wait for at the end.
    pub(super) async fn planned(
        &self,
        mut batch: Batch,
        left_out: &[u32],
    ) -> Result<(Batch, Vec<Job>), Status> {
        let (kind, given) = (batch.kind(), batch.plan().spans as usize);
        let (wanted, share) = (batch.to_plan(), batch.row.cut_above.max(1));
        let (mut reads, turns) = (JoinSet::new(), Arc::new(Semaphore::new(READS)));
        let left_out: HashSet<&u32> = left_out.iter().collect();
        for (number, id) in wanted.into_iter().filter(|(number, _)| !left_out.contains(number)) {
            let (coordinator, turns) = (self.clone(), turns.clone());
            reads.spawn(async move {
                let _turn = turns.acquire_owned().await;
                (number, coordinator.recording_row(id).await)
            });
        }
        let mut jobs = vec![];
        while let Some(read) = reads.join_next().await {
            let (number, row) = read.map_err(|error| Status::internal(error.to_string()))?;
            let tasks = match row {
                Ok((row, manifest)) => {
                    let spans = match kind {
                        JobKind::Replay if given > 0 => given,
                        JobKind::Replay => row.committed_icount.div_ceil(share) as usize + 1,
                        JobKind::Hunt => row.snapshots.len() + 1,
                        JobKind::Index | JobKind::Record | JobKind::Archive => 1,
                    };
                    Some(tasks(&row, &manifest, kind, spans.min(batch::SPANS_MAX)))
                }
                // One that was deleted since fails as a task, with what the node says.
                Err(status) if matches!(status.code(), tonic::Code::NotFound | tonic::Code::DataLoss) => None,
                Err(status) => return Err(status),
            };
            jobs.extend(batch.begin(number, tasks));
        }
        Ok((batch, jobs))
    }

    /// Takes a batch in, and writes it.
    pub(super) async fn take_batch(
        &self,
        told: Vec<v1::BatchRequest>,
        only: HashMap<String, String>,
    ) -> Result<(), Status> {
        let batch = Batch::new(&told, now_unix_ms());
        let mut batch = batch.map_err(|error| Status::invalid_argument(error.to_string()))?;
        batch.fix_cuts(self.scheduler().slots(), SPLIT_MIN);
        batch.row.only = only;
        let (row, id) = (batch.row.clone(), batch.plan().id.clone());
        let unoffered = self.scheduler().unoffered(&batch);
        if self.is_young() && !unoffered.is_empty() {
            return Err(Status::unavailable("no node that offers some of the builds has been heard yet"));
        }
        let (batch, planned) = self.planned(batch, &unoffered).await?;
        self.commits.can_write()?;
        let prefix = batch::entries_prefix(&id);
        let parts =
            (0..).zip(told).map(|(at, part): (u32, _)| (format!("{prefix}{at:06}"), part.encode_to_vec()));
        let begun = [(format!("{}{id}", batch::KEY), row.encode_to_vec())];
        // Before anything of it can end.
        self.commits.add_told(parts.chain(begun));
        let ((), group) = self.change_soon(|scheduler| {
            scheduler.submit_batch(batch, planned);
            scheduler.refuse(&id, unoffered);
        });
        self.commits.written(group).await
    }
}
