//! Simulates the Linux boots of a nightly test run, and compares the store's cost per memory page for the
//! last boots with that for the first.
//!
//! The cost grows once the index outgrows its cache, because each checkpoint writes the whole index, and a restart
//! reads a row for each pack and recording.

use super::Rows;
use super::cost::{cluster_cpu_seconds, wait_until_cluster_idle};
use super::growth::reopen;
use super::store_load::start;
use anyhow::{Context, Result, ensure};
use heddle_cli::local::DEFAULT_SHARDS;
use heddle_proto::slabs::Slabs;
use heddle_proto::{Block, Hash, RecordingId};
use heddle_store::StoreClient;
use rand::{Rng, SeedableRng, rngs::StdRng};
use std::ops::Range;
use std::path::Path;
use tokio::task::JoinSet;

/// The number of memory pages that the store receives for one recorded boot of Linux with 256 MB of RAM.
const PAGES: u64 = 7000;
/// The number of non-zero bytes in each simulated page. Such a page takes about 100 bytes in the store.
const BYTES: usize = 64;
/// The number of boots to store concurrently.
const CONCURRENCY: usize = 4;
/// The benchmark measures the first and the last `1 / PARTS` of the boots.
const PARTS: u64 = 10;

/// Stores `boots` simulated boots on three replicas.
pub async fn run(rows: &mut Rows, dir: &Path, boots: u64) -> Result<()> {
    let (mut cluster, store) = start(dir, DEFAULT_SHARDS, None).await?;
    let part = (boots / PARTS).max(1);
    let first = cpu_per_page(&store, 0..part).await?;
    let early = reopen(&mut cluster, &store).await?;
    store_boots(&store, part..boots - part).await?;
    let last = cpu_per_page(&store, boots - part..boots).await?;
    let late = reopen(&mut cluster, &store).await?;
    let name = |metric: &str| format!("{metric}, after {boots} boots");
    let peer = format!("after {part}");
    rows.row(&name("the replicas' CPU for a page"), last, &peer, first, "us", "<= 1.3");
    rows.row(&name("start after kill -9"), late.seconds, &peer, early.seconds, "s", "<= 1.3");
    rows.row(&name("memory after it"), late.memory_mb, &peer, early.memory_mb, "MB", "<= 1.3");
    let catalog = directory_size(&cluster.dir().join("replica-1/catalog"))? as f64 / (boots * PAGES) as f64;
    rows.row("catalog, for each page", catalog, "the most there may be", 4.0, "bytes", "<= 1");
    cluster.stop().await;
    let _ = std::fs::remove_dir_all(dir);
    Ok(())
}

/// Stores a range of boots, and returns the CPU microseconds that all replicas together used per page.
async fn cpu_per_page(store: &StoreClient, boots: Range<u64>) -> Result<f64> {
    let pages = (boots.end - boots.start) * PAGES;
    wait_until_cluster_idle().await;
    let before = cluster_cpu_seconds();
    store_boots(store, boots).await?;
    wait_until_cluster_idle().await;
    Ok((cluster_cpu_seconds() - before) * 1e6 / pages as f64)
}

async fn store_boots(store: &StoreClient, boots: Range<u64>) -> Result<()> {
    let mut running = JoinSet::new();
    for boot in boots {
        if running.len() >= CONCURRENCY {
            running.join_next().await.context("no task is running")???;
        }
        running.spawn(store_boot(store.clone(), boot));
    }
    while let Some(done) = running.join_next().await {
        done??;
    }
    Ok(())
}

async fn store_boot(store: StoreClient, boot: u64) -> Result<()> {
    let mut random = StdRng::seed_from_u64(boot);
    let page = |_| {
        let mut page = vec![0; 4096];
        random.fill_bytes(&mut page[..BYTES]);
        page
    };
    let pages: Vec<Vec<u8>> = (0..PAGES).map(page).collect();
    // Compress the pages in the same way as a recorder's snapshots.
    let blocks = Block::compressed(pages.iter().map(Vec::as_slice), &mut Slabs::default());
    let pages: Vec<(Hash, Block)> = pages.iter().map(|page| Hash::of(page)).zip(blocks).collect();
    let id = RecordingId(rand::random());
    let manifest = format!(r#"{{"name":"boot-{boot}","created_unix_ms":{boot}}}"#);
    let epoch = store.open(id, b"bench", manifest.as_bytes(), false).await?.epoch;
    let (sent, _) = store.put_blocks(id, pages).await?;
    ensure!(sent == PAGES, "{sent} of {PAGES} pages were sent");
    store.seal(id, epoch, 0, Hash::ZERO, false).await?;
    Ok(())
}

/// Returns the total size of all files below a directory.
fn directory_size(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        bytes += if entry.file_type()?.is_dir() {
            directory_size(&entry.path())?
        } else {
            entry.metadata()?.len()
        };
    }
    Ok(bytes)
}
