//! `heddle bench fleet`: measures the scheduling overhead of replaying many recordings on a few nodes.
//!
//! Each span is assigned, fetched, restored and reported separately, on cores that the replicas also use, so the
//! overhead per span misses its target. On two cores, the target against HyperQueue is less than the replays alone
//! take.

use super::cost::{Cost, Meter, cluster_cpu_seconds, wait_until_cluster_idle};
use super::{Rows, cluster_config, heddle};
use anyhow::{Context, Result, ensure};
use heddle_cli::args::{BenchFleet, Format};
use heddle_cli::cluster::Cluster;
use heddle_cli::exit::OK;
use heddle_cli::local::{DEFAULT_LEASE_MS, LocalCluster, LocalConfig};
use heddle_link::channel::{Channel, MESSAGE_BYTES_MAX, connect};
use heddle_node::builtin::replay::{Span, replay};
use heddle_node::control::Control;
use heddle_node::files::blocks::BlockCache;
use heddle_proto::v1;
use heddle_proto::v1::coordinator_client::CoordinatorClient;
use heddle_proto::verdict::{Outcome, Proof, TaskResult, Verdict};
use heddle_proto::wire::JobKind;
use heddle_proto::{Position, RecordingId};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The number of recordings that are replayed in this process, to measure a replay without the cluster's
/// overhead.
const DIRECT_REPLAYS: usize = 100;
/// A guest that counts down from 50 million, with two instructions per step, and then powers off.
const GUEST: [u32; 8] = [
    0x02fa_f2b7, // lui t0, 0x2faf
    0xfff2_8293, // addi t0, t0, -1
    0xfe02_9ee3, // bnez t0, -4
    0x0010_0337, // lui t1, 0x100
    0x0000_53b7, // lui t2, 0x5
    0x5553_8393, // addi t2, t2, 0x555
    0x0073_2023, // sw t2, 0(t1)
    0x0000_006f, // j .
];
/// The number of tasks that a simulated node leases in one request.
const TASKS_PER_LEASE: u32 = 64;
/// The number of simulated nodes, which report a result without doing any work.
const SIMULATED_NODES: usize = 16;
/// The emulator version that the simulated nodes advertise.
const NO_BUILD: &str = "none";
/// A Python script that runs one `heddle replay` process per HyperQueue task, and prints the elapsed seconds.
const HYPERQUEUE: &str = r#"
import sys, time
from hyperqueue import LocalCluster, Job
from hyperqueue.cluster import WorkerConfig
heddle, cluster, ids = sys.argv[1], sys.argv[2], sys.stdin.read().split()
with LocalCluster(worker_config=WorkerConfig(cores=2)) as queue:
    client, job = queue.client(), Job(max_fails=0)
    for id in ids:
        job.program([heddle, "--cluster", cluster, "replay", id, "--console"])
    began = time.time()
    client.wait_for_jobs([client.submit(job)])
    print(time.time() - began)
"#;

/// Runs the selected parts of the fleet benchmark.
pub async fn fleet(command: BenchFleet, format: Format) -> Result<u8> {
    let mut rows = Rows::default();
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let is_wanted = |part: &str| command.part.is_empty() || command.part.iter().any(|wanted| wanted == part);
    if is_wanted("replays") {
        replays(&mut rows, &dir.path().join("replays"), &command).await?;
    }
    if is_wanted("tasks") {
        tasks(&mut rows, &dir.path().join("tasks"), &command).await?;
    }
    rows.print("fleet", format)?;
    Ok(OK)
}

async fn start(dir: &Path, nodes: u64) -> Result<LocalCluster> {
    LocalCluster::start(LocalConfig { lease_ms: DEFAULT_LEASE_MS, ..cluster_config(dir, nodes) }).await
}

