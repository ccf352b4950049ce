//! Tests coordinator failover, readiness probes, metrics and traces. The `mtls` module tests roles and
//! certificates.

use heddle_cli::local::{LocalCluster, LocalConfig};
use heddle_tests::stores::free_port;
use heddle_tests::{Child, CommandOutput, page, program, root, run, skip, three_replicas, until};
use opentelemetry_proto::tonic::collector::metrics::v1::metrics_service_server::{
    MetricsService, MetricsServiceServer,
};
use opentelemetry_proto::tonic::collector::metrics::v1::{
    ExportMetricsServiceRequest, ExportMetricsServiceResponse,
};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status};

async fn heddle(environment: &[(String, String)], args: &[&str]) -> CommandOutput {
    let mut command = Command::new(program());
    command.args(args).envs(environment.iter().cloned());
    tokio::task::spawn_blocking(move || run(&mut command, b"")).await.unwrap()
}

/// An OTLP collector that keeps the spans and the metric names that it receives.
#[derive(Clone, Default)]
struct Collector {
    spans: Arc<Mutex<Vec<Span>>>,
    metrics: Arc<Mutex<BTreeSet<String>>>,
}

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes = request.into_inner().resource_spans.into_iter().flat_map(|spans| spans.scope_spans);
        self.spans.lock().unwrap().extend(scopes.flat_map(|scope| scope.spans));
        Ok(Response::new(Default::default()))
    }
}

#[tonic::async_trait]
impl MetricsService for Collector {
    async fn export(
        &self,
        request: Request<ExportMetricsServiceRequest>,
    ) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        let scopes = request.into_inner().resource_metrics.into_iter().flat_map(|all| all.scope_metrics);
        let names = scopes.flat_map(|scope| scope.metrics).map(|metric| metric.name);
        self.metrics.lock().unwrap().extend(names);
        Ok(Response::new(Default::default()))
    }
}

impl Collector {
    /// Starts the collector's server and returns its URL.
    async fn start(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let server = tonic::transport::Server::builder()
            .add_service(TraceServiceServer::new(self.clone()))
            .add_service(MetricsServiceServer::new(self.clone()));
        tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
        address
    }

