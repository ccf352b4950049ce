//! Performs one step of a policy's run: plans its batch, waits for the batch, and summarizes the results.

use super::backup_location::check_backup_location;
use super::selection::Selection;
use super::{ActiveStep, POLL_INTERVAL, Policies, wait_for_change};
use crate::policies::{DISK_STEP, Record, batch_id, must_wait_for, waiting_reason};
use crate::service::planner::waiting_builds;
use crate::service::stored::{batch_row, stored_results};
use crate::service::stored_notes::{archive_settings, row_key};
use crate::service::stored_recordings::read_recordings_or_errors;
use crate::work::batch::{Batch, JOBS_MAX};
use crate::work::job::Job;
use heddle_archive::format::is_outdated;
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_coordinator_client::{Entry, JobSpec, Recording, Work, batch_messages};
use heddle_proto::archive::{AUDITED_NOTES, ArchiveStep, AuditAttempt, Maintenance};
use heddle_proto::policy::{RunResult, Step, StepReport};
use heddle_proto::report::{CANCELLED, JobResult};
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::{BatchState, JobOutcome};
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::wire::TrashScope;
use prost::Message as _;
use std::collections::{BTreeSet, HashSet};
use tokio::time::Instant;
use tonic::{Code, Status};

/// The user to whom the batches of policies belong.
const USER: &str = "policy";
/// The maximum number of characters of an error that a policy's row keeps.
const ERROR_CHARS_MAX: usize = 1000;

/// The operation and the entries of a step's batch.
pub(super) struct StepBatch {
    spec: JobSpec,
    entries: Vec<Entry>,
}

impl StepBatch {
    fn replay(entries: Vec<Entry>) -> StepBatch {
        StepBatch { spec: JobSpec::Replay { spans: 0 }, entries }
    }

    pub(super) fn archive(step: ArchiveStep, recordings: impl IntoIterator<Item = RecordingId>) -> StepBatch {
        let entries = recordings.into_iter().take(JOBS_MAX).map(Entry::for_archive_by_id);
        StepBatch { spec: JobSpec::Archive(step), entries: entries.collect() }
    }

    pub(super) fn maintenance(
        task: Maintenance,
        recordings: impl IntoIterator<Item = RecordingId>,
    ) -> StepBatch {
        let entries = recordings.into_iter().map(Entry::for_maintenance);
        StepBatch { spec: JobSpec::Maintenance(task), entries: entries.collect() }
    }
}

impl ActiveStep {
    pub(super) fn batch_id(&self) -> String {
        batch_id(&self.policy.name, self.run_started_unix_ms, self.name())
    }

    fn name(&self) -> &'static str {
        if self.is_for_disks { DISK_STEP } else { self.step.as_str() }
    }
}

impl Policies {
    /// Performs a step, or continues it if its batch exists. The error `Unavailable` means that it should be repeated.
    pub(super) async fn perform(&self, active: &ActiveStep) -> Result<StepReport, Status> {
        let selection = self.selection();
        let mut report = self.perform_on_readable(active, &selection).await?;
        if matches!(report.result, RunResult::Ok | RunResult::Failed) && active.step != Step::AuditArchive {
            for error in selection.into_unreadable() {
                report.add_failure(error.chars().take(ERROR_CHARS_MAX).collect());
            }
        }
        let precedes_sweep =
            active.step == if active.policy.archives() { Step::Archive } else { Step::Delete };
        if precedes_sweep && let Some(outdated) = self.outdated_entries().await {
            self.update_policy(&active.policy.name, |record, _| record.request_sweep(outdated)).await?;
        }
        Ok(report)
    }

    /// Returns a hash of the archived recordings that have changed since they were pushed, whichever policy selects
    /// them. Returns `None` if there are none, and after an error, because the next run checks again.
    async fn outdated_entries(&self) -> Option<Hash> {
        archive_settings(&self.store).await.ok()??;
        let staged = v1::SearchRequest { staged: true, ..Default::default() };
        let mut pages = self.store.pages_by_age(staged, TrashScope::Included);
        let mut hash: Option<Hash> = None;
        while let Some(rows) = pages.next_page().await.ok()? {
            for row in rows.iter().filter(|row| is_outdated(row)) {
                hash = Some(Hash::of(&[&hash.unwrap_or(Hash::ZERO).0[..], &row.encode_to_vec()].concat()));
            }
        }
        hash
    }

