//! `heddle bench qemu`: measures recording, storing and replaying Debian Linux on QEMU.
//!
//! Recording misses its target mostly because of the work on the log and the replicas' background traffic. A replay of a
//! boot misses its target because executing the guest already takes nearly that long. Concurrent replays scale less
//! than linearly, because each guest then needs more CPU time.

use super::cost::{Cost, cluster_cpu_seconds, median, timed, wait_until_cluster_idle};
use super::{Rows, start_cluster};
use anyhow::{Context, Result, ensure};
use heddle_cli::args::{BenchQemu, Format};
use heddle_cli::catalog::recordings;
use heddle_cli::cluster::Cluster;
use heddle_cli::exit::{OK, USAGE, coded};
use heddle_cli::local::LocalCluster;
use heddle_node::delivery::rewrite::LARGE_BYTES;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_proto::{ChunkBuilder, RecordingId};
use heddle_qemu::capabilities::Quirk;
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

const UNRECORDED: &str = "QEMU without -icount";
const PLAIN_RECORD: &str = "QEMU rr=record to a local file";
const PLAIN_REPLAY: &str = "QEMU rr=replay, serial";

/// What the Linux guest does between its boot and its power-off.
#[derive(Clone, Copy)]
struct Workload {
    /// The number of times that the guest hashes a file.
    rounds: u32,
    /// The number of seconds that the guest then sleeps.
    idle_seconds: Option<u32>,
    /// The value of `-icount shift`.
    shift: &'static str,
}

impl Workload {
    /// Only boots. The shift is fixed, so that Heddle's recording and plain QEMU's have nearly the same length.
    const BOOT: Workload = Workload { rounds: 0, idle_seconds: None, shift: "5" };

    fn hashing(rounds: u32) -> Workload {
        Workload { rounds, idle_seconds: None, shift: "auto" }
    }
}

/// The cost of a recording.
#[derive(Clone, Copy)]
struct RecordingCost {
    /// The cost of `heddle record`, of its QEMU and of the cluster's components.
    all: Cost,
    /// The CPU seconds of QEMU alone.
    qemu_cpu: f64,
}

struct Bench<'a> {
    command: &'a BenchQemu,
    cluster: LocalCluster,
    client: Cluster,
    dir: PathBuf,
    rows: Rows,
}

