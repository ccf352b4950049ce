//! Logs, metrics and traces. Logs go to stderr, filtered by `RUST_LOG`. Metrics are served at `/metrics`.
//! Metrics and traces are also exported over OTLP if the standard `OTEL_*` variables name an endpoint.
//!
//! The trace context is propagated to the called process in the `traceparent` metadata. Without an endpoint,
//! no spans are created and metrics stay in memory.

mod monitor;
mod otlp;
mod settings;

pub use crate::metrics::{SECONDS, meter, seconds};

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use monitor::{Monitor, Monitored};
use opentelemetry::propagation::{Extractor, Injector, TextMapPropagator};
use opentelemetry::trace::TracerProvider;
use opentelemetry::{Key, KeyValue, global};
use opentelemetry_otlp::MetricExporter;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::metrics::{PeriodicReader, SdkMeterProvider};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::SdkTracerProvider;
use prometheus::{Registry, TextEncoder};
use settings::{Settings, Signal, Variables};
use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tonic::codegen::http::{HeaderMap, HeaderName, HeaderValue};
use tracing::Instrument;
use tracing_opentelemetry::OpenTelemetrySpanExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{Layer, fmt};

const TRACEPARENT: &str = "traceparent";

static REGISTRY: OnceLock<Registry> = OnceLock::new();
static IS_TRACING: AtomicBool = AtomicBool::new(false);

/// The exporters, which must be flushed with [`Telemetry::stop`] before the process exits.
pub struct Telemetry {
    traces: Option<(SdkTracerProvider, Arc<Monitor>)>,
    metrics: Option<(SdkMeterProvider, Arc<Monitor>)>,
}

/// The service name of a process that is not a component, and the namespace of all default service names.
pub const SERVICE: &str = "heddle";

/// Starts logging and metrics. Also starts tracing if an OTLP endpoint is configured.
pub fn start() -> Telemetry {
    start_as(SERVICE)
}

