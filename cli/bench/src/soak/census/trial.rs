//! Records and replays one guest of the census, on an embedded cluster of its own.

use super::case::{Activity, Case, Ending};
use super::setup::{Emulator, Setup};
use crate::soak::driver::{MATCH, describe, finish, succeed};
use crate::soak::variant::Snapshots;
use anyhow::{Context, Result, ensure};
use heddle_proto::verdict::Comparison;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

const DISK_BYTES: u64 = 1 << 20;
const INPUT: &[u8] = b"typed\n";
const RECORDING_LIMIT: Duration = Duration::from_secs(120);
const PAUSES: usize = 5;

/// The counts from a guest's replays.
#[derive(Default)]
pub struct Counts {
    /// The events whose threads were checked.
    pub checked: u64,
    pub wrong_thread: u64,
    /// The replays in spans that matched only after a new start from power-on.
    pub fallbacks: u64,
}

/// One guest and its directory.
pub struct Trial<'a> {
    case: &'a Case,
    emulator: &'a Emulator,
    dir: TempDir,
}

impl<'a> Trial<'a> {
    pub fn new(setup: &'a Setup, case: &'a Case) -> Result<Trial<'a>> {
        let dir = tempfile::tempdir()?;
        std::fs::copy(setup.guest(case), dir.path().join("guest"))?;
        std::fs::File::create(dir.path().join("disk"))?.set_len(DISK_BYTES)?;
        Ok(Trial { case, emulator: setup.emulator(case), dir })
    }

    /// Fails unless the guest ends as it should and every replay matches. Adds the replays' counts to `counts`.
    pub async fn run(&self, counts: &mut Counts) -> Result<()> {
        timeout(RECORDING_LIMIT, self.record()).await.context("heddle record hung")??;
        self.replay("1", counts).await?;
        if self.case.snapshots == Snapshots::Periodic {
            self.replay("2", counts).await.context("in spans")?;
        }
        Ok(())
    }

    pub async fn export(&self, to: &Path) -> Result<()> {
        let to = std::path::absolute(to)?;
        succeed(self.heddle().args(["export", &self.case.name(), "--to"]).arg(to)).await.map(drop)
    }

    /// Returns a command that knows only this guest's QEMU, so that a replay has jitter if the recording had.
    fn heddle(&self) -> Command {
        let mut command = Command::new(crate::heddle());
        command
            .current_dir(&self.dir)
            .env_remove("HEDDLE_CLUSTER")
            .env_remove("HEDDLE_TLS")
            .kill_on_drop(true);
        command.env("XDG_DATA_HOME", self.dir.path()).env("XDG_STATE_HOME", self.dir.path());
        command.env("PATH", &self.emulator.dir).env("XDG_CACHE_HOME", &self.emulator.dir);
        command
    }

    async fn record(&self) -> Result<()> {
        let case = self.case;
        let line = format!(
            "record qemu {} -- {} {}",
            case.heddle_options(),
            case.board.program,
            case.qemu_options()
        );
        let mut command = self.heddle();
        command.args(line.split(' ')).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut recorder = command.spawn().context("cannot start heddle record")?;
        let is_done = self.operate(&mut recorder).await?;
        let output = recorder.wait_with_output().await?;
        ensure!(is_done, "the guest did not finish; heddle record ended with {}", describe(&output));
        let is_expected = output.status.code() == Some(case.ending.exit_code().into());
        let has_warned = String::from_utf8_lossy(&output.stderr).contains("heddle: warning");
        ensure!(is_expected && !has_warned, "heddle record ended with {}", describe(&output));
        Ok(())
    }

    /// Acts as the guest's user until its console closes. Returns whether the guest has finished its work.
    async fn operate(&self, recorder: &mut Child) -> Result<bool> {
        let pid =
            recorder.id().and_then(|id| Pid::from_raw(id as i32)).context("heddle record has exited")?;
        let mut keyboard = recorder.stdin.take().filter(|_| self.case.has(Activity::Input));
        // With chaos, Heddle reads all input before it starts the guest.
        if let Some(mut keyboard) = keyboard.take_if(|_| self.case.has(Activity::Chaos)) {
            keyboard.write_all(INPUT).await?;
        }
        let mut lines = BufReader::new(recorder.stdout.take().expect("standard output is piped")).lines();
        let mut is_done = false;
        let mut must_pause = self.case.has(Activity::Pauses);
        while let Some(line) = lines.next_line().await? {
            if std::mem::take(&mut must_pause) {
                let paused = self.use_monitor(&["stop", "cont"].repeat(PAUSES)).await;
                // A guest that already has its input may have ended.
                if keyboard.is_some() || self.case.ending > Ending::Until {
                    paused?;
                }
            }
            if let Some(mut keyboard) = keyboard.take_if(|_| line == "ready") {
                keyboard.write_all(INPUT).await?;
            }
            if line == "done" {
                is_done = true;
                match self.case.ending {
                    Ending::Terminate => kill_process(pid, Signal::TERM)?,
                    Ending::Interrupt => kill_process(pid, Signal::INT)?,
                    Ending::Quit => self.use_monitor(&["quit"]).await?,
                    _ => {}
                }
            }
        }
        Ok(is_done)
    }

    async fn use_monitor(&self, commands: &[&str]) -> Result<()> {
        let socket = UnixStream::connect(self.dir.path().join("monitor")).await;
        let (answers, mut socket) = socket.context("cannot connect to the monitor")?.into_split();
        let mut answers = BufReader::new(answers).lines();
        for command in ["qmp_capabilities"].iter().chain(commands) {
            socket.write_all(json!({ "execute": command }).to_string().as_bytes()).await?;
            while let Some(answer) =
                answers.next_line().await?.filter(|answer| !answer.contains("\"return\""))
            {
                ensure!(!answer.contains("\"error\""), "QEMU has answered {command} with {answer}");
            }
            sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    async fn replay(&self, spans: &str, counts: &mut Counts) -> Result<()> {
        let output =
            finish(self.heddle().args(["replay", &self.case.name(), "--spans", spans, "-o", "json"])).await?;
        let report: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| format!("heddle replay ended with {}", describe(&output)))?;
        counts.checked += report["role_checked"].as_u64().unwrap_or_default();
        counts.wrong_thread += report["role_mismatches"].as_u64().unwrap_or_default();
        // A match can also follow a divergence that did not repeat, or lack the enforcement of threads. Its reason then says so.
        let reason = report["reason"].as_str().unwrap_or_default();
        let is_fallback = spans != "1" && reason.contains("matched from power-on");
        let is_plain = reason.is_empty() || reason.starts_with("not compared") || is_fallback;
        let is_match = report["conclusion"] == MATCH && is_plain && !reason.contains("roles");
        ensure!(is_match, "{}: {reason} {}", report["conclusion"], report["divergence"]);
        let is_listed =
            |item| report["not_compared"].as_array().is_some_and(|items| items.contains(&json!(item)));
        ensure!(!Comparison::ALL.map(Comparison::item).into_iter().any(is_listed), "{reason}");
        ensure!(report["digest"].is_string(), "no final state was compared: {reason}");
        counts.fallbacks += u64::from(is_fallback);
        Ok(())
    }
}
