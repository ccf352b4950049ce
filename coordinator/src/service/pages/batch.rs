//! The page of one batch: its progress, and its results by verdict.

use super::batch_summary::BatchSummary;
use super::result::ResultView;
use super::{PAGE_ROWS, ResultPages, not_found};
use crate::service::stored_notes::read_row;
use crate::work::batch;
use crate::work::job::Job;
use crate::work::summary::Verdict;
use heddle_link::caller::Caller;
use heddle_proto::v1;
use heddle_proto::view::BatchView;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use tonic::Status;

/// A batch and one page of its results.
#[derive(Serialize)]
pub struct BatchPage {
    batch: BatchSummary,
    /// The number of results with each verdict that occurs, most urgent first.
    counts: BTreeMap<Verdict, usize>,
    results: Vec<ResultView>,
    /// The number of results that have the selected verdict.
    selected: usize,
    page_rows: usize,
}

impl ResultPages {
    /// Returns a batch with its results from position `offset` on. With `verdict`, lists only those results.
    pub async fn batch_page(
        &self,
        caller: &Caller,
        id: &str,
        verdict: Option<Verdict>,
        offset: usize,
    ) -> Result<BatchPage, Status> {
        let batch = BatchView::from(self.visible_batch(caller, id).await?);
        let index = self.jobs.index(&batch).await?;
        let with = |verdict: Verdict| {
            &index[index.partition_point(|job| job.verdict < verdict)
                ..index.partition_point(|job| job.verdict <= verdict)]
        };
        let mut counts = BTreeMap::new();
        let mut counted = 0;
        while let Some(first) = index.get(counted) {
            counts.insert(first.verdict, with(first.verdict).len());
            counted += counts[&first.verdict];
        }
        let selected = verdict.map_or(&index[..], with);
        let numbers: Vec<u32> = selected.iter().skip(offset).take(PAGE_ROWS).map(|job| job.number).collect();
        let jobs = self.batch_jobs(id, &numbers).await?;
        let links = self.links(caller, jobs.iter().map(|job| job.recording).collect()).await?;
        let baseline = self.baseline_for(caller, std::slice::from_ref(&batch)).await?;
        Ok(BatchPage {
            batch: self.summarize(vec![batch], &baseline).await?.remove(0),
            counts,
            results: jobs.iter().filter_map(|job| ResultView::new(job, &links)).collect(),
            selected: selected.len(),
            page_rows: PAGE_ROWS,
        })
    }

    /// Returns the current state of a batch, if the caller may see it.
    pub(super) async fn visible_batch(&self, caller: &Caller, id: &str) -> Result<v1::BatchRow, Status> {
        let row = self.jobs.current_batches(caller, id).await?.pop().filter(|_| !id.is_empty());
        row.ok_or_else(|| not_found(caller, format!("the batch {id:?}"), "its results may have expired"))
    }

    /// Returns those jobs of a batch with these numbers that have ended, in the same order.
    pub(super) async fn batch_jobs(&self, id: &str, numbers: &[u32]) -> Result<Vec<Job>, Status> {
        let mut rows = BTreeMap::new();
        for row in BTreeSet::from_iter(numbers.iter().map(|number| batch::row_and_index(*number).0)) {
            let key = batch::results_key(id, row);
            let Some(value) = read_row(&self.store, &key).await? else { continue };
            let jobs = batch::decode_results(&value);
            rows.insert(
                row,
                jobs.map_err(|error| Status::data_loss(format!("cannot parse row {key}: {error}")))?,
            );
        }
        let take = |number: &u32| {
            let (row, at) = batch::row_and_index(*number);
            rows.get_mut(&row)?.get_mut(at)?.take()
        };
        Ok(numbers.iter().filter_map(take).collect())
    }
}
