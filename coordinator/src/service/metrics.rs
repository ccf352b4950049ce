//! The coordinator's metrics: the amount of pending work, and the nodes and slots available for it.

use crate::schedule::Scheduler;
use heddle_link::telemetry::meter;
use opentelemetry::KeyValue;
use opentelemetry::metrics::Gauge;
use std::sync::LazyLock;

/// The metric instruments. They are created on first use, because telemetry must be initialized first.
pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

pub(crate) struct Metrics {
    tasks: Gauge<u64>,
    slots: Gauge<u64>,
    nodes: Gauge<u64>,
    remaining: Gauge<f64>,
}

impl Metrics {
    fn new() -> Metrics {
        let gauge = |name: &'static str, description: &'static str| {
            meter().u64_gauge(name).with_description(description).build()
        };
        Metrics {
            tasks: gauge("heddle.coordinator.tasks", "Tasks of running jobs, by state"),
            slots: gauge("heddle.coordinator.slots", "Total task slots on ready nodes"),
            nodes: gauge("heddle.coordinator.nodes", "Nodes, by state"),
            remaining: meter()
                .f64_gauge("heddle.coordinator.remaining")
                .with_unit("s")
                .with_description("Estimated time until all waiting and leased tasks are done")
                .build(),
        }
    }

    /// Records the scheduler's current state. A node counts as lost if it is quarantined or has sent no
    /// heartbeat for `lease_ms`.
    pub(crate) fn record(&self, scheduler: &Scheduler, now: u64, lease_ms: u64) {
        let (waiting, leased) = scheduler.tasks();
        let is_live = |last_heartbeat: u64| now < last_heartbeat + lease_ms;
        let (ready, lost): (Vec<_>, Vec<_>) = scheduler
            .nodes
            .values()
            .partition(|node| is_live(node.last_heartbeat_ms) && !node.is_quarantined);
        let state = |state: &'static str| [KeyValue::new("state", state)];
        self.tasks.record(waiting, &state("waiting"));
        self.tasks.record(leased, &state("leased"));
        self.nodes.record(ready.len() as u64, &state("ready"));
        self.nodes.record(lost.len() as u64, &state("lost"));
        let slots = ready.iter().map(|node| u64::from(node.slots)).sum();
        self.slots.record(slots, &[]);
        if let Some(seconds) = scheduler.remaining_seconds(slots) {
            self.remaining.record(seconds, &[]);
        }
    }
}
