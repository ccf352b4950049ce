//! Tests the OTLP exporters against a collector that speaks both protocols.

use crate::external_server::{Replica, add_tls, credentials, serve};
use axum::Router;
use axum::http::{HeaderMap, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use heddle_tests::stores::free_port;
use heddle_tests::{CommandOutput, Embedded, program, run, until};
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use parking_lot::Mutex;
use prost::Message;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;

const GRPC_PATHS: [&str; 2] = [
    "/opentelemetry.proto.collector.metrics.v1.MetricsService/Export",
    "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
];
const HTTP_PATHS: [&str; 2] = ["/v1/metrics", "/v1/traces"];

/// An export that the collector received.
struct Export {
    path: String,
    headers: HeaderMap,
    is_compressed: bool,
    resource: BTreeMap<String, String>,
}

#[derive(Default)]
struct Collector {
    exports: Mutex<Vec<Export>>,
    is_refusing: AtomicBool,
}

impl Collector {
    async fn start() -> (Arc<Collector>, String) {
        let collector = Arc::new(Collector::default());
        let shared = collector.clone();
        let answer = move |uri: Uri, headers: HeaderMap, body: Bytes| {
            std::future::ready(shared.receive(uri.path(), headers, &body))
        };
        (collector, serve(Router::new().fallback(answer)).await)
    }

    fn receive(&self, path: &str, headers: HeaderMap, body: &[u8]) -> Response {
        let is_grpc = headers["content-type"] == "application/grpc";
        // A gRPC message starts with a compression flag and its length.
        let mut message = body[if is_grpc { 5 } else { 0 }..].to_vec();
        let is_compressed = if is_grpc { body[0] == 1 } else { headers.contains_key("content-encoding") };
        if is_compressed {
            let compressed = std::mem::take(&mut message);
            flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut message).unwrap();
        }
        let resource = if path.contains("trace") {
            ExportTraceServiceRequest::decode(&message[..]).unwrap().resource_spans.remove(0).resource
        } else {
            ExportMetricsServiceRequest::decode(&message[..]).unwrap().resource_metrics.remove(0).resource
        };
        let resource =
            resource.unwrap().attributes.into_iter().filter_map(|pair| match pair.value?.value? {
                Value::StringValue(text) => Some((pair.key, text)),
                _ => None,
            });
        let export = Export { path: path.into(), headers, is_compressed, resource: resource.collect() };
        self.exports.lock().push(export);
        if self.is_refusing.load(Ordering::Relaxed) {
            StatusCode::UNAUTHORIZED.into_response()
        } else if is_grpc {
            ([("content-type", "application/grpc"), ("grpc-status", "0")], vec![0_u8; 5]).into_response()
        } else {
            StatusCode::OK.into_response()
        }
    }

    /// Removes and returns the exports, after checking that they arrived at exactly these paths.
    fn take(&self, paths: &[&str]) -> Vec<Export> {
        let exports = std::mem::take(&mut *self.exports.lock());
        let found: BTreeSet<&str> = exports.iter().map(|export| export.path.as_str()).collect();
        assert_eq!(Vec::from_iter(found), paths);
        exports
    }
}

/// Sets variables. A name that starts with `_` gets the prefix `OTEL_EXPORTER_OTLP`.
fn configure(command: &mut Command, variables: &[(&str, &str)]) {
    for (name, value) in variables {
        let prefix = if name.starts_with('_') { "OTEL_EXPORTER_OTLP" } else { "" };
        command.env(format!("{prefix}{name}"), value);
    }
}

/// Runs a command that produces traces and metrics, and checks that it succeeds.
async fn heddle(variables: &[(&str, &str)]) -> CommandOutput {
    let embedded = Embedded::default();
    let mut command = embedded.command();
    // The timeout leaves time for the last export on a loaded host.
    configure(command.args(["get", "recordings"]).env_remove("RUST_LOG"), &[("_TIMEOUT", "10000")]);
    configure(&mut command, variables);
    tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap().expect(0)
}

