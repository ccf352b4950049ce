//! Summarizes a batch for a list, with the emulator that it tested and the number of its known divergences.

use super::ResultPages;
use super::findings::known_recordings;
use crate::findings::Baseline;
use crate::service::stored_notes::{read_row, row_key};
use heddle_link::caller::Caller;
use heddle_proto::finding::Finding;
use heddle_proto::verdict::Waivers;
use heddle_proto::view::BatchView;
use heddle_proto::wire::{JobKind, notes};
use serde::Serialize;
use tonic::Status;

/// The number of a batch's first jobs that are searched for a candidate emulator.
const SAMPLED_JOBS: u32 = 50;

/// A batch in a list.
#[derive(Serialize)]
pub struct BatchSummary {
    #[serde(flatten)]
    view: BatchView,
    /// The number of recordings that diverged, but pass because their findings are accepted.
    known: usize,
    /// The emulator of the first job that has ended on another one than its recording's own.
    against: Option<String>,
    /// The comparisons that were waived for that emulator.
    waived: Waivers,
}

impl ResultPages {
    /// Returns the accepted findings that apply to the caller, if any of these batches can have findings.
    pub(super) async fn baseline_for(
        &self,
        caller: &Caller,
        batches: &[BatchView],
    ) -> Result<Baseline, Status> {
        match caller.only().is_none() && batches.iter().any(|batch| batch.diverged > 0) {
            true => self.findings.baseline().await,
            false => Ok(Baseline::default()),
        }
    }

    pub(super) async fn summarize(
        &self,
        batches: Vec<BatchView>,
        baseline: &Baseline,
    ) -> Result<Vec<BatchSummary>, Status> {
        let mut summaries = vec![];
        let first_jobs = Vec::from_iter(0..SAMPLED_JOBS);
        for view in batches {
            let mut known = 0;
            let mut against = None;
            let mut waived = Waivers::default();
            if view.kind == JobKind::Replay || view.kind == JobKind::Hunt {
                let jobs = self.batch_jobs(&view.name, &first_jobs).await?;
                if let Some(job) = jobs.into_iter().find(|job| !job.is_unchanged()) {
                    against = Some(job.against);
                    waived = job.waived;
                }
            }
            if view.diverged > 0 && !baseline.is_empty() {
                let note =
                    read_row(&self.store, &row_key(&notes::findings(&view.name))).await?.unwrap_or_default();
                let mut findings: Vec<Finding> = serde_json::from_slice(&note).unwrap_or_default();
                baseline.mark_known(&mut findings);
                known = known_recordings(&findings).values().filter(|passes| **passes).count();
            }
            summaries.push(BatchSummary { view, known, against, waived });
        }
        Ok(summaries)
    }
}
