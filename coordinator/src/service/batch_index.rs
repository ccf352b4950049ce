//! Keeps the summaries of recent batches' jobs in memory, so that a page need not read all results of a batch.
//!
//! The summaries are built while a batch runs, and from its stored results after a restart.

use crate::service::Coordinator;
use crate::work::batch;
use crate::work::job::Job;
use crate::work::summary::Summary;
use heddle_proto::view::BatchView;
use heddle_proto::wire::BatchState;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tonic::Status;

/// The maximum number of jobs, and of batches, in the cache. A job takes 24 bytes.
const JOBS_MAX: usize = 2 * batch::JOBS_MAX;
const BATCHES_MAX: usize = 1024;

/// The sorted summaries of those jobs of a batch that have ended.
pub(super) type Index = Arc<[Summary]>;

/// The indexes of batches that have ended, most recently added first. A client may reuse the id of an expired batch, so
/// the key includes the creation time.
#[derive(Default)]
pub(super) struct IndexCache(Mutex<VecDeque<((String, u64), Index)>>);

impl IndexCache {
    pub(super) fn get(&self, batch: &BatchView) -> Option<Index> {
        let is_same =
            |(name, created): &(String, u64)| *name == batch.name && *created == batch.created_unix_ms;
        self.0.lock().iter().find(|(key, _)| is_same(key)).map(|(_, index)| index.clone())
    }

    pub(super) fn insert(&self, batch: &BatchView, summaries: Vec<Summary>) -> Index {
        let index = sorted(summaries);
        let mut jobs = 0;
        let mut cached = self.0.lock();
        cached.retain(|((name, _), _)| *name != batch.name);
        cached.push_front(((batch.name.clone(), batch.created_unix_ms), index.clone()));
        cached.truncate(BATCHES_MAX);
        cached.retain(|(_, index)| {
            jobs += index.len();
            jobs <= JOBS_MAX
        });
        index
    }
}

fn sorted(mut summaries: Vec<Summary>) -> Index {
    summaries.sort_unstable();
    summaries.into()
}

impl Coordinator {
    pub(super) async fn index(&self, batch: &BatchView) -> Result<Index, Status> {
        let running =
            self.read_durable(|scheduler| Some(scheduler.batches().get(&batch.name)?.summaries.clone()));
        if let Some(index) = running.await?.map(sorted).or_else(|| self.pages.indexes.get(batch)) {
            return Ok(index);
        }
        let mut summaries = vec![];
        let mut next_row = 0;
        loop {
            let rows = self.stored_results(&batch.name, next_row).await?;
            let Some((last, _)) = rows.last() else { break };
            next_row = last + 1;
            for (row, jobs) in rows {
                let summarize = |(number, job): (u32, Option<Job>)| Some(Summary::new(number, &job?));
                summaries.extend((batch::first_entry(row)..).zip(jobs).filter_map(summarize));
            }
        }
        let has_ended = batch.state != BatchState::Running;
        Ok(if has_ended { self.pages.indexes.insert(batch, summaries) } else { sorted(summaries) })
    }
}
