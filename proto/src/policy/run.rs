//! The record of one run of a policy.

use serde::{Deserialize, Serialize};
use std::fmt;

/// One action of a policy's run. Each step runs at most one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Replays the recordings that have not been verified.
    Verify,
    /// Chooses the audit's sample, and verifies and repairs its archived copies.
    AuditArchive,
    /// Replays the audit's sample.
    Audit,
    /// Deletes the expired recordings from the cluster.
    Delete,
    /// Moves recordings to the archive.
    Archive,
    /// Copies results and accepted findings to the archive, and measures its size.
    SaveResults,
    /// Frees the archive's space that deleted recordings used.
    Sweep,
    /// Compacts the archive.
    Compact,
    /// Backs up the cluster.
    Backup,
    /// Reads the whole backup and repairs it.
    VerifyBackup,
}

impl Step {
    /// All steps, in the order in which a run performs them.
    pub const ALL: [Step; 10] = [
        Step::Verify,
        Step::AuditArchive,
        Step::Audit,
        Step::Delete,
        Step::Archive,
        Step::SaveResults,
        Step::Sweep,
        Step::Compact,
        Step::Backup,
        Step::VerifyBackup,
    ];

    /// Returns the step's name in JSON, batch ids and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            Step::Verify => "verify",
            Step::AuditArchive => "audit-archive",
            Step::Audit => "audit",
            Step::Delete => "delete",
            Step::Archive => "archive",
            Step::SaveResults => "save-results",
            Step::Sweep => "sweep",
            Step::Compact => "compact",
            Step::Backup => "backup",
            Step::VerifyBackup => "verify-backup",
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The result of a step or of a whole run. A run has the greatest result of its steps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunResult {
    /// All work succeeded, or there was none.
    Ok,
    /// A user cancelled the batch, or paused or changed the policy.
    Cancelled,
    /// A job failed, or a replay did not match.
    Failed,
    /// The policy deleted nothing, because more recordings had expired than its limit allows.
    Stopped,
}

impl RunResult {
    /// Returns the result's name in JSON and metrics.
    pub fn as_str(self) -> &'static str {
        match self {
            RunResult::Ok => "ok",
            RunResult::Cancelled => "cancelled",
            RunResult::Failed => "failed",
            RunResult::Stopped => "stopped",
        }
    }
}

impl fmt::Display for RunResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The outcome of a step that has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepReport {
    /// The step.
    pub step: Step,
    /// `ok`, `cancelled`, `failed` or `stopped`.
    pub result: RunResult,
    /// The id of the step's batch, or `None` if it needed none.
    pub batch: Option<String>,
    /// The number of recordings for which the step succeeded. A step that covers a whole archive or backup counts as one.
    pub succeeded: u64,
    /// The number of recordings for which the step was due but did not succeed.
    pub failed: u64,
    /// The first error, if the result is not `ok`.
    pub error: Option<String>,
}

impl StepReport {
    /// Returns the report of a step that had no work to do.
    pub fn new(step: Step) -> StepReport {
        StepReport { step, result: RunResult::Ok, batch: None, succeeded: 0, failed: 0, error: None }
    }

    /// Counts a failure, and keeps its error if it is the first.
    pub fn add_failure(&mut self, error: String) {
        self.failed += 1;
        self.add_error(error);
    }

    /// Fails the step without counting a failed recording, and keeps the error if it is the first.
    pub fn add_error(&mut self, error: String) {
        self.result = RunResult::Failed;
        self.error.get_or_insert(error);
    }
}

/// One run of a policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// The start time, which also identifies the run among those of its policy.
    pub started_unix_ms: u64,
    /// The end time, or `None` while the run continues.
    pub ended_unix_ms: Option<u64>,
    /// The result, or `None` while the run continues.
    pub result: Option<RunResult>,
    /// The number of deletions that a user has allowed for this run, regardless of the policy's limit.
    pub confirmed_deletions: u64,
    /// The step that is in progress.
    pub current_step: Option<Step>,
    /// The reason why the current step waits for a node, if it does.
    ///
    /// Only views have it; it is not stored.
    pub waiting_reason: Option<String>,
    /// The steps that have ended.
    pub steps: Vec<StepReport>,
}