#[tokio::test(flavor = "multi_thread")]
async fn traces_and_metrics_arrive_over_both_protocols_with_and_without_tls() {
    let dir = TempDir::new().unwrap();
    let tls = credentials(dir.path(), "collector");
    let [ca, certificate, key] = ["ca.pem", "cert.pem", "key.pem"].map(|name| tls.join(name));
    let [ca, certificate, key] = [&ca, &certificate, &key].map(|path| path.to_str().unwrap());
    let (collector, plain) = Collector::start().await;
    let secure = add_tls(&plain, &tls, false).await;
    let mutual = add_tls(&plain, &tls, true).await;
    let mut instances = BTreeSet::new();
    for (protocol, paths) in [("", GRPC_PATHS), ("http/protobuf", HTTP_PATHS)] {
        let identity = [("_CERTIFICATE", ca), ("_CLIENT_CERTIFICATE", certificate), ("_CLIENT_KEY", key)];
        for (url, compression, more) in [
            // Without TLS, the exporter must work on a host that has no CA certificates.
            (&plain, "none", &[("SSL_CERT_FILE", "/dev/null"), ("SSL_CERT_DIR", "")][..]),
            (&secure, "gzip", &[("SSL_CERT_FILE", ca)]),
            (&mutual, "", &identity),
        ] {
            let common = [
                ("_ENDPOINT", url.as_str()),
                ("_PROTOCOL", protocol),
                ("_COMPRESSION", compression),
                ("_HEADERS", "api-key=two%20words"),
            ];
            let output = heddle(&[&common, more].concat()).await;
            assert!(!output.err.contains("WARN"), "{protocol} {url}: {}", output.err);
            for export in collector.take(&paths) {
                assert_eq!(export.headers["api-key"], "two words");
                assert_eq!(export.is_compressed, compression == "gzip");
                assert_eq!(export.resource["service.name"], "heddle");
                instances.insert(export.resource["service.instance.id"].clone());
            }
        }
    }
    assert_eq!(instances.len(), 6, "each process must have one id");
}

#[tokio::test(flavor = "multi_thread")]
async fn variables_select_the_signals_and_name_the_service() {
    let (collector, url) = Collector::start().await;
    let output = heddle(&[
        ("_ENDPOINT", &url),
        ("_COMPRESSION", "brotli"),
        ("OTEL_METRICS_EXPORTER", "none"),
        ("OTEL_SERVICE_NAME", "ci"),
        ("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=runner-7"),
    ])
    .await;
    assert_eq!(output.err.matches("ignoring OTEL_EXPORTER_OTLP_COMPRESSION").count(), 1, "{}", output.err);
    let resource = collector.take(&GRPC_PATHS[1..]).remove(0).resource;
    assert_eq!([&resource["service.name"], &resource["service.instance.id"]], ["ci", "runner-7"]);
    assert_eq!(resource.get("service.namespace"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_reports_an_unusable_collector_and_succeeds() {
    let dir = TempDir::new().unwrap();
    let other_ca = credentials(dir.path(), "other").join("ca.pem");
    let (collector, plain) = Collector::start().await;
    let secure = add_tls(&plain, &credentials(dir.path(), "collector"), false).await;
    let closed = format!("http://127.0.0.1:{}", free_port());
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let silent = format!("http://{}", listener.local_addr().unwrap());
    let check = async |protocol| {
        for (url, variable, cause) in [
            (&closed, ("OTEL_METRICS_EXPORTER", "none"), "Connection refused"),
            (&silent, ("_TIMEOUT", ""), "did not answer in time"),
            (&secure, ("_CERTIFICATE", other_ca.to_str().unwrap()), "invalid peer certificate"),
            (&secure, ("_CERTIFICATE", "/missing.pem"), "cannot read /missing.pem"),
        ] {
            let common =
                [("_ENDPOINT", url.as_str()), ("_PROTOCOL", protocol), ("OTEL_METRICS_EXPORTER", "none")];
            let output = heddle(&[&common[..], &[variable]].concat()).await;
            assert!(output.err.contains(cause), "{protocol}: {}", output.err);
            assert_eq!(output.err.matches("WARN").count(), 1, "{protocol}: {}", output.err);
        }
    };
    tokio::join!(check("grpc"), check("http/protobuf"));
    collector.take(&[]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_component_has_its_own_name_and_logs_an_outage_once() {
    let dir = TempDir::new().unwrap();
    let (collector, url) = Collector::start().await;
    collector.is_refusing.store(true, Ordering::Relaxed);
    let mut command = Command::new(program());
    let variables = [("_PROTOCOL", "http/protobuf"), ("OTEL_METRIC_EXPORT_INTERVAL", "50")];
    configure(command.env("OTEL_EXPORTER_OTLP_ENDPOINT", url), &variables);
    let replica = Replica::start(&mut command, dir.path(), "http");
    until("four exports", async || (collector.exports.lock().len() >= 4).then_some(())).await;
    let log = replica.log();
    assert!(log.matches("cannot export metrics").count() == 1 && log.contains("401"), "{log}");
    let resource = collector.exports.lock().remove(0).resource;
    assert_eq!([&resource["service.name"], &resource["service.namespace"]], ["heddle-storage", "heddle"]);
}