    async fn perform_on_readable(
        &self,
        active: &ActiveStep,
        selection: &Selection,
    ) -> Result<StepReport, Status> {
        if active.step == Step::Delete {
            return self.delete_expired(active, selection).await;
        }
        if !self.has_batch(active).await? {
            let batch = self.plan_step(active, selection).await?;
            if !self.start_step_batch(active, batch).await? {
                return Ok(StepReport::new(active.step));
            }
        }
        Ok(self.wait_for_step_batch(active).await?.0)
    }

    pub(super) async fn has_batch(&self, active: &ActiveStep) -> Result<bool, Status> {
        // An earlier attempt may have queued the batch's rows.
        self.jobs.read_durable(|_| ()).await?;
        Ok(batch_row(&self.store, &active.batch_id()).await?.is_some())
    }

    async fn plan_step(&self, active: &ActiveStep, selection: &Selection) -> Result<StepBatch, Status> {
        let policy = &active.policy;
        let once = |task| StepBatch::maintenance(task, [RecordingId::default()]);
        let backup =
            |verifies| Maintenance::Backup { url: policy.backup.clone().unwrap_or_default(), verifies };
        Ok(match active.step {
            Step::Verify => {
                let resume_at =
                    self.records.lock().get(&policy.name).and_then(|record| record.verified_until);
                let (mut unverified, next) = selection.choose_for_verification(policy, resume_at).await?;
                if unverified.len() <= JOBS_MAX {
                    let move_on = |record: &mut Record, _| {
                        if record.spec() == *policy {
                            record.verified_until = Some(next);
                        }
                    };
                    self.update_policy(&policy.name, move_on).await?;
                }
                unverified.truncate(JOBS_MAX);
                StepBatch::replay(selection.replay_entries(&unverified).await?)
            }
            Step::AuditArchive => {
                let sample = self.record_audit_sample(active, selection).await?.into_iter();
                StepBatch::archive(
                    ArchiveStep::Verify,
                    sample.filter(|(_, is_archived)| *is_archived).map(|(id, _)| id),
                )
            }
            Step::Audit => {
                let sample = self.record_audit_sample(active, selection).await?.into_iter().map(|(id, _)| id);
                StepBatch::replay(selection.replay_entries(&Vec::from_iter(sample)).await?)
            }
            Step::Archive => {
                let due = selection.choose_for_archive(policy, &HashSet::new()).await?;
                self.update_policy(&policy.name, |record, _| record.archive_backlog = due.len() as u64)
                    .await?;
                StepBatch::archive(ArchiveStep::Push { keeps_here: false }, due)
            }
            Step::Sweep if archive_settings(&self.store).await?.is_none() => {
                StepBatch::maintenance(Maintenance::Sweep, [])
            }
            Step::Sweep => once(Maintenance::Sweep),
            Step::SaveResults => once(Maintenance::SaveResults),
            Step::Compact => once(Maintenance::Compact),
            Step::Backup | Step::VerifyBackup => {
                // The archive may have moved since the policy was set.
                check_backup_location(&self.store, policy, &self.stored_policies()).await?;
                once(backup(active.step == Step::VerifyBackup))
            }
            Step::Delete => unreachable!("`perform` handles deletion"),
        })
    }

    /// Chooses the run's audit sample and stores the choice, so that both audit steps get the same sample.
    async fn record_audit_sample(
        &self,
        active: &ActiveStep,
        selection: &Selection,
    ) -> Result<Vec<(RecordingId, bool)>, Status> {
        let at_unix_ms = active.run_started_unix_ms;
        let sample = selection.choose_for_audit(&active.policy, at_unix_ms).await?;
        let rows = sample.iter().map(|&(recording, _)| {
            let note = serde_json::to_vec(&AuditAttempt { recording, at_unix_ms });
            (row_key(&format!("{AUDITED_NOTES}{recording}")), note.expect("cannot encode an audit as JSON"))
        });
        let group = self.commits.add_encoded(rows);
        self.commits.written(group).await.map(|()| sample)
    }