impl Bench<'_> {
    /// Returns the arguments with which QEMU runs the guest when it is not recorded.
    fn unrecorded_line(&self, workload: Workload) -> Vec<String> {
        let command = self.command;
        let Workload { rounds, idle_seconds, .. } = workload;
        let idle = idle_seconds.map(|seconds| format!(" idle={seconds}")).unwrap_or_default();
        let mut line: Vec<String> =
            ["-M", "pc", "-m", "256", "-nographic", "-nic", "none"].map(String::from).into();
        line.extend(["-kernel".into(), command.kernel.display().to_string()]);
        line.extend(["-initrd".into(), command.initrd.display().to_string()]);
        line.extend(["-append".into(), format!("console=ttyS0 quiet noline rounds={rounds}{idle}")]);
        line
    }

    /// Returns QEMU's arguments. `more_icount` is appended to the last one, which is the value of `-icount`.
    fn qemu_line(&self, workload: Workload, more_icount: &str) -> Vec<String> {
        let mut line = self.unrecorded_line(workload);
        line.extend(["-icount".into(), format!("shift={}{more_icount}", workload.shift)]);
        line
    }

    /// Runs QEMU without Heddle, to record to a local file or to replay the latest such recording.
    fn plain(&self, mode: &str, workload: Workload, is_pinned: bool) -> Result<Cost> {
        let icount = format!(",sleep=on,rr={mode},rrfile={}", self.dir.join("plain.log").display());
        let mut command = Command::new(if is_pinned { "taskset" } else { "qemu-system-x86_64" });
        if is_pinned {
            command.args(["-c", "0", "qemu-system-x86_64"]);
        }
        command.args(self.qemu_line(workload, &icount)).args(["-global", "apic-common.vapic=off"]);
        Ok(timed(&mut command)?.0)
    }

    /// Runs `heddle`, and returns its standard output and its cost, which includes the cluster's CPU time.
    fn run(&self, arguments: &[String]) -> Result<(Cost, Vec<u8>)> {
        let before = cluster_cpu_seconds();
        let (cost, out) = timed(&mut self.heddle(arguments))?;
        Ok((Cost { cpu: cost.cpu + cluster_cpu_seconds() - before, ..cost }, out))
    }

    fn heddle(&self, arguments: &[String]) -> Command {
        let mut command = Command::new(crate::heddle());
        command.arg("--cluster").arg(self.cluster.dir()).args(["-o", "json"]).args(arguments);
        command
    }

    /// Records a guest to the cluster.
    fn record(&self, name: &str, workload: Workload, more: &[&str]) -> Result<RecordingCost> {
        self.record_line(name, self.qemu_line(workload, ""), more)
    }

    fn record_line(&self, name: &str, line: Vec<String>, more: &[&str]) -> Result<RecordingCost> {
        let mut arguments: Vec<String> = ["record", "qemu", "--name", name].map(String::from).into();
        arguments.extend(more.iter().map(ToString::to_string));
        arguments.extend(["--".into(), "qemu-system-x86_64".into()]);
        arguments.extend(line);
        let (all, out) = self.run(&arguments)?;
        let output: Value =
            serde_json::from_slice(&out).context("cannot parse the output of heddle record")?;
        Ok(RecordingCost { all, qemu_cpu: output["qemu_cpu_seconds"].as_f64().unwrap_or(0.0) })
    }

    fn replay(&self, name: &str, spans: u32) -> Result<Cost> {
        Ok(self.run(&["replay".into(), name.into(), "--spans".into(), spans.to_string()])?.0)
    }

    /// Calls `ours` and plain QEMU's side `plain` once for each run, and returns their results in pairs. `ours`
    /// receives the number of the run. The order alternates, so that a drift in the host's speed favors neither.
    async fn alternate<T>(
        &self,
        ours: impl Fn(u32) -> Result<T>,
        plain: impl Fn() -> Result<Cost>,
    ) -> Result<Vec<(T, Cost)>> {
        let mut pairs = vec![];
        for run in 0..self.command.runs {
            wait_until_cluster_idle().await;
            let before = (run % 2 == 0).then(&plain).transpose()?;
            let ours = ours(run)?;
            wait_until_cluster_idle().await;
            pairs.push((ours, before.map_or_else(&plain, Ok)?));
        }
        Ok(pairs)
    }

    /// Alternates between recording a guest without snapshots and recording it with plain QEMU.
    async fn recordings(&self, prefix: &str, workload: Workload) -> Result<Vec<(RecordingCost, Cost)>> {
        let ours = |run| self.record(&format!("{prefix}-{run}"), workload, &["--no-last-snapshot"]);
        self.alternate(ours, || self.plain("record", workload, false)).await
    }

    /// Alternates between replaying the recording `name` and replaying plain QEMU's latest recording.
    async fn replays(&self, name: &str, spans: u32, workload: Workload) -> Result<Vec<(Cost, Cost)>> {
        self.alternate(|_| self.replay(name, spans), || self.plain("replay", workload, false)).await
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
    let build = QemuBuild::probe(Path::new("qemu-system-x86_64"))?;
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let cluster = start_cluster(&dir.path().join("cluster"), 2).await?;
    let client = Cluster::in_dir(cluster.dir())?;
    let mut bench =
        Bench { command: &command, cluster, client, dir: dir.path().into(), rows: Rows::default() };
    let is_wanted = |part: &str| command.part.is_empty() || command.part.iter().any(|wanted| wanted == part);
    if is_wanted("recording") {
        recording(&mut bench).await?;
    }
    if is_wanted("unrecorded") {
        unrecorded(&mut bench).await?;
    }
    if is_wanted("boot") {
        boot(&mut bench).await?;
    }
    if is_wanted("smp") && build.capabilities().has(Quirk::StarvesCpus) {
        eprintln!(
            "skipping the part smp: this QEMU does not finish that boot without Heddle; put a later one on the PATH"
        );
    } else if is_wanted("smp") {
        two_cpus(&mut bench).await?;
    }
    if is_wanted("spans") {
        parallel(&mut bench).await?;
        idle(&mut bench)?;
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

/// Selects one figure from each pair of runs.
fn select<T: Copy>(pairs: &[(T, Cost)], figure: impl Fn(T, Cost) -> (f64, f64)) -> Vec<(f64, f64)> {
    pairs.iter().map(|(ours, plain)| figure(*ours, *plain)).collect()
}

/// Compares recording to the cluster with QEMU's own `rr=record` to a local file.
async fn recording(bench: &mut Bench<'_>) -> Result<()> {
    let workload = Workload::hashing(bench.command.rounds);
    let pairs = bench.recordings("record", workload).await?;
    let qemu = select(&pairs, |ours, plain| (ours.qemu_cpu, plain.cpu));
    let all = select(&pairs, |ours, plain| (ours.all.cpu, plain.cpu));
    let wall = select(&pairs, |ours, plain| (ours.all.wall, plain.wall));
    bench.rows.pairs("record, QEMU's CPU", &qemu, PLAIN_RECORD, "CPU s", "<= 1.05");
    bench.rows.pairs("record, all CPU", &all, PLAIN_RECORD, "CPU s", "<= 1.10");
    bench.rows.pairs("record, wall", &wall, PLAIN_RECORD, "s", "for information");
    let (without, plain): (Vec<f64>, Vec<f64>) = all.into_iter().unzip();
    let without = median(without);
    let plain = median(plain);
    let last = bench.record("computing", workload, &[])?.all.cpu - without;
    bench.rows.row("a snapshot at the end", last, PLAIN_RECORD, plain, "CPU s", "for information");
    let every = bench.record("snapshots", workload, &["--snapshot-every", "2000000000"])?.all.cpu;
    let count = bench.snapshots("snapshots")?;
    let each = (every - without - last) / (count - 1.0).max(1.0);
    bench.rows.row("each snapshot before", each, PLAIN_RECORD, plain, "CPU s", "for information");
    Ok(())
}

/// Compares recording a boot on two CPUs with QEMU's own loop, which cannot record it.
async fn two_cpus(bench: &mut Bench<'_>) -> Result<()> {
    let line = [bench.qemu_line(Workload::BOOT, ""), vec!["-smp".into(), "2".into()]].concat();
    let ours = |run| bench.record_line(&format!("smp-{run}"), line.clone(), &["--smp", "2"]);
    let plain = || Ok(timed(Command::new("qemu-system-x86_64").args(&line))?.0);
    let pairs = bench.alternate(ours, plain).await?;
    let cpu = select(&pairs, |ours, plain| (ours.all.cpu, plain.cpu));
    bench.rows.pairs("record two CPUs, all CPU", &cpu, "QEMU -icount -smp 2", "CPU s", "<= 1.3");
    Ok(())
}

/// Measures what a user pays for putting `heddle record qemu` in front of a command line that has no `-icount`.
async fn unrecorded(bench: &mut Bench<'_>) -> Result<()> {
    for (guest, workload) in [("boot", Workload::BOOT), ("hashing", Workload::hashing(bench.command.rounds))]
    {
        let line = bench.unrecorded_line(workload);
        let ours = |run| bench.record_line(&format!("default-{guest}-{run}"), line.clone(), &[]);
        let plain = || Ok(timed(Command::new("qemu-system-x86_64").args(&line))?.0);
        let pairs = bench.alternate(ours, plain).await?;
        let cpu = select(&pairs, |ours, plain| (ours.all.cpu, plain.cpu));
        let wall = select(&pairs, |ours, plain| (ours.all.wall, plain.wall));
        bench.rows.pairs(&format!("record {guest}, all CPU"), &cpu, UNRECORDED, "CPU s", "for information");
        bench.rows.pairs(&format!("record {guest}, wall"), &wall, UNRECORDED, "s", "for information");
    }
    Ok(())
}

/// Compares recording and replaying a Linux boot with plain QEMU. Heddle's replay includes verifying the final
/// state.
async fn boot(bench: &mut Bench<'_>) -> Result<()> {
    let pairs = bench.recordings("boot", Workload::BOOT).await?;
    let all = select(&pairs, |ours, plain| (ours.all.cpu, plain.cpu));
    bench.rows.pairs("Linux boot, recorded, all CPU", &all, PLAIN_RECORD, "CPU s", "<= 1.1");
    bench.record("boot", Workload::BOOT, &[])?;
    let pairs = bench.replays("boot", 1, Workload::BOOT).await?;
    let wall = select(&pairs, |ours, plain| (ours.wall, plain.wall));
    let cpu = select(&pairs, |ours, plain| (ours.cpu, plain.cpu));
    bench.rows.pairs("Linux boot, whole replay", &wall, PLAIN_REPLAY, "s", "<= 0.60");
    bench.rows.pairs("Linux boot, whole replay's CPU", &cpu, PLAIN_REPLAY, "CPU s", "for information");
    bench.index("boot", 7)?;
    let pairs = bench.alternate(|_| bench.replay("boot", 8), || bench.replay("boot", 1)).await?;
    let cpu = select(&pairs, |spans, whole| (spans.cpu, whole.cpu));
    bench.rows.pairs("Linux boot, CPU of eight spans", &cpu, "one span", "CPU s", "<= 1.3");
    Ok(())
}

/// Compares a parallel replay on two cores with QEMU's serial replay.
async fn parallel(bench: &mut Bench<'_>) -> Result<()> {
    let workload = Workload::hashing(bench.command.rounds);
    let recorded = bench.plain("record", workload, false)?;
    let ours = bench.record("in-spans", workload, &[])?.all;
    let index = bench.index("in-spans", 7)?;
    let whole = bench.replay("in-spans", 1)?;
    let pairs = bench.replays("in-spans", 8, workload).await?;
    let serial = median(pairs.iter().map(|(_, plain)| plain.wall).collect());
    let rows = &mut bench.rows;
    rows.row("index, wall", index.wall, PLAIN_REPLAY, serial, "s", "for information");
    rows.row("computing guest, whole", whole.wall, PLAIN_REPLAY, serial, "s", "for information");
    rows.row("computing guest, whole", whole.wall, PLAIN_RECORD, recorded.wall, "s", "<= 1.00");
    rows.row("computing guest, whole", whole.wall, "its own recording", ours.wall, "s", "<= 1.00");
    let wall = select(&pairs, |ours, plain| (ours.wall, plain.wall));
    let cpu = select(&pairs, |ours, plain| (ours.cpu, plain.cpu));
    rows.pairs("computing guest, spans", &wall, PLAIN_REPLAY, "s", "<= 0.60");
    rows.pairs("computing guest, spans' CPU", &cpu, PLAIN_REPLAY, "CPU s", "for information");
    Ok(())
}

/// Like [`parallel`], for a guest that sleeps for most of its run.
fn idle(bench: &mut Bench) -> Result<()> {
    let workload = Workload { idle_seconds: Some(bench.command.idle), ..Workload::hashing(2) };
    bench.plain("record", workload, false)?;
    let pinned = bench.plain("replay", workload, true)?;
    let unpinned = bench.plain("replay", workload, false)?;
    bench.record("idle", workload, &[])?;
    bench.index("idle", 7)?;
    let spans = bench.replay("idle", 8)?;
    let rows = &mut bench.rows;
    rows.row("idle guest, spans", spans.wall, "QEMU rr=replay on one core", pinned.wall, "s", "<= 0.58");
    rows.row(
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
    let workload = Workload::hashing(bench.command.rounds / MANY);
    let names: Vec<String> = (0..MANY).map(|number| format!("many-{number}")).collect();
    for name in &names {
        bench.record(name, workload, &[])?;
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
    // At 128 ns of guest time per instruction, the guest's timer fires often, which produces a long log.
    let workload = Workload { shift: "7", ..Workload::hashing(bench.command.log_rounds) };
    bench.record("long", workload, &["--no-last-snapshot"])?;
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
