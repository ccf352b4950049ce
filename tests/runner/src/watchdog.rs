//! Measures the memory and threads of each test, and ends the largest test when the run nears a limit.

use crate::limits::{Limits, number_after};
use crate::log::Log;
use crate::processes::{self, Tree};
use crate::test;
use anyhow::{Result, bail};
use rustix::process::{Pid, Signal, getpid, kill_process};
use std::fmt;
use std::ops::Add;

/// The watchdog acts at this share of a limit. That leaves room for growth between two samples, and lets it act
/// before a cgroup does, which would affect any test.
const THRESHOLD_PERCENT: u64 = 90;

/// What the processes of the run use at one moment.
pub struct Sample {
    tests: Vec<RunningTest>,
    /// The processes outside of tests, such as compilers and linters.
    others: Usage,
}

struct RunningTest {
    name: String,
    /// The test's `heddle-runner test` process.
    runner: Pid,
    usage: Usage,
}

#[derive(Clone, Copy, Default)]
struct Usage {
    /// The memory that the kernel cannot free, which excludes cached files.
    memory_kib: u64,
    threads: u64,
}

impl Sample {
    pub fn take() -> Sample {
        let tree = Tree::read();
        let mut sample = Sample { tests: vec![], others: Usage::default() };
        let mut pending = tree.children(getpid()).to_vec();
        while let Some(pid) = pending.pop() {
            if let Some(name) = test_name(pid) {
                let usage = tree.descendants(pid).into_iter().map(Usage::of).fold(Usage::of(pid), Add::add);
                sample.tests.push(RunningTest { name, runner: pid, usage });
            } else {
                sample.others = sample.others + Usage::of(pid);
                pending.extend(tree.children(pid));
            }
        }
        sample
    }

    /// Returns the names of the running tests.
    pub fn running(&self) -> String {
        let names: Vec<&str> = self.tests.iter().map(|test| test.name.as_str()).collect();
        if names.is_empty() { "no test".into() } else { names.join(", ") }
    }

    /// Ends the test that uses the most of a resource that is nearly used up. Fails if the processes outside of
    /// tests use more than that test, in which case the run must stop.
    pub fn enforce(&self, limits: &Limits, log: &Log) -> Result<()> {
        let resources: [(&str, u64, fn(Usage) -> u64, Signal); 2] = [
            ("MiB of memory", limits.memory_mib, |usage| usage.memory_kib >> 10, Signal::USR1),
            ("threads", limits.threads, |usage| usage.threads, Signal::USR2),
        ];
        for (unit, limit, amount, signal) in resources {
            let used = amount(self.total());
            if used * 100 < limit * THRESHOLD_PERCENT {
                continue;
            }
            let largest = self.tests.iter().max_by_key(|test| amount(test.usage));
            let Some(test) = largest.filter(|test| amount(test.usage) >= amount(self.others)) else {
                bail!("the run uses {used} of {limit} {unit}, and the build or another step uses the most");
            };
            // The test may have ended in the meantime.
            let _ = kill_process(test.runner, signal);
            log.report(format_args!("the run uses {used} of {limit} {unit}; stopping {}", test.name));
            break;
        }
        Ok(())
    }

    fn total(&self) -> Usage {
        self.tests.iter().map(|test| test.usage).fold(self.others, Add::add)
    }
}

impl fmt::Display for Sample {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let total = self.total();
        write!(f, "the run uses {} MiB and {} threads", total.memory_kib >> 10, total.threads)
    }
}

impl Usage {
    fn of(pid: Pid) -> Usage {
        let status = processes::read(pid, "status");
        let number = |key: &str| number_after(key, &status).unwrap_or(0);
        Usage {
            memory_kib: number("RssAnon") + number("RssShmem") + number("VmSwap"),
            threads: number("Threads"),
        }
    }
}

impl Add for Usage {
    type Output = Usage;

    fn add(self, other: Usage) -> Usage {
        Usage { memory_kib: self.memory_kib + other.memory_kib, threads: self.threads + other.threads }
    }
}

/// Returns the name of the test if `pid` is a `heddle-runner test` process.
fn test_name(pid: Pid) -> Option<String> {
    if processes::read(pid, "comm").trim_end() != env!("CARGO_PKG_NAME") {
        return None;
    }
    let words: Vec<String> = processes::read(pid, "cmdline").split('\0').skip(1).map(String::from).collect();
    let (mode, command) = words.split_first()?;
    if mode == test::MODE { test::name(command) } else { None }
}
