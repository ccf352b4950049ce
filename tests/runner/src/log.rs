//! The log of a run. Each line is written at once, so the log shows what was running even if the run was killed.

use crate::limits::{free_disk_mib, host_memory_mib};
use anyhow::{Context, Result};
use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, UNIX_EPOCH};

const PRINT_TIMEOUT: Duration = Duration::from_secs(1);

/// A handle that appends to the file in `HEDDLE_TEST_LOG`. Several processes do so at the same time.
pub struct Log {
    file: File,
    path: PathBuf,
}

impl Log {
    /// Starts a new log, and keeps the previous one with the suffix `.old`.
    pub fn create() -> Result<Log> {
        let path = path()?;
        if path.is_file() {
            let old = path.with_added_extension("old");
            std::fs::rename(&path, &old).with_context(|| format!("cannot create {}", old.display()))?;
        }
        Log::open()
    }

    /// Opens the log of the current run.
    pub fn open() -> Result<Log> {
        let path = path()?;
        let file = File::options().create(true).append(true).open(&path);
        Ok(Log { file: file.with_context(|| format!("cannot open {}", path.display()))?, path })
    }

    /// Appends an event with the time in UTC, the host's free memory and the free space of the log's disk.
    pub fn write(&self, event: impl Display) {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let time = format!("{:02}:{:02}:{:02}", now / 3600 % 24, now / 60 % 60, now % 60);
        let memory = host_memory_mib("MemAvailable").unwrap_or(0);
        let disk = free_disk_mib(&self.path).unwrap_or(0);
        let line = format!("{time}  free: {memory} MiB memory, {disk} MiB disk  {event}\n");
        // A full disk must not stop the process that enforces the limits.
        let _ = (&self.file).write_all(line.as_bytes());
    }

    /// Appends an event, and prints it too.
    pub fn report(&self, event: impl Display) {
        self.write(&event);
        tell(event);
    }
}

/// Prints a message. Unlike `eprintln!`, this neither panics nor blocks for long if the reader has closed the pipe or
/// stopped reading, because the limits must be enforced then too.
pub fn tell(message: impl Display) {
    let line = format!("./test: {message}\n");
    let (sender, printed) = mpsc::channel();
    let print = move || sender.send(std::io::stderr().write_all(line.as_bytes()));
    if std::thread::Builder::new().spawn(print).is_ok() {
        let _ = printed.recv_timeout(PRINT_TIMEOUT);
    }
}

fn path() -> Result<PathBuf> {
    std::env::var_os("HEDDLE_TEST_LOG").map(PathBuf::from).context("HEDDLE_TEST_LOG is not set")
}
