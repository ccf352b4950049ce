//! The views of a policy and of its dry run.

use super::View;
use crate::policy::expiry::Retention;
use crate::policy::{Policy, PolicySpec, Run, RunResult, Step};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A policy with its schedule and recent runs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PolicyView {
    /// The settings.
    #[serde(flatten)]
    pub policy: Policy,
    /// The policy's activity: `waiting`, `running`, `paused` or `unreadable`. The coordinator cannot parse an unreadable
    /// policy, so only the name in its settings is meaningful.
    pub state: String,
    /// The result of the last run that has ended.
    pub result: Option<RunResult>,
    /// The time at which the policy was created.
    pub created_unix_ms: u64,
    /// The start time of the next run, or `None` while the policy is running, paused or unreadable.
    pub next_run_unix_ms: Option<u64>,
    /// The `--owner` of the `heddle policy apply` that set the policy. Only the same owner prunes it.
    pub owner: Option<String>,
    /// The time at which each step last succeeded.
    pub last_success_unix_ms: BTreeMap<Step, u64>,
    /// The number of recordings that were due for the archive but not archived, as of the latest run.
    pub archive_backlog: u64,
    /// The run that is in progress.
    pub current_run: Option<Run>,
    /// The most recent runs that have ended, oldest first.
    pub runs: Vec<Run>,
}

impl View for PolicyView {
    fn is_named(&self, name: &str) -> bool {
        self.policy.name == name
    }

    fn created_unix_ms(&self) -> Option<u64> {
        Some(self.created_unix_ms)
    }
}

/// A [`PolicyView`] with the fields that were added after that type was released.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PolicyDetails {
    /// The other fields.
    #[serde(flatten)]
    pub view: PolicyView,
    /// The time for which deleted recordings stay in the trash, or `None` for the default.
    ///
    /// See [`PolicySpec::grace_seconds`].
    pub grace_seconds: Option<u64>,
    /// Whether the deletion limit has stopped a run, and nothing has resolved that since.
    #[serde(default)]
    pub is_deletion_stopped: bool,
    /// The usage of a replica's disk above which the oldest recordings move to the archive, even between runs.
    pub max_disk_percent: Option<u8>,
    /// The usage of the fullest disk, if the policy limits it and a replica has reported it.
    pub disk_used_percent: Option<u8>,
    /// Whether that disk is above the limit, and the policy has nothing left to archive.
    #[serde(default)]
    pub is_out_of_recordings: bool,
    /// The latest runs that the disks' usage has started, oldest first. The last one may be in progress.
    #[serde(default)]
    pub disk_runs: Vec<Run>,
}

impl PolicyDetails {
    /// The state of a policy that the coordinator cannot parse.
    pub const UNREADABLE: &str = "unreadable";

    /// Combines the fields.
    pub fn new(view: PolicyView, grace_seconds: Option<u64>, is_deletion_stopped: bool) -> PolicyDetails {
        PolicyDetails {
            view,
            grace_seconds,
            is_deletion_stopped,
            max_disk_percent: None,
            disk_used_percent: None,
            is_out_of_recordings: false,
            disk_runs: vec![],
        }
    }

    /// Returns all settings.
    pub fn spec(&self) -> PolicySpec {
        PolicySpec::new(self.policy.clone(), self.grace_seconds).with_max_disk(self.max_disk_percent)
    }

    /// Returns the policy's rule for deletion, if it has one.
    pub fn retention(&self) -> Option<Retention> {
        match self.state == Self::UNREADABLE {
            true => Some(Retention::unreadable(&self.policy.name)),
            false => Retention::of(&self.spec(), self.is_deletion_stopped),
        }
    }
}

impl std::ops::Deref for PolicyDetails {
    type Target = PolicyView;

    fn deref(&self) -> &PolicyView {
        &self.view
    }
}

impl View for PolicyDetails {
    fn is_named(&self, name: &str) -> bool {
        self.view.is_named(name)
    }

    fn created_unix_ms(&self) -> Option<u64> {
        Some(self.view.created_unix_ms)
    }
}

/// The work that a run of a policy would do now. The lists contain the names of recordings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyPlanView {
    /// The number of finished recordings that the selector matches.
    pub selected: u64,
    /// The recordings that would be replayed, because they have not been verified.
    pub verify: Vec<String>,
    /// The recordings that would be audited.
    pub audit: Vec<String>,
    /// The recordings that would move to the archive.
    pub archive: Vec<String>,
    /// The maximum disk space that archiving would free on each replica.
    pub archive_bytes: u64,
    /// The recordings that would be deleted. If more than `deletion_limit` have expired, this lists those, and none
    /// would be deleted.
    pub delete: Vec<String>,
    /// The maximum space that deleting would free.
    pub delete_bytes: u64,
    /// The number of recordings that one run may delete.
    pub deletion_limit: u64,
    /// The other policies that would delete some of the selected recordings at a different age.
    pub overlaps: Vec<PolicyOverlapView>,
}

/// Another policy that deletes, and that selects some of the same recordings. The longest age applies to those.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PolicyOverlapView {
    /// The other policy's name.
    pub policy: String,
    /// The other policy's age for deletion, or `None` if that policy is unreadable and therefore keeps all recordings.
    pub delete_after_seconds: Option<u64>,
    /// The number of recordings that both policies select.
    pub recordings: u64,
}
