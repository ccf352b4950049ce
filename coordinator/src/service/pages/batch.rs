//! The page of one batch: its progress, and its results by verdict.

use super::PAGE_ROWS;
use super::result::{ResultView, Verdict};
use crate::service::Coordinator;
use crate::work::batch;
use crate::work::job::Job;
use heddle_link::caller::Caller;
use heddle_proto::view::BatchView;
use heddle_proto::{RecordingId, v1};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use tonic::Status;

/// The maximum number of jobs, and of batches, in the cache. A job takes 24 bytes.
const CACHED_JOBS_MAX: usize = batch::JOBS_MAX;
const CACHED_BATCHES_MAX: usize = 64;

/// A job of a batch that has ended.
pub(super) struct Indexed {
    pub verdict: Verdict,
    pub number: u32,
    pub recording: RecordingId,
}

/// The jobs of a batch that have ended, ordered by verdict and then by number.
pub(super) type Index = Arc<Vec<Indexed>>;

/// The most recently built indexes, each with the state of its batch at that time. Building one reads all results.
#[derive(Default)]
pub(super) struct IndexCache(VecDeque<(BatchView, Index)>);

impl IndexCache {
    fn get(&self, batch: &BatchView) -> Option<Index> {
        self.0.iter().find(|(cached, _)| cached == batch).map(|(_, index)| index.clone())
    }

    fn insert(&mut self, batch: BatchView, index: Index) {
        self.0.retain(|(cached, _)| cached.name != batch.name);
        self.0.push_front((batch, index));
        let mut jobs = 0;
        let fitting = self.0.iter().take(CACHED_BATCHES_MAX).take_while(|(_, index)| {
            jobs += index.len();
            jobs <= CACHED_JOBS_MAX
        });
        self.0.truncate(fitting.count());
    }
}

/// A batch and one page of its results.
#[derive(Serialize)]
pub struct BatchPage {
    batch: BatchView,
    /// The number of results with each verdict that occurs, most urgent first.
    counts: BTreeMap<Verdict, usize>,
    results: Vec<ResultView>,
    /// The number of results that have the selected verdict.
    selected: usize,
    page_rows: usize,
}

impl Coordinator {
    /// Returns a batch with its results from position `offset` on. With `verdict`, lists only those results.
    pub async fn batch_page(
        &self,
        caller: &Caller,
        id: &str,
        verdict: Option<Verdict>,
        offset: usize,
    ) -> Result<BatchPage, Status> {
        let row = self.visible_batch(caller, id).await?;
        let index = self.index(&row).await?;
        let with = |verdict: Verdict| {
            &index[index.partition_point(|job| job.verdict < verdict)
                ..index.partition_point(|job| job.verdict <= verdict)]
        };
        let (mut counts, mut counted) = (BTreeMap::new(), 0);
        while let Some(first) = index.get(counted) {
            counts.insert(first.verdict, with(first.verdict).len());
            counted += counts[&first.verdict];
        }
        let selected = verdict.map_or(&index[..], with);
        let numbers: Vec<u32> = selected.iter().skip(offset).take(PAGE_ROWS).map(|job| job.number).collect();
        let jobs = self.batch_jobs(id, &numbers).await?;
        let links = self.links(caller, jobs.iter().map(|job| job.recording).collect()).await?;
        Ok(BatchPage {
            batch: row.into(),
            counts,
            results: jobs.iter().filter_map(|job| ResultView::new(job, &links)).collect(),
            selected: selected.len(),
            page_rows: PAGE_ROWS,
        })
    }

    /// Returns the current state of a batch, if the caller may see it.
    pub(super) async fn visible_batch(&self, caller: &Caller, id: &str) -> Result<v1::BatchRow, Status> {
        let row = self.current_batches(caller, id).await?.pop().filter(|_| !id.is_empty());
        row.ok_or_else(|| Status::not_found(format!("no batch {id:?}; its results may have expired")))
    }

    pub(super) async fn index(&self, row: &v1::BatchRow) -> Result<Index, Status> {
        let batch = BatchView::from(row.clone());
        if let Some(index) = self.pages.indexes.lock().get(&batch) {
            return Ok(index);
        }
        let (mut index, mut next_row) = (vec![], 0);
        loop {
            let rows = self.stored_results(&batch.name, next_row).await?;
            let Some((last, _)) = rows.last() else { break };
            next_row = last + 1;
            for (row, jobs) in rows {
                let indexed = |(number, job): (u32, Option<Job>)| {
                    job.map(|job| Indexed { verdict: Verdict::of(&job), number, recording: job.recording })
                };
                index.extend((batch::first_entry(row)..).zip(jobs).filter_map(indexed));
            }
        }
        index.sort_by_key(|job| job.verdict);
        let index = Arc::new(index);
        self.pages.indexes.lock().insert(batch, index.clone());
        Ok(index)
    }

    /// Returns those jobs of a batch with these numbers that have ended, in the same order.
    pub(super) async fn batch_jobs(&self, id: &str, numbers: &[u32]) -> Result<Vec<Job>, Status> {
        let mut rows = BTreeMap::new();
        for row in BTreeSet::from_iter(numbers.iter().map(|number| batch::row_and_index(*number).0)) {
            let key = batch::results_key(id, row);
            let Some(value) = self.read_row(&key).await? else { continue };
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
