//! Results as they are stored: what a backup takes, and another cluster may be given.

use crate::work::batch::{self, entries_prefix, results_prefix};
use crate::work::job::Job;
use heddle_proto::v1;
use heddle_proto::wire::{BatchState, JobState};
use heddle_store::{StoreClient, StoreError};
use prost::Message as _;

/// Jobs without a batch.
pub(crate) const JOB: &str = "job/";

/// What one job or batch row says; none, if it is neither, or has not ended.
enum Ended {
    Job,
    Batch(String),
}

fn ended(key: &str, value: &[u8]) -> Option<Ended> {
    if let Some(id) = key.strip_prefix(JOB) {
        let job: Job = serde_json::from_slice(value).ok()?;
        return (job.id == id && job.state != JobState::Running).then_some(Ended::Job);
    }
    let id = key.strip_prefix(batch::KEY)?;
    let row = v1::BatchRow::decode(value).ok()?;
    let is_its = row.plan.as_ref().is_some_and(|plan| plan.id == id);
    (is_its && row.state != BatchState::Running).then(|| Ended::Batch(id.into()))
}

/// Whether a row may be written as it is: a result, or a part of a batch, whose own row says that it has ended.
pub(crate) fn is_result(key: &str, value: &[u8]) -> bool {
    let is_part = ["batch-entries/", "batch-results/"].iter().any(|prefix| key.starts_with(prefix));
    is_part || ended(key, value).is_some()
}

/// All jobs and batches that have ended. A batch's own row comes last.
pub async fn rows(store: &StoreClient) -> Result<Vec<v1::MetaRow>, StoreError> {
    let mut rows = store.meta_scan(JOB).await?;
    rows.retain(|row| ended(&row.key, &row.value).is_some());
    for row in store.meta_scan(batch::KEY).await? {
        if let Some(Ended::Batch(id)) = ended(&row.key, &row.value) {
            for prefix in [entries_prefix(&id), results_prefix(&id)] {
                rows.extend(store.meta_scan(&prefix).await?);
            }
            rows.push(row);
        }
    }
    Ok(rows)
}
