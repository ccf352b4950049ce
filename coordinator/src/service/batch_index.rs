//! Keeps the summaries of recent batches' jobs in memory, so that a page need not read all results of a batch.
//!
//! The summaries are built while a batch runs, and from its stored results after a restart.

use crate::work::batch;
use crate::work::summary::Summary;
use heddle_proto::view::BatchView;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;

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

pub(super) fn sorted(mut summaries: Vec<Summary>) -> Index {
    summaries.sort_unstable();
    summaries.into()
}
