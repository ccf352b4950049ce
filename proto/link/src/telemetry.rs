//! Logs, metrics and traces. Logs go to stderr, filtered by `RUST_LOG`. Metrics are served at `/metrics`.
//! Metrics and traces are also exported over OTLP if the standard `OTEL_*` variables name an endpoint.
//!
//! The trace context is propagated to the called process in the `traceparent` metadata. Without an endpoint,
//! no spans are created and metrics stay in memory.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use opentelemetry::metrics::{Histogram, Meter};
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
use opentelemetry::trace::TracerProvider;
use opentelemetry::{KeyValue, global};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::metrics::{PeriodicReader, SdkMeterProvider};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use prometheus::{Registry, TextEncoder};
use std::io::IsTerminal;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};
use tracing::Instrument;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

/// The bucket boundaries of duration histograms, in seconds. They range from one fsync to a replay of several
/// hours.
pub const SECONDS: [f64; 19] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0, 600.0,
    3600.0, 14_400.0,
];

const TRACEPARENT: &str = "traceparent";

static REGISTRY: OnceLock<Registry> = OnceLock::new();
static IS_TRACING: AtomicBool = AtomicBool::new(false);

/// The exporters, which must be flushed with [`Telemetry::stop`] before the process exits.
pub struct Telemetry {
    traces: Option<SdkTracerProvider>,
    metrics: Option<SdkMeterProvider>,
}

/// Returns whether any of these environment variables is set and `OTEL_SDK_DISABLED` is not true.
fn is_set(names: &[&str]) -> bool {
    let value = |name: &str| std::env::var(name).unwrap_or_default();
    !value("OTEL_SDK_DISABLED").eq_ignore_ascii_case("true")
        && names.iter().any(|name| !value(name).is_empty())
}

/// Starts logging and metrics. Also starts tracing if an OTLP endpoint is configured.
pub fn start() -> Telemetry {
    let filter = std::env::var("RUST_LOG").ok().and_then(|text| targets(&text));
    let filter = filter.unwrap_or_else(|| Targets::new().with_default(LevelFilter::WARN));
    let log = fmt::layer().with_writer(std::io::stderr).with_target(false);
    let log = if std::io::stderr().is_terminal() { log } else { log.with_ansi(false) }.with_filter(filter);
    let traces = is_set(&["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"])
        .then(trace_provider)
        .flatten();
    let spans = traces.as_ref().map(|provider| {
        IS_TRACING.store(true, Ordering::Relaxed);
        // Exclude the exporter's own transport, because exporting its spans would create new spans endlessly.
        let own = ["h2", "hyper", "tonic", "tower"].map(|target| (target, LevelFilter::OFF));
        let filter = Targets::new().with_default(LevelFilter::INFO).with_targets(own);
        tracing_opentelemetry::layer().with_tracer(provider.tracer("heddle")).with_filter(filter)
    });
    // This fails only if a subscriber is already set. `main` prevents that by calling this function first.
    let _ = tracing_subscriber::registry().with(log).with(spans).try_init();
    Telemetry { traces, metrics: metric_provider() }
}

/// Parses a `RUST_LOG` value such as `info,heddle_node=debug`, or returns `None` if it is invalid. Empty
/// directives, which scripts often produce, are ignored. A target without a level enables all levels.
fn targets(text: &str) -> Option<Targets> {
    let parts = text.split(',').filter(|part| !part.is_empty());
    let parts: Vec<String> =
        parts.map(|part| if part.ends_with('=') { format!("{part}trace") } else { part.into() }).collect();
    if parts.is_empty() { Some(Targets::new()) } else { parts.join(",").parse().ok() }
}

/// Describes this process for OpenTelemetry. `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` override the
/// defaults.
fn resource() -> Resource {
    let given = Resource::builder().build();
    let has = |wanted: &str| given.iter().any(|(key, value)| key.as_str() == wanted && !is_unknown(value));
    let mut builder = Resource::builder();
    if !has("service.name") {
        builder = builder.with_service_name("heddle");
    }
    if !has("service.version") {
        builder = builder.with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")));
    }
    builder.build()
}

/// Returns whether `value` is the SDK's placeholder for an unnamed service.
fn is_unknown(value: &opentelemetry::Value) -> bool {
    value.as_str().starts_with("unknown_service")
}

fn trace_provider() -> Option<SdkTracerProvider> {
    match opentelemetry_otlp::SpanExporter::builder().with_tonic().build() {
        Ok(exporter) => {
            Some(SdkTracerProvider::builder().with_resource(resource()).with_batch_exporter(exporter).build())
        }
        Err(error) => {
            eprintln!("heddle: cannot export traces: {error}");
            None
        }
    }
}

