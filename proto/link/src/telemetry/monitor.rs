//! Tracks whether the exports of a signal succeed. It logs an outage of the collector once, and keeps an
//! unreachable collector from delaying the exit of the process.

use super::settings::{Settings, Signal};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::metrics::Temporality;
use opentelemetry_sdk::metrics::data::ResourceMetrics;
use opentelemetry_sdk::metrics::exporter::PushMetricExporter;
use opentelemetry_sdk::trace::{SpanData, SpanExporter};
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, oneshot};

/// How long an exiting process waits for its last export, unless the user has set a timeout.
const EXIT_WAIT: Duration = Duration::from_secs(1);
/// The longest wait of an exiting process. The SDK gives up after this time in any case.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(5);
/// The minimum time between two warnings, for a collector that fails intermittently.
const WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The state of one signal's exports.
#[derive(Debug)]
pub(super) struct Monitor {
    /// The signal and its destination, as in "traces to http://collector:4317".
    subject: String,
    exit_wait: Duration,
    state: Mutex<State>,
    failure: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Whether the last export succeeded.
    is_working: bool,
    /// Whether the current outage has been logged.
    is_logged: bool,
    last_warning: Option<Instant>,
}

impl Monitor {
    pub fn new(signal: Signal, settings: &Settings) -> Arc<Monitor> {
        Arc::new(Monitor {
            subject: format!("{signal} to {}", settings.endpoint),
            exit_wait: settings.timeout.unwrap_or(EXIT_WAIT).min(EXIT_WAIT_MAX),
            state: Mutex::default(),
            failure: Notify::new(),
        })
    }

    /// Records a failed export or connection attempt.
    pub fn failed(&self, cause: &str) {
        let mut state = self.state.lock();
        state.is_working = false;
        if !state.is_logged && state.last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            state.is_logged = true;
            state.last_warning = Some(Instant::now());
            tracing::warn!("cannot export {}: {cause}", self.subject);
        }
        self.failure.notify_waiters();
    }

    fn record(&self, result: OTelSdkResult) -> OTelSdkResult {
        match &result {
            Ok(()) => {
                let mut state = self.state.lock();
                state.is_working = true;
                if std::mem::take(&mut state.is_logged) {
                    tracing::info!("exporting {} again", self.subject);
                }
            }
            Err(OTelSdkError::InternalFailure(cause)) => self.failed(cause),
            Err(error) => self.failed(&error.to_string()),
        }
        result
    }

    /// Runs `shutdown`, which exports the remaining data. Returns when it finishes, when an attempt fails, or
    /// when the time is up. A collector that accepted the previous export gets more time.
    pub async fn finish(&self, shutdown: impl FnOnce() -> OTelSdkResult + Send + 'static) {
        let failure = self.failure.notified();
        let (done, finished) = oneshot::channel();
        // Dropping a runtime waits for its blocking tasks, but not for a plain thread.
        let _detached = std::thread::Builder::new().spawn(move || done.send(shutdown().is_ok()));
        let patience = async {
            tokio::time::sleep(self.exit_wait).await;
            let is_working = self.state.lock().is_working;
            if is_working {
                tokio::time::sleep(EXIT_WAIT_MAX - self.exit_wait).await;
            }
        };
        let is_late = tokio::select! {
            result = finished => result != Ok(true),
            () = failure => false,
            () = patience => true,
        };
        if is_late {
            self.failed("the collector did not answer in time");
        }
    }
}

/// An exporter that reports its results to a [`Monitor`].
#[derive(Debug)]
pub(super) struct Monitored<E> {
    pub exporter: E,
    pub monitor: Arc<Monitor>,
}

impl<E: SpanExporter> SpanExporter for Monitored<E> {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.monitor.record(self.exporter.export(batch).await)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

impl<E: PushMetricExporter> PushMetricExporter for Monitored<E> {
    async fn export(&self, metrics: &ResourceMetrics) -> OTelSdkResult {
        self.monitor.record(self.exporter.export(metrics).await)
    }

    fn force_flush(&self) -> OTelSdkResult {
        self.exporter.force_flush()
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn temporality(&self) -> Temporality {
        self.exporter.temporality()
    }
}
