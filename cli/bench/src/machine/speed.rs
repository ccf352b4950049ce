//! Compares the speed of the JIT with QEMU and with the interpreter, on CPU-bound guests that are not recorded.

use super::compute::checksum;
use super::engine::{Guest, bare};
use super::program::Program;
use super::{NO_QEMU, NO_TARGET, peer};
use crate::Rows;
use crate::cost::median;
use crate::peers::installed;
use anyhow::Result;
use heddle_cli::args::BenchMachine;
use heddle_replay_engine::machine::Execution;
use std::path::Path;

/// The lower bound in seconds for a run time after subtracting QEMU's startup. Smaller values are noise.
const SECONDS_MIN: f64 = 1e-3;

/// A QEMU configuration and its measurements.
struct Peer {
    name: &'static str,
    icount: Option<&'static str>,
    target: &'static str,
    /// The wall-clock seconds of each complete run.
    runs: Vec<f64>,
    /// The wall-clock seconds of each run with zero iterations, which is QEMU's startup time.
    starts: Vec<f64>,
    console: String,
}

impl Peer {
    fn new(name: &'static str, icount: Option<&'static str>, target: &'static str) -> Peer {
        Peer { name, icount, target, runs: vec![], starts: vec![], console: String::new() }
    }

    fn run(&mut self, guest: &Guest, empty_guest: &Guest, dir: &Path) -> Result<()> {
        self.starts.push(peer::run(empty_guest, dir, self.icount)?.0.wall);
        let (cost, console) = peer::run(guest, dir, self.icount)?;
        self.runs.push(cost.wall);
        self.console = console;
        Ok(())
    }

    /// Returns the median run time in seconds, without QEMU's startup time.
    fn seconds(&self) -> f64 {
        (median(self.runs.clone()) - median(self.starts.clone())).max(SECONDS_MIN)
    }
}

/// Runs the compute guest alternately on the built-in machine and on QEMU.
pub fn speed(rows: &mut Rows, command: &BenchMachine, dir: &Path) -> Result<()> {
    let guest = Guest::compute(command.iterations);
    let empty_guest = Guest::compute(0);
    // These speeds correspond to at most 0.8 and 0.5 of QEMU's time.
    let mut peers =
        [Peer::new(peer::PLAIN, None, ">= 1.25"), Peer::new(peer::WITH_ICOUNT, Some(peer::ICOUNT), ">= 2")];
    let start = bare(&empty_guest, |_| {})?.instructions;
    let first = bare(&guest, |_| {})?;
    let expected = checksum(&first.console)?;
    let mut seconds = vec![];
    for _ in 0..command.runs {
        seconds.push(bare(&guest, |_| {})?.cost.wall);
        if installed(peer::PROGRAM) {
            for peer in &mut peers {
                peer.run(&guest, &empty_guest, dir)?;
            }
        }
    }
    let ours = first.instructions as f64 / median(seconds) / 1e6;
    for peer in &peers {
        if peer.runs.is_empty() {
            rows.skipped("compute guest", peer.name, peer.target, NO_QEMU);
            continue;
        }
        match checksum(&peer.console) {
            Ok(found) if found == expected => {
                // QEMU executes the same instructions, except for a few in its reset vector.
                let theirs = (first.instructions - start) as f64 / peer.seconds() / 1e6;
                rows.row("compute guest", ours, peer.name, theirs, "MIPS", peer.target);
            }
            Ok(found) => {
                let reason =
                    format!("error: QEMU computed the checksum {found:016x} instead of {expected:016x}");
                rows.skipped("compute guest", peer.name, peer.target, &reason);
            }
            Err(error) => {
                rows.skipped("compute guest", peer.name, peer.target, &format!("error: {error:#}"));
            }
        }
    }
    Ok(())
}

/// Runs a program alternately with the JIT and with the interpreter.
pub fn jit(rows: &mut Rows, program: &Program, runs: u32) -> Result<()> {
    let name = format!("{}, with the JIT", program.name);
    let baseline = "the interpreter";
    if let Err(error) = Execution::check_jit() {
        rows.skipped(&name, baseline, NO_TARGET, &error.to_string());
        return Ok(());
    }
    let cpu =
        |execution: Execution| program.run(|machine| machine.set_execution(execution)).map(|run| run.cpu);
    let mut pairs = vec![];
    for _ in 0..runs {
        pairs.push((cpu(Execution::Jit)?, cpu(Execution::Interpreter)?));
    }
    rows.pairs(&name, &pairs, baseline, "CPU s", NO_TARGET);
    Ok(())
}
