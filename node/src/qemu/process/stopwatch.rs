//! Measures timeouts in QEMU's own time, so that they do not depend on the host's load.
//!
//! *Own time* is the time that QEMU could have used to make progress: the CPU time that it used, plus the time
//! in which all of its threads chose to sleep. On an idle host, it passes as fast as the wall clock. It stands
//! still while QEMU waits for a core, for the disk or for a block from the store, and while QEMU or Heddle is stopped by a signal.

use super::disk_server::DiskStatus;
use crate::error::Inconclusive;
use anyhow::{Result, ensure};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process_group};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The minimum interval between two samples of QEMU's threads.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The minimum interval between two searches for the group's processes, each of which reads all of `/proc`.
const LIST_INTERVAL: Duration = Duration::from_secs(2);
/// The most time that one sample accounts for. After a longer gap, Heddle itself was not running, and does not
/// know what QEMU did.
const GAP_MAX: Duration = Duration::from_millis(500);
/// If the host keeps QEMU from running for this long during one measurement, the measurement fails.
const BLOCKED_MAX: Duration = Duration::from_secs(600);

/// Measures the own time of a QEMU and the other processes in its process group, such as a wrapper script.
#[derive(Clone, Debug)]
pub struct Stopwatch {
    group: Pid,
    cancel: Arc<AtomicBool>,
    disks: Arc<DiskStatus>,
    /// The `/proc` directories of the group's processes, and when they were listed.
    members: Option<(Vec<PathBuf>, Instant)>,
    sampled_at: Instant,
    tally: Tally,
}

impl Stopwatch {
    /// Starts a measurement of process group `group`, which fails once `cancel` is set.
    pub(crate) fn start(group: Pid, cancel: Arc<AtomicBool>) -> Stopwatch {
        Stopwatch {
            group,
            cancel,
            disks: Arc::default(),
            members: None,
            sampled_at: Instant::now(),
            tally: Tally::default(),
        }
    }

    /// Makes the measurement stand still while QEMU waits for a block of its disks, and fail if that never comes.
    pub(super) fn with_disks(self, disks: Arc<DiskStatus>) -> Stopwatch {
        Stopwatch { disks, ..self }
    }

    /// Starts again from zero.
    pub fn restart(&mut self) {
        self.sampled_at = Instant::now();
        self.tally = Tally::default();
    }

    /// Returns QEMU's own time since the start. Call this at least twice per second while waiting for QEMU.
    ///
    /// Fails with [`Inconclusive`] if the host has kept QEMU from running for ten minutes since the start.
    pub fn elapsed(&mut self) -> Result<Duration> {
        ensure!(!self.cancel.load(Ordering::Relaxed), "the task was cancelled");
        self.disks.check()?;
        let gap = self.sampled_at.elapsed();
        if gap >= SAMPLE_INTERVAL {
            self.sampled_at += gap;
            self.members.take_if(|(_, listed_at)| listed_at.elapsed() > LIST_INTERVAL);
            let (members, _) = self.members.get_or_insert_with(|| (members(self.group), Instant::now()));
            let mut sample = sample(members);
            if self.disks.is_reading() {
                sample.activity = Activity::Blocked;
            }
            self.tally.add(gap, sample);
        }
        Ok(self.tally.own_time()?)
    }

    /// Returns whether the process group still exists.
    pub(super) fn has_process(&self) -> bool {
        test_kill_process_group(self.group) != Err(Errno::SRCH)
    }
}

/// The state of a process group's threads. If their states differ, the greatest value counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Activity {
    Asleep,
    /// Running, or waiting for a core.
    Runnable,
    /// Stopped, or waiting for the disk. CPU time does not count then, because QEMU's vCPU thread spins while
    /// it waits for another thread's disk request.
    Blocked,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    activity: Activity,
    /// The CPU time that the processes have used since they started.
    cpu: Duration,
}

/// The sum of the samples of one measurement.
#[derive(Clone, Copy, Debug, Default)]
struct Tally {
    observed: Duration,
    own: Duration,
    cpu: Option<Duration>,
}

impl Tally {
    /// Adds a sample that was taken `gap` after the previous one.
    fn add(&mut self, gap: Duration, sample: Sample) {
        let gap = gap.min(GAP_MAX);
        let used = self.cpu.replace(sample.cpu).map_or(Duration::ZERO, |cpu| sample.cpu.saturating_sub(cpu));
        let own = match sample.activity {
            Activity::Asleep => used + gap,
            Activity::Runnable => used,
            Activity::Blocked => Duration::ZERO,
        };
        self.observed += gap;
        // Two spinning threads must not make the time pass twice as fast.
        self.own = (self.own + own).min(self.observed);
    }

