//! `heddle bench archive`: measures the archived size of many Linux boots, the upload speed, and replays from
//! the archive.
//!
//! A push is slower than `rclone copy`, because a typical boot adds only a few megabytes, but needs a dozen requests
//! and three commits, mostly in sequence.

mod catalog;

use super::cost::median;
use super::{Rows, heddle, start_cluster};
use anyhow::{Context, Result, bail, ensure};
use heddle_archive::{Archive, Bucket, Settings};
use heddle_cli::args::{BenchArchive, Format};
use heddle_cli::cluster::Cluster;
use heddle_cli::exit::OK;
use heddle_cli::local::LocalCluster;
use heddle_link::backoff::Backoff;
use heddle_link::channel::connect;
use heddle_node::files::blocks::BlockCache;
use heddle_node::transfer::container::blocks_of;
use heddle_proto::v1::node_client::NodeClient;
use heddle_proto::{Hash, Manifest, SnapshotPlace, v1};
use serde_json::Value;
use std::collections::HashSet;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The number of times to repeat each replay. The median is reported.
const REPLAYS: usize = 3;
/// The number of boots in the batch whose traffic is measured.
const BATCH_BOOTS: u32 = 8;
/// The interval between checks for whether the node has started.
const POLL: Duration = Duration::from_millis(50);
/// The number of blocks to read in one request.
const BLOCKS: usize = 4096;
/// The size of each file that rclone uploads.
const FILE_BYTES: u64 = 16 << 20;

/// Runs `heddle` against the cluster in `dir`, and returns its standard output and the elapsed seconds.
fn run_heddle(dir: &Path, arguments: &[&str]) -> Result<(Vec<u8>, f64)> {
    let started_at = Instant::now();
    let mut command = Command::new(heddle());
    let done = command.arg("--cluster").arg(dir).args(arguments).stdin(Stdio::null()).output()?;
    ensure!(done.status.success(), "heddle {arguments:?}: {}", String::from_utf8_lossy(&done.stderr));
    Ok((done.stdout, started_at.elapsed().as_secs_f64()))
}

/// Records Linux boots, archives them and replays one from the archive.
pub async fn archive(command: BenchArchive, format: Format) -> Result<u8> {
    let mut rows = Rows::default();
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let url = command.url.clone().unwrap_or_else(|| format!("file:{}", dir.path().join("archive").display()));
    let mut cluster = start_cluster(&dir.path().join("cluster"), 1).await?;
    let home = dir.path().join("cluster");
    let boots =
        |first| (first..command.boots).step_by(2).try_for_each(|number| boot(&home, &command, number));
    std::thread::scope(|scope| {
        let odd = scope.spawn(|| boots(1));
        boots(0).and(odd.join().expect("the recording thread panicked"))
    })?;
    let client = Cluster::in_dir(&home)?;
    let replay = || -> Result<f64> { Ok(run_heddle(&home, &["replay", "boot-0"])?.1) };
    let hot_first = replay()?;
    let hot = median((0..REPLAYS).map(|_| replay()).collect::<Result<_>>()?);
    let batch = bytes_from_replicas(&mut cluster, false).await?;
    let again = bytes_from_replicas(&mut cluster, true).await?;
    rows.row("fetched for a batch after a node's restart", again, "the first time", batch, "MB", "<= 0.1");

    run_heddle(&home, &["archive", "set", &url])?;
    let (_, pushed) = run_heddle(&home, &["archive", "push", "-l", "suite=bench"])?;
    // Concurrent pushes may each upload the data that they share, so remove the duplicates before measuring.
    run_heddle(&home, &["archive", "sweep", "--older-than", "0s"])?;
    let sent = bytes_in(&url).await?;
    let (_, compacted) = run_heddle(&home, &["archive", "compact"])?;
    let evicted = bytes_from_replicas(&mut cluster, false).await?;
    rows.row(
        "through the replicas for an evicted batch",
        evicted,
        "before the eviction",
        batch,
        "MB",
        "<= 0.05",
    );
    restart_node(&mut cluster, false).await?;
    let cold = replay()?;
    let warm = median((0..REPLAYS).map(|_| replay()).collect::<Result<_>>()?);
    let first: Value =
        serde_json::from_slice(&run_heddle(&home, &["describe", "recording", "boot-0", "-o", "json"])?.0)?;
    ensure!(first["archived"]["is_here"] == false, "the recording is still on the replicas' disks: {first}");
    let bytes = bytes_in(&url).await?;

    // The archive also contains the QEMU binary. For a fair comparison, include the binary's blocks in the
    // input for zstd too.
    let blocks = dir.path().join("blocks");
    let instructions = write_blocks(&client, &blocks).await?;
    copy(&mut rows, &command, &blocks, (sent, pushed), dir.path())?;
    rows.row(
        "replay from the archive, first time",
        cold,
        "from the replicas' disks",
        hot_first,
        "s",
        "<= 1.3",
    );
    rows.row("replay from the archive, again", warm, "from the replicas' disks", hot, "s", "<= 1.02");
    let name = format!("{} boots, stored", command.boots);
    let started_at = Instant::now();
    let best = compressed(&blocks)?;
    rows.row(
        "compaction, one thread",
        compacted,
        "zstd -19 --long, two threads",
        started_at.elapsed().as_secs_f64(),
        "s",
        "for information",
    );
    rows.row(&name, bytes / 1e6, "before the compaction", sent / 1e6, "MB", "for information");
    rows.row(&name, bytes / 1e6, "all blocks, zstd -19 --long", best / 1e6, "MB", "<= 1.3");
    let each = instructions as f64 / bytes;
    rows.row("instructions for each byte", each, "Malrec's archive, 2015", 1147.5, "", "for information");
    cluster.stop().await;
    catalog::run(&mut rows, &dir.path().join("catalog"), &command).await?;
    rows.print("archive", format)?;
    Ok(OK)
}

