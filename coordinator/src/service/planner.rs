//! Plans jobs: reads their recordings, splits them into tasks, and checks that a node offers their emulator builds.
//!
//! The node of the embedded cluster starts without probing any QEMU. Before the coordinator decides that no
//! node offers a build, it therefore asks that node to look for it.

use super::jobs::Jobs;
use super::serial::is_serial;
use super::stored_notes::serial_recordings;
use super::stored_recordings::{ensure_replayable, read_recording, read_recordings};
use crate::work::batch::Batch;
use crate::work::job::{Job, Target, is_faulty_qemu};
use crate::work::plan::{self, Limits};
use crate::work::spec::{InvalidSpec, Submission};
use heddle_coordinator_client::Recording;
use heddle_link::caller::Caller;
use heddle_link::clock::unix_ms;
use heddle_proto::RecordingId;
use heddle_proto::run::files_key;
use heddle_store::StoreClient;
use std::collections::{BTreeSet, HashSet};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use tonic::Status;

/// Looks for the builds with the given names, and completes when the node has sent a heartbeat that lists
/// those that it found.
pub(super) type BuildFinder =
    Box<dyn Fn(Vec<String>) -> Pin<Box<dyn Future<Output = Result<(), Status>> + Send>> + Send + Sync>;

/// Turns submissions into jobs.
pub(super) struct Planner {
    store: StoreClient,
    jobs: Arc<Jobs>,
    build_finder: OnceLock<BuildFinder>,
}

impl Planner {
    pub(super) fn new(store: StoreClient, jobs: Arc<Jobs>) -> Planner {
        Planner { store, jobs, build_finder: OnceLock::new() }
    }

    /// Plans a single job. An empty `against` selects the build that made the recording. Fails if no node can run the job,
    /// unless work waits for nodes.
    pub(super) async fn plan_job(
        &self,
        caller: &Caller,
        id: String,
        submission: &Submission,
        recording: RecordingId,
        against: String,
    ) -> Result<Job, Status> {
        let Recording { row, manifest } = read_recording(&self.store, recording).await?;
        caller.may(&manifest.labels)?;
        ensure_replayable(&row)?;
        let against = if against.is_empty() { manifest.build.clone() } else { against };
        let is_own = against == manifest.build && !submission.spec.has_overrides();
        let limits = Limits::SINGLE_JOB.serial_if(is_own && is_serial(&self.store, &row, &manifest).await?);
        let tasks = plan::tasks(&submission.spec, &row, &manifest, limits).map_err(invalid)?;
        if !self.jobs.waits_for_nodes() || is_faulty_qemu(&against) {
            self.ensure_offered(&manifest.build, &against).await?;
        }
        let target = Target { recording, files: files_key(&manifest), build: manifest.build, against };
        Ok(Job::new(id, submission, target, tasks, unix_ms()).planned_for(&row))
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
        let has_candidate =
            batch.spec().has_overrides() || batch.waiting().any(|entry| entry.build != entry.against);
        let own = Vec::from_iter(entries.iter().filter(|_| !has_candidate).map(|(_, id)| *id));
        let serial = serial_recordings(&self.store, &own).await?;
        let mut jobs = vec![];
        read_recordings(&self.store, entries, |number, recording| {
            // If the recording is missing, plan a single task. That task then fails on a node, which reports
            // the error.
            let job = match recording {
                None => batch.start_entry(number, None),
                Some(Recording { row, manifest }) => {
                    let limits = batch.limits().serial_if(serial.contains(&manifest.id));
                    let tasks = plan::tasks(batch.spec(), &row, &manifest, limits).map_err(invalid)?;
                    batch.start_entry(number, Some(tasks)).map(|job| job.planned_for(&row))
                }
            };
            jobs.extend(job.map(|job| (number, job)));
            Ok(())
        })
        .await?;
        Ok(jobs)
    }

    /// Fails unless at least one node offers both emulator builds: `build` or a substitute, and `against`.
    pub(super) async fn ensure_offered(&self, build: &str, against: &str) -> Result<(), Status> {
        self.find_builds([build.into(), against.into()].into()).await?;
        let scheduler = self.jobs.scheduler();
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

    /// Sets the build finder. Only the first call has an effect.
    pub(super) fn set_build_finder(&self, finder: BuildFinder) {
        let _ = self.build_finder.set(finder);
    }

    /// Looks for the builds of the jobs and batches that a previous coordinator left unfinished.
    pub(super) async fn find_builds_of_unfinished_work(&self) {
        let names = {
            let scheduler = self.jobs.scheduler();
            let of_jobs = scheduler.jobs().values().flat_map(|job| [job.build.clone(), job.against.clone()]);
            of_jobs.chain(scheduler.batches().values().flat_map(waiting_builds)).collect()
        };
        if let Err(status) = self.find_builds(names).await {
            tracing::debug!(error = status.message(), "cannot look for the builds of unfinished jobs");
        }
    }

    /// Calls the build finder, if there is one, for those of `names` that no node offers.
    pub(super) async fn find_builds(&self, mut names: BTreeSet<String>) -> Result<(), Status> {
        let Some(finder) = self.build_finder.get() else { return Ok(()) };
        names.retain(|name| !self.jobs.scheduler().is_offered(&[name]));
        if names.is_empty() { Ok(()) } else { finder(names.into_iter().collect()).await }
    }

    /// Returns whether a node that offers a missing build may still register.
    pub(super) fn expects_more_builds(&self) -> bool {
        self.jobs.is_starting_up() && self.build_finder.get().is_none()
    }
}

/// Returns the names of the builds that the waiting entries of `batch` need.
pub(super) fn waiting_builds(batch: &Batch) -> BTreeSet<String> {
    let names: BTreeSet<&str> = batch.waiting().flat_map(|entry| [entry.build, entry.against]).collect();
    names.into_iter().map(Into::into).collect()
}

pub(super) fn invalid(error: InvalidSpec) -> Status {
    Status::invalid_argument(error.to_string())
}
