//! Compares the web UI's requests on a cluster that has many recordings with those on a cluster that has few.

use super::fleet::simulated_batch;
use super::growth::{FEW, command, fill};
use super::{Rows, cluster_config};
use anyhow::{Context, Result, ensure};
use heddle_cli::cluster::{Cluster, wait_ready};
use heddle_cli::local::LocalCluster;
use heddle_proto::{Manifest, RecordingId};
use std::path::Path;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The requests of each page. `{id}` is the only recording that has events, and `night` is a batch of all recordings.
const PAGES: [(&str, &[&str]); 7] = [
    ("overview", &["health", "overview"]),
    ("batch", &["batches/night", "batches/night/findings"]),
    ("recordings", &["recordings"]),
    ("search by label", &["recordings?selector=job%3D7"]),
    ("search by name and console text", &["recordings?selector=name%3Done&console=round"]),
    ("search that reads all recordings", &["recordings?selector=instructions%3E0"]),
    ("recording", &["recordings/{id}", "recordings/{id}/history"]),
];
const PAIRS: usize = 15;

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
        fill(&client.store, &Manifest { labels: Default::default(), ..one.clone() }, 1..recordings).await?;
        let ids = client.store.list().await?.into_iter().map(|row| row.recording);
        simulated_batch(|| Ok(client.coordinator.clone()), "night", ids.collect()).await?;
        Ok(Site { cluster, id: one.id })
    }

    /// Returns the milliseconds that these requests take, one after the other.
    async fn load(&self, paths: &[&str]) -> Result<f64> {
        let (url, started_at) = (self.cluster.file().coordinator, Instant::now());
        for path in paths {
            let path = path.replace("{id}", &self.id.to_string());
            let (mut stream, mut reply) =
                (TcpStream::connect(url.trim_start_matches("http://")).await?, String::new());
            stream
                .write_all(format!("GET /api/{path} HTTP/1.0\r\nHost: localhost\r\n\r\n").as_bytes())
                .await?;
            stream.read_to_string(&mut reply).await?;
            ensure!(reply.starts_with("HTTP/1.0 200") && !reply.contains(r#"{"error""#), "{path}: {reply}");
        }
        Ok(started_at.elapsed().as_secs_f64() * 1e3)
    }
}
