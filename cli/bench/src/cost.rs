//! Measures the CPU time and wall-clock time of this process, of its children and of the cluster's
//! components, and their memory.

use anyhow::{Context, Result, ensure};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};
use std::ops::AddAssign;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// The number of clock ticks per second. `/proc` reports CPU time in ticks.
const TICKS: f64 = 100.0;
/// A cluster that uses fewer cores than this is idle.
const IDLE_CORES: f64 = 0.25;

/// The time that an operation took.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Cost {
    /// CPU time in seconds.
    pub cpu: f64,
    /// Wall-clock time in seconds.
    pub wall: f64,
}

impl Cost {
    /// A cost of zero.
    pub const NONE: Cost = Cost { cpu: 0.0, wall: 0.0 };
}

impl AddAssign for Cost {
    fn add_assign(&mut self, more: Cost) {
        self.cpu += more.cpu;
        self.wall += more.wall;
    }
}

/// Returns the user plus system CPU seconds of a process or, with `children`, of its terminated children.
pub fn process_cpu_seconds(process: &str, children: bool) -> f64 {
    let stat = std::fs::read_to_string(format!("/proc/{process}/stat")).unwrap_or_default();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    let at = if children { 13 } else { 11 };
    let tick = |at: usize| fields.get(at).and_then(|field| field.parse::<f64>().ok()).unwrap_or(0.0);
    (tick(at) + tick(at + 1)) / TICKS
}

/// Returns the process ids of the children of the process `parent`.
pub fn children(parent: &str) -> Vec<String> {
    let Ok(entries) = std::fs::read_dir("/proc") else { return vec![] };
    let ids = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
    ids.filter(|id| id.bytes().all(|byte| byte.is_ascii_digit()))
        .filter(|id| {
            let stat = std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
            stat.rsplit(')').next().and_then(|rest| rest.split_whitespace().nth(1)) == Some(parent)
        })
        .collect()
}

/// Returns the CPU seconds of the cluster's components, which are the running children of this process.
pub fn cluster_cpu_seconds() -> f64 {
    let components = children(&std::process::id().to_string());
    components.iter().map(|id| process_cpu_seconds(id, false) + process_cpu_seconds(id, true)).sum()
}

/// Waits up to five seconds for the cluster to become idle, so that leftover work from one run does not count
/// towards the next.
pub async fn wait_until_cluster_idle() {
    becomes_idle(Duration::from_millis(100), Duration::from_secs(5)).await;
}

/// Waits until the cluster has been idle for `period`. Returns false if that has not happened within `timeout`.
pub async fn becomes_idle(period: Duration, timeout: Duration) -> bool {
    let deadline = Instant::now() + timeout;
    while Instant::now() < deadline {
        let before = cluster_cpu_seconds();
        tokio::time::sleep(period).await;
        if cluster_cpu_seconds() - before < IDLE_CORES * period.as_secs_f64() {
            return true;
        }
    }
    false
}

/// Runs a command to completion, and returns its cost and its standard output.
pub fn timed(command: &mut Command) -> Result<(Cost, Vec<u8>)> {
    timed_with_code(command, 0)
}

/// Like [`timed`], for a command that must exit with `code`.
pub fn timed_with_code(command: &mut Command, code: u8) -> Result<(Cost, Vec<u8>)> {
    let before = process_cpu_seconds("self", true);
    let started_at = Instant::now();
    let done = command.stdin(Stdio::null()).output().context("cannot start the command")?;
    ensure!(
        done.status.code() == Some(code.into()),
        "{:?} failed with {}: {}",
        command.get_program(),
        done.status,
        String::from_utf8_lossy(&done.stderr)
    );
    let cost =
        Cost { cpu: process_cpu_seconds("self", true) - before, wall: started_at.elapsed().as_secs_f64() };
    Ok((cost, done.stdout))
}

/// Returns the mean of the lowest quarter of the values, or zero if there are none. Other activity on the
/// host can only slow a run down, so the fastest runs have the least noise (Chen and Revels, "Robust
/// benchmarking in noisy environments", 2016).
pub fn lowest_quarter_mean(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.truncate(values.len().div_ceil(4));
    values.iter().sum::<f64>() / values.len().max(1) as f64
}

/// Returns the first and third quartiles, or zeros if there are no values.
pub fn quartiles(mut values: Vec<f64>) -> (f64, f64) {
    values.sort_by(f64::total_cmp);
    let last = values.len().saturating_sub(1);
    let at = |index: usize| values.get(index).copied().unwrap_or_default();
    (at(last / 4), at(last - last / 4))
}

/// Returns the median, or zero if there are no values.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let at = |index: usize| values.get(index).copied().unwrap_or_default();
    f64::midpoint(at(values.len().saturating_sub(1) / 2), at(values.len() / 2))
}

/// A stopwatch for the CPU time and wall-clock time of this process.
#[derive(Clone, Copy, Debug)]
pub struct Meter {
    started_at: Instant,
    cpu: f64,
}

impl Meter {
    /// Starts measuring.
    pub fn start() -> Meter {
        Meter { started_at: Instant::now(), cpu: own_cpu() }
    }

    /// Returns the cost of all threads since the start.
    pub fn cost(&self) -> Cost {
        Cost { cpu: own_cpu() - self.cpu, wall: self.started_at.elapsed().as_secs_f64() }
    }
}

/// Returns the resident memory of a process in bytes.
pub fn resident(pid: Option<u32>) -> f64 {
    let text = pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/statm")).ok());
    let pages = text.and_then(|text| text.split_whitespace().nth(1)?.parse::<f64>().ok());
    pages.unwrap_or(0.0) * 4096.0
}

/// Returns the highest resident memory that a process has had, in bytes.
pub fn peak_resident(pid: Option<u32>) -> f64 {
    let text = pid.and_then(|pid| std::fs::read_to_string(format!("/proc/{pid}/status")).ok());
    let kib =
        text.and_then(|text| text.split_once("VmHWM:")?.1.split_whitespace().next()?.parse::<f64>().ok());
    kib.unwrap_or(f64::NAN) * 1024.0
}

/// Returns the CPU seconds of this process, at a finer resolution than `/proc` offers.
fn own_cpu() -> f64 {
    let time = clock_gettime(ClockId::ProcessCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 / 1e9
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quartiles_enclose_the_middle_half() {
        assert_eq!(quartiles((0..9).rev().map(f64::from).collect()), (2.0, 6.0));
        assert_eq!((quartiles(vec![3.0]), quartiles(vec![])), ((3.0, 3.0), (0.0, 0.0)));
    }

    #[test]
    fn lowest_quarter_mean_ignores_slow_runs() {
        assert_eq!(lowest_quarter_mean(vec![9.0, 2.0, 30.0, 4.0, 8.0]), 3.0);
        assert_eq!((lowest_quarter_mean(vec![5.0]), lowest_quarter_mean(vec![])), (5.0, 0.0));
    }
}
