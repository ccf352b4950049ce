//! Starts single jobs and batches: reads their recordings, calls the planner and hands the result to the scheduler.

use super::commits::Commits;
use super::dispatcher::Dispatcher;
use super::jobs::Jobs;
use super::planner::{Planner, invalid, waiting_builds};
use super::scope::{authorize_batch, in_scope, read_scope};
use super::stored::batch_row;
use super::stored_recordings::{ensure_replayable, read_recording};
use super::submissions::Submissions;
use crate::work::batch::{self, Batch};
use crate::work::job::{Job, Target};
use crate::work::spec::Submission;
use heddle_coordinator_client::Recording;
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_link::telemetry;
use heddle_proto::run::files_key;
use heddle_proto::verification::{self, FOLLOWER};
use heddle_proto::wire::{JobKind, JobState, RecordingState};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use parking_lot::Mutex;
use prost::Message as _;
use std::collections::HashMap;
use std::sync::Arc;
use tonic::Status;

/// The maximum number of trace contexts to remember. At this limit all of them are dropped.
const TRACES_MAX: usize = 10_000;
/// The minimum length, in instructions, of a recording that a batch splits into spans. A shorter recording
/// replays in a second or two anyway.
const SPLIT_MIN: u64 = 500_000_000;

/// Starts the work that users and policies submit.
pub(super) struct Submitter {
    store: StoreClient,
    commits: Commits,
    jobs: Arc<Jobs>,
    planner: Arc<Planner>,
    dispatcher: Arc<Dispatcher>,
    submissions: Submissions,
    /// The W3C trace context of each traced job or batch, by id.
    traces: Mutex<HashMap<String, String>>,
}

impl Submitter {
    pub(super) fn new(
        store: StoreClient,
        commits: Commits,
        jobs: Arc<Jobs>,
        planner: Arc<Planner>,
        dispatcher: Arc<Dispatcher>,
    ) -> Submitter {
        Submitter {
            store,
            commits,
            jobs,
            planner,
            dispatcher,
            submissions: Submissions::default(),
            traces: Mutex::default(),
        }
    }

    /// Authorizes and starts a batch, unless it already exists. Returns its id.
    pub(super) async fn submit_batch_as(
        &self,
        caller: &Caller,
        requests: Vec<v1::BatchRequest>,
    ) -> Result<String, Status> {
        let id = requests
            .first()
            .and_then(|part| part.plan.as_ref())
            .map(|plan| plan.id.clone())
            .unwrap_or_default();
        check_id(&id)?;
        caller.touches(&id);
        authorize_batch(caller, &requests)?;
        let _claim = self.submissions.claim(&id).await;
        // Wait for pending writes, because an interrupted submission of this batch may have queued rows that
        // are not in the store yet.
        self.jobs.read_durable(|_| ()).await?;
        if batch_row(&self.store, &id).await?.is_some() {
            return Ok(id);
        }
        if let scope @ Some(_) = &read_scope(&self.store, caller).await? {
            let mut recordings = requests.iter().flat_map(|part| &part.entries).map(|entry| &entry.recording);
            if !recordings.all(|id| RecordingId::from_slice(id).is_ok_and(|id| in_scope(scope, id))) {
                return Err(Status::permission_denied(
                    "the batch has recordings outside the caller's label scope",
                ));
            }
        }
        self.remember_trace(&id);
        let only = caller.only().into_iter().flatten().map(|(key, value)| (key.clone(), value.clone()));
        self.start_batch(requests, only.collect()).await?;
        Ok(id)
    }

    /// Handles `Submit`. Does nothing if a job with the request's id already exists.
    pub(super) async fn submit_job(&self, caller: &Caller, request: v1::SubmitRequest) -> Result<(), Status> {
        let _claim = self.submissions.claim(&request.id).await;
        if let Some(recording) = verification::recording_of(&request.id) {
            return self.submit_verification(caller, recording, &request).await;
        }
        if self.jobs.job(&request.id).await?.is_some() {
            return Ok(());
        }
        let recording = RecordingId::from_slice(&request.recording)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let submission = Submission::from_request(&request).map_err(invalid)?;
        let job = self.planner.plan_job(caller, request.id, &submission, recording, request.against).await?;
        self.remember_trace(&job.id);
        self.dispatcher.change(|scheduler| scheduler.submit(job)).await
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
        let Recording { row, manifest } = read_recording(&self.store, recording).await?;
        caller.may(&manifest.labels)?;
        let previous = self.jobs.job(&request.id).await?;
        let instructions = (row.state != RecordingState::Recording).then_some(row.committed_icount);
        if previous.as_ref().is_some_and(|job| job.state != JobState::Failed && !job.is_outdated(&row)) {
            return Ok(());
        }
        if instructions.is_some() {
            ensure_replayable(&row)?;
        }
        let files = files_key(&manifest);
        let build = manifest.build;
        if !self.jobs.waits_for_nodes() {
            self.ensure_verifiable(&build, instructions.is_none()).await?;
        }
        let target = Target { recording, files, against: build.clone(), build };
        let mut job = Job::verification(target, instructions, &request.user, request.priority, unix_ms())
            .planned_for(&row);
        // Continue the numbering of attempts, because a node may still be abandoning the previous job's lease.
        job.tasks[0].attempt = previous.and_then(|job| Some(job.tasks.first()?.attempt)).unwrap_or(0);
        self.remember_trace(&job.id);
        self.dispatcher
            .change(|scheduler| {
                scheduler.fail_outdated(recording, &row);
                scheduler.resubmit(job)
            })
            .await
    }

