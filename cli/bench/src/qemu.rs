//! `heddle bench qemu`: measures recording, storing and replaying Debian Linux on QEMU.

use super::cost::{Cost, cluster_cpu_seconds, median_cost, timed};
use super::{Rows, start_cluster};
use anyhow::{Context, Result, ensure};
use heddle_cli::args::{BenchQemu, Format};
use heddle_cli::cluster::Cluster;
use heddle_cli::exit::{OK, USAGE, coded};
use heddle_cli::local::LocalCluster;
use heddle_cli::recordings;
use heddle_node::delivery::rewrite::LARGE_BYTES;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_proto::{ChunkBuilder, RecordingId};
use heddle_qemu::log::encode;
use heddle_store::log;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// The number of recordings in the benchmark that compares sequential replays with concurrent replays.
const MANY: u32 = 4;
/// The size of a chunk's key and row in the store's index, rounded up.
const CHUNK_ROW_BYTES: u64 = 128;
/// The number of events to add to a chunk between two checks of its size.
const EVENTS_PER_SIZE_CHECK: usize = 1 << 12;

/// If the kernel command line starts with this text, the benchmark records the guest at 128 ns of guest time
/// per instruction. The guest's timer then fires often, which produces a long log.
const LONG_LOG: &str = "long-log";

struct Bench<'a> {
    command: &'a BenchQemu,
    cluster: LocalCluster,
    client: Cluster,
    dir: PathBuf,
    rows: Rows,
}

impl Bench<'_> {
    fn qemu_line(&self, append: &str) -> Vec<String> {
        let command = self.command;
        let mut line: Vec<String> =
            ["-M", "pc", "-m", "256", "-nographic", "-nic", "none"].map(String::from).into();
        line.extend(["-kernel".into(), command.kernel.display().to_string()]);
        line.extend(["-initrd".into(), command.initrd.display().to_string()]);
        line.extend(["-append".into(), format!("console=ttyS0 quiet noline {append}")]);
        line
    }

    /// Runs QEMU without Heddle, to record to a local file or to replay from it.
    fn plain(&self, mode: &str, append: &str, is_pinned: bool) -> Result<Cost> {
        let log = self.dir.join(format!("{}.log", append.replace(['=', ' '], "-")));
        let mut command = Command::new(if is_pinned { "taskset" } else { "qemu-system-x86_64" });
        if is_pinned {
            command.args(["-c", "0", "qemu-system-x86_64"]);
        }
        command.args(self.qemu_line(append)).args(["-global", "apic-common.vapic=off", "-icount"]);
        command.arg(format!("shift=auto,sleep=on,rr={mode},rrfile={}", log.display()));
        Ok(timed(&mut command)?.0)
    }

    fn heddle(&self, arguments: &[String]) -> Command {
        let mut command = Command::new(crate::heddle());
        command.arg("--cluster").arg(self.cluster.dir()).args(["-o", "json"]).args(arguments);
        command
    }

    /// Records a guest, and returns the CPU seconds of the recorder and the cluster together.
    fn record_cpu(&self, name: &str, append: &str, more: &[&str]) -> Result<f64> {
        let (cost, _, components) = self.record(name, append, more)?;
        Ok(cost.cpu + components)
    }

    /// Records a guest to the cluster. Returns the cost of `heddle record`, the CPU seconds of QEMU, and the
    /// CPU seconds of the cluster's components.
    fn record(&self, name: &str, append: &str, more: &[&str]) -> Result<(Cost, f64, f64)> {
        let before = cluster_cpu_seconds();
        let mut arguments: Vec<String> = ["record", "qemu", "--name", name].map(String::from).into();
        arguments.extend(more.iter().map(ToString::to_string));
        arguments.extend(["--".into(), "qemu-system-x86_64".into()]);
        arguments.extend(self.qemu_line(append));
        if append.starts_with(LONG_LOG) {
            arguments.extend(["-icount".into(), "shift=7".into()]);
        }
        let (cost, out) = timed(&mut self.heddle(&arguments))?;
        let output: Value =
            serde_json::from_slice(&out).context("cannot parse the output of heddle record")?;
        Ok((cost, output["qemu_cpu_seconds"].as_f64().unwrap_or(0.0), cluster_cpu_seconds() - before))
    }

    fn replay(&self, name: &str, spans: u32) -> Result<Cost> {
        let arguments = ["replay".into(), name.into(), "--spans".into(), spans.to_string()];
        let before = cluster_cpu_seconds();
        let (cost, _) = timed(&mut self.heddle(&arguments))?;
        Ok(Cost { cpu: cost.cpu + cluster_cpu_seconds() - before, ..cost })
    }

    /// Returns the number of snapshots in a recording.
    fn snapshots(&self, name: &str) -> Result<f64> {
        let arguments = ["get", "recording", name].map(String::from);
        let (_, out) = timed(&mut self.heddle(&arguments))?;
        let output: Value = serde_json::from_slice(&out).context("cannot parse the output of heddle get")?;
        output["snapshots"].as_f64().context("the output of heddle get has no snapshot count")
    }

    fn index(&self, name: &str, snapshots: u32) -> Result<Cost> {
        let arguments = ["index".into(), name.into(), "--snapshots".into(), snapshots.to_string()];
        Ok(timed(&mut self.heddle(&arguments))?.0)
    }
}

