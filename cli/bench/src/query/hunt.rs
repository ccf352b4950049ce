//! Compares a hunt for a bug of QEMU with a replay of the same Linux boot, on the embedded cluster.

use crate::Rows;
use crate::cost::{timed, timed_with_code};
use anyhow::{Context, Result, ensure};
use heddle_cli::exit::DIVERGED;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Records the guest of `arguments` for each run, and hunts twice. Only the first hunt has to add snapshots.
pub(super) fn measure(arguments: &[String], candidate: &Path, runs: u32, rows: &mut Rows) -> Result<()> {
    let mut pairs = [vec![], vec![]];
    for _ in 0..runs {
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        let heddle = |line: &str| {
            let mut command = Command::new(crate::heddle());
            command.env_remove("HEDDLE_CLUSTER").env("XDG_DATA_HOME", dir.path()).args(line.split(' '));
            command
        };
        timed(heddle("record qemu --name boot").args(arguments))?;
        let (replay, _) = timed(&mut heddle("replay boot"))?;
        for pairs in &mut pairs {
            let (hunt, out) =
                timed_with_code(heddle("hunt boot -o json --against").arg(candidate), DIVERGED)?;
            let report: Value =
                serde_json::from_slice(&out).context("cannot parse the output of heddle hunt")?;
            let finding = &report["finding"];
            ensure!(finding.is_object(), "the hunt has found no instruction");
            eprintln!("  the hunt blames {} at icount {}", finding["instruction"], finding["icount"]);
            pairs.push((hunt.cpu, replay.cpu));
        }
    }
    for (figure, pairs) in ["first hunt", "hunt with snapshots"].into_iter().zip(pairs) {
        rows.pairs(&format!("qemu, {figure}, all CPU"), &pairs, "a serial replay", "CPU s", "<= 4");
    }
    Ok(())
}
