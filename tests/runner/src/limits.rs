//! The limits of a run, and the host's free memory and disk space.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The thread limit grows with the number of cores, because more tests then run at the same time.
const THREADS_PER_CORE: u64 = 4096;
/// The free disk space that a run needs when it starts.
const DISK_MIB: u64 = 8 << 10;

/// The limits of a run. CONTRIBUTING.md describes the variables that change them.
pub struct Limits {
    pub time: Duration,
    pub memory_mib: u64,
    /// The number of threads in all processes, which is what the kernel's process limit counts.
    pub threads: u64,
    pub disk_mib: u64,
}

impl Limits {
    pub fn from_environment() -> Result<Limits> {
        let minutes = if std::env::var_os("HEDDLE_FULL").is_some() { 8 * 60 } else { 80 };
        let host_mib = host_memory_mib("MemTotal").context("cannot read MemTotal from /proc/meminfo")?;
        let cores = std::thread::available_parallelism()?.get() as u64;
        Ok(Limits {
            time: Duration::from_secs(variable("HEDDLE_TEST_SECONDS", minutes * 60)?),
            memory_mib: variable("HEDDLE_TEST_MEMORY_MIB", host_mib * 2 / 3)?,
            threads: variable("HEDDLE_TEST_PROCESSES", cores * THREADS_PER_CORE)?,
            disk_mib: variable("HEDDLE_TEST_DISK_MIB", DISK_MIB)?,
        })
    }
}

fn variable(name: &str, default: u64) -> Result<u64> {
    let Some(text) = std::env::var_os(name).filter(|text| !text.is_empty()) else { return Ok(default) };
    let number: Option<u32> = text.to_str().and_then(|text| text.parse().ok());
    let number = number.filter(|number| *number > 0).map(u64::from);
    number.with_context(|| format!("{name} is {text:?}, but must be a whole number from 1 to {}", u32::MAX))
}

/// Fails if one of the directories has less free space than `needed_mib`.
pub fn check_disk_space(dirs: &[PathBuf], needed_mib: u64) -> Result<()> {
    for dir in dirs {
        let free = free_disk_mib(dir).with_context(|| format!("cannot inspect {}", dir.display()))?;
        ensure!(
            free >= needed_mib,
            "too little disk space: {} has {free} MiB free, but needs {needed_mib} MiB (HEDDLE_TEST_DISK_MIB)",
            dir.display()
        );
    }
    Ok(())
}

/// Returns the free space of the file system that holds `path`.
pub fn free_disk_mib(path: &Path) -> rustix::io::Result<u64> {
    rustix::fs::statvfs(path).map(|stat| (stat.f_bavail * stat.f_frsize) >> 20)
}

/// Returns a value from `/proc/meminfo`.
pub fn host_memory_mib(key: &str) -> Option<u64> {
    Some(number_after(key, &std::fs::read_to_string("/proc/meminfo").ok()?)? >> 10)
}

/// Returns the number that follows `key` in a file of the kernel that has one key on each line.
pub fn number_after(key: &str, text: &str) -> Option<u64> {
    text.lines().find_map(|line| {
        let mut words = line.split_whitespace();
        if words.next()?.trim_end_matches(':') == key { words.next()?.parse().ok() } else { None }
    })
}
