//! Selects the coordinator's stored rows of finished jobs and batches, which a backup saves.

use crate::notes::NotesWriter;
use anyhow::Result;
use heddle_proto::v1;
use heddle_proto::wire::notes::ENDED;
use heddle_proto::wire::{BatchState, JobState};
use heddle_store::StoreClient;
use prost::Message as _;
use serde::Deserialize;

/// The key prefix of the rows of single jobs.
pub const JOB: &str = "job/";
/// The key prefix of the rows of batches.
const BATCH: &str = "batch/";
/// The key prefixes of the rows that belong to a batch. The batch's id and a slash follow.
pub const BATCH_PARTS: [&str; 2] = ["batch-entries/", "batch-results/"];

/// The fields of a job's row that show whether the job has finished.
#[derive(Deserialize)]
struct Job {
    id: String,
    state: JobState,
}

/// Returns whether a row describes a finished job or batch.
pub fn is_ended(key: &str, value: &[u8]) -> bool {
    if let Some(id) = key.strip_prefix(JOB) {
        return serde_json::from_slice(value)
            .is_ok_and(|job: Job| job.id == id && job.state != JobState::Running);
    }
    let (Some(id), Ok(row)) = (key.strip_prefix(BATCH), v1::BatchRow::decode(value)) else { return false };
    row.plan.as_ref().is_some_and(|plan| plan.id == id) && row.state != BatchState::Running
}

/// Adds the rows of all finished jobs and batches to `notes`. Each batch's own row follows its entries and results.
pub(crate) async fn save(store: &StoreClient, notes: &mut NotesWriter<'_>) -> Result<()> {
    let note = |row: v1::MetaRow| (format!("{ENDED}{}", row.key), row.value.to_vec());
    for prefix in [JOB, BATCH] {
        let mut pages = store.meta_pages(prefix);
        while let Some(rows) = pages.next_page().await? {
            for row in rows.into_iter().filter(|row| is_ended(&row.key, &row.value)) {
                for parts in BATCH_PARTS.iter().filter(|_| prefix == BATCH) {
                    let mut pages = store.meta_pages(&format!("{parts}{}/", &row.key[BATCH.len()..]));
                    while let Some(rows) = pages.next_page().await? {
                        for row in rows {
                            notes.add(note(row)).await?;
                        }
                    }
                }
                notes.add(note(row)).await?;
            }
        }
    }
    Ok(())
}