    /// Starts a step's batch as soon as nodes can run it and no conflicting batch runs. Returns false if the batch would
    /// be empty, or if the run has ended.
    pub(super) async fn start_step_batch(
        &self,
        active: &ActiveStep,
        batch: StepBatch,
    ) -> Result<bool, Status> {
        let StepBatch { spec, mut entries } = batch;
        if entries.is_empty() {
            return Ok(false);
        }
        // The next run handles the rest.
        entries.truncate(JOBS_MAX);
        let work = Work { user: USER.into(), priority: active.policy.priority, ..Work::new(spec) };
        let mut plan = work.batch_plan(format!("policy {}: {}", active.policy.name, active.name()));
        plan.id = active.batch_id();
        if active.is_for_disks {
            // Users' work must not keep the disks full, and a large backlog must not stop users' work.
            plan.priority = i32::MAX;
            plan.slots = (self.jobs.scheduler().expected_slots(self.jobs.now()) / 2).max(1) as u32;
        }
        let messages = batch_messages(&plan, entries);
        // `start_batch` reports an invalid batch.
        let builds = Batch::new(&messages, 0).map(|batch| waiting_builds(&batch)).unwrap_or_default();
        while self.wait_for_nodes(active, &builds).await {
            let starting = self.starting.lock().await;
            if !self.has_conflicting_batch(&work.spec) {
                return self.submitter.start_batch(messages, Default::default()).await.map(|()| true);
            }
            drop(starting);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Waits until a step has no [`waiting_reason`]. Returns false if the run has ended.
    async fn wait_for_nodes(&self, active: &ActiveStep, builds: &BTreeSet<String>) -> bool {
        let id = active.batch_id();
        let mut nodes_since = None::<Instant>;
        // An autoscaler starts nodes only for work that is in the queue.
        while self.is_active(active) && !self.jobs.waits_for_nodes() {
            let reason = {
                let scheduler = self.jobs.scheduler();
                nodes_since = scheduler.has_nodes().then(|| nodes_since.unwrap_or_else(Instant::now));
                let missing =
                    builds.iter().map(String::as_str).find(|build| !scheduler.is_offered(&[*build]));
                waiting_reason(nodes_since.as_ref().map(Instant::elapsed), missing)
            };
            let Some(reason) = reason else { break };
            self.waiting.lock().insert(id.clone(), reason);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.waiting.lock().remove(&id);
        self.is_active(active)
    }

    fn has_conflicting_batch(&self, spec: &JobSpec) -> bool {
        let JobSpec::Maintenance(task) = spec else { return false };
        let running: Vec<Maintenance> = {
            let scheduler = self.jobs.scheduler();
            let batches = scheduler.batches().iter().filter(|(id, _)| policy_of_batch(id).is_some());
            batches.filter_map(|(_, batch)| serde_json::from_slice(&batch.plan().guest).ok()).collect()
        };
        // Comparing locations may access the file system, so the scheduler must not be locked.
        running.iter().any(|other| must_wait_for(task, other))
    }

    /// Waits until a step's batch has ended, and cancels it if the run ends first. Returns the report, and the
    /// recordings whose jobs succeeded.
    pub(super) async fn wait_for_step_batch(
        &self,
        active: &ActiveStep,
    ) -> Result<(StepReport, HashSet<RecordingId>), Status> {
        let id = active.batch_id();
        let mut written = self.commits.subscribe();
        let mut is_cancelled = false;
        let mut has_freed_enough = false;
        while self.jobs.scheduler().batches().contains_key(&id) {
            if let Some(reason) = self.stop.reason() {
                return Err(Status::unavailable(reason));
            }
            has_freed_enough |= self.has_freed_enough(active);
            if !is_cancelled && (has_freed_enough || !self.is_active(active)) {
                self.dispatcher.change(|scheduler| scheduler.cancel_batch(&id)).await?;
                is_cancelled = true;
            }
            wait_for_change(&mut written).await;
        }
        self.jobs.read_durable(|_| ()).await?;
        let row =
            batch_row(&self.store, &id).await?.ok_or_else(|| Status::not_found(format!("no batch {id}")))?;
        let mut succeeded = HashSet::new();
        let mut failed = vec![];
        let mut lacking_emulator = vec![];
        let mut next_row = 0;
        loop {
            let rows = stored_results(&self.store, &id, next_row).await?;
            let Some((last, _)) = rows.last() else { break };
            next_row = last + 1;
            for job in rows.into_iter().flat_map(|(_, jobs)| jobs).flatten() {
                if active.step == Step::Archive && lacks_emulator(&job) {
                    lacking_emulator.push(((), job.recording));
                }
                match job.outcome == JobOutcome::Match {
                    true => drop(succeeded.insert(job.recording)),
                    false => failed.push((describe_failure(&job), job.recording)),
                }
            }
        }
        let mut report =
            StepReport { batch: Some(id), succeeded: succeeded.len() as u64, ..StepReport::new(active.step) };
        if has_freed_enough {
            failed.retain(|(error, _)| !error.ends_with(CANCELLED));
        } else if row.state == BatchState::Cancelled {
            report.result = RunResult::Cancelled;
            report.failed = u64::from(row.jobs) - report.succeeded;
            return Ok((report, succeeded));
        }
        let (of_cluster, failed): (Vec<_>, _) =
            failed.into_iter().partition(|(_, id)| *id == RecordingId::default());
        of_cluster.into_iter().for_each(|(error, _)| report.add_failure(error));
        let failed: Vec<((String, RecordingId), RecordingId)> =
            failed.into_iter().map(|(error, id)| ((error, id), id)).collect();
        read_recordings_or_errors(&self.store, failed, |(error, id), recording| {
            match recording {
                Ok(Recording { manifest, .. }) => {
                    report.add_failure(format!("{} ({}): {error}", manifest.name, id.short()))
                }
                // A job for a recording that a user has deleted in the meantime is not a failure.
                Err(status) if status.code() == Code::NotFound => {}
                Err(status) => {
                    report.add_failure(format!("cannot read recording {}: {}", id.short(), status.message()))
                }
            }
            Ok(())
        })
        .await?;
        self.report_missing_emulators(&mut report, lacking_emulator).await?;
        Ok((report, succeeded))
    }

    /// Fails the step for recordings that were archived without their QEMU although a node has it. That happens on a full
    /// store, and no later run selects those recordings again.
    async fn report_missing_emulators(
        &self,
        report: &mut StepReport,
        recordings: Vec<((), RecordingId)>,
    ) -> Result<(), Status> {
        read_recordings_or_errors(&self.store, recordings, |(), recording| {
            if let Ok(Recording { manifest, .. }) = recording
                && self.jobs.scheduler().is_installed(&manifest.build)
            {
                let id = manifest.id.short();
                // The recording itself is archived, so it must not count toward the backlog.
                report.add_error(format!(
                    "{} ({id}) is archived, but its QEMU is not; run `heddle archive push {id}`",
                    manifest.name
                ));
            }
            Ok(())
        })
        .await
    }
}

fn lacks_emulator(job: &Job) -> bool {
    let mut results = job.tasks.iter().filter_map(|task| task.result.as_ref());
    results.any(|result| matches!(result, TaskResult::Archived(archived) if archived.lacks_emulator))
}

fn describe_failure(job: &Job) -> String {
    let text = match (&job.result, &job.judgement) {
        (JobResult::Failed { error, .. }, _) => error.clone(),
        (_, Some(judgement)) => judgement.to_string(),
        _ => job.outcome.clone(),
    };
    text.chars().take(ERROR_CHARS_MAX).collect()
}
