//! Validates the rows of finished jobs and batches that a restore copies from a backup.

use crate::work::job::Job;
pub(crate) use heddle_archive::ended::JOB;
use heddle_archive::ended::{BATCH_PARTS, is_ended};

/// Returns whether a restore may write this row: a finished job or batch, or the entries or results of a
/// batch.
pub(crate) fn is_result(key: &str, value: &[u8]) -> bool {
    let is_readable = !key.starts_with(JOB) || serde_json::from_slice::<Job>(value).is_ok();
    BATCH_PARTS.iter().any(|prefix| key.starts_with(prefix)) || (is_readable && is_ended(key, value))
}
