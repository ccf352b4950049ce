//! Selects the stored rows of finished jobs and batches, which a backup saves and a restore writes to another
//! cluster.

use crate::work::batch::{self, entries_prefix, results_prefix};
use crate::work::job::Job;
use heddle_proto::v1;
use heddle_proto::wire::{BatchState, JobState};
use heddle_store::{StoreClient, StoreError};
use prost::Message as _;

/// The key prefix of the rows of single jobs.
pub(crate) const JOB: &str = "job/";

/// The kind of finished work that a row describes.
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
    let id_matches = row.plan.as_ref().is_some_and(|plan| plan.id == id);
    (id_matches && row.state != BatchState::Running).then(|| Ended::Batch(id.into()))
}

/// Returns whether a restore may write this row: a finished job or batch, or the entries or results of a
/// batch.
pub(crate) fn is_result(key: &str, value: &[u8]) -> bool {
    let is_part = ["batch-entries/", "batch-results/"].iter().any(|prefix| key.starts_with(prefix));
    is_part || ended(key, value).is_some()
}

/// Returns the rows of all finished jobs and batches. Each batch's own row follows its entries and results.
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