    /// Fails unless a node can verify a recording of `build`.
    async fn ensure_verifiable(&self, build: &str, is_open: bool) -> Result<(), Status> {
        self.planner.ensure_offered(build, build).await?;
        if !self.jobs.scheduler().is_offered(&[build]) {
            return Err(Status::unimplemented(format!(
                "no node offers build {build}, and only a recording's own emulator can verify it"
            )));
        }
        if is_open && !self.jobs.scheduler().is_offered(&[FOLLOWER, build]) {
            return Err(Status::failed_precondition(
                "the recording has not ended yet, and the nodes are too old to follow it",
            ));
        }
        Ok(())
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
        batch.set_split_threshold(self.jobs.scheduler().expected_slots(self.jobs.now()), SPLIT_MIN);
        batch.row.only = only;
        // Store the rewritten plan, which tells nodes to keep every run (see `work/keep.rs`). If a
        // coordinator of an older release takes over, it then keeps too many runs instead of too few.
        requests[0].plan = Some(batch.plan().clone());
        let row = batch.row.clone();
        let id = batch.plan().id.clone();
        let unoffered = if self.jobs.waits_for_nodes() { vec![] } else { self.unoffered(&batch).await? };
        let planned = self.planner.plan_entries(&mut batch, &unoffered).await?;
        self.commits.can_write()?;
        let prefix = batch::entries_prefix(&id);
        let parts = (0..)
            .zip(requests)
            .map(|(at, part): (u32, _)| (format!("{prefix}{at:06}"), part.encode_to_vec()));
        let batch_row = [(format!("{}{id}", batch::KEY), row.encode_to_vec())];
        // Queue the batch's initial rows before starting the batch. Otherwise a batch that ends at once could
        // have its final row overwritten by the initial row.
        self.commits.add_encoded(parts.chain(batch_row));
        let ((), group) = self.dispatcher.apply_and_wake(|scheduler| {
            scheduler.submit_batch(batch, planned);
            scheduler.refuse(&id, unoffered);
        });
        self.commits.written(group).await
    }

    /// Returns the numbers of a new batch's entries that no node can run. Fails if such a node may still register.
    async fn unoffered(&self, batch: &Batch) -> Result<Vec<u32>, Status> {
        self.planner.find_builds(waiting_builds(batch)).await?;
        let unoffered = self.jobs.scheduler().unoffered(batch);
        let lacks_build =
            || waiting_builds(batch).iter().any(|build| !self.jobs.scheduler().is_offered(&[build]));
        if self.planner.expects_more_builds() && (!unoffered.is_empty() || lacks_build()) {
            return Err(Status::unavailable("the batch needs a build that no registered node offers yet"));
        }
        Ok(unoffered)
    }

    /// Remembers the current request's trace context, so that the tasks of the job or batch `id` join that
    /// trace.
    fn remember_trace(&self, id: &str) {
        let trace = telemetry::current();
        if trace.is_empty() {
            return;
        }
        let mut traces = self.traces.lock();
        if traces.len() >= TRACES_MAX {
            traces.clear();
        }
        traces.insert(id.into(), trace);
    }

    /// Adds to leased tasks the trace contexts of the requests that submitted them.
    pub(super) fn continue_traces(&self, tasks: &mut [v1::Task]) {
        for task in tasks {
            let traces = self.traces.lock();
            let batch = batch::parse_job_id(&task.job).map_or("", |(batch, _)| batch);
            if let Some(trace) = traces.get(&task.job).or_else(|| traces.get(batch)) {
                let span = tracing::info_span!("lease", job = task.job, task = task.index);
                telemetry::follow(&span, trace);
                task.traceparent = span.in_scope(telemetry::current);
            }
        }
    }
}

pub(super) fn check_id(id: &str) -> Result<(), Status> {
    if id.is_empty() || id.len() > 64 || !id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-') {
        return Err(Status::invalid_argument(
            "a job or batch id must have 1 to 64 letters, digits or dashes",
        ));
    }
    Ok(())
}
