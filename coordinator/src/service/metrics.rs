//! The leading coordinator's metrics: pending work and the nodes available for it, policies, the archive, backups and
//! audits.

mod archive;
mod policies;

use super::commits::Commits;
use super::jobs::Jobs;
use super::note_summary::{PREFIXES, Problem};
use super::policies::{Policies, Trash};
use super::stop::StopSignal;
use super::store_unavailable;
use super::stored_notes::{archive_settings, read_number, row_key};
use super::stored_recordings::read_recordings;
use crate::schedule::{Scheduler, TaskCounts};
use heddle_coordinator_client::Recording;
use heddle_link::clock::unix_ms;
use heddle_link::telemetry::meter;
use heddle_proto::archive::{BYTES_NOTE, LAST_BACKUP_NOTE};
use heddle_proto::trash::is_in_trash;
use heddle_store::StoreClient;
use opentelemetry::KeyValue;
use opentelemetry::metrics::Gauge;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The interval between updates of the metrics.
const INTERVAL: Duration = Duration::from_secs(2);

/// A gauge whose series can disappear, for example when a policy is deleted.
#[derive(Clone, Copy, PartialEq)]
enum Metric {
    ArchiveState,
    ArchiveSize,
    ArchiveQuota,
    ArchiveBacklog,
    LastBackup,
    LastAudit,
    Damaged,
    Unreplayable,
    Trash,
    PolicyInterval,
    PolicyState,
    PolicyResult,
    PolicySuccess,
    PolicyWaitingSince,
}

/// The name, unit and description of each [`Metric`].
const GAUGES: [(Metric, &str, &str, &str); 14] = [
    (Metric::ArchiveState, "heddle.archive.state", "", "1 for the archive's current state"),
    (Metric::ArchiveSize, "heddle.archive.size", "By", "Size of the archive, as last measured"),
    (Metric::ArchiveQuota, "heddle.archive.quota", "By", "Maximum size of the archive"),
    (Metric::ArchiveBacklog, "heddle.archive.backlog", "", "Recordings that a policy has yet to archive"),
    (Metric::LastBackup, "heddle.backup.last.timestamp", "s", "Start of the last complete backup"),
    (Metric::LastAudit, "heddle.audit.last.timestamp", "s", "Start of the last audit"),
    (Metric::Damaged, "heddle.recordings.damaged", "", "Recordings with unrepaired damage in the archive"),
    (Metric::Unreplayable, "heddle.recordings.unreplayable", "", "Recordings that are unreplayable"),
    (Metric::Trash, "heddle.trash.recordings", "", "Recordings in the trash"),
    (Metric::PolicyInterval, "heddle.policy.interval", "s", "Time between the starts of a policy's runs"),
    (Metric::PolicyState, "heddle.policy.state", "", "1 for the policy's current state"),
    (Metric::PolicyResult, "heddle.policy.last_result", "", "1 for the result of the policy's last run"),
    (Metric::PolicySuccess, "heddle.policy.last_success.timestamp", "s", "Last success of a step, or 0"),
    (
        Metric::PolicyWaitingSince,
        "heddle.policy.waiting_since.timestamp",
        "s",
        "Last success of a step, or the time at which the step was added",
    ),
];

/// The current value of one series.
struct Point {
    metric: Metric,
    labels: Vec<KeyValue>,
    value: u64,
}

impl Point {
    fn new(metric: Metric, value: u64) -> Point {
        Point { metric, labels: vec![], value }
    }

    fn with(mut self, label: &'static str, value: &str) -> Point {
        self.labels.push(KeyValue::new(label, value.to_string()));
        self
    }
}

/// The values that are exported.
#[derive(Default)]
struct Points {
    policies: Vec<Point>,
    archive: Vec<Point>,
    archive_state: Vec<Point>,
    recordings: Vec<Point>,
}

/// Creates the gauges, which export `points` until it is dropped.
fn export(points: &Arc<Mutex<Points>>) {
    for (metric, name, unit, description) in GAUGES {
        let meter = meter();
        let points = Arc::downgrade(points);
        let gauge = meter.u64_observable_gauge(name).with_unit(unit).with_description(description);
        let gauge = gauge.with_callback(move |observer| {
            let Some(points) = points.upgrade() else { return };
            let points = points.lock();
            let all = points
                .policies
                .iter()
                .chain(&points.archive)
                .chain(&points.archive_state)
                .chain(&points.recordings);
            for point in all.filter(|point| point.metric == metric) {
                observer.observe(point.value, &point.labels);
            }
        });
        gauge.build();
    }
}

/// Collects the metrics. The health page shows some of their values too.
pub(super) struct Metrics {
    store: StoreClient,
    commits: Commits,
    stop: StopSignal,
    jobs: Arc<Jobs>,
    policies: Arc<Policies>,
    trash: Arc<Trash>,
    /// The result of the last probe of the archive.
    archive_state: Mutex<Option<String>>,
}