    /// Waits until the trace with the root span `root` contains all `wanted` spans and the parent of each
    /// span, and returns the trace.
    async fn trace(&self, root: &str, wanted: &[&str]) -> Vec<Span> {
        let limit = Instant::now() + Duration::from_secs(30);
        loop {
            let all = self.spans.lock().unwrap().clone();
            let id = all.iter().find(|span| span.name == root).map(|top| top.trace_id.clone());
            let trace: Vec<Span> =
                all.into_iter().filter(|span| Some(&span.trace_id) == id.as_ref()).collect();
            let ids: BTreeSet<&[u8]> = trace.iter().map(|span| &span.span_id[..]).collect();
            let is_orphan = |span: &&Span| span.name != root && !ids.contains(&span.parent_span_id[..]);
            let orphans: Vec<&str> = trace.iter().filter(is_orphan).map(|span| span.name.as_str()).collect();
            let names: BTreeSet<&str> = trace.iter().map(|span| span.name.as_str()).collect();
            if wanted.iter().all(|name| names.contains(name)) && orphans.is_empty() {
                return trace;
            }
            assert!(
                Instant::now() < limit,
                "{root}: {names:?}, without parents: {orphans:?}; wanted {wanted:?}"
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// When the active coordinator is killed, the standby takes over and finishes the running jobs.
#[tokio::test(flavor = "multi_thread")]
async fn standby_coordinator_takes_over() {
    let dir = TempDir::new().unwrap();
    let config = LocalConfig { nodes: 0, ..three_replicas(dir.path()) };
    let mut cluster = LocalCluster::start(config).await.unwrap();
    cluster.kill("coordinator").await.unwrap();
    let replicas = cluster.file().replicas;
    let addresses = [(); 3].map(|()| format!("127.0.0.1:{}", free_port()));
    let serve = |arguments: &[&str]| {
        let mut command = Command::new(program());
        command.arg("serve").args(arguments).stderr(Stdio::null()).stdout(Stdio::null());
        for replica in &replicas {
            command.args(["--replica", replica]);
        }
        Child::spawn(&mut command)
    };
    let coordinator =
        |at: usize| serve(&["coordinator", "--standby", "--lease-ms", "2000", "--listen", &addresses[at]]);
    let is_ready = async |at: usize| page(&format!("http://{}/readyz", addresses[at]), None).await;
    let first = coordinator(0);
    until("the first to lead", async || (is_ready(0).await.0 == 200).then_some(())).await;
    let second = coordinator(1);
    until("the second to stand by", async || is_ready(1).await.1.contains("stands by for").then_some(()))
        .await;
    let both = format!("http://{},http://{}", addresses[0], addresses[1]);
    let _node =
        serve(&["node", "--name", "n", "--interpret", "--listen", &addresses[2], "--coordinator", &both]);
    let heddle_at = async |args: &[&str]| heddle(&[], &[&["--cluster", &both], args].concat()).await;
    until("the node to register", async || {
        heddle_at(&["get", "nodes"]).await.out.contains("ready").then_some(())
    })
    .await;
    heddle_at(&["record", "builtin", "--name", "guest"]).await.expect(0);
    let replay = async || heddle_at(&["replay", "guest", "--spans", "4", "-o", "json"]).await;
    replay().await.expect(0);
    let started = Instant::now();
    let (output, ()) = tokio::join!(replay(), async {
        tokio::time::sleep(Duration::from_millis(30)).await;
        drop(first);
    });
    assert_eq!(output.expect(0).json()["verdict"], "match");
    until("the second to lead", async || (is_ready(1).await.0 == 200).then_some(())).await;
    assert!(started.elapsed() < Duration::from_secs(20), "the takeover took {:?}", started.elapsed());
    replay().await.expect(0);
    // The restarted coordinator becomes the standby, and no job is lost or duplicated.
    let first = coordinator(0);
    until("the first to stand by", async || is_ready(0).await.1.contains("stands by for").then_some(()))
        .await;
    assert_eq!(is_ready(1).await.0, 200);
    let jobs = heddle_at(&["get", "jobs", "-o", "json"]).await.expect(0).json();
    assert_eq!(jobs.as_array().unwrap().len(), 3, "{jobs}");
    // Imitate a Kubernetes Service that still sends the first connection to the former leader, and breaks the second.
    let service = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", service.local_addr().unwrap());
    let backends = addresses.clone();
    tokio::spawn(async move {
        for backend in [Some(0), None].into_iter().chain(std::iter::repeat(Some(1))) {
            let (mut caller, _) = service.accept().await.unwrap();
            let Some(at) = backend else { continue };
            let mut called = tokio::net::TcpStream::connect(&backends[at]).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut caller, &mut called).await });
        }
    });
    heddle(&[], &["--cluster", &url, "get", "nodes"]).await.expect(0);
    drop((first, second));
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_trace_covers_a_command_and_every_component() {
    let collector = Collector::default();
    let variables = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", collector.start().await),
        // A command waits this long for its last export, which leaves time for a loaded host.
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "10000".into()),
        ("OTEL_BSP_SCHEDULE_DELAY", "100".into()),
        ("OTEL_METRIC_EXPORT_INTERVAL", "500".into()),
    ];
    let variables = variables.map(|(name, value)| (name.to_string(), value));
    let dir = TempDir::new().unwrap();
    let components = ["replica-1", "replica-2", "replica-3", "coordinator", "node-1"];
    let environment: BTreeMap<String, Vec<(String, String)>> =
        components.iter().map(|component| (component.to_string(), variables.to_vec())).collect();
    let config = LocalConfig { nodes: 1, environment, ..three_replicas(dir.path()) };
    let cluster = LocalCluster::start(config).await.unwrap();
    let cluster_dir = dir.path().to_str().unwrap();
    heddle(&variables, &["--cluster", cluster_dir, "record", "builtin", "--name", "guest"]).await.expect(0);
    let wanted = ["Open", "Append", "Seal"].map(|method| format!("heddle.v1.LogStore/{method}"));
    let wanted: Vec<&str> = wanted.iter().map(String::as_str).chain(["commit"]).collect();
    collector.trace("heddle record", &wanted).await;
    heddle(&variables, &["--cluster", cluster_dir, "replay", "guest", "--spans", "3"]).await.expect(0);
    let wanted =
        ["heddle.v1.Coordinator/Submit", "lease", "task", "fetch", "run", "heddle.v1.Coordinator/Report"];
    let trace = collector.trace("heddle replay", &wanted).await;
    assert_eq!(
        trace.iter().filter(|span| span.name == "task").count(),
        3,
        "each replay span must have one task"
    );
    for pair in wanted.windows(2) {
        let start_time = |name: &str| {
            let spans = trace.iter().filter(|span| span.name == name);
            spans.map(|span| span.start_time_unix_nano).min().unwrap()
        };
        assert!(start_time(pair[0]) <= start_time(pair[1]), "{} starts after {}", pair[0], pair[1]);
    }
    let known = until("metrics from all components", async || {
        let known = collector.metrics.lock().unwrap().clone();
        ["heddle.store.append.duration", "heddle.coordinator.tasks", "heddle.replay.instructions"]
            .iter()
            .all(|name| known.contains(*name))
            .then_some(known)
    })
    .await;
    assert!(known.iter().all(|name| name.starts_with("heddle.")), "{known:?}");
    // Prometheus can scrape the metrics from the gRPC port. Combine the pages of all replicas, because some
    // metrics appear only on the replica that handled the appends.
    let mut texts = String::new();
    for replica in cluster.file().replicas {
        let (status, text) = page(&format!("{replica}/metrics"), None).await;
        assert_eq!(status, 200);
        check_metrics(&text);
        texts += &text;
    }
    for metric in
        ["heddle_store_append_duration_seconds_bucket", "heddle_store_shard_led", "_free_size_bytes"]
    {
        assert!(texts.contains(metric), "no {metric} in {texts}");
    }
    let replica = &cluster.file().replicas[0];
    assert_eq!(page(&format!("{replica}/healthz"), None).await, (200, "alive\n".into()));
    assert_eq!(page(&format!("{replica}/readyz"), None).await, (200, "ready\n".into()));
    cluster.stop().await;
}

