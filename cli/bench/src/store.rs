//! `heddle bench store`: compares replicated, durable appends with etcd and NATS JetStream.
//!
//! Heddle's store runs as three replica processes. It indexes each chunk and fsyncs it on a majority before
//! it acknowledges it. The client sends valid hash chains of chunks with random payloads, so the store
//! performs all of its checks.
//!
//! Small appends write slightly more than their target, because of the chunk and frame headers and sled's catalog.
//! Flushing less often would meet it, but leave more of the journal to read after a crash. The memory per open
//! recording misses its target because a chunk is held in the request, the Raft entry, the Raft cache and the
//! messages to two followers.

use super::Rows;
use super::cost::resident;
use super::growth;
use super::night;
use super::peers::{ETCD_SETTINGS, Etcd, Load, Measured, NATS_SETTINGS, Nats, installed};
use super::store_load::{Appended, append, start};
use anyhow::{Context, Result, ensure};
use heddle_cli::args::{BenchStore, Format};
use heddle_cli::exit::OK;
use heddle_cli::local::LocalCluster;
use heddle_proto::RecordingId;
use heddle_store::{StoreClient, StoreError};
use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const OURS: &str = "Heddle: fdatasync on a majority, CRC32C and BLAKE3 checked, indexed";
/// The workloads: the payload size, the operations in flight, and the target ratio to etcd's throughput.
const LOADS: [(usize, usize, &str); 3] =
    [(64 << 10, 64, ">= 2.6"), (4 << 10, 1024, ">= 5"), (64 << 10, 1, NO_TARGET)];
const NO_TARGET: &str = "for information";
/// The size of each recording in the steady-state benchmark.
const STEADY_BYTES: u64 = 128 << 20;
/// The number of recordings that the steady-state benchmark keeps.
const STEADY_KEPT: usize = 4;

/// Returns the number of bytes that a process has written to storage.
fn write_bytes(pid: Option<u32>) -> f64 {
    let text = pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/io")).ok());
    let text = text.unwrap_or_default();
    let line = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
    line.and_then(|bytes| bytes.parse().ok()).unwrap_or(0.0)
}

/// Returns the total bytes that each replica has written so far, and the most bytes that any one replica has
/// written since the earlier totals in `before`.
fn most_written(cluster: &LocalCluster, before: &[f64]) -> (Vec<f64>, f64) {
    let now: Vec<f64> = (1..=3).map(|id| write_bytes(cluster.pid(&format!("replica-{id}")))).collect();
    let most = now.iter().zip(before).map(|(now, before)| now - before).fold(0.0, f64::max);
    (now, most)
}

/// Runs the store's benchmark.
pub async fn store(command: BenchStore, format: Format) -> Result<u8> {
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let mut rows = Rows::default();
    eprintln!("  {OURS}\n  {ETCD_SETTINGS}\n  {NATS_SETTINGS}");
    let is_wanted = |part: &str| command.part.is_empty() || command.part.iter().any(|wanted| wanted == part);
    if is_wanted("peers") {
        for (number, (payload_bytes, window, target)) in LOADS.into_iter().enumerate() {
            if command.load.is_some_and(|kib| kib << 10 != payload_bytes) {
                continue;
            }
            let load = Load { payload_bytes, window, seconds: command.seconds };
            let load_dir = dir.path().join(number.to_string());
            let tls = dir.path().join("tls");
            against_peers(&mut rows, &load_dir, &tls, &load, target, command.runs).await?;
        }
    }
    if is_wanted("steady") {
        steady(&mut rows, &dir.path().join("steady"), command.seconds * 3.0).await?;
    }
    if is_wanted("many") {
        many(&mut rows, &dir.path().join("many"), &command).await?;
    }
    if is_wanted("open") {
        open(&mut rows, &dir.path().join("open"), command.chunks).await?;
    }
    if is_wanted("grown") {
        growth::run(&mut rows, &dir.path().join("grown"), &command).await?;
    }
    if is_wanted("archived") {
        crate::archived::run(&mut rows, &dir.path().join("archived"), &command).await?;
    }
    if is_wanted("web") {
        crate::web::run(&mut rows, &dir.path().join("web"), command.listed).await?;
    }
    if is_wanted("timeline") {
        crate::web::run_timeline(&mut rows, &dir.path().join("timeline")).await?;
    }
    if is_wanted("night") {
        night::run(&mut rows, &dir.path().join("night"), command.boots).await?;
    }
    rows.print("store", format)?;
    Ok(OK)
}

