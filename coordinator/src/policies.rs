//! Decides when a policy runs and which step comes next. `service/policies.rs` carries the steps out.
//!
//! A policy's [`Record`] is stored as the row `policy/NAME` after each change. A step can be repeated safely, and the
//! id of its batch is derived from the run. A new leader therefore continues a run at its current step.

pub mod disk;
mod grace;

pub use grace::GracePeriods;

use disk::Excess;
use heddle_archive::location;
use heddle_proto::archive::Maintenance;
use heddle_proto::policy::expiry::Retention;
use heddle_proto::policy::{Policy, PolicySpec, Run, RunResult, Step, StepReport};
use heddle_proto::view::{PolicyDetails, PolicyView};
use heddle_proto::{Hash, RecordingId};
use heddle_store::wire::DiskUsage;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum number of policies in a cluster.
pub const POLICIES_MAX: usize = 200;
/// The reason why a step waits while the cluster has no node.
pub const NO_NODE: &str = "no node is running";
/// The time for which a step waits for a build that none of the running nodes offers.
const BUILD_WAIT: Duration = Duration::from_secs(60);
/// The number of ended runs that a policy remembers.
const RUNS_KEPT: usize = 10;
/// The number of ended disk runs that a policy remembers.
const DISK_RUNS_KEPT: usize = 3;
/// The name that stands for the step in the batch of a disk run.
pub const DISK_STEP: &str = "disk";
/// The delay before a failed run is repeated, if the policy's interval is longer. It doubles with each failure.
const RETRY_MS: u64 = 5 * 60 * 1000;
/// The interval of the steps that list the whole archive, while the policy itself does not change the archive.
const IDLE_INTERVAL_MS: u64 = 24 * 3600 * 1000;

/// The stored state of a policy.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Record {
    /// The settings.
    pub policy: Policy,
    /// See [`PolicySpec::grace_seconds`].
    pub grace_seconds: Option<u64>,
    /// See [`PolicySpec::max_disk_percent`].
    pub max_disk_percent: Option<u8>,
    /// The name of the file or tool that manages the policy.
    pub owner: Option<String>,
    /// The number of recordings that were due for the archive but not archived, as of the latest run.
    pub archive_backlog: u64,
    /// Whether the deletion limit has stopped a run, and nothing has resolved that since.
    #[serde(default)]
    pub is_deletion_stopped: bool,
    /// The creation time and id of the recording before which the next run looks for unverified, evicted ones. It is
    /// `None` until a run has checked all recordings.
    pub verified_until: Option<(u64, RecordingId)>,
    /// Whether this record only stands for a row that cannot be parsed. Such a record must not be stored.
    #[serde(skip)]
    pub is_unreadable: bool,
    created_unix_ms: u64,
    is_paused: bool,
    /// Whether the policy is paused only because it was restored from a backup or an archive.
    #[serde(default)]
    is_restored: bool,
    /// Whether the settings have changed since the last run started.
    has_new_settings: bool,
    last_success_unix_ms: BTreeMap<Step, u64>,
    /// The steps that must follow a change to the archive, and have not succeeded since.
    pending: Vec<Step>,
    /// The argument of the last [`Record::request_sweep`].
    outdated_entries: Option<Hash>,
    /// The confirmed deletions of the run that a user has requested while another was in progress.
    queued_run: Option<u64>,
    /// The idempotency keys of the latest requests for a run.
    request_keys: Vec<String>,
    current_run: Option<Run>,
    runs: Vec<Run>,
    /// The run that the disks' usage has started, which only archives. It is independent of `current_run`.
    current_disk_run: Option<Run>,
    #[serde(default)]
    disk_runs: Vec<Run>,
    /// The usage of the fullest disk, as last measured.
    #[serde(skip)]
    disk_used_percent: Option<u8>,
    /// The replicas' disks, as last measured, without the data that a lagging replica will drop.
    #[serde(skip)]
    disks: Vec<DiskUsage>,
    /// Whether the disks have been above the threshold ever since the last disk run started.
    #[serde(skip)]
    has_stayed_above: bool,
    /// Whether the disks are above the threshold, and the last search found nothing to archive.
    #[serde(skip)]
    pub is_out_of_recordings: bool,
}