fn metric_provider() -> Option<SdkMeterProvider> {
    let registry = Registry::new();
    let exporter = opentelemetry_prometheus::exporter()
        .with_registry(registry.clone())
        .scope_info_enabled(false)
        .build();
    let mut builder = SdkMeterProvider::builder().with_resource(resource()).with_reader(exporter.ok()?);
    if is_set(&["OTEL_EXPORTER_OTLP_ENDPOINT", "OTEL_EXPORTER_OTLP_METRICS_ENDPOINT"]) {
        match opentelemetry_otlp::MetricExporter::builder().with_tonic().build() {
            Ok(exporter) => builder = builder.with_reader(PeriodicReader::builder(exporter).build()),
            Err(error) => eprintln!("heddle: cannot export metrics: {error}"),
        }
    }
    let provider = builder.build();
    global::set_meter_provider(provider.clone());
    let _already_set = REGISTRY.set(registry);
    Some(provider)
}

impl Telemetry {
    /// Exports the remaining spans and metrics, and shuts the exporters down.
    pub async fn stop(self) {
        let stopped = tokio::task::spawn_blocking(move || {
            self.traces.map(|provider| provider.shutdown());
            self.metrics.map(|provider| provider.shutdown());
        });
        let _ = stopped.await;
    }
}

/// Returns the meter that creates metric instruments. Call this only after [`start`].
pub fn meter() -> Meter {
    global::meter("heddle")
}

/// Creates a histogram of durations in seconds.
pub fn seconds(name: &'static str, description: &'static str) -> Histogram<f64> {
    let meter = meter();
    let builder = meter.f64_histogram(name).with_unit("s").with_description(description);
    builder.with_boundaries(SECONDS.to_vec()).build()
}

/// Returns all metrics in the Prometheus text format.
pub(crate) fn text() -> String {
    let families = REGISTRY.get().map(Registry::gather).unwrap_or_default();
    TextEncoder::new().encode_to_string(&families).unwrap_or_default()
}

struct Headers<'a>(&'a mut HeaderMap);

impl Injector for Headers<'_> {
    fn set(&mut self, key: &str, value: String) {
        if let (Ok(key), Ok(value)) = (HeaderName::try_from(key), HeaderValue::try_from(value)) {
            self.0.insert(key, value);
        }
    }
}

struct Received<'a>(&'a HeaderMap);

impl Extractor for Received<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key)?.to_str().ok()
    }

    fn keys(&self) -> Vec<&str> {
        self.0.keys().map(HeaderName::as_str).collect()
    }
}

/// Adds the current trace context to the headers of an outgoing call.
pub(crate) fn inject(headers: &mut HeaderMap) {
    if IS_TRACING.load(Ordering::Relaxed) {
        TraceContextPropagator::new()
            .inject_context(&tracing::Span::current().context(), &mut Headers(headers));
    }
}

/// Returns the current trace context as a `traceparent` value, or an empty string if no trace is active.
pub fn current() -> String {
    let mut headers = HeaderMap::new();
    inject(&mut headers);
    headers.get(TRACEPARENT).and_then(|value| value.to_str().ok()).unwrap_or_default().into()
}

/// Makes `span` a child of another process's span. Call this before `span` is entered.
pub fn follow(span: &tracing::Span, traceparent: &str) {
    if let Ok(value) = HeaderValue::from_str(traceparent)
        && !traceparent.is_empty()
        && IS_TRACING.load(Ordering::Relaxed)
    {
        let headers = HeaderMap::from_iter([(HeaderName::from_static(TRACEPARENT), value)]);
        let _set = span.set_parent(TraceContextPropagator::new().extract(&Received(&headers)));
    }
}

/// Creates a span with `make` if a trace is active, and returns a disabled span otherwise.
pub fn part_of_trace(make: impl FnOnce() -> tracing::Span) -> tracing::Span {
    if tracing::Span::current().is_none() { tracing::Span::none() } else { make() }
}

/// Handles a request inside a span of the caller's trace. An untraced request starts no trace, because
/// heartbeats and Raft messages would flood the tracing backend.
pub(crate) async fn traced(request: Request, next: Next) -> Response {
    if !IS_TRACING.load(Ordering::Relaxed) || !request.headers().contains_key(TRACEPARENT) {
        return next.run(request).await;
    }
    let path = request.uri().path().trim_start_matches('/');
    let (service, method) = path.split_once('/').unwrap_or((path, ""));
    let span = tracing::info_span!(
        "rpc",
        otel.name = path,
        otel.kind = "server",
        rpc.system = "grpc",
        rpc.service = service,
        rpc.method = method,
    );
    let _set = span.set_parent(TraceContextPropagator::new().extract(&Received(request.headers())));
    next.run(request).instrument(span).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn parses_rust_log_with_empty_directives() {
        let node = |level: LevelFilter| Targets::new().with_target("heddle_node", level);
        for (text, expected) in [
            ("", Targets::new()),
            ("info,", Targets::new().with_default(Level::INFO)),
            (",heddle_node=debug", node(LevelFilter::DEBUG)),
            ("heddle_node=", node(LevelFilter::TRACE)),
            ("heddle_node", node(LevelFilter::TRACE)),
            ("warn,heddle_node=off", node(LevelFilter::OFF).with_default(Level::WARN)),
        ] {
            assert_eq!(targets(text).unwrap(), expected, "{text:?}");
        }
        assert_eq!(targets("heddle_node=loud"), None);
    }
}
