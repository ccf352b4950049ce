//! Compares a store that holds many recordings or many bytes with a nearly empty one.

use super::Rows;
use super::cost::{cluster_cpu_seconds, resident, wait_until_cluster_idle};
use super::peers::Load;
use super::store_load::{append, start};
use anyhow::{Context, Result, ensure};
use heddle_cli::args::BenchStore;
use heddle_cli::cluster::Cluster;
use heddle_cli::local::{DEFAULT_LEASE_MS, LocalCluster, LocalConfig};
use heddle_proto::{Hash, Manifest, RecordingId, v1};
use heddle_store::{StoreClient, StoreError};
use std::ops::Range;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// The number of recordings in the small store.
pub(crate) const FEW: u64 = 100;
/// The number of recordings to create concurrently.
const CONCURRENCY: usize = 128;
/// The commands to time.
const COMMANDS: [&str; 3] = ["get recordings --limit 20", "describe recording one", "replay one"];
/// The number of times to run each command. The median is reported.
const REPETITIONS: usize = 25;
/// The time to wait before measuring. The replicas merge the rows of new recordings in the background, and that
/// work must not count as idle load.
const SETTLE_TIME: Duration = Duration::from_secs(20);
/// The duration of the idle measurement. It is long because the kernel reports CPU time in steps of 10 ms.
const IDLE: Duration = Duration::from_secs(20);

/// Measures a store with many recordings, and then a store with many bytes.
pub async fn run(rows: &mut Rows, dir: &Path, command: &BenchStore) -> Result<()> {
    recordings(rows, &dir.join("recordings"), command.listed).await?;
    bytes(rows, &dir.join("bytes"), command.gib).await
}

async fn recordings(rows: &mut Rows, dir: &Path, many: u64) -> Result<()> {
    // Use the default lease duration, so that the coordinator checks the open recordings every 5 s, as in
    // production.
    let config = LocalConfig { lease_ms: DEFAULT_LEASE_MS, ..crate::cluster_config(dir, 1) };
    let cluster = LocalCluster::start(config).await?;
    let store = Cluster::in_dir(dir)?.store;
    command(dir, &["record", "builtin", "--name", "one", "--until", "round 1"]).await?;
    let one =
        Manifest::decode(&store.list().await?.first().context("the new recording is missing")?.manifest)?;
    fill(&store, &one, 1..FEW).await?;
    let few = Costs::measure(dir).await?;
    fill(&store, &one, FEW..many).await?;
    let costs = Costs::measure(dir).await?;
    let peer = format!("of {FEW}");
    let name = |metric: &str| format!("{metric}, {many} recordings");
    for ((line, ours), theirs) in COMMANDS.iter().zip(costs.commands).zip(few.commands) {
        rows.row(&name(line), ours, &peer, theirs, "ms", "<= 2");
    }
    rows.row(&name("CPU of the idle cluster"), costs.idle, &peer, few.idle, "ms a second", "<= 2");
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}

