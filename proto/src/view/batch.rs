//! The view of a batch.

use super::View;
use crate::v1;
use serde::Serialize;

/// A batch of jobs, as `heddle get batches` lists it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BatchView {
    /// The batch's id.
    pub name: String,
    /// The name of the [`JobKind`](crate::wire::JobKind) of the batch's jobs.
    pub kind: String,
    /// The name of the batch's [`BatchState`](crate::wire::BatchState).
    pub state: String,
    /// The total number of jobs.
    pub jobs: u32,
    /// The number of jobs that have not ended.
    pub left: u32,
    /// The number of jobs that succeeded.
    pub matched: u32,
    /// The number of jobs that found a divergence.
    pub diverged: u32,
    /// The number of jobs that failed.
    pub failed: u32,
    /// The selector or description that chose the batch's recordings.
    pub selector: String,
    /// The user who submitted the batch.
    pub user: String,
    /// The scheduling priority. Batches with a higher priority run first.
    pub priority: i32,
    /// The creation time in milliseconds since the Unix epoch.
    pub created_unix_ms: u64,
    /// The end time in milliseconds since the Unix epoch, or 0 while the batch runs.
    pub ended_unix_ms: u64,
}

impl From<v1::BatchRow> for BatchView {
    fn from(row: v1::BatchRow) -> BatchView {
        let plan = row.plan.unwrap_or_default();
        BatchView {
            name: plan.id,
            kind: plan.kind,
            state: row.state,
            jobs: row.jobs,
            left: row.jobs.saturating_sub(row.matched + row.diverged + row.failed),
            matched: row.matched,
            diverged: row.diverged,
            failed: row.failed,
            selector: plan.selected_by,
            user: plan.user,
            priority: plan.priority,
            created_unix_ms: row.created_unix_ms,
            ended_unix_ms: row.ended_unix_ms,
        }
    }
}

impl View for BatchView {
    fn is_named(&self, name: &str) -> bool {
        self.name == name
    }

    fn created_unix_ms(&self) -> Option<u64> {
        Some(self.created_unix_ms)
    }
}