/// Runs the QEMU benchmark.
pub async fn qemu(command: BenchQemu, format: Format) -> Result<u8> {
    for file in [&command.kernel, &command.initrd] {
        if !file.is_file() {
            let message =
                format!("{} does not exist; run tests/linux-guest to create the guest", file.display());
            return Err(coded(USAGE, message));
        }
    }
    QemuBuild::probe(Path::new("qemu-system-x86_64"))?;
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let cluster = start_cluster(&dir.path().join("cluster"), 2).await?;
    let client = Cluster::in_dir(cluster.dir())?;
    let mut bench =
        Bench { command: &command, cluster, client, dir: dir.path().into(), rows: Rows::default() };
    let computing = format!("rounds={}", command.rounds);
    let idle = format!("rounds=2 idle={}", command.idle);
    let is_wanted = |part: &str| command.part.is_empty() || command.part.iter().any(|wanted| wanted == part);
    if is_wanted("recording") {
        recording(&mut bench, &computing)?;
    }
    if is_wanted("spans") {
        parallel(&mut bench, &computing, &idle)?;
    }
    if is_wanted("many") {
        many(&mut bench)?;
    }
    if is_wanted("stored") {
        stored(&mut bench).await?;
    }
    let rows = std::mem::take(&mut bench.rows);
    bench.cluster.stop().await;
    rows.print("qemu", format)?;
    Ok(OK)
}

/// Compares recording to the cluster with QEMU's own `rr=record` to a local file.
fn recording(bench: &mut Bench, computing: &str) -> Result<()> {
    let (mut plain, mut ours, mut qemu, mut components) = (vec![], vec![], vec![], vec![]);
    for run in 0..bench.command.runs {
        plain.push(bench.plain("record", computing, false)?);
        let name = format!("record-{run}");
        let (cost, own, others) = bench.record(&name, computing, &["--no-last-snapshot"])?;
        ours.push(cost);
        qemu.push(Cost { cpu: own, wall: own });
        components.push(Cost { cpu: others, wall: others });
    }
    let (plain, ours) = (median_cost(plain), median_cost(ours));
    let (qemu, components) = (median_cost(qemu), median_cost(components));
    let peer = "QEMU rr=record to a local file";
    bench.rows.row("record, QEMU's CPU", qemu.cpu, peer, plain.cpu, "CPU s", "<= 1.05");
    bench.rows.row("record, all CPU", ours.cpu + components.cpu, peer, plain.cpu, "CPU s", "<= 1.10");
    bench.rows.row("record, wall", ours.wall, peer, plain.wall, "s", "for information");
    let without = ours.cpu + components.cpu;
    let last = bench.record_cpu("computing", computing, &[])? - without;
    bench.rows.row("a snapshot at the end", last, peer, plain.cpu, "CPU s", "for information");
    let every = bench.record_cpu("snapshots", computing, &["--snapshot-every", "2000000000"])?;
    let count = bench.snapshots("snapshots")?;
    let each = (every - without - last) / (count - 1.0).max(1.0);
    bench.rows.row("each snapshot before", each, peer, plain.cpu, "CPU s", "for information");
    Ok(())
}

/// Compares a parallel replay on two cores with QEMU's serial replay.
fn parallel(bench: &mut Bench, computing: &str, idle: &str) -> Result<()> {
    let recorded = bench.plain("record", computing, false)?;
    let serial = bench.plain("replay", computing, false)?;
    let (ours, ..) = bench.record("in-spans", computing, &[])?;
    let index = bench.index("in-spans", 7)?;
    bench.rows.row("index, wall", index.wall, "QEMU rr=replay, serial", serial.wall, "s", "for information");
    let whole = bench.replay("in-spans", 1)?;
    bench.rows.row(
        "computing guest, whole",
        whole.wall,
        "QEMU rr=replay, serial",
        serial.wall,
        "s",
        "for information",
    );
    let peer = "QEMU rr=record to a local file";
    bench.rows.row("computing guest, whole", whole.wall, peer, recorded.wall, "s", "<= 1.00");
    bench.rows.row("computing guest, whole", whole.wall, "its own recording", ours.wall, "s", "<= 1.00");
    let spans = bench.replay("in-spans", 8)?;
    bench.rows.row(
        "computing guest, spans",
        spans.wall,
        "QEMU rr=replay, serial",
        serial.wall,
        "s",
        "<= 0.60",
    );
    bench.rows.row(
        "computing guest, spans' CPU",
        spans.cpu,
        "QEMU rr=replay, serial",
        serial.cpu,
        "CPU s",
        "for information",
    );
    bench.plain("record", idle, false)?;
    let pinned = bench.plain("replay", idle, true)?;
    let unpinned = bench.plain("replay", idle, false)?;
    bench.record("idle", idle, &[])?;
    bench.index("idle", 7)?;
    let spans = bench.replay("idle", 8)?;
    bench.rows.row(
        "idle guest, spans",
        spans.wall,
        "QEMU rr=replay on one core",
        pinned.wall,
        "s",
        "<= 0.58",
    );
    bench.rows.row(
        "idle guest, spans",
        spans.wall,
        "QEMU rr=replay unpinned",
        unpinned.wall,
        "s",
        "for information",
    );
    Ok(())
}