/// Runs `heddle` against the cluster in `dir`, and returns its standard output.
fn run_heddle(dir: &Path, arguments: &[&str]) -> Result<Vec<u8>> {
    let mut command = Command::new(heddle());
    let done = command.arg("--cluster").arg(dir).args(arguments).stdin(Stdio::null()).output()?;
    ensure!(done.status.success(), "heddle {arguments:?}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(done.stdout)
}

async fn replays(rows: &mut Rows, dir: &Path, command: &BenchFleet) -> Result<()> {
    let cluster = start(dir, 2).await?;
    let client = Cluster::in_dir(dir)?;
    let guest = dir.join("guest");
    std::fs::write(&guest, GUEST.map(u32::to_le_bytes).concat())?;
    let guest = guest.display().to_string();
    let count = command.recordings.to_string();
    let record =
        ["record", "builtin", "--bios", &guest, "--memory", "4M", "--sleep", "off", "--label", "suite=bench"];
    run_heddle(dir, &[&record[..], &["--on-cluster", "--keep", "all", "--repeat", &count]].concat())?;
    let recordings: Vec<RecordingId> = client
        .store
        .list()
        .await?
        .iter()
        .filter(|row| row.committed_events > 0)
        .map(|row| RecordingId::from_slice(&row.recording))
        .collect::<Result<_, _>>()?;
    ensure!(
        recordings.len() == command.recordings as usize,
        "expected {count} recordings, found {}",
        recordings.len()
    );
    let bare = bare(&client, &recordings).await?;
    wait_until_cluster_idle().await;
    let before = cluster_cpu_seconds();
    let started_at = Instant::now();
    run_heddle(dir, &["replay", "-l", "suite=bench"])?;
    let batch = Cost { cpu: cluster_cpu_seconds() - before, wall: started_at.elapsed().as_secs_f64() };
    let all = recordings.len() as f64;
    let name = |metric: &str| format!("{metric}, {count} recordings of 100 M instructions");
    rows.row(&name("CPU of a batch"), batch.cpu, "bare replays", bare * all, "s", "<= 1.15");
    // Double the wall-clock time to get core-seconds, because the two nodes occupy two cores.
    rows.row(&name("two cores for a batch"), batch.wall * 2.0, "bare replays", bare * all, "s", "<= 1.15");
    hyperqueue(rows, dir, command, &recordings, batch.wall)?;
    spans(rows, dir, &client, &guest).await?;
    cluster.stop().await;
    Ok(())
}

/// Returns the mean CPU seconds of a replay in this process, excluding the time to fetch the recording.
async fn bare(client: &Cluster, recordings: &[RecordingId]) -> Result<f64> {
    let blocks = BlockCache::new(client.store.clone());
    let mut spans = vec![];
    for id in recordings.iter().take(DIRECT_REPLAYS) {
        spans.push(Span::fetch(&client.store, &blocks, *id, v1::SpanBounds::default()).await?);
    }
    let count = spans.len() as f64;
    let meter = Meter::start();
    for span in spans {
        let build = span.build().parse()?;
        let TaskResult::Replay(verdict) = replay(span, build, Control::default()).await?.result else {
            continue;
        };
        ensure!(verdict.is_match(), "a replay diverged");
    }
    Ok(meter.cost().cpu / count)
}

fn hyperqueue(
    rows: &mut Rows,
    dir: &Path,
    command: &BenchFleet,
    recordings: &[RecordingId],
    ours: f64,
) -> Result<()> {
    let name = "time of a batch";
    let peer = "HyperQueue, a heddle a task";
    let target = "<= 0.33";
    let Some(python) = &command.hyperqueue else {
        rows.skipped(name, peer, target, "pass --hyperqueue to compare with HyperQueue");
        return Ok(());
    };
    let ids = dir.join("ids");
    std::fs::write(&ids, recordings.iter().map(|id| format!("{id}\n")).collect::<String>())?;
    let mut run = Command::new(python);
    run.args(["-c", HYPERQUEUE]).arg(heddle()).arg(dir).stdin(std::fs::File::open(&ids)?).current_dir(dir);
    let done = run.output().with_context(|| format!("cannot start {}", python.display()))?;
    let stdout = String::from_utf8_lossy(&done.stdout);
    let took = stdout.lines().last().and_then(|line| line.trim().parse::<f64>().ok());
    match took {
        Some(took) => rows.row(name, ours, peer, took, "s", target),
        None => rows.skipped(name, peer, target, String::from_utf8_lossy(&done.stderr).trim()),
    }
    Ok(())
}

/// Measures the fixed overhead that each span (section of a recording) adds to a parallel replay.
async fn spans(rows: &mut Rows, dir: &Path, client: &Cluster, guest: &str) -> Result<()> {
    const SPANS: u32 = 32;
    // Make the guest run 32 times as long.
    let mut long = GUEST;
    long[0] = 0x5f5e_12b7; // lui t0, 0x5f5e1
    std::fs::write(guest, long.map(u32::to_le_bytes).concat())?;
    let record = ["record", "builtin", "--bios", guest, "--memory", "4M", "--sleep", "off", "--name", "long"];
    run_heddle(dir, &[&record[..], &["--snapshot-every", "50000000"]].concat())?;
    let took = |spans: u32| -> Result<f64> {
        let mut times = vec![];
        for _ in 0..5 {
            let started_at = Instant::now();
            run_heddle(dir, &["replay", "long", "--spans", &spans.to_string()])?;
            times.push(started_at.elapsed().as_secs_f64());
        }
        Ok(super::median(times))
    };
    let row = client.store.find(v1::ListRequest { name: "long".into(), ..Default::default() }).await?;
    ensure!(
        row.first().is_some_and(|row| row.snapshots.len() > SPANS as usize),
        "the recording has too few snapshots for {SPANS} spans"
    );
    // The baseline replay has two spans instead of one, so that it keeps both nodes busy, as the replay with
    // many spans does.
    let two = took(2)?;
    let many = took(SPANS)?;
    let each = (many - two) * 2.0 / f64::from(SPANS - 2) * 1e3;
    rows.row("a span beside its instructions", each.max(0.0), "the target", 5.0, "ms", "<= 1");
    Ok(())
}

async fn tasks(rows: &mut Rows, dir: &Path, command: &BenchFleet) -> Result<()> {
    let cluster = start(dir, 0).await?;
    let url = cluster.file().coordinator.clone();
    let client = || -> Result<CoordinatorClient<Channel>> {
        Ok(CoordinatorClient::new(connect(&url)?).max_decoding_message_size(MESSAGE_BYTES_MAX))
    };
    let count = command.tasks;
    // Warm up the caches with a batch that is not measured.
    empty_batch(client, "warm", count / 4).await?;
    let alone = empty_batch(client, "alone", count).await?;
    rows.row("tasks without work", f64::from(count) / alone, "the target", 5000.0, "a second", ">= 1");
    let mut finished = 0;
    while finished < command.finished {
        let next = (command.finished - finished).min(200_000);
        empty_batch(client, &format!("finished-{finished}"), next).await?;
        finished += next;
    }
    let _idle = idle_nodes(client, command.idle).await?;
    let crowded = empty_batch(client, "crowded", count).await?;
    let each = |seconds: f64| seconds / f64::from(count) * 1e6;
    let name = format!("a task, with {} idle nodes and {finished} finished results", command.idle);
    rows.row(&name, each(crowded), "without", each(alone), "us", "<= 1.2");
    cluster.stop().await;
    Ok(())
}

fn verdict() -> Result<Vec<u8>> {
    let verdict = Verdict {
        outcome: Outcome::Match,
        from: Position::default(),
        to: Position::default(),
        instructions: 1,
        events: 1,
        role_checked: 1,
        role_mismatches: 0,
        checkpoints: BTreeMap::new(),
        digest: None,
        coverage: String::new(),
        proof: Proof::Spans,
    };
    Ok(serde_json::to_vec(&TaskResult::Replay(verdict))?)
}

/// Submits `count` tasks that simulated nodes complete immediately. Returns the seconds until all results are
/// stored durably.
async fn empty_batch(
    client: impl Fn() -> Result<CoordinatorClient<Channel>>,
    name: &str,
    count: u32,
) -> Result<f64> {
    simulated_batch(client, name, (0..count).map(|_| rand::random::<[u8; 16]>().to_vec().into()).collect())
        .await
}

/// Like [`empty_batch`], with one task for each of these recordings.
pub(crate) async fn simulated_batch(
    client: impl Fn() -> Result<CoordinatorClient<Channel>>,
    name: &str,
    recordings: Vec<bytes::Bytes>,
) -> Result<f64> {
    let count = recordings.len() as u32;
    for number in 0..SIMULATED_NODES {
        send_heartbeat(&mut client()?, &format!("hand-{number}"), NO_BUILD).await?;
    }
    let entry = |recording| v1::BatchEntry { recording, instructions: 1, ..Default::default() };
    let plan =
        v1::BatchPlan { id: name.into(), kind: JobKind::Replay.into(), spans: 1, ..Default::default() };
    let mut parts =
        vec![v1::BatchRequest { plan: Some(plan), builds: vec![NO_BUILD.into()], entries: vec![] }];
    let entries: Vec<v1::BatchEntry> = recordings.into_iter().map(entry).collect();
    parts.extend(
        entries.chunks(8192).map(|part| v1::BatchRequest { entries: part.to_vec(), ..Default::default() }),
    );
    client()?.submit_batch(tokio_stream::iter(parts)).await?;
    let verdict = bytes::Bytes::from(verdict()?);
    let started_at = Instant::now();
    let mut nodes = JoinSet::new();
    for number in 0..SIMULATED_NODES {
        let mut client = client()?;
        let verdict = verdict.clone();
        nodes.spawn(async move {
            let node = format!("hand-{number}");
            loop {
                let request = v1::LeaseRequest {
                    node: node.clone(),
                    builds: vec![NO_BUILD.into()],
                    tasks: TASKS_PER_LEASE,
                    ..Default::default()
                };
                let leased = client.lease(request).await?.into_inner();
                let report = |task: v1::Task| v1::ReportRequest {
                    node: node.clone(),
                    job: task.job,
                    index: task.index,
                    attempt: task.attempt,
                    verdict: verdict.clone(),
                    elapsed_us: 1,
                    ..Default::default()
                };
                let mut reports = leased.task.into_iter().chain(leased.more).map(report);
                let Some(first) = reports.next() else { return anyhow::Ok(()) };
                client.report(v1::ReportRequest { more: reports.collect(), ..first }).await?;
            }
        });
    }
    while let Some(done) = nodes.join_next().await {
        done??;
    }
    let took = started_at.elapsed().as_secs_f64();
    let request = v1::BatchesRequest { id: name.into() };
    let batches = client()?.batches(request).await?.into_inner().batches;
    let matched = batches.first().map_or(0, |batch| batch.matched);
    ensure!(matched == count, "the batch has only {matched} of {count} results");
    Ok(took)
}

async fn send_heartbeat(client: &mut CoordinatorClient<Channel>, node: &str, build: &str) -> Result<()> {
    let request = v1::HeartbeatRequest {
        node: node.into(),
        builds: vec![build.into()],
        slots: 1,
        ..Default::default()
    };
    client.heartbeat(request).await?;
    Ok(())
}

/// Starts nodes that poll for work but never receive any. They run until the returned set is dropped.
async fn idle_nodes(
    client: impl Fn() -> Result<CoordinatorClient<Channel>>,
    count: u32,
) -> Result<JoinSet<()>> {
    const CONNECTIONS: u32 = 20;
    let clients = (0..CONNECTIONS).map(|_| client()).collect::<Result<Vec<_>>>()?;
    let mut nodes = JoinSet::new();
    for (number, client) in (0..count).zip(clients.iter().cycle()) {
        let node = format!("idle-{number}");
        let mut beats = client.clone();
        let mut client = client.clone();
        let beating = node.clone();
        nodes.spawn(async move {
            while send_heartbeat(&mut beats, &beating, "other").await.is_ok() {
                tokio::time::sleep(Duration::from_millis(DEFAULT_LEASE_MS / 4)).await;
            }
        });
        nodes.spawn(async move {
            let builds = vec!["other".to_string()];
            let request = v1::LeaseRequest { node, builds, wait_ms: 5000, ..Default::default() };
            while client.lease(request.clone()).await.is_ok() {}
        });
    }
    // Give every node time to send its first lease request.
    tokio::time::sleep(Duration::from_secs(3)).await;
    Ok(nodes)
}
