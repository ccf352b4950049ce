//! Runs guests concurrently, each in its own process, on one shared CPU.
//!
//! A host's speed varies from second to second, and this variation is far larger than the overhead of
//! recording. Processes that share a CPU are affected equally by the variation, so the ratio of their CPU
//! times is accurate.
//!
//! The benchmark lets the kernel's scheduler switch between the processes. Stopping and resuming them in turn
//! would distort the result: a resumed process wakes all of its threads and fires all of its timers, which
//! takes as much CPU time as recording does.

use super::engine::Milestone;
use super::guests::Guests;
use crate::cost::Cost;
use anyhow::{Context, Result, bail};
use heddle_cli::args::BenchMachine;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

/// A message from a child process to the benchmark, sent as one line of JSON.
#[derive(Debug, Serialize, Deserialize)]
pub enum ChildMessage {
    /// The child has reached a milestone and waits for permission to continue.
    Milestone(Milestone),
    /// The child has finished.
    Done(ChildReport),
}

/// The cost and the result of a child process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ChildReport {
    /// The time that the process used from the guest's power-on to the end of the run.
    pub guest: Cost,
    /// Like `guest`, plus the time to load the guest and to store or fetch its files.
    pub whole: Cost,
    /// The final instruction count.
    pub icount: u64,
    /// The id of the recording, if the child made one.
    pub recording: Option<String>,
}

/// A child process that runs one guest.
struct Runner {
    process: Child,
    stdout: BufReader<ChildStdout>,
    stdin: ChildStdin,
    /// The child's result, or `None` until it has finished.
    outcome: Option<ChildReport>,
}

impl Runner {
    fn start(command: &BenchMachine, cluster: &Path, one: &str) -> Result<Runner> {
        let program = std::env::current_exe().context("cannot find the path of this program")?;
        let mut process = Command::new(program)
            .arg("--cluster")
            .arg(cluster)
            .args(["bench", "machine", "--one", one, "--iterations", &command.iterations.to_string()])
            .arg("--guest")
            .arg(Guests::new(&command.guest).linux)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .with_context(|| format!("cannot start a process for {one}"))?;
        let stdin = process.stdin.take();
        let stdout = process.stdout.take();
        let (stdin, stdout) = stdin.zip(stdout).context("the child process has no pipes")?;
        Ok(Runner { process, stdout: BufReader::new(stdout), stdin, outcome: None })
    }

    /// Waits until the child reaches its next milestone or finishes.
    fn wait_for_milestone(&mut self) -> Result<()> {
        let mut line = String::new();
        while self.outcome.is_none() {
            line.clear();
            if self.stdout.read_line(&mut line).context("cannot read from the child process")? == 0 {
                bail!("the child process exited without a result");
            }
            match serde_json::from_str(&line) {
                Ok(ChildMessage::Milestone(_)) => return Ok(()),
                Ok(ChildMessage::Done(outcome)) => self.outcome = Some(outcome),
                Err(_) => {}
            }
        }
        self.process.wait().context("cannot wait for the child process")?;
        Ok(())
    }

    /// Lets the child continue to its next milestone.
    fn resume(&mut self) -> Result<()> {
        match self.outcome {
            Some(_) => Ok(()),
            None => self.stdin.write_all(b"\n").context("cannot write to the child process"),
        }
    }
}

impl Drop for Runner {
    fn drop(&mut self) {
        // Ignore errors, because the child may already have exited.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// A guard that restricts this thread, and the processes that it starts, to a subset of its CPUs.
pub struct Pinned(CpuSet);

impl Pinned {
    /// Pins to the last CPU. All guests run there, because the CPUs of a host can differ in speed.
    fn to_one() -> Result<Pinned> {
        Pinned::to(|cpu, last| cpu == last)
    }

    /// Pins to all CPUs except the last, so that the store does not compete with the guests.
    pub fn to_others() -> Result<Pinned> {
        Pinned::to(|cpu, last| cpu != last)
    }

    fn to(is_wanted: fn(usize, usize) -> bool) -> Result<Pinned> {
        let all = sched_getaffinity(None).context("cannot read the CPU affinity")?;
        let ours: Vec<usize> = (0..CpuSet::MAX_CPU).filter(|cpu| all.is_set(*cpu)).collect();
        let last = *ours.last().context("the CPU affinity mask is empty")?;
        let mut some = CpuSet::new();
        // On a host with one CPU, the guests and the store have to share it.
        ours.iter().filter(|cpu| ours.len() == 1 || is_wanted(**cpu, last)).for_each(|cpu| some.set(*cpu));
        sched_setaffinity(None, &some).context("cannot set the CPU affinity")?;
        Ok(Pinned(all))
    }
}

impl Drop for Pinned {
    fn drop(&mut self) {
        let _ = sched_setaffinity(None, &self.0);
    }
}

/// Runs one process for each workload, and returns their costs.
///
/// The processes load their guests one at a time, and then run the guests concurrently. When all guests have
/// printed their final message, the processes finish one at a time, in reverse order. A recorder waits for
/// the store as it finishes, and that wait could not be measured if it overlapped with the work of another
/// process.
pub fn together(command: &BenchMachine, cluster: &Path, workloads: &[String]) -> Result<Vec<ChildReport>> {
    let _pinned = Pinned::to_one()?;
    let mut runners = vec![];
    for one in workloads {
        let mut runner = Runner::start(command, cluster, one)?;
        runner.wait_for_milestone().with_context(|| format!("cannot load {one}"))?;
        runners.push(runner);
    }
    runners.iter_mut().try_for_each(Runner::resume)?;
    for (runner, one) in runners.iter_mut().zip(workloads) {
        runner.wait_for_milestone().with_context(|| format!("cannot run {one}"))?;
    }
    for (runner, one) in runners.iter_mut().zip(workloads).rev() {
        runner.resume()?;
        runner.wait_for_milestone().with_context(|| format!("cannot finish {one}"))?;
    }
    runners
        .iter_mut()
        .map(|runner| runner.outcome.take().context("a child process reported an extra milestone"))
        .collect()
}