impl Record {
    /// Creates the record of a new policy, which is due at once.
    pub fn new(policy: Policy, now: u64) -> Record {
        Record { policy, created_unix_ms: now, ..Record::default() }
    }

    /// Returns the record to store for this copy from a backup. It is paused, because its settings may be out of date.
    pub fn into_restored(self, now: u64) -> Record {
        Record {
            grace_seconds: self.grace_seconds,
            max_disk_percent: self.max_disk_percent,
            owner: self.owner,
            is_deletion_stopped: self.is_deletion_stopped,
            is_paused: true,
            is_restored: self.is_restored || !self.is_paused,
            ..Record::new(self.policy, now)
        }
    }

    /// Resumes the policy if it is paused only because it was restored.
    pub fn resume_if_restored(&mut self, now: u64) {
        if self.is_restored {
            self.set_paused(false, now);
        }
    }

    /// Creates the placeholder for a row that cannot be parsed. It has no settings and is never due.
    pub fn unreadable(name: &str, json: &[u8], now: u64) -> Record {
        let row: serde_json::Value = serde_json::from_slice(json).unwrap_or_default();
        let policy = Policy { name: name.into(), ..Policy::default() };
        Record {
            is_unreadable: true,
            is_paused: row["is_paused"].as_bool().unwrap_or(false),
            ..Record::new(policy, row["created_unix_ms"].as_u64().unwrap_or(now))
        }
    }

    /// Returns all settings.
    pub fn spec(&self) -> PolicySpec {
        PolicySpec::new(self.policy.clone(), self.grace_seconds).with_max_disk(self.max_disk_percent)
    }

    /// Replaces the settings, and returns whether they differ. If so, cancels the current run and makes the policy due.
    pub fn set(&mut self, settings: impl Into<PolicySpec>, now: u64) -> bool {
        let spec = settings.into();
        let PolicySpec { policy, grace_seconds, max_disk_percent, .. } = spec.clone();
        if self.is_unreadable {
            *self = Record {
                is_paused: self.is_paused,
                grace_seconds,
                max_disk_percent,
                ..Record::new(policy, now)
            };
            return true;
        }
        if spec == self.spec() {
            return false;
        }
        self.cancel_run(now);
        if policy.backup != self.policy.backup {
            self.last_success_unix_ms.retain(|step, _| !matches!(step, Step::Backup | Step::VerifyBackup));
        }
        // Another grace period or disk limit does not change which recordings have expired.
        self.is_deletion_stopped &= policy == self.policy;
        self.last_success_unix_ms.retain(|step, _| spec.has_step(*step));
        self.policy = policy;
        self.has_new_settings = true;
        self.archive_backlog = 0;
        self.verified_until = None;
        self.grace_seconds = grace_seconds;
        self.max_disk_percent = max_disk_percent;
        self.disks.clear();
        self.disk_used_percent = None;
        self.is_out_of_recordings = false;
        true
    }

    /// Pauses or resumes the policy. Pausing cancels the current run.
    pub fn set_paused(&mut self, is_paused: bool, now: u64) {
        if is_paused {
            self.cancel_run(now);
        }
        self.is_paused = is_paused;
        self.is_restored = false;
    }

    /// Makes the sweep due, which updates the archive's outdated entries. `outdated` is a hash of those. If it is the
    /// same as last time, the sweep is either still due or was unable to update them.
    pub fn request_sweep(&mut self, outdated: Hash) {
        if self.outdated_entries.replace(outdated) != Some(outdated) && !self.pending.contains(&Step::Sweep) {
            self.pending.push(Step::Sweep);
        }
    }

    /// Returns the run that is in progress.
    pub fn current_run(&self) -> Option<&Run> {
        self.current_run.as_ref()
    }

