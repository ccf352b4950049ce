//! Runs the policies: starts each run when it is due, performs its steps in order, and stores the progress.

mod backup_location;
mod deletion;
mod disks;
mod rpc;
mod selection;
mod steps;
mod trash;

pub(super) use trash::Trash;

use super::commits::Commits;
use super::dispatcher::Dispatcher;
use super::jobs::Jobs;
use super::stop::StopSignal;
use super::submit::Submitter;
use crate::policies::{DISK_STEP, NO_NODE, Record, batch_id};
use anyhow::{Context, Result};
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_link::clock::unix_ms;
use heddle_proto::policy::expiry::Retention;
use heddle_proto::policy::{KEY, PolicySpec, Run, RunResult, Step, StepReport};
use heddle_proto::view::PolicyDetails;
use heddle_store::StoreClient;
use parking_lot::Mutex;
use selection::Selection;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// The maximum interval between checks whether a policy is due or a batch has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The delay before a step is repeated, after the store or the nodes were unavailable.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of times that a step is tried before it counts as failed.
const ATTEMPTS: u32 = 30;
/// The name that stands for a policy in the batches of a purge. No policy can have it, because of its capital letter.
const PURGE: &str = "Trash";

/// The step that a run is at.
#[derive(Clone, PartialEq)]
struct ActiveStep {
    policy: PolicySpec,
    run_started_unix_ms: u64,
    confirmed_deletions: u64,
    step: Step,
    /// Whether the disks' usage has started the run.
    is_for_disks: bool,
}

impl ActiveStep {
    fn of(record: &Record) -> Option<ActiveStep> {
        ActiveStep::of_run(record, record.current_run()?, false)
    }

    fn of_disk_run(record: &Record) -> Option<ActiveStep> {
        ActiveStep::of_run(record, record.current_disk_run()?, true)
    }

    fn all(record: &Record) -> impl Iterator<Item = ActiveStep> + use<> {
        ActiveStep::of(record).into_iter().chain(ActiveStep::of_disk_run(record))
    }

    fn of_run(record: &Record, run: &Run, is_for_disks: bool) -> Option<ActiveStep> {
        Some(ActiveStep {
            policy: record.spec(),
            run_started_unix_ms: run.started_unix_ms,
            confirmed_deletions: run.confirmed_deletions,
            step: run.current_step?,
            is_for_disks,
        })
    }
}

/// The policies of the leading coordinator.
///
/// A policy's row is queued while `records` is locked, so rows are written in the order of the changes. Only the task of
/// [`Policies::run_policies`] starts the tasks that perform the steps of regular runs, at most one for each policy.
pub(super) struct Policies {
    store: StoreClient,
    commits: Commits,
    stop: StopSignal,
    jobs: Arc<Jobs>,
    dispatcher: Arc<Dispatcher>,
    submitter: Arc<Submitter>,
    records: Mutex<BTreeMap<String, Record>>,
    /// The reasons why steps wait for a node before they start their batches, by batch id.
    waiting: Mutex<BTreeMap<String, String>>,
    /// Held while a step checks for a conflicting batch and starts its own.
    starting: tokio::sync::Mutex<()>,
}

impl Policies {
    pub(super) fn new(
        store: StoreClient,
        commits: Commits,
        stop: StopSignal,
        jobs: Arc<Jobs>,
        dispatcher: Arc<Dispatcher>,
        submitter: Arc<Submitter>,
    ) -> Policies {
        Policies {
            store,
            commits,
            stop,
            jobs,
            dispatcher,
            submitter,
            records: Mutex::default(),
            waiting: Mutex::default(),
            starting: Default::default(),
        }
    }

    /// Loads the stored policies. A policy that this release does not fully understand is listed, but never runs.
    pub(super) async fn load_policies(&self) -> Result<()> {
        for row in self.store.meta_scan(KEY).await.context("cannot read the policies")? {
            let record = parse_record(&row.value).unwrap_or_else(|error| {
                tracing::error!(key = row.key, "cannot parse a policy, so it will not run: {error:#}");
                Record::unreadable(&row.key[KEY.len()..], &row.value, unix_ms())
            });
            self.records.lock().insert(record.policy.name.clone(), record);
        }
        self.cancel_orphaned_batches();
        Ok(())
    }