/// Like [`start`], with `service` as the default `service.name`.
pub fn start_as(service: &'static str) -> Telemetry {
    let filter = std::env::var("RUST_LOG").ok().and_then(|text| targets(&text));
    let filter = filter.unwrap_or_else(|| Targets::new().with_default(LevelFilter::WARN));
    let log = fmt::layer().with_writer(std::io::stderr).with_target(false);
    let log = if std::io::stderr().is_terminal() { log } else { log.with_ansi(false) }.with_filter(filter);
    let lookup = |name: &str| std::env::var_os(name).map(|value| value.to_string_lossy().into_owned());
    let mut variables = Variables::new(&lookup);
    let resource = resource(service);
    let traces = exporter(&mut variables, Signal::Traces, otlp::spans).map(|exporter| {
        let monitor = exporter.monitor.clone();
        let builder = SdkTracerProvider::builder().with_resource(resource.clone());
        (builder.with_batch_exporter(exporter).build(), monitor)
    });
    let metrics = start_metrics(resource, exporter(&mut variables, Signal::Metrics, otlp::metrics));
    let spans = traces.as_ref().map(|(provider, _)| {
        IS_TRACING.store(true, Ordering::Relaxed);
        // Exclude the exporter's own transport, because exporting its spans would create new spans endlessly.
        let own = ["h2", "hyper", "reqwest", "tonic", "tower"].map(|target| (target, LevelFilter::OFF));
        let filter = Targets::new().with_default(LevelFilter::INFO).with_targets(own);
        tracing_opentelemetry::layer().with_tracer(provider.tracer("heddle")).with_filter(filter)
    });
    // This fails only if a subscriber is already set. `main` prevents that by calling this function first.
    let _ = tracing_subscriber::registry().with(log).with(spans).try_init();
    for warning in variables.warnings {
        tracing::warn!("{warning}");
    }
    Telemetry { traces, metrics }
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
fn resource(service: &'static str) -> Resource {
    let given = Resource::builder().build();
    let has = |key: &'static str| given.get(&Key::new(key)).is_some_and(|value| !is_unset(&value));
    let mut defaults =
        vec![("service.version", env!("CARGO_PKG_VERSION").into()), ("service.instance.id", random_uuid())];
    // Backends make the namespace part of a service's identity, so a name that the user chose gets none.
    if !has("service.name") {
        defaults.extend([("service.name", service.into()), ("service.namespace", SERVICE.into())]);
    }
    let missing = defaults.into_iter().filter(|(key, _)| !has(key));
    Resource::builder().with_attributes(missing.map(|(key, value)| KeyValue::new(key, value))).build()
}

/// Returns whether `value` is empty or is the SDK's placeholder for an unnamed service.
fn is_unset(value: &opentelemetry::Value) -> bool {
    value.as_str().is_empty() || value.as_str().starts_with("unknown_service")
}

/// Returns a version 4 UUID, which is the form that OpenTelemetry recommends for `service.instance.id`.
fn random_uuid() -> String {
    let bits = (rand::random::<u128>() & !((0xf << 76) | (0x3 << 62))) | (0x4 << 76) | (0x2 << 62);
    let hex = format!("{bits:032x}");
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// Builds the exporter of a signal. Returns `None` if the signal is not exported or its settings are unusable.
fn exporter<E>(
    variables: &mut Variables,
    signal: Signal,
    build: fn(&Settings, &Arc<Monitor>) -> Result<E, otlp::BuildError>,
) -> Option<E> {
    let settings = variables.settings(signal)?;
    let built = build(&settings, &Monitor::new(signal, &settings));
    built.map_err(|error| variables.warn(format!("cannot set up the OTLP exporter: {error}"))).ok()
}

/// Installs the global meter provider. Returns it if it has an OTLP exporter, which must be flushed.
fn start_metrics(
    resource: Resource,
    otlp: Option<Monitored<MetricExporter>>,
) -> Option<(SdkMeterProvider, Arc<Monitor>)> {
    let registry = Registry::new();
    let exporter = opentelemetry_prometheus::exporter()
        .with_registry(registry.clone())
        .scope_info_enabled(false)
        .build();
    let mut builder = SdkMeterProvider::builder().with_resource(resource).with_reader(exporter.ok()?);
    let monitor = otlp.as_ref().map(|exporter| exporter.monitor.clone());
    if let Some(exporter) = otlp {
        builder = builder.with_reader(PeriodicReader::builder(exporter).build());
    }
    let provider = builder.build();
    global::set_meter_provider(provider.clone());
    let _already_set = REGISTRY.set(registry);
    Some((provider, monitor?))
}

impl Telemetry {
    /// Exports the remaining spans and metrics, and shuts the exporters down. If the collector is unreachable,
    /// the data is dropped after a short wait.
    pub async fn stop(self) {
        let traces = async {
            if let Some((provider, monitor)) = self.traces {
                monitor.finish(move || provider.shutdown()).await;
            }
        };
        let metrics = async {
            if let Some((provider, monitor)) = self.metrics {
                monitor.finish(move || provider.shutdown()).await;
            }
        };
        tokio::join!(traces, metrics);
    }
}

/// Returns all metrics in the Prometheus text format.
pub(crate) fn text() -> String {
    REGISTRY.get().map(scrape).unwrap_or_default()
}

fn scrape(registry: &Registry) -> String {
    // The SDK gives the observations of a gauge's callback to all readers, and each reader keeps them until its own
    // next collection. Discard one collection, because it includes the series that were observed for OTLP exports since
    // the last scrape, even if they no longer exist.
    drop(registry.gather());
    TextEncoder::new().encode_to_string(&registry.gather()).unwrap_or_default()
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
    use opentelemetry::metrics::MeterProvider;
    use tracing::Level;

    #[test]
    fn scrape_omits_removed_series_that_another_reader_observed() {
        let ours = Registry::new();
        let other = Registry::new();
        let reader = |registry: &Registry| {
            opentelemetry_prometheus::exporter().with_registry(registry.clone()).build().unwrap()
        };
        let provider =
            SdkMeterProvider::builder().with_reader(reader(&ours)).with_reader(reader(&other)).build();
        let meter = provider.meter("test");
        let is_removed = Arc::new(AtomicBool::new(false));
        let observed = is_removed.clone();
        let gauge = meter.u64_observable_gauge("policies").with_callback(move |gauge| {
            let name = if observed.load(Ordering::Relaxed) { "current" } else { "removed" };
            gauge.observe(1, &[KeyValue::new("policy", name)]);
        });
        gauge.build();
        assert!(scrape(&other).contains(r#"policy="removed""#));

        is_removed.store(true, Ordering::Relaxed);
        let text = scrape(&ours);
        assert!(text.contains(r#"policy="current""#) && !text.contains(r#"policy="removed""#), "{text}");
    }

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