    /// Returns the start time of the next run, or `None` while the policy is running, paused or unreadable.
    pub fn next_run(&self, now: u64) -> Option<u64> {
        if self.is_paused || self.is_unreadable || self.current_run.is_some() {
            return None;
        }
        // A run that seems to have started in the future means that the clock was set back.
        let last =
            self.runs.last().filter(|last| !self.has_new_settings && last.started_unix_ms <= now + RETRY_MS);
        let Some(last) = last else { return Some(now) };
        let regular = last.started_unix_ms.saturating_add(self.policy.every_seconds.saturating_mul(1000));
        let failures = self.runs.iter().rev().take_while(|run| needs_retry(run)).count();
        let retry =
            failures.checked_sub(1).map(|earlier| last.ended_unix_ms.unwrap_or(now) + (RETRY_MS << earlier));
        Some(retry.map_or(regular, |retry| retry.min(regular)))
    }

    /// Handles a user's request for a run, unless it repeats an earlier request with the same `key`.
    pub fn request_run(&mut self, key: Option<&str>, confirmed_deletions: u64, now: u64) {
        if let Some(key) = key {
            if self.request_keys.iter().any(|known| known == key) {
                return;
            }
            self.request_keys.insert(0, key.into());
            self.request_keys.truncate(RUNS_KEPT);
        }
        self.start_run(confirmed_deletions, now);
    }

    /// Starts a run, or queues it if one is in progress. The run may delete `confirmed_deletions` recordings in any case.
    pub fn start_run(&mut self, confirmed_deletions: u64, now: u64) {
        if self.current_run.is_some() {
            self.queued_run = self.queued_run.max(Some(confirmed_deletions));
            return;
        }
        let started_unix_ms = unused_time(&self.runs, now);
        self.current_run = Some(Run { started_unix_ms, confirmed_deletions, ..Run::default() });
        self.has_new_settings = false;
        self.advance(now);
    }

    /// Records the end of the current step, and moves on to the next step or ends the run.
    pub fn end_step(&mut self, report: StepReport, now: u64) {
        let Some(run) = &mut self.current_run else { return };
        if report.result == RunResult::Ok {
            self.last_success_unix_ms.insert(report.step, now);
            self.pending.retain(|step| *step != report.step);
        }
        add_follow_ups(&mut self.pending, &report);
        if report.step == Step::Archive && report.batch.is_some() {
            self.archive_backlog = report.failed;
        }
        run.steps.push(report);
        self.advance(now);
    }

    /// Notes a measurement of the replicas' disks.
    pub fn observe_disks(&mut self, disks: &[DiskUsage]) {
        self.disk_used_percent = disk::used_percent(disks);
        self.disks = disk::discount_stale_data(disks.into());
        let is_above = self.disk_excess().is_some();
        self.has_stayed_above &= is_above;
        self.is_out_of_recordings &= is_above;
    }

    /// Returns the amount that a disk run would have to archive now, or `None` if none is due.
    pub fn disk_excess(&self) -> Option<Excess> {
        let previous = self.disk_runs.last().filter(|_| self.has_stayed_above);
        Excess::of(&self.disks, self.max_disk_percent.filter(|_| !self.is_paused)?, previous)
    }

    /// Returns the disk run that is in progress.
    pub fn current_disk_run(&self) -> Option<&Run> {
        self.current_disk_run.as_ref()
    }

    /// Returns whether the last disk run has failed.
    pub fn has_failed_disk_run(&self) -> bool {
        self.disk_runs.last().is_some_and(|run| run.result == Some(RunResult::Failed))
    }

    /// Returns whether the disk run should end early. Failures double the size of each run, so the first run that succeeds
    /// could otherwise evict every recording.
    pub fn has_freed_enough(&self) -> bool {
        self.has_failed_disk_run()
            && self.max_disk_percent.is_some_and(|percent| disk::is_at_target(&self.disks, percent))
    }

    /// Starts a disk run, unless the policy is paused or has one.
    pub fn start_disk_run(&mut self, now: u64) {
        if !self.is_paused && self.current_disk_run.is_none() {
            let started_unix_ms = unused_time(&self.disk_runs, now);
            self.current_disk_run =
                Some(Run { started_unix_ms, current_step: Some(Step::Archive), ..Run::default() });
            self.has_stayed_above = true;
            self.is_out_of_recordings = false;
        }
    }