    fn own_time(&self) -> Result<Duration, Inconclusive> {
        if self.observed - self.own < BLOCKED_MAX {
            return Ok(self.own);
        }
        Err(Inconclusive(format!(
            "QEMU could not run for {} minutes, because it was stopped or the host is overloaded; try again",
            BLOCKED_MAX.as_secs() / 60
        )))
    }
}

/// Returns the `/proc` directories of the processes in `group`.
fn members(group: Pid) -> Vec<PathBuf> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_name().as_encoded_bytes().first().is_some_and(u8::is_ascii_digit))
        .map(|entry| entry.path())
        .filter(|process| read_stat(process).is_some_and(|stat| stat.group == group.as_raw_nonzero().get()))
        .collect()
}

/// Samples the processes with these `/proc` directories.
fn sample(processes: &[PathBuf]) -> Sample {
    let mut activity = None;
    let mut cpu = Duration::ZERO;
    for process in processes {
        cpu += read_stat(process).map_or(Duration::ZERO, |stat| stat.cpu);
        for thread in std::fs::read_dir(process.join("task")).into_iter().flatten().flatten() {
            activity = activity.max(read_stat(&thread.path()).map(|stat| stat.activity));
        }
    }
    // If the host hides the processes, nothing shows that they had a chance to run.
    Sample { activity: activity.unwrap_or(Activity::Blocked), cpu }
}

/// The fields of a process's or thread's `stat` file that Heddle needs.
pub(super) struct Stat {
    activity: Activity,
    group: i32,
    /// The user and system CPU time.
    pub(super) cpu: Duration,
}

/// Reads the `stat` file in the `/proc` directory `dir`. Returns `None` if the process has exited.
pub(super) fn read_stat(dir: &Path) -> Option<Stat> {
    let text = std::fs::read_to_string(dir.join("stat")).ok()?;
    // The fields follow the last `)`, because the command name before it can contain any character.
    let fields: Vec<&str> = text.rsplit(')').next()?.split_whitespace().collect();
    let activity = match *fields.first()? {
        "S" | "Z" | "X" => Activity::Asleep,
        "R" => Activity::Runnable,
        _ => Activity::Blocked,
    };
    let ticks = |at: usize| fields.get(at)?.parse::<u64>().ok();
    let cpu_ms = (ticks(11)? + ticks(12)?) * 1000 / rustix::param::clock_ticks_per_second();
    Some(Stat { activity, group: fields.get(2)?.parse().ok()?, cpu: Duration::from_millis(cpu_ms) })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the own time after `count` samples, each `gap_ms` and `cpu_ms` of CPU time after the previous one.
    fn own_ms(count: u32, gap_ms: u64, cpu_ms: u64, activity: impl Fn(u32) -> Activity) -> Option<u128> {
        let mut tally = Tally { cpu: Some(Duration::ZERO), ..Tally::default() };
        for number in 1..=count {
            let sample = Sample { activity: activity(number), cpu: Duration::from_millis(cpu_ms) * number };
            tally.add(Duration::from_millis(gap_ms), sample);
        }
        tally.own_time().ok().map(|own| own.as_millis())
    }

    #[test]
    fn own_time_follows_the_wall_clock_on_an_idle_host() {
        assert_eq!(own_ms(80, 100, 0, |_| Activity::Asleep), Some(8000));
        assert_eq!(own_ms(80, 100, 100, |_| Activity::Runnable), Some(8000));
        assert_eq!(own_ms(80, 100, 200, |_| Activity::Runnable), Some(8000));
        let half_asleep = |number| if number % 2 == 0 { Activity::Asleep } else { Activity::Runnable };
        assert_eq!(own_ms(80, 100, 50, half_asleep), Some(8000));
    }

    #[test]
    fn own_time_excludes_time_that_the_host_withholds() {
        assert_eq!(own_ms(200, 100, 5, |_| Activity::Runnable), Some(1000));
        assert_eq!(own_ms(200, 100, 100, |_| Activity::Blocked), Some(0));
        // Heddle itself was stopped for an hour.
        assert_eq!(own_ms(1, 3_600_000, 0, |_| Activity::Asleep), Some(500));
        assert_eq!(own_ms(5999, 100, 0, |_| Activity::Blocked), Some(0));
        assert_eq!(own_ms(6000, 100, 0, |_| Activity::Blocked), None);
    }
}
