//! Limits the spans of queries on each node to the node's slots, so that a span waits for the first free node.

use super::Coordinator;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::sync::Notify;

/// How often a waiting span checks for nodes that have started or stopped.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of spans that each node is replaying for queries.
#[derive(Default)]
pub(super) struct NodeSlots {
    busy: Mutex<HashMap<String, u32>>,
    released: Notify,
}

/// The right to replay one span on a node.
pub(super) struct Slot {
    coordinator: Coordinator,
    pub(super) node: String,
    pub(super) address: String,
}

impl Drop for Slot {
    fn drop(&mut self) {
        let slots = &self.coordinator.queries.slots;
        let mut busy = slots.busy.lock();
        busy.entry(self.node.clone()).and_modify(|count| *count -= 1);
        busy.retain(|_, count| *count > 0);
        slots.released.notify_waiters();
    }
}

impl Coordinator {
    /// Waits for a slot on a node that offers `build` and is not in `excluded`. Returns `None` if there is no such node.
    pub(super) async fn acquire_slot(&self, build: &str, excluded: &[String]) -> Option<Slot> {
        let slots = &self.queries.slots;
        loop {
            let released = slots.released.notified();
            {
                let scheduler = self.scheduler();
                let nodes = scheduler.live_nodes_offering(build, self.now());
                let nodes = Vec::from_iter(nodes.filter(|(name, _)| !excluded.contains(name)));
                if nodes.is_empty() {
                    return None;
                }
                let leased = scheduler.busy();
                let mut busy = slots.busy.lock();
                let spans_on = |name: &str| busy.get(name).copied().unwrap_or(0);
                let free = nodes.into_iter().filter(|(name, node)| spans_on(name) < node.slots.max(1));
                let least_busy = free.min_by_key(|(name, node)| {
                    i64::from(spans_on(name) + leased.get(name.as_str()).unwrap_or(&0))
                        - i64::from(node.slots)
                });
                if let Some((name, node)) = least_busy {
                    *busy.entry(name.clone()).or_default() += 1;
                    return Some(Slot {
                        coordinator: self.clone(),
                        node: name.clone(),
                        address: node.address.clone(),
                    });
                }
            }
            let _elapsed = tokio::time::timeout(RECHECK_INTERVAL, released).await;
        }
    }
}
