//! Holds the lease requests of idle nodes until there is work. Each change wakes at most as many requests as
//! there are waiting tasks.

use crate::schedule::Scheduler;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// The waiting requests of nodes that offer the same builds.
#[derive(Default)]
struct WaitGroup {
    waiting: AtomicU64,
    wake: Notify,
}

/// The waiting lease requests, grouped by the builds that their nodes offer.
#[derive(Clone, Default)]
pub(super) struct IdleNodes(Arc<Mutex<HashMap<Vec<String>, Arc<WaitGroup>>>>);

impl IdleNodes {
    /// Calls `lease` now and after each wakeup, until it returns a value or `wait` has passed.
    pub(super) async fn wait<T>(
        &self,
        builds: &[String],
        wait: Duration,
        mut lease: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        let until = tokio::time::Instant::now() + wait;
        let group = {
            let mut idle_nodes = self.0.lock();
            idle_nodes.retain(|_, group| Arc::strong_count(group) > 1);
            idle_nodes.entry(builds.to_vec()).or_default().clone()
        };
        loop {
            let woken = group.wake.notified();
            tokio::pin!(woken);
            // Register for the wakeup before checking for work, so that work that arrives in between is not
            // missed.
            woken.as_mut().enable();
            if let Some(leased) = lease() {
                return Some(leased);
            }
            group.waiting.fetch_add(1, Ordering::Relaxed);
            let is_over = tokio::time::timeout_at(until, woken).await.is_err();
            group.waiting.fetch_sub(1, Ordering::Relaxed);
            if is_over {
                return None;
            }
        }
    }

    /// Wakes the requests for which the scheduler may have work.
    pub(super) fn wake(&self, scheduler: &Scheduler) {
        let waiting = scheduler.tasks().waiting;
        if waiting == 0 {
            return;
        }
        let idle_nodes = self.0.lock();
        for (builds, group) in &*idle_nodes {
            let idle = group.waiting.load(Ordering::Relaxed).min(waiting);
            if idle > 0 && scheduler.has_work(builds) {
                (0..idle).for_each(|_| group.wake.notify_one());
            }
        }
    }
}
