//! The replica's metrics: commit and append latency, the state of its shards, and disk usage.

use crate::journal::Segments;
use crate::raft::Status;
use heddle_link::telemetry::{meter, seconds};
use opentelemetry::KeyValue;
use opentelemetry::metrics::{Gauge, Histogram};
use std::sync::LazyLock;
use std::time::Instant;

/// The metric instruments. They are created lazily, because telemetry must be initialized first.
pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

pub(crate) struct Metrics {
    commits: Histogram<f64>,
    appends: Histogram<f64>,
    leads: Gauge<u64>,
    has_leader: Gauge<u64>,
    lag: Gauge<u64>,
    journal: Gauge<u64>,
    live: Gauge<u64>,
    free: Gauge<u64>,
    segments: Gauge<u64>,
    is_full: Gauge<u64>,
}

impl Metrics {
    fn new() -> Metrics {
        let gauge = |name: &'static str, unit: &'static str, description: &'static str| {
            meter().u64_gauge(name).with_unit(unit).with_description(description).build()
        };
        Metrics {
            commits: seconds("heddle.store.commit.duration", "Time to write and sync one journal batch"),
            appends: seconds(
                "heddle.store.append.duration",
                "Time from a chunk's arrival until a majority has stored it",
            ),
            leads: gauge("heddle.store.shard.leader", "", "1 if this replica leads the shard"),
            has_leader: gauge(
                "heddle.store.shard.led",
                "",
                "1 if this replica knows of a leader of the shard",
            ),
            lag: gauge(
                "heddle.store.shard.lag",
                "",
                "Entries that are committed but not yet applied on this replica",
            ),
            journal: gauge("heddle.store.journal.size", "By", "Total size of the journal's files"),
            live: gauge("heddle.store.live.size", "By", "Size of the journal data that is still referenced"),
            free: gauge("heddle.store.free.size", "By", "Free space on the journal's file system"),
            segments: gauge("heddle.store.segments", "", "Segments in use"),
            is_full: gauge("heddle.store.full", "", "1 if the disk is full"),
        }
    }

    pub(crate) fn committed(&self, started: Instant) {
        self.commits.record(started.elapsed().as_secs_f64(), &[]);
    }

    pub(crate) fn appended(&self, started: Instant) {
        self.appends.record(started.elapsed().as_secs_f64(), &[]);
    }

    /// Updates the gauges from the replica's current status.
    pub(crate) fn record_status(&self, status: &Status, segments: &Segments) {
        for group in &status.groups {
            let shard = [KeyValue::new("shard", i64::from(group.group))];
            self.leads.record(u64::from(group.role == "leader"), &shard);
            self.has_leader.record(u64::from(group.leader != 0), &shard);
            self.lag.record(group.committed.saturating_sub(group.applied), &shard);
        }
        self.journal.record(status.journal_bytes, &[]);
        self.live.record(status.live_bytes, &[]);
        self.segments.record(segments.numbers().len() as u64, &[]);
        self.is_full.record(u64::from(status.is_full), &[]);
        if let Ok(free) = segments.free_bytes() {
            self.free.record(free, &[]);
        }
    }
}