/// Checks a metrics page with `promtool`.
fn check_metrics(text: &str) {
    let promtool = root().join("target/tools/bin/promtool");
    if !promtool.exists() {
        return skip("promtool is not installed");
    }
    let output = run(Command::new(promtool).args(["check", "metrics"]), text.as_bytes()).expect(0);
    assert_eq!(output.err.trim(), "");
}

#[tokio::test(flavor = "multi_thread")]
async fn readiness_probe_reports_the_reason() {
    let dir = TempDir::new().unwrap();
    let mut cluster =
        LocalCluster::start(LocalConfig { nodes: 1, ..three_replicas(dir.path()) }).await.unwrap();
    let home = dir.path().to_str().unwrap();
    let nodes = heddle(&[], &["--cluster", home, "get", "nodes", "-o", "json"]).await.expect(0).json();
    let file = cluster.file();
    let node = nodes[0]["address"].as_str().unwrap();
    let wait_for_readiness = async |url: &str, wanted: u16, why: &str| {
        until(why, async || {
            let (status, text) = page(&format!("{url}/readyz"), None).await;
            (status == wanted && text.contains(why)).then_some(())
        })
        .await;
    };
    for url in [&file.replicas[0], &file.coordinator, node] {
        wait_for_readiness(url, 200, "ready").await;
    }
    cluster.kill("replica-2").await.unwrap();
    cluster.kill("replica-3").await.unwrap();
    wait_for_readiness(&file.replicas[0], 503, "no leader").await;
    wait_for_readiness(&file.coordinator, 503, "is waiting for the store").await;
    cluster.start_component("replica-2").unwrap();
    wait_for_readiness(&file.coordinator, 200, "ready").await;
    cluster.kill("coordinator").await.unwrap();
    wait_for_readiness(node, 503, "waits for a coordinator").await;
    cluster.stop().await;
}
