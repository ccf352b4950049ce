//! Runs the `heddle` commands of the soak benchmark, each with a time limit.

use super::variant::{Ending, Variant};
use crate::boot::{BOOTED, DONE};
use anyhow::{Context, Result, ensure};
use heddle_cli::args::BenchSoak;
use heddle_cli::exit::{DIVERGED, INTERRUPTED, TIMEOUT};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub const MATCH: &str = "match";
pub const INCONCLUSIVE: &str = "inconclusive";

/// The time after which a command is killed.
const COMMAND_LIMIT: Duration = Duration::from_secs(600);
/// The `--timeout` of a replay, which is shorter so that the command can report it.
const REPLAY_LIMIT: &str = "9m";
/// How long a guest sleeps before it powers off, if something else should end its recording first.
const IDLE_SECONDS: u32 = 120;

/// Runs `heddle` on the benchmark's cluster.
pub struct Driver {
    /// The cluster's directory.
    pub cluster: PathBuf,
    /// The directory with the Linux guests.
    pub guests: PathBuf,
}

impl Driver {
    pub fn heddle(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(crate::heddle());
        command.arg("--cluster").arg(&self.cluster).args(arguments);
        command
    }

    /// Records a boot, and ends the recording as `variant` specifies. Returns whether `--verify`, which a boot with several CPUs
    /// gets, has rejected the recording.
    pub async fn record_boot(&self, name: &str, variant: &Variant) -> Result<bool> {
        let mut command = self.heddle(&["record", "qemu", "--name", name]);
        command.args(variant.snapshots.record_options());
        if variant.cpus > 1 {
            command.args(["--smp", &variant.cpus.to_string(), "--verify"]);
        }
        if variant.ending == Ending::Until {
            command.args(["--until", DONE]);
        }
        let idle_seconds = if variant.ending == Ending::PowerOff { 0 } else { IDLE_SECONDS };
        command.arg("--").args(variant.board.command_line(&self.guests, variant.shift, idle_seconds));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut recorder = command.spawn().context("cannot start heddle record")?;
        let pid =
            recorder.id().and_then(|id| Pid::from_raw(id as i32)).context("heddle record has exited")?;
        let console = recorder.stdout.take().expect("standard output is piped");
        let mut keyboard = recorder.stdin.take().filter(|_| variant.cpus > 1);
        let signal = match variant.ending {
            Ending::Terminate => Some(Signal::TERM),
            Ending::Interrupt => Some(Signal::INT),
            Ending::PowerOff | Ending::Until => None,
        };
        // The recorder is reaped only after its console has closed, so `pid` cannot name another process.
        let mut is_done = false;
        let recorded = async {
            let mut lines = BufReader::new(console).split(b'\n');
            let mut has_booted = false;
            while let Some(line) = lines.next_segment().await? {
                is_done |= String::from_utf8_lossy(&line).contains(DONE);
                if !has_booted && String::from_utf8_lossy(&line).contains(BOOTED) {
                    has_booted = true;
                    if let Some(mut keyboard) = keyboard.take() {
                        keyboard.write_all(b"a typed line\n").await?;
                    }
                    if let Some(signal) = signal {
                        sleep(variant.signal_delay).await;
                        kill_process(pid, signal)?;
                    }
                }
            }
            anyhow::Ok((has_booted, recorder.wait_with_output().await?))
        };
        let (has_booted, output) = timeout(COMMAND_LIMIT, recorded).await.context("heddle record hung")??;
        // The recorder reports both signals with the same exit code.
        let is_rejected = variant.cpus > 1 && output.status.code() == Some(DIVERGED.into());
        let has_ended_well = output.status.success()
            || is_rejected
            || (signal.is_some() && output.status.code() == Some(INTERRUPTED.into()));
        ensure!(has_ended_well, "heddle record failed with {}", describe(&output));
        ensure!(
            has_booted,
            "the guest did not print {BOOTED:?}; heddle record ended with {}",
            describe(&output)
        );
        ensure!(is_done || signal.is_some(), "the guest did not print {DONE:?}");
        Ok(is_rejected)
    }

    /// Replays a recording, and returns the conclusion.
    pub async fn replay(&self, name: &str, options: &[&str]) -> Result<String> {
        let mut command = self.heddle(&["replay", name, "-o", "json", "--timeout", REPLAY_LIMIT]);
        let output = finish(command.args(options)).await?;
        let result: Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        match result["conclusion"].as_str().or(result["verdict"].as_str().filter(|word| *word != "error")) {
            Some(conclusion) => Ok(conclusion.into()),
            None if output.status.code() == Some(TIMEOUT.into()) => Ok(INCONCLUSIVE.into()),
            None => {
                anyhow::bail!("heddle replay reported no conclusion, and ended with {}", describe(&output))
            }
        }
    }

    /// Exports a recording to a file in `dir`.
    pub async fn export(&self, name: &str, dir: &Path) -> Result<()> {
        succeed(self.heddle(&["export", name, "--to"]).arg(dir)).await.map(drop)
    }
}

/// Runs a task for each of the `--boots` seeds, `--jobs` at a time, and returns the results in any order.
pub async fn for_each_seed<F>(command: &BenchSoak, start: impl Fn(u64) -> F) -> Result<Vec<F::Output>>
where
    F: Future<Output: Send> + Send + 'static,
{
    let seed = command.seed.unwrap_or_else(|| rand::random::<u32>().into());
    eprintln!("seed {seed}, boots: {}, busy loops: {}", command.boots, command.load);
    let mut running = JoinSet::new();
    let mut results = vec![];
    for number in 0..command.boots {
        if running.len() >= command.jobs as usize {
            results.extend(running.join_next().await.transpose()?);
        }
        running.spawn(start(seed.wrapping_add(number.into())));
    }
    results.extend(running.join_all().await);
    Ok(results)
}

/// Runs a command that must succeed, and returns its standard output.
pub async fn succeed(command: &mut Command) -> Result<String> {
    let output = finish(command).await?;
    ensure!(output.status.success(), "{:?} failed with {}", command.as_std(), describe(&output));
    Ok(String::from_utf8_lossy(&output.stdout).into())
}

pub async fn finish(command: &mut Command) -> Result<Output> {
    let text = format!("{:?}", command.as_std());
    let output = timeout(COMMAND_LIMIT, command.stdin(Stdio::null()).kill_on_drop(true).output()).await;
    output.with_context(|| format!("{text} hung"))?.with_context(|| format!("cannot start {text}"))
}

pub fn describe(output: &Output) -> String {
    format!("{}: {}", output.status, String::from_utf8_lossy(&output.stderr).trim())
}