/// Compares replaying several recordings sequentially with replaying them concurrently.
fn many(bench: &mut Bench) -> Result<()> {
    let guest = format!("rounds={}", bench.command.rounds / MANY);
    let names: Vec<String> = (0..MANY).map(|number| format!("many-{number}")).collect();
    for name in &names {
        bench.record(name, &guest, &[])?;
    }
    // Replay once before measuring, to warm up the caches.
    bench.replay(&names[0], 1)?;
    let started_at = Instant::now();
    for name in &names {
        bench.replay(name, 1)?;
    }
    let one_by_one = started_at.elapsed().as_secs_f64();
    let started_at = Instant::now();
    let mut running = vec![];
    for name in &names {
        let arguments = ["replay".into(), name.clone()];
        let mut command = bench.heddle(&arguments);
        running.push(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
    }
    for mut child in running {
        ensure!(child.wait()?.success(), "one of the concurrent replays failed");
    }
    let at_once = started_at.elapsed().as_secs_f64();
    bench.rows.row("many recordings, one at a time", one_by_one, "all at once", at_once, "s", ">= 1.8");
    Ok(())
}

/// Compares the stored size of a sealed recording with its whole log compressed by `zstd -19`.
async fn stored(bench: &mut Bench<'_>) -> Result<()> {
    let guest = format!("{LONG_LOG} rounds={}", bench.command.log_rounds);
    bench.record("long", &guest, &["--no-last-snapshot"])?;
    let recording = recordings::find(&bench.client.store, "long").await?;
    let events = log::read_all(&bench.client.store, recording.id()).await?;
    let mut log = vec![];
    encode(&mut log, &mut 0, &events)?;
    let started_at = Instant::now();
    let best = zstd::bulk::compress(&log, 19).context("cannot compress the log")?.len() as f64;
    let zstd_seconds = started_at.elapsed().as_secs_f64();
    let peer = format!("zstd -19 of the {:.1} MiB log", log.len() as f64 / f64::from(1 << 20));
    let row = &recording.row;
    let sealed = (row.bytes_stored + row.chunks * CHUNK_ROW_BYTES) as f64;
    bench.rows.row("stored, sealed", sealed, &peer, best, "bytes", "<= 1.00");
    let started_at = Instant::now();
    let mut builder = ChunkBuilder::new(RecordingId::default());
    let mut large = 0;
    for part in events.chunks(EVENTS_PER_SIZE_CHECK) {
        part.iter().for_each(|event| builder.push(event));
        if builder.raw_bytes() >= LARGE_BYTES {
            large += builder.take().map_or(0, |chunk| chunk.bytes.len());
        }
    }
    large += builder.take().map_or(0, |chunk| chunk.bytes.len());
    let own_seconds = started_at.elapsed().as_secs_f64();
    ensure!(large > 0, "the log encoded to zero bytes");
    let speed = |seconds: f64| log.len() as f64 / 1e6 / seconds.max(1e-9);
    bench.rows.row("encoding", speed(own_seconds), "zstd -19", speed(zstd_seconds), "MB/s", ">= 20");
    let started_at = Instant::now();
    let middle = events.len() as u64 / 2;
    let chunks = bench.client.store.read(recording.id(), middle, middle + 1).await?;
    let found = chunks.first().context("the store returned no chunk for the middle event")?.events()?;
    ensure!(!found.is_empty(), "the chunk of the middle event is empty");
    let one = started_at.elapsed().as_secs_f64();
    let started_at = Instant::now();
    log::read_all(&bench.client.store, recording.id()).await?;
    let all = started_at.elapsed().as_secs_f64();
    bench.rows.row("reading one event in the middle", one, "reading all", all, "s", "for information");
    Ok(())
}