    /// Ends the disk run with the report of its batch, or forgets it if it never got one.
    pub fn end_disk_run(&mut self, report: Option<StepReport>, now: u64) {
        self.has_stayed_above &= report.is_some();
        let (Some(run), Some(report)) = (self.current_disk_run.take(), report) else { return };
        add_follow_ups(&mut self.pending, &report);
        let result = Some(report.result);
        self.disk_runs.push(Run {
            ended_unix_ms: Some(now),
            result,
            current_step: None,
            steps: vec![report],
            ..run
        });
    }

    /// Returns the result of the last run. A disk run's failure counts until the disks are below the threshold and a
    /// regular run has followed it.
    fn result(&self) -> Option<RunResult> {
        let last = self.runs.last();
        let is_unresolved = |run: &Run| {
            self.disk_excess().is_some()
                || last.is_none_or(|last| run.ended_unix_ms > Some(last.started_unix_ms))
        };
        let is_failing = self.has_failed_disk_run() && self.disk_runs.last().is_some_and(is_unresolved);
        last.and_then(|run| run.result).max(is_failing.then_some(RunResult::Failed))
    }

    fn advance(&mut self, now: u64) {
        let Some(run) = &self.current_run else { return };
        let next =
            Step::ALL.into_iter().find(|step| Some(*step) > run.current_step && self.is_due(*step, now));
        match (next, &mut self.current_run) {
            (Some(step), Some(run)) => run.current_step = Some(step),
            _ => self.end_run(RunResult::Ok, now),
        }
    }

    fn is_due(&self, step: Step, now: u64) -> bool {
        let is_older =
            |ms: u64| self.last_success_unix_ms.get(&step).is_none_or(|last| now.abs_diff(*last) >= ms);
        let spec = self.spec();
        spec.has_step(step)
            && match step {
                // Compaction is the whole purpose of a policy that does not archive.
                Step::Compact if !spec.archives() => true,
                Step::SaveResults | Step::Sweep | Step::Compact => {
                    self.pending.contains(&step) || is_older(IDLE_INTERVAL_MS)
                }
                Step::VerifyBackup => {
                    is_older(self.policy.verify_backup_every_seconds.unwrap_or(0).saturating_mul(1000))
                }
                _ => true,
            }
    }

    fn cancel_run(&mut self, now: u64) {
        // A confirmation applies only to the settings that the user has reviewed.
        self.queued_run = None;
        // The interrupted step may already have changed the archive.
        let mut runs = self.current_run.iter().chain(&self.current_disk_run);
        if runs.any(|run| matches!(run.current_step, Some(Step::Delete | Step::Archive))) {
            self.pending = vec![Step::SaveResults, Step::Sweep, Step::Compact];
        }
        self.end_disk_run(
            Some(StepReport { result: RunResult::Cancelled, ..StepReport::new(Step::Archive) }),
            now,
        );
        self.end_run(RunResult::Cancelled, now);
    }

    fn end_run(&mut self, result: RunResult, now: u64) {
        let Some(run) = self.current_run.take() else { return };
        let result = run.steps.iter().map(|report| report.result).fold(result, Ord::max);
        self.runs.push(Run { ended_unix_ms: Some(now), result: Some(result), current_step: None, ..run });
        if let Some(confirmed_deletions) = self.queued_run.take() {
            self.start_run(confirmed_deletions, now);
        }
    }

    /// Forgets the oldest runs, and returns the ids of their batches that are no longer of interest. A batch of failed
    /// replays is not among them, because it has findings.
    pub fn forget_old_runs(&mut self) -> Vec<String> {
        let forgotten = self.runs.drain(..self.runs.len().saturating_sub(RUNS_KEPT));
        let of_disks = self.disk_runs.drain(..self.disk_runs.len().saturating_sub(DISK_RUNS_KEPT));
        let reports = forgotten.chain(of_disks).flat_map(|run| run.steps);
        reports.filter(|report| !has_failed_replays(report)).filter_map(|report| report.batch).collect()
    }

    /// Returns the policy's rule for deletion, if it has one.
    pub fn retention(&self) -> Option<Retention> {
        match self.is_unreadable {
            true => Some(Retention::unreadable(&self.policy.name)),
            false => Retention::of(&self.spec(), self.is_deletion_stopped),
        }
    }