    /// Cancels the batches of runs that have ended. The previous leader may have stopped before it could do that.
    fn cancel_orphaned_batches(&self) {
        let current = self.current_policy_batches();
        let mut orphans: Vec<String> = self.jobs.scheduler().batches().keys().cloned().collect();
        orphans.retain(|id| policy_of_batch(id).is_some() && !current.contains(id));
        for id in orphans {
            tracing::info!(batch = id, "cancelling the batch of a policy's run that has ended");
            // Do not wait for the write, because a coordinator must start even if the store is full.
            self.dispatcher.apply_and_wake(|scheduler| scheduler.cancel_batch(&id));
        }
    }

    /// Returns the batch ids of the steps that are in progress.
    pub(super) fn current_policy_batches(&self) -> HashSet<String> {
        let records = self.records.lock();
        records.values().flat_map(ActiveStep::all).map(|active| active.batch_id()).collect()
    }

    /// Pauses every policy, and cancels the batches that the policies had started. Call this before any policy runs.
    pub(super) async fn pause_policies(&self) -> Result<(), Status> {
        let mut records = self.records.lock().clone();
        records.retain(|_, record| !record.is_unreadable);
        for name in records.into_keys() {
            self.update_policy(&name, |record, now| record.set_paused(true, now)).await?;
            tracing::warn!(policy = name, "paused a policy because of --pause-policies");
        }
        self.cancel_orphaned_batches();
        Ok(())
    }

    /// Returns all policies, ordered by name.
    pub(super) fn policy_views(&self) -> Vec<PolicyDetails> {
        let mut views: Vec<PolicyDetails> =
            self.records.lock().values().map(|record| record.details(unix_ms())).collect();
        for PolicyDetails { view, disk_runs, .. } in &mut views {
            if let Some(run) = disk_runs.last_mut().filter(|run| run.result.is_none()) {
                run.waiting_reason =
                    self.explain_wait(&batch_id(&view.policy.name, run.started_unix_ms, DISK_STEP));
            }
            if let Some(run) = &mut view.current_run
                && let Some(step) = run.current_step
            {
                run.waiting_reason =
                    self.explain_wait(&batch_id(&view.policy.name, run.started_unix_ms, step));
            }
        }
        views
    }

    /// Returns the reason why a step's batch waits for a node, either before it has started or afterwards.
    fn explain_wait(&self, batch: &str) -> Option<String> {
        let before_start = self.waiting.lock().get(batch).cloned();
        let scheduler = self.jobs.scheduler();
        let is_stalled = scheduler.slots() == 0 && scheduler.batches().contains_key(batch);
        before_start.or_else(|| is_stalled.then(|| NO_NODE.into()))
    }

    /// Starts runs and performs their steps until this coordinator stops. Each policy has at most one task at a time.
    pub(super) async fn run_policies(self: Arc<Self>) {
        let mut tasks: BTreeMap<String, tokio::task::JoinHandle<()>> = BTreeMap::new();
        let mut written = self.commits.subscribe();
        while !self.stop.is_raised() {
            wait_for_change(&mut written).await;
            tasks.retain(|_, task| !task.is_finished());
            let now = unix_ms();
            for (name, record) in self.records.lock().iter() {
                let is_due = record.next_run(now).is_some_and(|next| next <= now);
                if (is_due || record.current_run().is_some()) && !tasks.contains_key(name) {
                    tasks.insert(name.clone(), tokio::spawn(self.clone().run_policy(name.clone())));
                }
            }
        }
    }

    async fn run_policy(self: Arc<Self>, name: String) {
        let start_if_due = |record: &mut Record, now| {
            if record.next_run(now).is_some_and(|next| next <= now) {
                record.start_run(0, now);
            }
        };
        // An error means that the policy is gone or that the store accepts no writes. The caller tries again.
        let mut stored = self.update_policy(&name, start_if_due).await;
        while let (Ok(_), Some(active)) = (&stored, self.active_step(&name)) {
            let report = self.perform_with_retries(&active).await;
            if self.stop.is_raised() {
                // The next leader continues the step.
                return;
            }
            if let Some(error) = report.error.as_ref().filter(|_| report.result >= RunResult::Failed) {
                tracing::warn!(policy = name, step = %active.step, error, "a policy's step did not succeed");
            }
            let end_step = |record: &mut Record, now| {
                if ActiveStep::of(record).as_ref() == Some(&active) {
                    record.end_step(report, now);
                }
            };
            stored = self.update_policy(&name, end_step).await;
        }
    }

