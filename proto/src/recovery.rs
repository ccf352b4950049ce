//! The record that a store was recovered from one replica, and may therefore lack recent writes.

use serde::{Deserialize, Serialize};

/// The key of the coordinator note that holds a [`Recovery`]. Deletions are paused while it exists.
pub const RECOVERY_NOTE: &str = "archive/recovery";
/// The label of a recording that lost some of its blocks in a recovery. Its value describes the loss.
pub const INCOMPLETE: &str = "heddle.incomplete";

/// A recovery that an operator has not finished yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Recovery {
    /// The new identity of the cluster, in hexadecimal.
    pub identity: String,
    /// The time of the recovery, in milliseconds since 1970.
    pub at_unix_ms: u64,
    /// The creation time of the newest recording in each shard, starting with shard 1. The shard has all writes from
    /// before that time. Zero stands for a shard without recordings.
    pub newest_unix_ms: Vec<u64>,
    /// The checks that have passed.
    pub stage: Stage,
}

/// The progress of the checks after a recovery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Stage {
    /// Any recording may lack blocks, so none may replace its copy in an archive or a backup.
    #[default]
    Unchecked,
    /// The recordings that lack blocks have the label [`INCOMPLETE`].
    RecordingsChecked,
    /// The cluster also has the labels and legal holds of its archive and backups.
    LabelsChecked,
}

impl Recovery {
    /// Returns the error for an operation that must wait. `paused` names such operations, in the plural.
    pub fn explain(&self, paused: &str) -> String {
        let command = if self.stage == Stage::LabelsChecked { "resume-deletions" } else { "check-recovery" };
        format!(
            "{paused} are paused, because the store was recovered from one replica; run `heddle replica {command}`"
        )
    }
}