fn load_name(load: &Load) -> String {
    format!("{} KiB x {}", load.payload_bytes >> 10, load.window)
}

/// One run of a workload on a new cluster.
struct LoadResult {
    measured: Measured,
    /// The most megabytes that one replica wrote to storage.
    written_mb: f64,
    /// The megabytes of payload in the same period.
    payload_mb: f64,
}

async fn measure_ours(dir: &Path, load: &Load, tls: Option<&Path>) -> Result<LoadResult> {
    let (cluster, store) = start(dir, 1, tls).await?;
    let (before, _) = most_written(&cluster, &[0.0; 3]);
    let Appended { latencies, id, .. } = append(&store, load, load.start()?, u64::MAX).await?;
    let payload = store.get(id).await?.committed_events as f64 * load.payload_bytes as f64;
    let (_, written) = most_written(&cluster, &before);
    cluster.stop().await;
    discard(dir);
    Ok(LoadResult {
        measured: Measured::new(load, latencies)?,
        written_mb: written / 1e6,
        payload_mb: payload / 1e6,
    })
}

async fn measure_etcd(dir: &Path, load: &Load) -> Result<LoadResult> {
    let etcd = Etcd::start(dir).await?;
    let result = etcd.run(load).await;
    let written = etcd.pids().into_iter().map(|pid| write_bytes(Some(pid))).fold(0.0, f64::max);
    etcd.stop().await;
    discard(dir);
    let (measured, puts) = result?;
    Ok(LoadResult {
        measured,
        written_mb: written / 1e6,
        payload_mb: (puts * load.payload_bytes) as f64 / 1e6,
    })
}

/// Removes a cluster's directory and waits for the disk, so that the next run does not pay for this one.
fn discard(dir: &Path) {
    let _ = std::fs::remove_dir_all(dir);
    rustix::fs::sync();
}

/// Measures Heddle and the baselines in turn, `runs` times each, and adds the rows that compare them.
async fn against_peers(
    rows: &mut Rows,
    dir: &Path,
    tls: &Path,
    load: &Load,
    target: &str,
    runs: u32,
) -> Result<()> {
    let name = load_name(load);
    let mut ours = vec![];
    let mut etcd = vec![];
    let mut ours_tls = vec![];
    let mut nats = vec![];
    for _ in 0..runs {
        ours.push(measure_ours(dir, load, None).await?);
        if installed("etcd") {
            etcd.push(measure_etcd(dir, load).await?);
            ours_tls.push(measure_ours(dir, load, Some(tls)).await?);
        }
        if installed("nats-server") {
            let cluster = Nats::start(dir).await?;
            let measured = cluster.run(load).await;
            cluster.stop().await;
            discard(dir);
            nats.push(measured?);
        }
    }
    let written =
        |runs: &[LoadResult]| Vec::from_iter(runs.iter().map(|run| (run.written_mb, run.payload_mb)));
    let measured = |runs: Vec<LoadResult>| Vec::from_iter(runs.into_iter().map(|run| run.measured));
    let is_pipelined = load.window > 1;
    let written_target = if is_pipelined { "<= 1.15" } else { NO_TARGET };
    rows.pairs(&format!("{name}, bytes written"), &written(&ours), "payload", "MB", written_target);
    let ours = measured(ours);
    if etcd.is_empty() {
        rows.skipped(&name, "etcd", target, "not installed: apt-get install etcd-server");
    } else {
        rows.pairs(&format!("{name}, bytes that etcd wrote"), &written(&etcd), "payload", "MB", NO_TARGET);
        let etcd = measured(etcd);
        let targets = if is_pipelined { [target, NO_TARGET, "<= 1"] } else { [target, "<= 1", NO_TARGET] };
        compare(rows, &name, &ours, "etcd", &etcd, targets);
        let rates = paired(&measured(ours_tls), &etcd, Measured::mb_per_second);
        rows.pairs(&format!("{name}, mutual TLS"), &rates, "etcd in clear", "MB/s", NO_TARGET);
    }
    if nats.is_empty() {
        rows.skipped(&name, "JetStream", NO_TARGET, "not installed: apt-get install nats-server");
    } else {
        compare(rows, &name, &ours, "JetStream (not durable)", &nats, [NO_TARGET; 3]);
    }
    Ok(())
}

