//! Starts single jobs and batches: reads their recordings, calls the planner and hands the result to the scheduler.

use super::Coordinator;
use super::planner::waiting_builds;
use crate::work::batch::{self, Batch};
use crate::work::job::{Job, Target, is_faulty_qemu};
use crate::work::plan::{self, Limits};
use crate::work::spec::{InvalidSpec, Submission};
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_proto::manifest::Manifest;
use heddle_proto::run::files_key;
use heddle_proto::verification::{self, FOLLOWER};
use heddle_proto::wire::{JobKind, JobState, RecordingState};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreError;
use prost::Message as _;
use std::collections::{HashMap, HashSet};
use tokio::task::JoinSet;
use tonic::{Code, Status};

/// The maximum number of recordings whose rows are read concurrently.
const READS: usize = 16;
/// The minimum length, in instructions, of a recording that a batch splits into spans. A shorter recording
/// replays in a second or two anyway.
const SPLIT_MIN: u64 = 500_000_000;

fn invalid(error: InvalidSpec) -> Status {
    Status::invalid_argument(error.to_string())
}

/// Fails if the recording is still open or has no events.
pub(super) fn ensure_replayable(row: &v1::RecordingRow) -> Result<(), Status> {
    if row.state == RecordingState::Recording {
        return Err(Status::failed_precondition("the recording has not ended yet"));
    }
    if row.committed_events == 0 {
        return Err(Status::not_found(
            "the recording has no events: its recorder stopped before any were committed",
        ));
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
            error @ StoreError::Corrupt(_) => Status::data_loss(error.to_string()),
            other => Status::unavailable(other.to_string()),
        })?;
        let manifest = Manifest::decode(&row.manifest).map_err(|e| Status::data_loss(e.to_string()))?;
        Ok((row, manifest))
    }

    /// Reads the rows and manifests of `recordings` concurrently, and calls `each` for every recording, in no
    /// particular order. `each` receives the key that the caller paired with the recording's id, and `None`
    /// if the recording was deleted or is corrupt.
    pub(super) async fn read_recordings<K: Send + 'static>(
        &self,
        recordings: Vec<(K, RecordingId)>,
        mut each: impl FnMut(K, Option<(v1::RecordingRow, Manifest)>) -> Result<(), Status>,
    ) -> Result<(), Status> {
        self.read_recordings_or_errors(recordings, move |key, recording| each(key, recording.ok())).await
    }

    /// Like [`Self::read_recordings`], but `each` receives the error `NotFound` for a recording that was deleted, and
    /// `DataLoss` for one that is corrupt.
    pub(super) async fn read_recordings_or_errors<K: Send + 'static>(
        &self,
        recordings: Vec<(K, RecordingId)>,
        mut each: impl FnMut(K, Result<(v1::RecordingRow, Manifest), Status>) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let mut reads = JoinSet::new();
        let mut recordings = recordings.into_iter();
        loop {
            while reads.len() < READS
                && let Some((key, id)) = recordings.next()
            {
                let coordinator = self.clone();
                reads.spawn(async move { (key, coordinator.recording_row(id).await) });
            }
            let Some(read) = reads.join_next().await else { return Ok(()) };
            match read.map_err(|error| Status::internal(error.to_string()))? {
                (key, Ok(recording)) => each(key, Ok(recording))?,
                (key, Err(status)) if matches!(status.code(), Code::NotFound | Code::DataLoss) => {
                    each(key, Err(status))?
                }
                (_, Err(status)) => return Err(status),
            }
        }
    }

    /// Handles `Submit`. Does nothing if a job with the request's id already exists.
    pub(super) async fn submit_job(&self, caller: &Caller, request: v1::SubmitRequest) -> Result<(), Status> {
        let _claim = self.submissions.claim(&request.id).await;
        if let Some(recording) = verification::recording_of(&request.id) {
            return self.submit_verification(caller, recording, &request).await;
        }
        if self.job(&request.id).await?.is_some() {
            return Ok(());
        }
        let recording = RecordingId::from_slice(&request.recording)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let submission = Submission::from_request(&request).map_err(invalid)?;
        let job = self.plan_job(caller, request.id, &submission, recording, request.against).await?;
        self.remember_trace(&job.id);
        self.change(|scheduler| scheduler.submit(job)).await
    }

    /// Starts the job that verifies a recording, which may still be open. Does nothing if that job is running or has
    /// reached a verdict.
    async fn submit_verification(
        &self,
        caller: &Caller,
        recording: RecordingId,
        request: &v1::SubmitRequest,
    ) -> Result<(), Status> {
        let is_plain_replay =
            request.kind == JobKind::Replay && request.against.is_empty() && request.side_b.is_empty();
        if !is_plain_replay
            || request.recording != recording.to_vec()
            || request.id != verification::job_id(recording)
        {
            return Err(Status::invalid_argument(format!(
                "the job id {} is reserved for a replay of that recording on its own emulator",
                request.id
            )));
        }
        let (row, manifest) = self.recording_row(recording).await?;
        caller.may(&manifest.labels)?;
        let previous = self.job(&request.id).await?;
        if previous.as_ref().is_some_and(|job| job.state != JobState::Failed) {
            return Ok(());
        }
        let instructions = (row.state != RecordingState::Recording).then_some(row.committed_icount);
        if instructions.is_some() {
            ensure_replayable(&row)?;
        }
        let files = files_key(&manifest);
        let build = manifest.build;
        self.ensure_offered(&build, &build).await?;
        if !self.scheduler().is_offered(&[&build]) {
            return Err(Status::unimplemented(format!(
                "no node offers build {build}, and only a recording's own emulator can verify it"
            )));
        }
        if instructions.is_none() && !self.scheduler().is_offered(&[FOLLOWER, &build]) {
            return Err(Status::failed_precondition(
                "the recording has not ended yet, and the nodes are too old to follow it",
            ));
        }
        let target = Target { recording, files, against: build.clone(), build };
        let mut job = Job::verification(target, instructions, (&request.user, request.priority), unix_ms());
        // Continue the numbering of attempts, because a node may still be abandoning the previous job's lease.
        job.tasks[0].attempt = previous.and_then(|job| Some(job.tasks.first()?.attempt)).unwrap_or(0);
        self.remember_trace(&job.id);
        self.change(|scheduler| scheduler.resubmit(job)).await
    }

    /// Plans a single job. An empty `against` selects the build that made the recording. Fails if no node can run the job.
    pub(super) async fn plan_job(
        &self,
        caller: &Caller,
        id: String,
        submission: &Submission,
        recording: RecordingId,
        against: String,
    ) -> Result<Job, Status> {
        let (row, manifest) = self.recording_row(recording).await?;
        caller.may(&manifest.labels)?;
        ensure_replayable(&row)?;
        let tasks = plan::tasks(&submission.spec, &row, &manifest, Limits::SINGLE_JOB).map_err(invalid)?;
        let against = if against.is_empty() { manifest.build.clone() } else { against };
        self.ensure_offered(&manifest.build, &against).await?;
        let target = Target { recording, files: files_key(&manifest), build: manifest.build, against };
        Ok(Job::new(id, submission, target, tasks, unix_ms()))
    }

    /// Fails unless at least one node offers both emulator builds: `build` or a substitute, and `against`.
    pub(super) async fn ensure_offered(&self, build: &str, against: &str) -> Result<(), Status> {
        self.find_builds([build.into(), against.into()].into()).await?;
        let scheduler = self.scheduler();
        if scheduler.is_offered(&[build, against]) {
            return Ok(());
        }
        // Some nodes may not have sent their first heartbeat to a coordinator that has just taken over.
        if self.expects_more_builds() && !is_faulty_qemu(against) {
            return Err(Status::unavailable("no node that offers the build has registered yet"));
        }
        if scheduler.can_run(build, against) {
            return Ok(());
        }
        Err(Status::unimplemented(scheduler.explain_unoffered(build, against)))
    }

    /// Creates the jobs for those entries of a batch that must be split into spans, skipping the entries in
    /// `left_out`. Returns each job with its entry's number. An entry that is not split gets its job only
    /// when it is leased.
    pub(super) async fn plan_entries(
        &self,
        batch: &mut Batch,
        left_out: &[u32],
    ) -> Result<Vec<(u32, Job)>, Status> {
        let left_out: HashSet<&u32> = left_out.iter().collect();
        let mut entries = batch.to_plan();
        entries.retain(|(number, _)| !left_out.contains(number));
        let mut jobs = vec![];
        self.read_recordings(entries, |number, recording| {
            // If the recording is missing, plan a single task. That task then fails on a node, which reports
            // the error.
            let tasks =
                recording.map(|(row, manifest)| plan::tasks(batch.spec(), &row, &manifest, batch.limits()));
            jobs.extend(
                batch.start_entry(number, tasks.transpose().map_err(invalid)?).map(|job| (number, job)),
            );
            Ok(())
        })
        .await?;
        Ok(jobs)
    }

    /// Validates and plans a new batch, starts it, and waits until it is stored. `only` is the submitter's
    /// label scope.
    pub(super) async fn start_batch(
        &self,
        mut requests: Vec<v1::BatchRequest>,
        only: HashMap<String, String>,
    ) -> Result<(), Status> {
        let batch = Batch::new(&requests, unix_ms());
        let mut batch = batch.map_err(|error| Status::invalid_argument(error.to_string()))?;
        batch.set_split_threshold(self.scheduler().slots(), SPLIT_MIN);
        batch.row.only = only;
        // Store the rewritten plan, which tells nodes to keep every run (see `work/keep.rs`). If a
        // coordinator of an older release takes over, it then keeps too many runs instead of too few.
        requests[0].plan = Some(batch.plan().clone());
        let row = batch.row.clone();
        let id = batch.plan().id.clone();
        self.find_builds(waiting_builds(&batch)).await?;
        let unoffered = self.scheduler().unoffered(&batch);
        let lacks_build =
            || waiting_builds(&batch).iter().any(|build| !self.scheduler().is_offered(&[build]));
        if self.expects_more_builds() && (!unoffered.is_empty() || lacks_build()) {
            return Err(Status::unavailable("the batch needs a build that no registered node offers yet"));
        }
        let planned = self.plan_entries(&mut batch, &unoffered).await?;
        self.commits.can_write()?;
        let prefix = batch::entries_prefix(&id);
        let parts = (0..)
            .zip(requests)
            .map(|(at, part): (u32, _)| (format!("{prefix}{at:06}"), part.encode_to_vec()));
        let batch_row = [(format!("{}{id}", batch::KEY), row.encode_to_vec())];
        // Queue the batch's initial rows before starting the batch. Otherwise a batch that ends at once could
        // have its final row overwritten by the initial row.
        self.commits.add_encoded(parts.chain(batch_row));
        let ((), group) = self.apply_and_wake(|scheduler| {
            scheduler.submit_batch(batch, planned);
            scheduler.refuse(&id, unoffered);
        });
        self.commits.written(group).await
    }
}