/// Runs a `heddle` command, and returns the elapsed milliseconds.
pub(crate) async fn command(cluster: &Path, arguments: &[&str]) -> Result<f64> {
    let mut heddle = tokio::process::Command::new(crate::heddle());
    let started_at = Instant::now();
    let output = heddle.arg("--cluster").arg(cluster).args(arguments).stdin(Stdio::null()).output().await?;
    ensure!(output.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(started_at.elapsed().as_secs_f64() * 1e3)
}

/// Creates empty, sealed recordings whose manifests are copies of `like`.
pub(crate) async fn fill(store: &StoreClient, like: &Manifest, numbers: Range<u64>) -> Result<()> {
    fill_with(store, numbers, |_| like.clone()).await
}

/// Like [`fill`], with a manifest for each number.
pub(crate) async fn fill_with(
    store: &StoreClient,
    numbers: Range<u64>,
    like: impl Fn(u64) -> Manifest,
) -> Result<()> {
    let mut running = JoinSet::new();
    for number in numbers {
        if running.len() >= CONCURRENCY {
            running.join_next().await.context("no task is running")???;
        }
        let store = store.clone();
        let id = RecordingId(rand::random());
        let manifest =
            Manifest { id, name: format!("night-{number}"), created_unix_ms: number, ..like(number) };
        running.spawn(async move {
            let epoch = store.open(id, b"bench", &manifest.encode(), false).await?.epoch;
            store.seal(id, epoch, 0, Hash::ZERO, false).await
        });
    }
    while let Some(done) = running.join_next().await {
        done??;
    }
    Ok(())
}

struct Costs {
    commands: Vec<f64>,
    idle: f64,
}

impl Costs {
    async fn measure(cluster: &Path) -> Result<Costs> {
        tokio::time::sleep(SETTLE_TIME).await;
        let mut commands = vec![];
        for line in COMMANDS {
            let mut times = vec![];
            for _ in 0..REPETITIONS {
                times.push(command(cluster, &Vec::from_iter(line.split(' '))).await?);
            }
            commands.push(super::median(times));
        }
        let before = cluster_cpu_seconds();
        let started_at = Instant::now();
        tokio::time::sleep(IDLE).await;
        let idle = (cluster_cpu_seconds() - before) * 1e3 / started_at.elapsed().as_secs_f64();
        Ok(Costs { commands, idle })
    }
}

/// Measures appends, a restart and a seek in a store that holds `gib` GiB.
async fn bytes(rows: &mut Rows, dir: &Path, gib: u64) -> Result<()> {
    let (mut cluster, store) = start(dir, 1, None).await?;
    let single = Load { payload_bytes: 4 << 10, window: 1, seconds: 3.0 };
    let latency = async || {
        anyhow::Ok(super::median(append(&store, &single, single.start()?, u64::MAX).await?.latencies))
    };
    let empty_latency = latency().await?;
    let empty = reopen(&mut cluster, &store).await?;
    let bulk = Load { payload_bytes: 64 << 10, window: 64, seconds: 600.0 };
    let id = append(&store, &bulk, bulk.start()?, gib << 30).await?.id;
    // Let the store finish its background work, and flush it to disk, before measuring again.
    wait_until_cluster_idle().await;
    rustix::fs::sync();
    let full_latency = latency().await?;
    let full = reopen(&mut cluster, &store).await?;
    let name = |metric: &str| format!("{metric}, {gib} GiB stored");
    rows.row(&name("append of 4 KiB, p50"), full_latency, "empty", empty_latency, "ms", "<= 1.3");
    rows.row(&name("start after kill -9"), full.seconds, "empty", empty.seconds, "s", "for information");
    rows.row(&name("memory after it"), full.memory_mb, "empty", empty.memory_mb, "MB", "for information");
    let events = store.get(id).await?.committed_events;
    let started_at = Instant::now();
    ensure!(
        store.read(id, events / 2, events / 2 + 1).await?.len() == 1,
        "a seek did not return exactly one chunk"
    );
    let seek = started_at.elapsed().as_secs_f64() * 1e3;
    rows.row(&name("seek"), seek, "an append to the empty store", empty_latency, "ms", "for information");
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}

/// The cost of restarting a replica.
pub(crate) struct Restart {
    /// The time until the replica responds.
    pub seconds: f64,
    /// The replica's resident memory at that point.
    pub memory_mb: f64,
}

/// Kills and restarts a replica.
pub(crate) async fn reopen(cluster: &mut LocalCluster, store: &StoreClient) -> Result<Restart> {
    cluster.kill("replica-2").await?;
    let started_at = Instant::now();
    cluster.start_component("replica-2")?;
    let alone =
        StoreClient::new(vec![store.addresses()[1].clone()]).with_retry_timeout(Duration::from_secs(120));
    while let Err(error) = alone.find(v1::ListRequest { newest: 1, ..Default::default() }).await {
        ensure!(matches!(error, StoreError::Unavailable(_)), error);
    }
    Ok(Restart {
        seconds: started_at.elapsed().as_secs_f64(),
        memory_mb: resident(cluster.pid("replica-2")) / 1e6,
    })
}