/// Kills the node, and waits until it is ready again.
async fn restart_node(cluster: &mut LocalCluster, keeps_cache: bool) -> Result<()> {
    let nodes: Value =
        serde_json::from_slice(&run_heddle(cluster.dir(), &["get", "nodes", "-o", "json"])?.0)?;
    let address = nodes[0]["address"].as_str().context("the cluster has no node")?;
    cluster.kill("node-1").await?;
    if !keeps_cache {
        std::fs::remove_dir_all(cluster.dir().join("cache")).context("cannot empty the block cache")?;
    }
    cluster.start_component("node-1")?;
    let mut backoff = Backoff::new(POLL, POLL).with_timeout(Duration::from_secs(60));
    while NodeClient::new(connect(address)?).status(v1::NodeStatusRequest {}).await.is_err() {
        ensure!(backoff.wait().await, "the node does not start");
    }
    Ok(())
}

/// Restarts the node and replays a batch. Returns the megabytes that the node's sockets have received from replicas.
async fn bytes_from_replicas(cluster: &mut LocalCluster, keeps_cache: bool) -> Result<f64> {
    restart_node(cluster, keeps_cache).await?;
    run_heddle(cluster.dir(), &["replay", "-l", "batch=0"])?;
    let sockets =
        Command::new("ss").arg("-tinpOH").output().context("cannot run ss, which is part of iproute2")?;
    let sockets = String::from_utf8_lossy(&sockets.stdout);
    let owner = format!("pid={},", cluster.pid("node-1").context("the node has exited")?);
    let replicas = cluster.file().replicas;
    let is_to_replica = |line: &&str| {
        let peer = line.split_whitespace().nth(4).unwrap_or("none");
        line.contains(&owner) && replicas.iter().any(|url| url.ends_with(peer))
    };
    let fields = sockets.lines().filter(is_to_replica).flat_map(str::split_whitespace);
    let bytes: u64 =
        fields.filter_map(|field| field.strip_prefix("bytes_received:")?.parse::<u64>().ok()).sum();
    ensure!(bytes > 0, "ss shows no connection from the node to a replica");
    Ok(bytes as f64 / 1e6)
}

/// Returns the size of the archive in bytes, including its metadata.
async fn bytes_in(url: &str) -> Result<f64> {
    Ok(Archive { bucket: Bucket::open(url)?, settings: Settings::default() }.bytes().await? as f64)
}

