//! `heddle bench query`: compares `heddle query` and `heddle profile` with a plain replay and with gdb.

mod answers;
mod gdb;
mod hunt;
mod seeks;

use crate::boot::PC;
use crate::cost::{Cost, cluster_cpu_seconds, median, timed, wait_until_cluster_idle};
use crate::machine::LINUX_APPEND;
use crate::{Rows, cluster_config};
use answers::CachingCluster;
use anyhow::{Context, Result, ensure};
use heddle_cli::args::{BenchQuery, Format};
use heddle_cli::catalog::recordings;
use heddle_cli::cluster::Cluster;
use heddle_cli::exit::{OK, USAGE, coded};
use heddle_cli::local::LocalCluster;
use heddle_node::host::answer_cache::SIZE_VARIABLE;
use seeks::Seeks;
use serde::Deserialize;
use std::path::Path;
use std::process::Command;

/// The kernel variable whose writes are listed. Linux increments it at each timer tick.
const VARIABLE: &str = "jiffies_64";
/// The number of snapshots that split a recording.
const SNAPSHOTS: &str = "7";
/// The number of spans of a replay, a query for writes and a profile.
const SPANS: &str = "8";
/// The gdb commands to compare with, the number of stops to time, and the targets.
const GDB_BASELINES: [(&str, usize, &str); 2] =
    [("reverse-continue", 5, ">= 50"), ("continue", 50, "for information")];

/// A recording that two clusters hold.
struct Bench<'a> {
    /// The subcommand of `heddle record`, which is also the name of the recording.
    emulator: &'a str,
    /// The directory of the cluster with one slot.
    one_slot: &'a Path,
    /// The directory of the cluster with two slots.
    two_slots: &'a Path,
}

/// One line of the output of `heddle query`.
#[derive(Deserialize, PartialEq, Eq)]
struct Hit {
    icount: u64,
    address: Option<String>,
}

/// The costs of the commands in one run.
#[derive(Default)]
struct CommandCosts {
    replay: Cost,
    query: Cost,
    query_on_one_slot: Cost,
    profile: Cost,
    syscalls: Cost,
    serial_replay: Cost,
}

/// Runs the query benchmark.
pub async fn query(command: BenchQuery, format: Format) -> Result<u8> {
    let is_wanted = |part: &str| command.part.is_empty() || command.part.iter().any(|wanted| wanted == part);
    let mut guests = vec![];
    if is_wanted("builtin") || is_wanted("answers") || is_wanted("seeks") {
        guests.push(("builtin", riscv_boot(&command.guests.join("riscv"))?));
    }
    if is_wanted("qemu") || is_wanted("answers") || is_wanted("seeks") {
        PC.check(&command.guests)?;
        guests.push(("qemu", [vec!["--".into()], PC.command_line(&command.guests, "5", 0)].concat()));
    }
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let mut rows = Rows::default();
    if is_wanted("builtin") || is_wanted("qemu") {
        gdb::check()?;
        let one_slot = start_without_cache(&dir.path().join("one-slot"), 1).await?;
        let two_slots = start_without_cache(&dir.path().join("two-slots"), 2).await?;
        for (emulator, arguments) in guests.iter().filter(|(emulator, _)| is_wanted(emulator)) {
            let bench = Bench { emulator, one_slot: one_slot.dir(), two_slots: two_slots.dir() };
            bench.record(arguments, &dir.path().join("exported.heddle"))?;
            bench.measure(command.runs, &mut rows).await?;
        }
        one_slot.stop().await;
        two_slots.stop().await;
    }
    if is_wanted("answers") {
        let cluster = CachingCluster::start(dir.path()).await?;
        for (emulator, arguments) in &guests {
            cluster.measure(emulator, arguments, command.runs, &mut rows).await?;
            if *emulator == "qemu" {
                cluster.measure_first_use(emulator, arguments, command.runs, &mut rows).await?;
            }
        }
        cluster.stop().await;
    }
    if let (true, [(_, builtin), (_, qemu)]) = (is_wanted("seeks"), &guests[..]) {
        gdb::check()?;
        let cluster = start_without_cache(&dir.path().join("seeks"), 2).await?;
        let seeks = Seeks { cluster: cluster.dir(), runs: command.runs };
        seeks.reverse_continue(builtin, &mut rows).await?;
        seeks.reverse_step(qemu, &mut rows).await?;
        seeks.riscv_spans(&command.guests.join("riscv"), &mut rows).await?;
        cluster.stop().await;
    }
    if let Some(candidate) = command.against.as_ref().filter(|_| is_wanted("hunt")) {
        PC.check(&command.guests)?;
        let arguments = [vec!["--".into()], PC.command_line(&command.guests, "5", 0)].concat();
        hunt::measure(&arguments, &std::path::absolute(candidate)?, command.runs, &mut rows)?;
    }
    rows.print("query", format)?;
    Ok(OK)
}