    async fn perform_with_retries(&self, active: &ActiveStep) -> StepReport {
        let mut attempts = 0;
        loop {
            let status = match self.perform(active).await {
                Ok(report) => return report,
                Err(status) => status,
            };
            // Nodes have one lease period to register with a new leader.
            attempts += u32::from(!self.jobs.is_starting_up());
            if status.code() != Code::Unavailable || attempts >= ATTEMPTS || !self.is_active(active) {
                let error = Some(status.message().into());
                return StepReport { result: RunResult::Failed, error, ..StepReport::new(active.step) };
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn selection(&self) -> Selection {
        Selection::new(self.store.clone(), self.jobs.clone())
    }

    fn stored_policies(&self) -> Vec<Record> {
        self.records.lock().values().cloned().collect()
    }

    /// Returns the rules of all policies that delete.
    fn retentions(&self) -> Vec<Retention> {
        self.records.lock().values().filter_map(Record::retention).collect()
    }

    fn active_step(&self, name: &str) -> Option<ActiveStep> {
        self.records.lock().get(name).and_then(ActiveStep::of)
    }

    /// Returns whether the step should continue: this coordinator still leads, and no user has ended the run.
    fn is_active(&self, active: &ActiveStep) -> bool {
        let name = &active.policy.name;
        let is_current = |record: &Record| ActiveStep::all(record).any(|current| current == *active);
        !self.stop.is_raised() && (name == PURGE || self.records.lock().get(name).is_some_and(is_current))
    }

    /// Changes a policy, waits until the change is durable, and returns the policy's new view.
    async fn update_policy(
        &self,
        name: &str,
        change: impl FnOnce(&mut Record, u64),
    ) -> Result<PolicyDetails, Status> {
        self.commits.can_write()?;
        let (view, old_batches, group) = {
            let mut records = self.records.lock();
            let now = unix_ms();
            let record = records.get_mut(name).ok_or_else(|| not_found(name))?;
            if record.is_unreadable {
                return Err(unreadable(name));
            }
            change(record, now);
            let old_batches = record.forget_old_runs();
            (record.details(now), old_batches, self.store_policy(record))
        };
        self.commits.written(group).await?;
        for id in old_batches {
            if let Err(status) = self.jobs.delete_batch(&id).await {
                tracing::debug!(batch = id, error = status.message(), "cannot delete a policy's old batch");
            }
        }
        Ok(view)
    }

    /// Queues a policy's row and returns its commit group. Call this while the records are locked, so that rows are
    /// written in the order of the changes.
    fn store_policy(&self, record: &Record) -> u64 {
        self.commits
            .add_encoded([(format!("{KEY}{}", record.policy.name), encode_record(record))].into_iter())
    }
}

/// Waits until the coordinator has written to the store, but at most for [`POLL_INTERVAL`].
async fn wait_for_change(written: &mut tokio::sync::watch::Receiver<u64>) {
    let _timed_out = tokio::time::timeout(POLL_INTERVAL, written.changed()).await;
}

fn encode_record(record: &Record) -> Vec<u8> {
    let mut json = serde_json::json!(record);
    // An earlier release refuses a policy with an unknown setting. It would drop any other key when it stores the row.
    if let Some(percent) = record.max_disk_percent {
        json["policy"]["max_disk_percent"] = percent.into();
    }
    json.to_string().into_bytes()
}

fn parse_record(json: &[u8]) -> Result<Record> {
    let value: serde_json::Value = serde_json::from_slice(json)?;
    PolicySpec::from_json(value["policy"].to_string().as_bytes())?;
    Ok(serde_json::from_slice(json)?)
}

fn not_found(name: &str) -> Status {
    Status::not_found(format!("no policy {name:?}; run `heddle get policies` to list them"))
}

fn unreadable(name: &str) -> Status {
    Status::failed_precondition(format!(
        "cannot parse the stored policy {name:?}, which a newer release may have written; upgrade the coordinator, \
         replace the policy with `heddle policy set`, or run `heddle policy delete {name}`"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::policy::Policy;

    #[test]
    fn earlier_release_reads_a_policy_only_if_it_has_no_disk_limit() {
        for limit in [None, Some(70)] {
            let policy = Policy { name: "p".into(), every_seconds: 1, verify: true, ..Policy::default() };
            let mut record = Record::default();
            record.set(PolicySpec::from(policy).with_max_disk(limit), 0);
            let json = encode_record(&record);
            assert_eq!(parse_record(&json).unwrap(), record);
            let settings = serde_json::from_slice::<serde_json::Value>(&json).unwrap()["policy"].to_string();
            assert_eq!(Policy::from_json(settings.as_bytes()).is_ok(), limit.is_none());
        }
    }
}
