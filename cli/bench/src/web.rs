//! Compares the web UI's requests for many recordings with those for few, and for a long log with those for a short one.
//!
//! Four requests grow with the data. The store indexes only names, labels and ages, so a search by another field
//! reads recordings. After a restart, the coordinator reads a batch's results once to order them. Guest time depends
//! on all earlier events, so the first view of a timeline decodes the whole log. A close zoom decodes one compacted
//! chunk.

use super::fleet::simulated_batch;
use super::growth::{command, fill_with};
use super::{Rows, cluster_config};
use anyhow::{Context, Result, ensure};
use heddle_cli::cluster::Cluster;
use heddle_cli::local::LocalCluster;
use heddle_cli::local::wait_ready;
use heddle_node::delivery::import::ImportWriter;
use heddle_node::delivery::rewrite::LARGE_BYTES;
use heddle_proto::run::{RunOutcome, TEST};
use heddle_proto::{Body, CheckpointKind, ChunkBuilder, ClockKind, Event, Manifest, RecordingId, Role};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The requests of each page. `{id}` is the only recording that has events, and `night` is a batch of all recordings.
const PAGES: [(&str, &[&str]); 8] = [
    ("overview", &["tests?failed=true", "health", "overview"]),
    ("batch", &["batches/night", "batches/night/findings"]),
    ("grid of tests", &["tests"]),
    ("recordings", &["recordings"]),
    ("search by label", &["recordings?selector=job%3D7"]),
    ("search by name and console text", &["recordings?selector=name%3Done&console=round"]),
    ("search that reads all recordings", &["recordings?selector=instructions%3E0"]),
    ("recording", &["recordings/{id}", "recordings/{id}/history"]),
];
/// The number of recordings in the small cluster. They must fill every page, including the grid of tests.
const FEW: u64 = 1000;
const PAIRS: usize = 15;
/// The number of tests that run in turn, and the distance between two failed runs.
const TESTS: u64 = 40;
const FAILURE_DISTANCE: u64 = 17;
/// The number of events in the long and in the short log.
const LOG_EVENTS: [u64; 2] = [10_000_000, 10_000];
/// The guest time of each log.
const LOG_NS: u64 = 3600 * 1_000_000_000;
/// The requests of a recording's page, apart from the console.
const RECORDING_PAGE: [&str; 3] = ["recordings/{id}", "recordings/{id}/history", "recordings/{id}/timeline"];

/// A cluster with its recordings and one batch.
struct Site {
    cluster: LocalCluster,
    id: RecordingId,
}

/// Measures each page, alternating between the two clusters.
pub async fn run(rows: &mut Rows, dir: &Path, many: u64) -> Result<()> {
    let mut sites = [Site::start(&dir.join("many"), many).await?, Site::start(&dir.join("few"), FEW).await?];
    let peer = format!("of {FEW}");
    for (name, paths) in PAGES {
        let mut pairs = vec![];
        for _ in 0..PAIRS {
            pairs.push((sites[0].load(paths).await?, sites[1].load(paths).await?));
        }
        rows.pairs(&format!("page: {name}, {many} recordings"), &pairs, &peer, "ms", "<= 2");
    }
    let mut first_views = vec![];
    for site in &mut sites {
        site.cluster.kill("coordinator").await?;
        site.cluster.start_component("coordinator")?;
        wait_ready(&site.cluster.file(), 1, Duration::from_secs(60)).await?;
        first_views.push(site.load(PAGES[1].1).await?);
    }
    let name = format!("page: batch, first view after a restart, {many} recordings");
    rows.row(&name, first_views[0], &peer, first_views[1], "ms", "<= 2");
    for site in sites {
        site.cluster.stop().await;
    }
    Ok(())
}

