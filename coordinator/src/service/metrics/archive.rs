//! Watches the archive's state, so that a lost archive is noticed even if no work uses it.

use super::{INTERVAL, Metric, Metrics, Point};
use crate::service::archive_state::probe_archive_state;
use crate::service::stored_notes::archive_settings;
use heddle_archive::Settings;
use std::time::{Duration, Instant};

/// The states that `heddle get archives` shows.
const STATES: [&str; 5] = ["ok", "fenced", "missing", "unreachable", "unknown"];
/// The time between probes while the settings stay the same. A probe makes a few requests, which may be billed.
const PROBE_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// How long to wait for a replica. It retries failed requests before it reports that the archive is unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3 * 60);

impl Metrics {
    /// Probes the archive periodically and whenever its settings change, and passes the values to `publish`. Never
    /// returns.
    pub(super) async fn watch_archive_state(&self, publish: impl Fn(Vec<Point>)) {
        let mut last: Option<(Option<Settings>, Instant)> = None;
        loop {
            tokio::time::sleep(INTERVAL).await;
            let Ok(settings) = archive_settings(&self.store).await else { continue };
            if last.as_ref().is_some_and(|(known, at)| *known == settings && at.elapsed() < PROBE_INTERVAL) {
                continue;
            }
            let mut points = vec![];
            if last.as_ref().is_some_and(|(known, _)| *known != settings) {
                *self.archive_state.lock() = None;
            }
            if settings.is_some() {
                let current = probe_archive_state(&self.store, PROBE_TIMEOUT).await;
                points.extend(STATES.map(|state| {
                    Point::new(Metric::ArchiveState, u64::from(current == state)).with("state", state)
                }));
                *self.archive_state.lock() = Some(current);
            }
            publish(points);
            last = Some((settings, Instant::now()));
        }
    }
}
