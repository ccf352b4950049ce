//! Compares the instructions per second of the built-in machine with QEMU, on a CPU-bound guest that is not
//! recorded.

use super::compute::checksum;
use super::engine::{Guest, bare};
use super::{NO_QEMU, peer};
use crate::Rows;
use crate::cost::median;
use crate::peers::installed;
use anyhow::Result;
use heddle_cli::args::BenchMachine;
use std::path::Path;

/// The target speed of the built-in machine, in millions of instructions per second.
const TARGET_MIPS: f64 = 300.0;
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

/// Runs the guest alternately on the built-in machine and on QEMU.
pub fn speed(rows: &mut Rows, command: &BenchMachine, dir: &Path) -> Result<()> {
    let (guest, empty_guest) = (Guest::compute(command.iterations), Guest::compute(0));
    let mut peers = [
        Peer::new("QEMU without icount", None, "for information"),
        Peer::new("QEMU -icount shift=0,sleep=off", Some("shift=0,sleep=off"), ">= 0.4"),
    ];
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
    rows.row("compute guest", ours, "the target", TARGET_MIPS, "MIPS", ">= 1");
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
