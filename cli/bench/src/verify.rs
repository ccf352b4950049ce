//! `heddle bench verify`: compares `heddle record --verify` with a recording and a separate replay.

use crate::boot::PC;
use crate::cost::{timed, wait_until_cluster_idle};
use crate::machine::compute::Parameters;
use crate::{Rows, start_cluster};
use anyhow::{Context, Result};
use heddle_cli::args::{BenchVerify, Format};
use heddle_cli::exit::OK;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// The iterations of the built-in machine's guest, which take about two billion instructions.
const ITERATIONS: u64 = 10_000;

/// A guest to record on a cluster.
struct Guest<'a> {
    cluster: &'a Path,
    /// The subcommand of `heddle record`.
    emulator: &'a str,
    /// The last arguments of that subcommand.
    arguments: Vec<String>,
}

/// The times of one way to record and verify a guest, in seconds.
struct Times {
    recording: f64,
    /// The time from the end of the recording to the verdict.
    verdict: f64,
}

/// Runs the verification benchmark.
pub async fn verify(command: BenchVerify, format: Format) -> Result<u8> {
    let is_wanted = |part: &str| command.part.is_empty() || command.part.iter().any(|wanted| wanted == part);
    if is_wanted("qemu") {
        PC.check(&command.guests)?;
    }
    let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let cluster = start_cluster(&dir.path().join("cluster"), 1).await?;
    let boot = [vec!["--".into()], PC.command_line(&command.guests, "5", 0)].concat();
    let image = dir.path().join("bench.bin");
    let parameters = Parameters { iterations: ITERATIONS, ..Parameters::default() };
    std::fs::write(&image, parameters.image()).context("cannot write the guest")?;
    let compute = vec!["--memory".into(), "16M".into(), "--bios".into(), image.display().to_string()];
    let mut rows = Rows::default();
    for (emulator, arguments) in [("builtin", compute), ("qemu", boot)] {
        if is_wanted(emulator) {
            Guest { cluster: cluster.dir(), emulator, arguments }.measure(command.runs, &mut rows).await?;
        }
    }
    rows.print("verify", format)?;
    Ok(OK)
}

impl Guest<'_> {
    async fn measure(&self, runs: u32, rows: &mut Rows) -> Result<()> {
        // The first recording stores the guest's files, and the first replay fills the node's caches.
        self.separately().await?;
        let mut recordings = vec![];
        let mut verdicts = vec![];
        for run in 0..runs {
            // Alternate the order, so that a drift in the host's speed favors neither.
            let (verified, separate) = if run % 2 == 0 {
                (self.while_recording().await?, self.separately().await?)
            } else {
                let separate = self.separately().await?;
                (self.while_recording().await?, separate)
            };
            recordings.push((verified.recording, separate.recording));
            verdicts.push((verified.verdict, separate.verdict));
        }
        let name = |figure: &str| format!("{}, {figure}", self.emulator);
        rows.pairs(&name("recording with --verify"), &recordings, "without --verify", "s", "for information");
        rows.pairs(&name("wait for the verdict"), &verdicts, "a separate replay", "s", "for information");
        Ok(())
    }

    async fn while_recording(&self) -> Result<Times> {
        let summary = self.record(&["--verify"]).await?;
        Ok(Times { recording: number(&summary, "seconds")?, verdict: number(&summary, "verify_seconds")? })
    }

    async fn separately(&self) -> Result<Times> {
        let summary = self.record(&[]).await?;
        let name = summary["recording"].as_str().context("the output of heddle record has no name")?;
        let (replay, _) = timed(self.heddle().args(["replay", name]))?;
        Ok(Times { recording: number(&summary, "seconds")?, verdict: replay.wall })
    }

    /// Records the guest, and returns the summary that `heddle record` prints.
    async fn record(&self, options: &[&str]) -> Result<Value> {
        wait_until_cluster_idle().await;
        let (_, out) =
            timed(self.heddle().args(["record", self.emulator]).args(options).args(&self.arguments))?;
        serde_json::from_slice(&out).context("cannot parse the output of heddle record")
    }

    fn heddle(&self) -> Command {
        let mut command = Command::new(crate::heddle());
        command.arg("--cluster").arg(self.cluster).args(["-o", "json"]);
        command
    }
}

fn number(summary: &Value, key: &str) -> Result<f64> {
    summary[key].as_f64().with_context(|| format!("the output of heddle record has no number {key}"))
}