impl Metrics {
    pub(super) fn new(
        store: StoreClient,
        commits: Commits,
        stop: StopSignal,
        jobs: Arc<Jobs>,
        policies: Arc<Policies>,
        trash: Arc<Trash>,
    ) -> Metrics {
        Metrics { store, commits, stop, jobs, policies, trash, archive_state: Mutex::default() }
    }

    pub(super) fn archive_state(&self) -> Option<String> {
        self.archive_state.lock().clone()
    }

    /// Updates the metrics until this coordinator stops.
    pub(super) async fn run(self: Arc<Self>) {
        let work = WorkMetrics::new();
        let points = Arc::<Mutex<Points>>::default();
        export(&points);
        let from_memory = async {
            loop {
                // The alert rules assume that a coordinator which exports its slots also exports its policies.
                let views = self.policies.policy_views();
                let trash = self.trash.size().map(|count| Point::new(Metric::Trash, count));
                points.lock().policies = views.iter().flat_map(policies::points).chain(trash).collect();
                work.record(&self.jobs.scheduler(), self.jobs.now(), self.jobs.lease_ms());
                tokio::time::sleep(INTERVAL).await;
            }
        };
        // After an error, the previous values stay. Each loop sleeps first, which spares the short-lived coordinator of
        // an embedded cluster the reads.
        let log = |status: Status| tracing::debug!(error = status.message(), "cannot update the metrics");
        let of_archive = async {
            loop {
                tokio::time::sleep(INTERVAL).await;
                self.archive_points().await.map_or_else(log, |new| points.lock().archive = new);
            }
        };
        let of_recordings = async {
            loop {
                tokio::time::sleep(INTERVAL).await;
                self.recording_points().await.map_or_else(log, |new| points.lock().recordings = new);
            }
        };
        tokio::select! {
            _ = self.stop.raised() => {}
            () = from_memory => {}
            () = of_archive => {}
            () = self.watch_archive_state(|new| points.lock().archive_state = new) => {}
            () = of_recordings => {}
        }
    }

    async fn archive_points(&self) -> Result<Vec<Point>, Status> {
        let last_backup = read_number(&self.store, LAST_BACKUP_NOTE).await?;
        let mut points = Vec::from_iter(last_backup.map(|ms| Point::new(Metric::LastBackup, ms / 1000)));
        if let Some(settings) = archive_settings(&self.store).await? {
            let size = read_number(&self.store, BYTES_NOTE).await?;
            points.extend(size.map(|bytes| Point::new(Metric::ArchiveSize, bytes)));
            points.extend(settings.quota_bytes.map(|bytes| Point::new(Metric::ArchiveQuota, bytes)));
        }
        Ok(points)
    }

    /// Returns the number of recordings with unrepaired damage in the archive, as of the last update of the metrics.
    pub(super) fn damaged_recordings(&self) -> u64 {
        self.commits.note_summary().lock().count(Problem::Damaged)
    }

    async fn recording_points(&self) -> Result<Vec<Point>, Status> {
        let summary = self.commits.note_summary();
        if !summary.lock().is_loaded() {
            for prefix in PREFIXES {
                self.load_notes(&row_key(prefix)).await?;
            }
            summary.lock().finish_loading();
        }
        let checks = summary.lock().next_checks().into_iter().map(|case| (case, case.recording)).collect();
        read_recordings(&self.store, checks, |case, recording| {
            summary.lock().set_exists(
                case,
                recording.is_some_and(|Recording { manifest, .. }| !is_in_trash(&manifest.labels)),
            );
            Ok(())
        })
        .await?;
        let summary = summary.lock();
        let mut points = vec![
            Point::new(Metric::Damaged, summary.count(Problem::Damaged)),
            Point::new(Metric::Unreplayable, summary.count(Problem::Unreplayable)),
        ];
        points.extend(summary.last_audit_unix_ms().map(|ms| Point::new(Metric::LastAudit, ms / 1000)));
        Ok(points)
    }

    /// Adds the rows whose keys consist of `prefix` and a recording's id to the summary.
    async fn load_notes(&self, prefix: &str) -> Result<(), Status> {
        let mut pages = self.store.meta_pages(prefix);
        while let Some(rows) = pages.next_page().await.map_err(store_unavailable)? {
            self.commits.note_summary().lock().load(&rows, unix_ms());
        }
        Ok(())
    }
}

/// The gauges of the pending work, and of the nodes and slots available for it.
struct WorkMetrics {
    tasks: Gauge<u64>,
    slots: Gauge<u64>,
    nodes: Gauge<u64>,
    remaining: Gauge<f64>,
}

impl WorkMetrics {
    fn new() -> WorkMetrics {
        let gauge = |name: &'static str, description: &'static str| {
            meter().u64_gauge(name).with_description(description).build()
        };
        WorkMetrics {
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
    fn record(&self, scheduler: &Scheduler, now: u64, lease_ms: u64) {
        let TaskCounts { waiting, leased } = scheduler.tasks();
        let is_live = |last_heartbeat: u64| now < last_heartbeat + lease_ms;
        let (ready, lost): (Vec<_>, Vec<_>) = scheduler
            .nodes()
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
