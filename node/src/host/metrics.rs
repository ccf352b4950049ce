//! The OpenTelemetry metrics of worker nodes and recorders.

use bytes::Bytes;
use heddle_link::telemetry::{meter, seconds};
use heddle_proto::Outcome;
use heddle_proto::verdict::TaskResult;
use opentelemetry::KeyValue;
use opentelemetry::metrics::{Counter, Gauge, Histogram};
use std::sync::LazyLock;
use std::time::Instant;

/// The metric instruments. They are created on first use, which must come after telemetry is initialized.
pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

pub(crate) struct Metrics {
    tasks: Histogram<f64>,
    instructions: Counter<u64>,
    events: Counter<u64>,
    role_checks: Counter<u64>,
    role_mismatches: Counter<u64>,
    verdicts: Counter<u64>,
    recorded: Counter<u64>,
    outbox: Gauge<u64>,
    paused: Gauge<u64>,
    divergences: Counter<u64>,
    repairs: Counter<u64>,
    read: Counter<u64>,
}

impl Metrics {
    fn new() -> Metrics {
        let counter = |name: &'static str, description: &'static str| {
            meter().u64_counter(name).with_description(description).build()
        };
        Metrics {
            tasks: seconds("heddle.node.task.duration", "Task duration, by outcome"),
            instructions: counter("heddle.replay.instructions", "Instructions replayed"),
            events: counter("heddle.replay.events", "Events replayed"),
            role_checks: counter("heddle.replay.role.checks", "Events whose thread role was checked"),
            role_mismatches: counter(
                "heddle.replay.role.mismatches",
                "Events of diverged replays that ran on the wrong thread",
            ),
            verdicts: counter("heddle.replay.verdicts", "Replays, by outcome"),
            divergences: counter("heddle.replay.divergences", "Replays that diverged, by kind of divergence"),
            repairs: counter(
                "heddle.node.repairs",
                "Recordings whose damaged copy was repaired, by location",
            ),
            read: meter()
                .u64_counter("heddle.node.read")
                .with_unit("By")
                .with_description("Bytes of blocks and logs that were read, by source")
                .build(),
            paused: meter()
                .u64_gauge("heddle.record.paused")
                .with_description("Guests that are paused until the store accepts their recorded data")
                .build(),
            recorded: counter("heddle.record.events", "Events that the store has acknowledged"),
            outbox: meter()
                .u64_gauge("heddle.record.outbox.size")
                .with_unit("By")
                .with_description("Bytes in the outbox that the store has not acknowledged yet")
                .build(),
        }
    }

    /// Records the duration and result of a finished task.
    pub(crate) fn record_task(&self, started: Instant, result: &anyhow::Result<TaskResult>) {
        let outcome = if result.is_ok() { "done" } else { "failed" };
        self.tasks.record(started.elapsed().as_secs_f64(), &[KeyValue::new("outcome", outcome)]);
        if let Ok(TaskResult::Replay(verdict)) = result {
            self.instructions.add(verdict.instructions, &[]);
            self.events.add(verdict.events, &[]);
            self.role_checks.add(verdict.role_checked, &[]);
            // An alert watches this counter, and the mismatches that a match allows need no action.
            self.role_mismatches.add(if verdict.is_match() { 0 } else { verdict.role_mismatches }, &[]);
            let outcome = if verdict.is_match() { "match" } else { "divergence" };
            self.verdicts.add(1, &[KeyValue::new("outcome", outcome)]);
            if let Outcome::Diverged(divergence) = &verdict.outcome {
                self.divergences.add(1, &[KeyValue::new("kind", divergence.kind.to_string())]);
            }
        }
    }

    /// Records that a task repaired this many recordings in `location`, which is `archive` or `backup`.
    pub(crate) fn record_repairs(&self, location: &'static str, recordings: u64) {
        self.repairs.add(recordings, &[KeyValue::new("location", location)]);
    }

    /// Records that `parts` were read from `source`, which is `cache`, `archive` or `replicas`.
    pub(crate) fn record_read<'a>(&self, source: &'static str, parts: impl IntoIterator<Item = &'a Bytes>) {
        let bytes = parts.into_iter().map(|part| part.len() as u64).sum();
        self.read.add(bytes, &[KeyValue::new("source", source)]);
    }

    /// Records whether this recorder's guest is paused, waiting for the store.
    pub(crate) fn set_paused(&self, is_paused: bool) {
        self.paused.record(u64::from(is_paused), &[]);
    }

    /// Records that the store has acknowledged `events` more events, and that `waiting_bytes` remain in the
    /// outbox.
    pub(crate) fn record_delivery(&self, events: u64, waiting_bytes: u64) {
        self.recorded.add(events, &[]);
        self.outbox.record(waiting_bytes, &[]);
    }
}