/// Starts a cluster whose nodes replay the spans of every query.
async fn start_without_cache(dir: &Path, nodes: u64) -> Result<LocalCluster> {
    let mut config = cluster_config(dir, nodes);
    let variables = vec![(SIZE_VARIABLE.to_string(), "0".to_string())];
    config.environment.extend((1..=nodes).map(|number| (format!("node-{number}"), variables.clone())));
    LocalCluster::start(config).await
}

impl Bench<'_> {
    /// Records and indexes the guest, and copies it through `file`, so that both clusters replay the same spans.
    fn record(&self, arguments: &[String], file: &Path) -> Result<()> {
        let name = self.emulator;
        let mut record = heddle(self.two_slots);
        record.args(["record", self.emulator, "--name", name]);
        if self.emulator == "builtin" {
            record.args(["--snapshot-every", "0"]);
        }
        timed(record.args(arguments))?;
        timed(heddle(self.two_slots).args(["index", name, "--snapshots", SNAPSHOTS]))?;
        let (_, exported) =
            timed(Command::new(crate::heddle()).arg("--cluster").arg(self.two_slots).args(["export", name]))?;
        std::fs::write(file, exported).context("cannot write the exported recording")?;
        timed(heddle(self.one_slot).arg("import").arg(file))?;
        Ok(())
    }

    async fn measure(&self, count: u32, rows: &mut Rows) -> Result<()> {
        // The first commands index the console, find the symbols and fill the nodes' caches.
        self.replay("replay").await?;
        let (_, hits) = self.writes(self.two_slots).await?;
        run_in_spans(self.one_slot, &["query", self.emulator, "writes", VARIABLE, "--last"]).await?;
        let mut runs = vec![];
        for number in 0..count {
            runs.push(self.run(number % 2 == 1, &hits).await?);
        }
        let mut row =
            |figure: &str, peer: &str, unit: &str, target: &str, select: fn(&CommandCosts) -> (f64, f64)| {
                let pairs: Vec<(f64, f64)> = runs.iter().map(select).collect();
                rows.pairs(&format!("{}, {figure}", self.emulator), &pairs, peer, unit, target);
            };
        let peer = "a plain replay";
        row("write query, all CPU", peer, "CPU s", "<= 1.5", |run| (run.query.cpu, run.replay.cpu));
        row("profile, all CPU", peer, "CPU s", "<= 2", |run| (run.profile.cpu, run.replay.cpu));
        row("system calls, all CPU", "a replay in one span", "CPU s", "<= 2", |run| {
            (run.syscalls.cpu, run.serial_replay.cpu)
        });
        row("write query on one slot", "two slots", "s", ">= 1.6", |run| {
            (run.query_on_one_slot.wall, run.query.wall)
        });
        self.compare_with_gdb(&hits, median(runs.iter().map(|run| run.query.wall).collect()), rows).await
    }

    /// Runs each command once, next to its baseline. Successive runs reverse the order, so that a drift in the
    /// host's speed favors no command.
    async fn run(&self, is_reversed: bool, hits: &[Hit]) -> Result<CommandCosts> {
        let mut run = CommandCosts::default();
        if is_reversed {
            run.query_on_one_slot = self.repeat_writes(self.one_slot, hits).await?;
            run.query = self.repeat_writes(self.two_slots, hits).await?;
            run.replay = self.replay("replay").await?;
            run.profile = self.replay("profile").await?;
            run.syscalls = self.syscalls().await?;
            run.serial_replay = self.serial_replay().await?;
        } else {
            run.serial_replay = self.serial_replay().await?;
            run.syscalls = self.syscalls().await?;
            run.profile = self.replay("profile").await?;
            run.replay = self.replay("replay").await?;
            run.query = self.repeat_writes(self.two_slots, hits).await?;
            run.query_on_one_slot = self.repeat_writes(self.one_slot, hits).await?;
        }
        Ok(run)
    }

    /// Compares the rate of a query that lists `hits` in `query_seconds` with the rate of gdb's stops.
    async fn compare_with_gdb(&self, hits: &[Hit], query_seconds: f64, rows: &mut Rows) -> Result<()> {
        let client = Cluster::in_dir(self.two_slots)?;
        let recording = recordings::find(&client.store, self.emulator).await?;
        let span_of = |hit: &Hit| {
            recording.row.snapshots.iter().filter(|snapshot| snapshot.icount < hit.icount).count()
        };
        // gdb stays within one span, because QEMU cannot run backwards past the snapshot that it started from. The
        // span with the most hits has the fewest instructions between two stops, which favors gdb.
        let spans = hits.chunk_by(|a, b| span_of(a) == span_of(b));
        let span = spans.max_by_key(|span| span.len()).context("the query found no hits")?;
        let start = &span[span.len() / 2];
        let address = start.address.as_deref().context("a hit of the query has no address")?;
        let ours = hits.len() as f64 / query_seconds;
        eprintln!("  {}: {} writes to {VARIABLE}", self.emulator, hits.len());
        for (resume, stops, target) in GDB_BASELINES {
            wait_until_cluster_idle().await;
            let session = gdb::Session::start(self.two_slots, self.emulator, start.icount)?;
            let theirs = session.stops_per_second(address, resume, stops.min(span.len() / 4).max(1))?;
            let name = format!("{}, listing writes against {resume}", self.emulator);
            rows.row(&name, ours, &format!("gdb's watch and {resume}"), theirs, "hits/s", target);
        }
        Ok(())
    }

    /// Replays the recording on two slots with `subcommand`, which is `replay` or `profile`.
    async fn replay(&self, subcommand: &str) -> Result<Cost> {
        Ok(run_in_spans(self.two_slots, &[subcommand, self.emulator]).await?.0)
    }

    /// Lists all system calls with their arguments and results, for which the coordinator chooses one span.
    async fn syscalls(&self) -> Result<Cost> {
        Ok(run_on_cluster(heddle(self.two_slots).args(["query", self.emulator, "syscalls"])).await?.0)
    }

    async fn serial_replay(&self) -> Result<Cost> {
        Ok(run_on_cluster(heddle(self.two_slots).args(["replay", self.emulator, "--spans", "1"])).await?.0)
    }

    /// Lists the writes to the variable, and fails if there are none.
    async fn writes(&self, cluster: &Path) -> Result<(Cost, Vec<Hit>)> {
        let (cost, out) = run_in_spans(cluster, &["query", self.emulator, "writes", VARIABLE]).await?;
        let lines = serde_json::Deserializer::from_slice(&out).into_iter::<Hit>();
        let hits = lines.collect::<Result<Vec<_>, _>>().context("cannot parse the output of heddle query")?;
        ensure!(!hits.is_empty(), "the query found no writes to {VARIABLE}");
        Ok((cost, hits))
    }

    /// Lists the writes again, and fails if they differ from `expected`.
    async fn repeat_writes(&self, cluster: &Path, expected: &[Hit]) -> Result<Cost> {
        let (cost, hits) = self.writes(cluster).await?;
        ensure!(
            hits == expected,
            "the same query found different writes to {VARIABLE}: first {}, then {}",
            expected.len(),
            hits.len()
        );
        Ok(cost)
    }
}

