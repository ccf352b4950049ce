//! Nodes that wait for work. Only as many are woken as there is work for.

use crate::schedule::Scheduler;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Nodes that offer the same builds.
#[derive(Default)]
struct Alike {
    waiting: AtomicU64,
    wake: Notify,
}

/// Nodes that wait, by the builds that they offer.
#[derive(Clone, Default)]
pub(super) struct Parked(Arc<Mutex<HashMap<Vec<String>, Arc<Alike>>>>);

impl Parked {
    /// Tries to `lease` until there is something, or the time is up.
    pub(super) async fn wait<T>(
        &self,
        builds: &[String],
        wait: Duration,
        mut lease: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        let until = tokio::time::Instant::now() + wait;
        let alike = {
            let mut parked = self.0.lock();
            parked.retain(|_, alike| Arc::strong_count(alike) > 1);
            parked.entry(builds.to_vec()).or_default().clone()
        };
        loop {
            let woken = alike.wake.notified();
            tokio::pin!(woken);
            // From before the look at the work: what comes right behind it wakes this one.
            woken.as_mut().enable();
            if let Some(leased) = lease() {
                return Some(leased);
            }
            alike.waiting.fetch_add(1, Ordering::Relaxed);
            let is_over = tokio::time::timeout_at(until, woken).await.is_err();
            alike.waiting.fetch_sub(1, Ordering::Relaxed);
            if is_over {
                return None;
            }
        }
    }

    /// Wakes as many as there may be work for.
    pub(super) fn wake(&self, scheduler: &Scheduler) {
        let (waiting, _) = scheduler.tasks();
        if waiting == 0 {
            return;
        }
        let parked = self.0.lock();
        for (builds, alike) in &*parked {
            let idle = alike.waiting.load(Ordering::Relaxed).min(waiting);
            if idle > 0 && scheduler.has_work(builds) {
                (0..idle).for_each(|_| alike.wake.notify_one());
            }
        }
    }
}
