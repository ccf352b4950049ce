//! An LRU cache of fetched values. Concurrent requests for the same key share one fetch.

use anyhow::Result;
use lru::LruCache;
use parking_lot::{Mutex, MutexGuard};
use std::num::NonZeroUsize;
use std::sync::Arc;
use tokio::sync::OnceCell;

/// An object number and an offset in that object.
type Key = (u64, u64);

#[derive(Debug)]
pub(crate) struct Cache<V>(Mutex<LruCache<Key, Arc<OnceCell<V>>>>);

impl<V: Clone> Cache<V> {
    pub(crate) fn new(capacity: usize) -> Cache<V> {
        Cache(Mutex::new(LruCache::new(NonZeroUsize::new(capacity).unwrap_or(NonZeroUsize::MIN))))
    }

    pub(crate) async fn get(&self, key: Key, fetch: impl Future<Output = Result<V>>) -> Result<V> {
        let cell = self.cells().get_or_insert(key, Arc::default).clone();
        cell.get_or_try_init(|| fetch).await.cloned()
    }

    pub(crate) fn forget(&self, object: u64) {
        let mut cells = self.cells();
        let keys: Vec<Key> = cells.iter().map(|(key, _)| *key).filter(|key| key.0 == object).collect();
        keys.iter().for_each(|key| drop(cells.pop(key)));
    }

    fn cells(&self) -> MutexGuard<'_, LruCache<Key, Arc<OnceCell<V>>>> {
        self.0.lock()
    }
}