/// Returns the options of `heddle record builtin` that boot the Linux guest in `dir`.
fn riscv_boot(dir: &Path) -> Result<Vec<String>> {
    let mut arguments: Vec<String> =
        ["--memory", "256M", "--sleep", "off", "--append", LINUX_APPEND].map(String::from).into();
    for (option, name) in [("--bios", "fw_dynamic.bin"), ("--kernel", "Image"), ("--initrd", "initrd")] {
        let file = dir.join(name);
        if !file.is_file() {
            let message =
                format!("{} does not exist; run tests/riscv-guest to create the guest", file.display());
            return Err(coded(USAGE, message));
        }
        arguments.extend([option.to_string(), file.display().to_string()]);
    }
    Ok(arguments)
}

/// Runs a command that replays in [`SPANS`] spans.
async fn run_in_spans(cluster: &Path, arguments: &[&str]) -> Result<(Cost, Vec<u8>)> {
    run_on_cluster(heddle(cluster).args(arguments).args(["--spans", SPANS])).await
}

/// Runs a command, and returns its standard output and its cost, which includes the CPU time of the clusters and of
/// their emulators.
async fn run_on_cluster(command: &mut Command) -> Result<(Cost, Vec<u8>)> {
    wait_until_cluster_idle().await;
    let before = cluster_cpu_seconds();
    let (cost, out) = timed(command)?;
    // An emulator's CPU time only counts after its node has reaped it, which can be after the last answer.
    wait_until_cluster_idle().await;
    Ok((Cost { cpu: cost.cpu + cluster_cpu_seconds() - before, ..cost }, out))
}

fn heddle(cluster: &Path) -> Command {
    let mut command = Command::new(crate::heddle());
    command.arg("--cluster").arg(cluster).args(["-o", "json"]);
    command
}
