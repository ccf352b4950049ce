//! Limits the spans of queries on each node to the node's slots, so that a span waits for the first free node.

use crate::service::jobs::Jobs;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// How often a waiting span checks for nodes that have started or stopped.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The right to replay one span on a node.
pub(super) struct Slot {
    slots: Arc<NodeSlots>,
    pub(super) node: String,
    pub(super) address: String,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let slots = &self.slots;
        let mut busy = slots.busy.lock();
        busy.entry(self.node.clone()).and_modify(|count| *count -= 1);
        busy.retain(|_, count| *count > 0);
        slots.released.notify_waiters();
    }
}

/// The slots of the nodes, as far as queries use them.
pub(super) struct NodeSlots {
    jobs: Arc<Jobs>,
    /// The number of spans that each node is replaying for queries.
    busy: Mutex<HashMap<String, u32>>,
    released: Notify,
}

impl NodeSlots {
    pub(super) fn new(jobs: Arc<Jobs>) -> NodeSlots {
        NodeSlots { jobs, busy: Mutex::default(), released: Notify::new() }
    }

    /// Waits for a slot on a node that offers `build` and is not in `excluded`. Returns `None` if there is no such node.
    pub(super) async fn acquire(self: &Arc<Self>, build: &str, excluded: &[String]) -> Option<Slot> {
        loop {
            let released = self.released.notified();
            {
                let scheduler = self.jobs.scheduler();
                let nodes = scheduler.live_nodes_offering(build, self.jobs.now());
                let nodes = Vec::from_iter(nodes.filter(|(name, _)| !excluded.contains(name)));
                if nodes.is_empty() {
                    return None;
                }
                let leased = scheduler.busy();
                let mut busy = self.busy.lock();
                let spans_on = |name: &str| busy.get(name).copied().unwrap_or(0);
                let free = nodes.into_iter().filter(|(name, node)| spans_on(name) < node.slots.max(1));
                let least_busy = free.min_by_key(|(name, node)| {
                    i64::from(spans_on(name) + leased.get(name.as_str()).unwrap_or(&0))
                        - i64::from(node.slots)
                });
                if let Some((name, node)) = least_busy {
                    *busy.entry(name.clone()).or_default() += 1;
                    return Some(Slot {
                        slots: self.clone(),
                        node: name.clone(),
                        address: node.address.clone(),
                    });
                }
            }
            let _elapsed = tokio::time::timeout(RECHECK_INTERVAL, released).await;
        }
    }
}
