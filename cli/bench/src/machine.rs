//! `heddle bench machine`: measures the speed of the built-in machine and the cost of observers, recording,
//! replay, idle time, snapshots and seeking. The baseline is `qemu-system-riscv64` with the same guests.
//!
//! A guest's cost is measured from power-on, by the process that runs it. To resolve differences of a few
//! percent, two guests run concurrently in child processes. The store has three replicas, which run on other
//! CPUs.

pub(crate) mod compute;
mod engine;
mod guests;
mod idle;
mod observers;
mod one;
mod peer;
mod program;
mod programs;
mod recording;
mod snapshots;
mod speed;
mod together;

pub(crate) use engine::LINUX_APPEND;

use super::peers::installed;
use super::{Rows, start_cluster};
use anyhow::{Context, Result};
use engine::{Guest, Recorder};
use guests::Guests;
use heddle_cli::args::{BenchMachine, Format};
use heddle_cli::cluster::Cluster;
use heddle_cli::exit::OK;
use program::Program;
use std::path::PathBuf;
use together::Pinned;

/// The parts of the benchmark that need a running store.
const WITH_STORE: [&str; 4] = ["boot", "recording", "idle", "seek"];
/// The target of a row that has no bound.
const NO_TARGET: &str = "for information";
/// The reason given for skipped comparisons with QEMU.
const NO_QEMU: &str = "not installed: apt-get install qemu-system-misc";
/// The reason given for skipped measurements of Linux.
const NO_LINUX: &str =
    "the Linux guest is missing; tests/riscv-guest makes it, or pass its directory to --guest";

/// The state that the parts in [`WITH_STORE`] share.
struct Bench<'a> {
    command: &'a BenchMachine,
    recorder: Recorder,
    /// The Debian Linux guest, or `None` if its files are missing.
    linux: Option<Guest>,
    dir: PathBuf,
    rows: Rows,
}

/// Runs the benchmark of the built-in machine.
pub async fn machine(command: BenchMachine, cluster: Option<&str>, format: Format) -> Result<u8> {
    if let Some(workload) = &command.one {
        one::one(&command, cluster, workload).await?;
        return Ok(OK);
    }
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let guests = Guests::new(&command.guest);
    let programs = programs::check(&guests.programs, &command)?;
    let is_named = |part: &str| command.part.iter().any(|named| named == part);
    let is_wanted = |part: &str| is_named(part) || (command.part.is_empty() && programs.is_empty());
    let needs_store = WITH_STORE.into_iter().any(is_wanted);
    let linux = if needs_store { Guest::linux(guests.linux)? } else { None };
    if !installed(peer::PROGRAM) {
        eprintln!("  skipping the comparisons with {}, which is {NO_QEMU}", peer::PROGRAM);
    }
    if needs_store && linux.is_none() {
        eprintln!("  skipping Linux in {}: {NO_LINUX}", guests.linux.display());
    }
    let mut rows = Rows::default();
    // These parts run before the store starts, so that the store does not compete with them for CPU time.
    let compute = Program::compute(command.iterations);
    let mut measured: Vec<&Program> = programs.iter().map(|checked| &checked.program).collect();
    if programs.is_empty() {
        measured.push(&compute);
        if is_wanted("speed") {
            speed::speed(&mut rows, &command, dir.path())?;
        }
    } else if command.part.is_empty() || is_named("speed") {
        programs::compare(&mut rows, &programs, &command, dir.path())?;
    } else if !is_named("observers") {
        eprintln!("  the programs in --guest apply only to the parts speed and observers");
    }
    for program in measured {
        if is_wanted("speed") {
            speed::jit(&mut rows, program, command.runs)?;
        }
        if is_wanted("observers") {
            observers::observers(&mut rows, program, command.runs)?;
        }
    }
    if is_wanted("snapshots") {
        snapshots::snapshots(&mut rows)?;
    }
    if needs_store {
        let pinned = Pinned::to_others()?;
        // The cluster needs no nodes, because the benchmark replays in its own processes.
        let cluster = start_cluster(&dir.path().join("cluster"), 0).await?;
        drop(pinned);
        let recorder = Recorder::new(Cluster::in_dir(cluster.dir())?);
        let mut bench = Bench { command: &command, recorder, linux, dir: dir.path().into(), rows };
        if is_wanted("boot") {
            recording::boot(&mut bench).await?;
        }
        if is_wanted("recording") {
            recording::cost(&mut bench, cluster.dir()).await?;
        }
        if is_wanted("idle") {
            idle::idle(&mut bench).await?;
        }
        if is_wanted("seek") {
            recording::seek(&mut bench, cluster.dir()).await?;
        }
        rows = bench.rows;
        cluster.stop().await;
    }
    rows.print("machine", format)?;
    Ok(OK)
}