/// Adds the rows for the throughput, the median latency and the 99th percentile latency.
fn compare(
    rows: &mut Rows,
    name: &str,
    ours: &[Measured],
    peer: &str,
    theirs: &[Measured],
    [throughput, p50, p99]: [&str; 3],
) {
    rows.pairs(name, &paired(ours, theirs, Measured::mb_per_second), peer, "MB/s", throughput);
    for (percent, target) in [(50.0, p50), (99.0, p99)] {
        let latencies = paired(ours, theirs, |measured| measured.percentile(percent));
        rows.pairs(&format!("{name}, p{percent}"), &latencies, peer, "ms", target);
    }
}

/// Returns one figure of each of Heddle's runs, paired with that of the corresponding run of a baseline.
fn paired(ours: &[Measured], theirs: &[Measured], figure: impl Fn(&Measured) -> f64) -> Vec<(f64, f64)> {
    ours.iter().zip(theirs).map(|(ours, theirs)| (figure(ours), figure(theirs))).collect()
}

/// Measures the steady state, in which old recordings are deleted as new ones arrive. The store then recycles
/// segments, moves live data and writes checkpoints.
async fn steady(rows: &mut Rows, dir: &Path, seconds: f64) -> Result<()> {
    let (cluster, store) = start(dir, 1, None).await?;
    let load = Load { payload_bytes: 64 << 10, window: 64, seconds };
    let timing = load.start()?;
    let mut kept: VecDeque<RecordingId> = VecDeque::new();
    let mut before = vec![];
    let mut payload = 0.0;
    let mut recycled_from = None;
    while !timing.is_over(Instant::now()) {
        let Appended { id, last_chunk, epoch, .. } = append(&store, &load, timing, STEADY_BYTES).await?;
        let row = store.get(id).await?;
        store.seal(id, epoch, row.committed_events, last_chunk, false).await?;
        kept.push_back(id);
        // Start counting written bytes at the first deletion, because the number of segment files in the
        // store stops growing then.
        if kept.len() > STEADY_KEPT {
            store.delete(kept.pop_front().context("no recording is left to delete")?).await?;
            match recycled_from {
                None => {
                    before = most_written(&cluster, &[0.0; 3]).0;
                    recycled_from = Some(Instant::now());
                }
                Some(_) => payload += (row.committed_events * load.payload_bytes as u64) as f64,
            }
        }
    }
    let (_, written) = most_written(&cluster, &before);
    let journal = store.replicas().await.iter().map(|row| row.journal_bytes).max().unwrap_or(0) as f64;
    let took =
        recycled_from.context("the run was too short to reach a steady state; increase --seconds")?.elapsed();
    rows.row("steady state, bytes written", written / 1e6, "payload", payload / 1e6, "MB", "<= 1.10");
    rows.row("steady state, payload", payload / 1e6, "the store's segments", journal / 1e6, "MB", ">= 2");
    let rate = payload / 1e6 / took.as_secs_f64();
    rows.row("steady state, throughput", rate, "one second", 1.0, "MB/s", NO_TARGET);
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}

