//! Times the moves of gdb in a session of `heddle debug`.

use anyhow::{Context, Result, ensure};
use heddle_cli::exit::{USAGE, coded};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

const GDB: &str = "gdb-multiarch";
/// The number of seconds after which gdb is killed, because a step in QEMU can hang.
const TIMEOUT_SECONDS: &str = "120";
/// The start of the line that gdb prints at each stop.
const VALUE_PREFIX: &str = "value at the stop: ";

/// A running `heddle debug`. It ends when this value is dropped.
pub(super) struct Session {
    server: Child,
    /// The gdb commands that connect to the session.
    connect: Vec<String>,
}

/// The output of `heddle debug`.
#[derive(Deserialize)]
struct Paused {
    gdb_commands: Vec<String>,
}

impl Session {
    /// Starts a session, and waits until the replay has paused at `icount`.
    pub(super) fn start(cluster: &Path, recording: &str, icount: u64) -> Result<Session> {
        let server = super::heddle(cluster)
            .args(["debug", recording, "--at", &icount.to_string()])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start heddle debug")?;
        let mut session = Session { server, connect: vec![] };
        let out = session.server.stdout.as_mut().context("heddle debug has no standard output")?;
        let paused = serde_json::Deserializer::from_reader(BufReader::new(out)).into_iter::<Paused>().next();
        let paused = paused.context("heddle debug ended before it paused")?;
        session.connect = paused.context("cannot parse the output of heddle debug")?.gdb_commands;
        Ok(session)
    }

    /// Watches the 8 bytes at `address`, and times `stops` repetitions of the gdb command `resume`.
    ///
    /// The time starts at an additional first stop, so it excludes connecting and loading the symbols.
    pub(super) fn stops_per_second(&self, address: &str, resume: &str, stops: usize) -> Result<f64> {
        let variable = format!("*(unsigned long long *) {address}");
        let reached = self.stops(&format!("watch {variable}"), &vec![resume; stops + 1], &variable)?;
        // QEMU reports a backward stop as a plain SIGTRAP, so only the value shows that gdb has reached another write.
        ensure!(
            reached.windows(2).all(|pair| pair[0].0 != pair[1].0),
            "a run of {resume} did not reach a new value"
        );
        Ok(stops as f64 / (reached[stops].1 - reached[0].1).as_secs_f64())
    }

    /// Runs the gdb command `setup`, and then `moves`. Returns the value of `expression` and the time after each move.
    pub(super) fn stops(&self, setup: &str, moves: &[&str], expression: &str) -> Result<Vec<(u64, Instant)>> {
        let mut command = Command::new("timeout");
        command.args(["--foreground", "--signal=KILL", TIMEOUT_SECONDS, GDB, "-nx", "-batch"]);
        for line in &self.connect {
            command.arg("-ex").arg(line);
        }
        command.args(["-ex", setup]);
        let print = format!("printf \"{VALUE_PREFIX}%llu\\n\", {expression}");
        for resume in moves {
            // `echo` flushes gdb's output, so that each stop is read when it happens.
            command.args(["-ex", resume, "-ex", print.as_str(), "-ex", "echo \\n"]);
        }
        let errors = tempfile::NamedTempFile::new().context("cannot create a temporary file")?;
        command.env("LC_ALL", "C").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(errors.reopen()?);
        let mut gdb = command.spawn().context("cannot start gdb")?;
        let lines = gdb.stdout.take().into_iter().flat_map(|out| BufReader::new(out).lines());
        let values =
            lines.map_while(Result::ok).filter_map(|line| line.strip_prefix(VALUE_PREFIX)?.parse().ok());
        let reached: Vec<(u64, Instant)> = values.map(|value| (value, Instant::now())).collect();
        let status = gdb.wait().context("cannot wait for gdb")?;
        ensure!(
            status.success() && reached.len() == moves.len(),
            "gdb completed {} of {} moves, and ended with {status}: {}",
            reached.len(),
            moves.len(),
            std::fs::read_to_string(errors.path()).unwrap_or_default()
        );
        Ok(reached)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // SIGTERM lets `heddle debug` stop its emulator and delete its files.
        let _ = kill_process(Pid::from_child(&self.server), Signal::TERM);
        let _ = self.server.wait();
    }
}

/// Checks that gdb is installed.
pub(super) fn check() -> Result<()> {
    match Command::new(GDB).arg("--version").output() {
        Ok(_) => Ok(()),
        Err(error) => Err(coded(USAGE, format!("cannot run {GDB}: {error}; install the package {GDB}"))),
    }
}