/// Measures the page of a recording with a long log, alternating with one that has a short log.
pub async fn run_timeline(rows: &mut Rows, dir: &Path) -> Result<()> {
    let mut site = Site::start(dir, 1).await?;
    let client = Cluster::in_dir(dir)?;
    let like = Manifest::decode(&client.store.get(site.id).await?.manifest)?;
    let mut ids = vec![];
    for events in LOG_EVENTS {
        ids.push(store_sleeps(&client, &like, events).await?);
    }
    let zoomed = format!("recordings/{{id}}/timeline?from={}&to={}", LOG_NS / 2, LOG_NS / 2 + 10_000_000);
    let views: [(&str, &[&str], usize); 3] = [
        ("first view", &RECORDING_PAGE, 1),
        ("later views", &RECORDING_PAGE, PAIRS),
        ("zoom to 10 ms", &[&zoomed], PAIRS),
    ];
    for (name, paths, count) in views {
        let mut times = vec![];
        for id in ids.iter().cycle().take(2 * count) {
            site.id = *id;
            times.push(site.load(paths).await?);
        }
        let pairs = Vec::from_iter(times.chunks(2).map(|pair| (pair[0], pair[1])));
        let name = format!("timeline: {name}, {} events", LOG_EVENTS[0]);
        rows.pairs(&name, &pairs, &format!("of {}", LOG_EVENTS[1]), "ms", "<= 2");
    }
    site.cluster.stop().await;
    Ok(())
}

/// Stores the simulated log of a guest that sleeps at regular intervals, in chunks as large as a recorder leaves them.
async fn store_sleeps(client: &Cluster, like: &Manifest, events: u64) -> Result<RecordingId> {
    let id = RecordingId(rand::random());
    let sleeps = events / 4;
    let manifest = Manifest { id, name: format!("log-{events}"), ..like.clone() }.encode();
    let mut writer = ImportWriter::open(&client.store, &client.coordinator, id, b"bench", &manifest).await?;
    let mut builder = ChunkBuilder::new(id);
    for sleep in 0..sleeps {
        let read = |number: u64| {
            let value = (number * (LOG_NS / sleeps) + rand::random::<u64>() % 1000) as i64;
            Body::Clock { clock: ClockKind::VirtualRt, value }
        };
        for (role, body) in [
            (Role::Iothread, Body::Checkpoint(CheckpointKind::ClockWarpStart)),
            (Role::Iothread, read(sleep)),
            (Role::Vcpu, Body::Checkpoint(CheckpointKind::ClockWarpAccount)),
            (Role::Vcpu, read(sleep + 1)),
        ] {
            builder.push(&Event { icount: 100 * sleep, role, body });
        }
        if builder.raw_bytes() >= LARGE_BYTES || sleep + 1 == sleeps {
            writer.add(builder.take().context("the chunk is empty")?).await?;
        }
    }
    writer.seal(&[], 4 * sleeps, false).await?;
    Ok(id)
}

impl Site {
    async fn start(dir: &Path, recordings: u64) -> Result<Site> {
        let cluster = LocalCluster::start(cluster_config(dir, 1)).await?;
        let client = Cluster::in_dir(dir)?;
        let record =
            ["record", "builtin", "--name", "one", "--label", "job=7", "--until", "round 1", "--verify"];
        command(dir, &record).await?;
        let one = Manifest::decode(
            &client.store.list().await?.first().context("the new recording is missing")?.manifest,
        )?;
        let run = |number: u64| {
            let has_failed = number.is_multiple_of(FAILURE_DISTANCE);
            let outcome = if has_failed { RunOutcome::Failed } else { RunOutcome::Passed };
            let labels = [(TEST.into(), format!("test_{}", number % TESTS)), outcome.to_label()];
            Manifest { labels: labels.into(), ..one.clone() }
        };
        fill_with(&client.store, 1..recordings, run).await?;
        let ids = client.store.list().await?.into_iter().map(|row| row.recording);
        simulated_batch(|| Ok(client.coordinator.clone()), "night", ids.collect()).await?;
        Ok(Site { cluster, id: one.id })
    }

    /// Returns the milliseconds that these requests take, one after the other.
    async fn load(&self, paths: &[&str]) -> Result<f64> {
        let url = self.cluster.file().coordinator;
        let started_at = Instant::now();
        for path in paths {
            let path = path.replace("{id}", &self.id.to_string());
            let mut stream = TcpStream::connect(url.trim_start_matches("http://")).await?;
            let mut reply = String::new();
            stream
                .write_all(format!("GET /api/{path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())
                .await?;
            stream.read_to_string(&mut reply).await?;
            ensure!(reply.starts_with("HTTP/1.0 200") && !reply.contains(r#"{"error""#), "{path}: {reply}");
        }
        Ok(started_at.elapsed().as_secs_f64() * 1e3)
    }
}
