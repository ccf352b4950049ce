//! A store that grows: what it costs with much in it, beside the same with little.

use super::Rows;
use super::cost::{cpu_of_parts, parts_at_rest};
use super::peers::Load;
use super::store::{append, resident, start};
use anyhow::{Context, Result, ensure};
use heddle_cli::args::BenchStore;
use heddle_cli::cluster::Cluster;
use heddle_cli::local::{DEFAULT_LEASE_MS, LocalCluster, LocalConfig};
use heddle_proto::{Hash, Manifest, RecordingId};
use heddle_store::{StoreClient, StoreError};
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// Recordings of a store that has few.
const FEW: u64 = 100;
/// Recordings that are made at a time.
const AT_ONCE: usize = 128;
/// What is timed, and how often: the median counts.
const COMMANDS: [&str; 3] = ["get recordings --limit 20", "describe recording one", "replay one"];
const QUESTIONS: usize = 25;
/// Each replica notes the names of new recordings within 15 s: that is work for them, and no idling.
const SETTLES: Duration = Duration::from_secs(20);
/// CPU time is told in hundredths of a second.
const IDLE: Duration = Duration::from_secs(20);

/// Both parts: many recordings, and many bytes.
pub async fn run(rows: &mut Rows, dir: &Path, command: &BenchStore) -> Result<()> {
    recordings(rows, &dir.join("recordings"), command.listed).await?;
    bytes(rows, &dir.join("bytes"), command.gib).await
}

async fn recordings(rows: &mut Rows, dir: &Path, many: u64) -> Result<()> {
    // With the usual lease the coordinator looks at open recordings every 5 s.
    let config = LocalConfig { lease_ms: DEFAULT_LEASE_MS, ..crate::cluster_config(dir, 1) };
    let cluster = LocalCluster::start(config).await?;
    let store = Cluster::in_dir(dir)?.store;
    command(dir, &["record", "builtin", "--name", "one", "--until", "round 1"]).await?;
    let one = Manifest::decode(&store.list().await?.first().context("one was recorded")?.manifest)?;
    fill(&store, &one, 1..FEW).await?;
    let few = Costs::of(dir).await?;
    fill(&store, &one, FEW..many).await?;
    let costs = Costs::of(dir).await?;
    let peer = format!("of {FEW}");
    let name = |what: &str| format!("{what}, {many} recordings");
    for ((line, ours), theirs) in COMMANDS.iter().zip(costs.commands).zip(few.commands) {
        rows.row(&name(line), ours, &peer, theirs, "ms", "<= 2");
    }
    rows.row(&name("CPU of the idle cluster"), costs.idle, &peer, few.idle, "ms a second", "<= 2");
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}

/// Milliseconds that `heddle` takes for a command.
async fn command(cluster: &Path, arguments: &[&str]) -> Result<f64> {
    let (mut heddle, began) = (tokio::process::Command::new(crate::heddle()), Instant::now());
    let said = heddle.arg("--cluster").arg(cluster).args(arguments).stdin(Stdio::null()).output().await?;
    ensure!(said.status.success(), "{arguments:?}: {}", String::from_utf8_lossy(&said.stderr));
    Ok(began.elapsed().as_secs_f64() * 1e3)
}

/// Sealed recordings without events, with manifests like this one.
async fn fill(store: &StoreClient, like: &Manifest, numbers: std::ops::Range<u64>) -> Result<()> {
    let mut running = JoinSet::new();
    for number in numbers {
        if running.len() >= AT_ONCE {
            running.join_next().await.context("some run")???;
        }
        let (store, id) = (store.clone(), RecordingId(rand::random()));
        let manifest =
            Manifest { id, name: format!("night-{number}"), created_unix_ms: number, ..like.clone() };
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
    async fn of(cluster: &Path) -> Result<Costs> {
        tokio::time::sleep(SETTLES).await;
        let mut commands = vec![];
        for line in COMMANDS {
            let mut times = vec![];
            for _ in 0..QUESTIONS {
                times.push(command(cluster, &Vec::from_iter(line.split(' '))).await?);
            }
            commands.push(super::middle(times));
        }
        let (before, began) = (cpu_of_parts(), Instant::now());
        tokio::time::sleep(IDLE).await;
        let idle = (cpu_of_parts() - before) * 1e3 / began.elapsed().as_secs_f64();
        Ok(Costs { commands, idle })
    }
}

/// Appends, a restart and a seek in a store that holds so many GiB.
async fn bytes(rows: &mut Rows, dir: &Path, gib: u64) -> Result<()> {
    let (mut cluster, store) = start(dir, 1, None).await?;
    let single = Load { payload_bytes: 4 << 10, window: 1, seconds: 3.0 };
    let latency =
        async || anyhow::Ok(super::middle(append(&store, &single, single.start()?, u64::MAX).await?.0));
    let empty = (latency().await?, reopen(&mut cluster, &store).await?);
    let bulk = Load { payload_bytes: 64 << 10, window: 64, seconds: 600.0 };
    let (_, id, ..) = append(&store, &bulk, bulk.start()?, gib << 30).await?;
    // What was written is put in its place, and on the disk, meanwhile.
    parts_at_rest().await;
    rustix::fs::sync();
    let full = (latency().await?, reopen(&mut cluster, &store).await?);
    let name = |what: &str| format!("{what}, {gib} GiB stored");
    rows.row(&name("append of 4 KiB, p50"), full.0, "empty", empty.0, "ms", "<= 1.3");
    let ((took, memory), (took_empty, memory_empty)) = (full.1, empty.1);
    rows.row(&name("start after kill -9"), took, "empty", took_empty, "s", "for information");
    rows.row(&name("memory after it"), memory / 1e6, "empty", memory_empty / 1e6, "MB", "for information");
    let events = store.get(id).await?.committed_events;
    let began = Instant::now();
    ensure!(store.read(id, events / 2, events / 2 + 1).await?.len() == 1, "a seek finds one chunk");
    let seek = began.elapsed().as_secs_f64() * 1e3;
    rows.row(&name("seek"), seek, "an append to the empty store", empty.0, "ms", "for information");
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}

/// Kills a replica and starts it: seconds until it answers, and its resident bytes then.
pub(crate) async fn reopen(cluster: &mut LocalCluster, store: &StoreClient) -> Result<(f64, f64)> {
    cluster.kill("replica-2").await?;
    let began = Instant::now();
    cluster.start_part("replica-2")?;
    let alone = StoreClient::new(vec![store.addresses()[1].clone()]).with_patience(Duration::from_secs(120));
    while let Err(error) = alone.list().await {
        ensure!(matches!(error, StoreError::Unavailable(_)), error);
    }
    Ok((began.elapsed().as_secs_f64(), resident(cluster.pid("replica-2"))))
}