/// Compares the throughput of many concurrent recordings on 64 shards with that of one recording.
async fn many(rows: &mut Rows, dir: &Path, command: &BenchStore) -> Result<()> {
    let (cluster, store) = start(dir, 64, None).await?;
    let one = Load { payload_bytes: 64 << 10, window: 64, seconds: command.seconds };
    let Appended { latencies, .. } = append(&store, &one, one.start()?, u64::MAX).await?;
    let alone = Measured::new(&one, latencies)?;
    let memory = |cluster: &LocalCluster| {
        (1..=3).map(|id| resident(cluster.pid(&format!("replica-{id}")))).fold(0.0, f64::max)
    };
    let before = memory(&cluster);
    let each = Load { payload_bytes: 64 << 10, window: 1, seconds: command.seconds };
    let timing = each.start()?;
    let mut running = JoinSet::new();
    for _ in 0..command.recordings {
        let store = store.clone();
        running.spawn(async move { append(&store, &each, timing, u64::MAX).await });
    }
    let middle = timing.started_at() + Duration::from_secs_f64(1.0 + command.seconds / 2.0);
    tokio::time::sleep_until(middle.into()).await;
    let during = memory(&cluster);
    let mut latencies = vec![];
    while let Some(done) = running.join_next().await {
        latencies.extend(done??.latencies);
    }
    let together = Measured::new(&each, latencies)?;
    let name = format!("{} recordings on 64 shards", command.recordings);
    rows.row(&name, together.mb_per_second(), "one recording", alone.mb_per_second(), "MB/s", ">= 0.8");
    let each = (during - before).max(0.0) / command.recordings as f64 / 1024.0;
    rows.row("memory of an open recording", each, "256 KiB", 256.0, "KiB", "<= 1");
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}

/// Measures seeking in a store with many chunks, and restarting one of its replicas.
async fn open(rows: &mut Rows, dir: &Path, chunks: u64) -> Result<()> {
    let (mut cluster, store) = start(dir, 1, None).await?;
    let load = Load { payload_bytes: 512, window: 4096, seconds: 600.0 };
    let timing = load.start()?;
    let Appended { id, .. } = append(&store, &load, timing, chunks * 512).await?;
    let seek = async |event: u64| {
        let mut times = vec![];
        for step in 0..200u64 {
            let started_at = Instant::now();
            let found = store.read(id, event + step % 7, event + step % 7 + 1).await?;
            ensure!(found.len() == 1, "a seek returned {} chunks instead of one", found.len());
            times.push(started_at.elapsed().as_secs_f64() * 1e3);
        }
        times.sort_by(f64::total_cmp);
        anyhow::Ok(times[times.len() / 2])
    };
    let near = seek(10).await?;
    let far = seek(chunks - 20).await?;
    rows.row("seek near a long recording's end, p50", far, "near its beginning", near, "ms", "<= 1.5");
    // Wait until the index rows are flushed to disk, as they would be in an idle store.
    tokio::time::sleep(Duration::from_secs(2)).await;
    cluster.kill("replica-2").await?;
    let started_at = Instant::now();
    cluster.start_component("replica-2")?;
    let address = store.addresses()[1].clone();
    let alone = StoreClient::new(vec![address]).with_retry_timeout(Duration::from_secs(60));
    let row = loop {
        match alone.get(id).await {
            Ok(row) => break row,
            Err(StoreError::Unavailable(_)) if started_at.elapsed() < Duration::from_secs(120) => {}
            Err(error) => return Err(error.into()),
        }
    };
    ensure!(
        row.committed_events >= chunks,
        "the restarted replica has only {} of {chunks} chunks",
        row.committed_events
    );
    let took = started_at.elapsed().as_secs_f64();
    let name = format!("open after kill -9, {chunks} chunks");
    rows.row(&name, took, "3 s", 3.0, "s", "<= 1");
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}