fn boot(home: &Path, command: &BenchArchive, number: u32) -> Result<()> {
    let text =
        |path: &Path| path.to_str().map(String::from).context("the path of a guest file is not valid UTF-8");
    let kernel = text(&command.kernel[number as usize % command.kernel.len()])?;
    let initrd = text(&command.initrd)?;
    // Vary the work of the boots, as a nightly test suite would.
    let append = format!("console=ttyS0 noline rounds={}", 2 + number % 7);
    let name = format!("boot-{number}");
    let batch = format!("batch={}", number / BATCH_BOOTS);
    let record = ["record", "qemu", "--name", &name, "--label", "suite=bench", "--label", &batch, "--"];
    let guest = ["qemu-system-x86_64", "-M", "pc", "-m", "256", "-nographic", "-no-reboot", "-nic", "none"];
    let files = ["-kernel", &kernel, "-initrd", &initrd, "-append", &append];
    run_heddle(home, &[&record[..], &guest, &files].concat()).map(drop)
}

/// Writes each distinct block of all recordings to a file, uncompressed. Returns the total number of
/// instructions in the recordings.
async fn write_blocks(client: &Cluster, to: &Path) -> Result<u64> {
    let mut out = BufWriter::new(File::create(to)?);
    let mut seen = HashSet::new();
    let mut instructions = 0;
    for row in client.store.list().await? {
        instructions += row.committed_icount;
        let manifest = Manifest::decode(&row.manifest)?;
        let snapshots = row.snapshots.iter().map(SnapshotPlace::try_from).collect::<Result<Vec<_>, _>>()?;
        let id = manifest.id;
        let cache = BlockCache::new(client.store.clone());
        let mut source = cache.reading(id);
        let named =
            tokio::task::spawn_blocking(move || blocks_of(&manifest, &snapshots, vec![], &mut source))
                .await??;
        let new: Vec<Hash> = named.into_iter().filter(|hash| seen.insert(*hash)).collect();
        let store = client.store.reading(id);
        for part in new.chunks(BLOCKS) {
            for block in store.get_blocks(part).await? {
                out.write_all(&block)?;
            }
        }
    }
    out.flush()?;
    Ok(instructions)
}

/// Returns the size of the file after `zstd -19 --long`. Unlike the archive, that format does not allow
/// random access.
fn compressed(blocks: &Path) -> Result<f64> {
    let mut command = Command::new("zstd");
    let mut child = command
        .args(["-19", "--long=31", "-T2", "-c", "-q"])
        .arg(blocks)
        .stdout(Stdio::piped())
        .spawn()
        .context("cannot start zstd")?;
    let mut out = child.stdout.take().context("zstd has no output pipe")?;
    let bytes = std::io::copy(&mut out, &mut std::io::sink())?;
    ensure!(child.wait()?.success(), "zstd failed");
    Ok(bytes as f64)
}

/// Compares the push with rclone uploading the same number of bytes to the same object store.
fn copy(
    rows: &mut Rows,
    command: &BenchArchive,
    blocks: &Path,
    (bytes, pushed): (f64, f64),
    dir: &Path,
) -> Result<()> {
    const NAME: &str = "push";
    const TARGET: &str = ">= 0.9";
    let (Some(rclone), Some(url)) = (&command.rclone, &command.url) else {
        rows.skipped(NAME, "rclone copy", TARGET, "needs --rclone and --url");
        return Ok(());
    };
    let Some(destination) = url.strip_prefix("s3://") else {
        bail!("--rclone requires an s3:// location in --url")
    };
    let from = dir.join("files");
    std::fs::create_dir(&from)?;
    let mut source = File::open(blocks)?;
    let mut left = bytes as u64;
    for number in 0.. {
        let file = File::create(from.join(format!("{number:04}")))?;
        let length = FILE_BYTES.min(left);
        std::io::copy(&mut std::io::Read::take(&mut source, length), &mut BufWriter::new(file))?;
        left -= length;
        if left == 0 {
            break;
        }
    }
    let started_at = Instant::now();
    let endpoint = std::env::var("AWS_ENDPOINT").unwrap_or_default();
    let to = format!(":s3,provider=Other,env_auth=true,endpoint='{endpoint}':{destination}-copied");
    // Without keys, rclone would request credentials from the cloud's instance metadata service, so disable
    // that.
    let status = Command::new(rclone)
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .args(["copy", "--config", "", "--s3-no-check-bucket"])
        .arg(&from)
        .arg(to)
        .status();
    ensure!(status.context("cannot start rclone")?.success(), "rclone failed");
    let copied = started_at.elapsed().as_secs_f64();
    rows.row(NAME, bytes / 1e6 / pushed, "rclone copy", bytes / 1e6 / copied, "MB/s", TARGET);
    Ok(())
}