    /// Returns the view with all fields.
    pub fn details(&self, now: u64) -> PolicyDetails {
        let mut details = PolicyDetails::new(self.view(now), self.grace_seconds, self.is_deletion_stopped);
        details.max_disk_percent = self.max_disk_percent;
        details.is_out_of_recordings = self.is_out_of_recordings;
        details.disk_used_percent = self.max_disk_percent.and(self.disk_used_percent);
        details.disk_runs = self.disk_runs.iter().chain(&self.current_disk_run).cloned().collect();
        details
    }

    /// Returns the view that clients and metrics see.
    pub fn view(&self, now: u64) -> PolicyView {
        let state = match (&self.current_run, self.is_paused) {
            _ if self.is_unreadable => PolicyDetails::UNREADABLE,
            (Some(_), _) => "running",
            (None, true) => "paused",
            (None, false) => "waiting",
        };
        PolicyView {
            policy: self.policy.clone(),
            state: state.into(),
            result: if self.is_unreadable { Some(RunResult::Failed) } else { self.result() },
            created_unix_ms: self.created_unix_ms,
            next_run_unix_ms: self.next_run(now),
            owner: self.owner.clone(),
            last_success_unix_ms: self.last_success_unix_ms.clone(),
            archive_backlog: self.archive_backlog,
            current_run: self.current_run.clone(),
            runs: self.runs.clone(),
        }
    }
}

/// Returns the start time for a new run. It identifies the run, so it must differ from that of each one in `runs`.
fn unused_time(runs: &[Run], now: u64) -> u64 {
    (now..).find(|time| runs.iter().all(|run| run.started_unix_ms != *time)).unwrap_or(now)
}

/// Adds to `pending` the steps that must follow the one that has ended.
fn add_follow_ups(pending: &mut Vec<Step>, report: &StepReport) {
    let follow_ups: &[Step] = match report.step {
        Step::Archive if report.succeeded > 0 => &[Step::SaveResults, Step::Compact],
        // The count omits the recordings that a previous leader deleted.
        Step::Delete if report.succeeded > 0 || report.batch.is_some() => &[Step::Sweep],
        _ => &[],
    };
    pending.retain(|step| !follow_ups.contains(step));
    pending.extend(follow_ups);
}

fn has_failed_replays(report: &StepReport) -> bool {
    report.result == RunResult::Failed && matches!(report.step, Step::Verify | Step::Audit)
}

/// Returns whether a run should be repeated early. Repeating an audit or a verification would only check other
/// recordings, and its success would hide the failure.
fn needs_retry(run: &Run) -> bool {
    let is_check = |step| matches!(step, Step::Verify | Step::AuditArchive | Step::Audit);
    run.steps.iter().any(|report| report.result == RunResult::Failed && !is_check(report.step))
}

/// Returns the id of a step's batch. It cannot collide with a client's id, because those cannot contain underscores.
pub fn batch_id(policy: &str, run_started_unix_ms: u64, step: impl std::fmt::Display) -> String {
    format!("policy_{policy}_{run_started_unix_ms}_{step}")
}

/// Returns the reason why a step must not start its batch yet, in which a job fails at once if no node offers its build.
/// `nodes_running_for` is the part of the step's wait in which the cluster has had a node, or `None` if it has none now.
///
/// The wait for a missing build is limited, because a recording whose emulator is gone must not block the others.
pub fn waiting_reason(nodes_running_for: Option<Duration>, missing_build: Option<&str>) -> Option<String> {
    let Some(waited) = nodes_running_for else { return Some(NO_NODE.into()) };
    missing_build.filter(|_| waited < BUILD_WAIT).map(|build| format!("no node offers build {build}"))
}

/// Returns whether `task` must wait for the running task `other`. A sweep, compaction or backup revokes the lock of any
/// other one at the same location.
pub fn must_wait_for(task: &Maintenance, other: &Maintenance) -> bool {
    use Maintenance::{Backup, Compact, SaveResults, Sweep};
    match (task, other) {
        (SaveResults | Sweep | Compact, SaveResults | Sweep | Compact) => true,
        (Backup { url, .. }, Backup { url: other_url, .. }) => location::is_same(url, other_url),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
