//! Measures backward moves in gdb, and replays of a board whose snapshots do not restore.

use super::gdb::Session;
use super::{SNAPSHOTS, SPANS, heddle, run_on_cluster};
use crate::Rows;
use crate::cost::timed;
use crate::machine::LINUX_APPEND;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::path::Path;

/// The function that `reverse-continue` goes back to. Linux calls it once, at its start.
const FUNCTION: &str = "start_kernel";
/// The number of timed backward steps.
const STEPS: usize = 10;

/// The output of `heddle state`.
#[derive(Deserialize)]
struct State {
    icount: u64,
    pc: String,
}

/// The benchmark, on a cluster that has no cache.
pub(super) struct Seeks<'a> {
    pub(super) cluster: &'a Path,
    pub(super) runs: u32,
}

impl Seeks<'_> {
    /// Compares a `reverse-continue` through a whole boot with the query that finds the same call.
    pub(super) async fn reverse_continue(&self, arguments: &[String], rows: &mut Rows) -> Result<()> {
        timed(heddle(self.cluster).args(["record", "builtin", "--name", "boot"]).args(arguments))?;
        let call = self.state("boot", FUNCTION)?;
        let end = self.state("boot", "end-10")?;
        let mut pairs = vec![];
        for _ in 0..self.runs {
            let query = self.seconds(&["query", "boot", "calls", FUNCTION, "--last", "--no-values"]).await?;
            let session = Session::start(self.cluster, "boot", end.icount)?;
            let stops =
                session.stops(&format!("break *{}", call.pc), &["echo", "reverse-continue"], "$pc")?;
            ensure!(format!("{:#x}", stops[1].0) == call.pc, "gdb did not stop at {FUNCTION}");
            pairs.push(((stops[1].1 - stops[0].1).as_secs_f64(), query));
        }
        rows.pairs("builtin, long reverse-continue", &pairs, "the same query", "s", "<= 1.5");
        Ok(())
    }

    /// Compares each `reverse-stepi` after the first with a serial replay, at a position that is far from a snapshot.
    pub(super) async fn reverse_step(&self, arguments: &[String], rows: &mut Rows) -> Result<()> {
        timed(heddle(self.cluster).args(["record", "qemu", "--name", "pc"]).args(arguments))?;
        let init = self.state("pc", "kernel_execve")?;
        let mut pairs = vec![];
        for _ in 0..self.runs {
            let replay = self.seconds(&["replay", "pc", "--spans", "1"]).await?;
            let session = Session::start(self.cluster, "pc", init.icount)?;
            let stops = session.stops("echo", &["reverse-stepi"; STEPS + 1], "$pc")?;
            ensure!(stops[0].0 != stops[STEPS].0, "gdb did not move");
            pairs.push(((stops[STEPS].1 - stops[0].1).as_secs_f64() / STEPS as f64, replay));
        }
        rows.pairs("qemu, reverse-stepi after the first", &pairs, "a serial replay", "s", "<= 0.04");
        Ok(())
    }

    /// Compares replays in spans with a serial one, for the Linux guest in `dir` on QEMU's riscv64 `virt`.
    pub(super) async fn riscv_spans(&self, dir: &Path, rows: &mut Rows) -> Result<()> {
        let mut pairs = vec![];
        for run in 0..self.runs {
            let name = &format!("riscv-{run}");
            let mut record = heddle(self.cluster);
            record.args([
                "record",
                "qemu",
                "--name",
                name,
                "--",
                "qemu-system-riscv64",
                "-M",
                "virt",
                "-m",
                "256",
            ]);
            record.args(["-nographic", "-nic", "none", "-icount", "shift=3", "-append", LINUX_APPEND]);
            for (option, file) in [("-bios", "fw_dynamic.bin"), ("-kernel", "Image"), ("-initrd", "initrd")] {
                record.arg(option).arg(dir.join(file));
            }
            timed(&mut record)?;
            timed(heddle(self.cluster).args(["index", name, "--snapshots", SNAPSHOTS]))?;
            let mut seconds = [0.0; 2];
            // The order alternates, because the first replay also indexes the console.
            for side in [run % 2, 1 - run % 2] {
                seconds[side as usize] =
                    self.seconds(&["replay", name, "--spans", [SPANS, "1"][side as usize]]).await?;
            }
            pairs.push(seconds.into());
        }
        rows.pairs("riscv64 virt, replay in spans", &pairs, "a serial replay", "s", "<= 0.7");
        Ok(())
    }

    fn state(&self, recording: &str, position: &str) -> Result<State> {
        let (_, out) = timed(heddle(self.cluster).args(["state", recording, "--at", position]))?;
        serde_json::from_slice(&out).context("cannot parse the output of heddle state")
    }

    async fn seconds(&self, arguments: &[&str]) -> Result<f64> {
        Ok(run_on_cluster(heddle(self.cluster).args(arguments)).await?.0.wall)
    }
}
