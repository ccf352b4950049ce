//! Finds, waits for and kills the descendants of this process.

use anyhow::{Context, Result, ensure};
use rustix::param::clock_ticks_per_second;
use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, set_child_subreaper, wait};
use std::collections::HashMap;
use std::process::Command;
use std::time::{Duration, Instant};

/// The time that killed processes may take to exit. Only one that is stuck in the kernel needs longer.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A child process and all of its descendants.
///
/// This process adopts orphans, so it has no descendants exactly if it has no children. A family reaps every child,
/// so no other code may wait for a child while the family exists.
pub struct Family {
    child: Pid,
    exit_code: Option<u8>,
}

impl Family {
    pub fn spawn(command: &mut Command) -> Result<Family> {
        set_child_subreaper(Some(getpid())).context("cannot adopt orphaned processes")?;
        #[expect(clippy::disallowed_methods, reason = "this type is what ends the tests' processes")]
        let child = command.spawn().with_context(|| format!("cannot start {:?}", command.get_program()))?;
        Ok(Family { child: Pid::from_child(&child), exit_code: None })
    }

    /// Returns the child's exit code if it has exited. As in a shell, a signal gives 128 plus its number.
    pub fn try_wait(&mut self) -> Option<u8> {
        self.reap();
        self.exit_code
    }

    /// Asks all processes to exit, and waits for at most `grace` until they have.
    pub fn terminate(&mut self, grace: Duration) {
        signal_descendants(Signal::TERM);
        let deadline = Instant::now() + grace;
        while self.reap() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills all processes, and waits until they have exited.
    pub fn kill(mut self) -> Result<()> {
        let deadline = Instant::now() + KILL_TIMEOUT;
        // A process can fork after it was listed, so repeat until none is left.
        while self.reap() {
            let left = signal_descendants(Signal::KILL);
            ensure!(Instant::now() < deadline, "cannot kill these processes: {left:?}");
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// Reaps the children that have exited, and returns whether any are left.
    fn reap(&mut self) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) if pid == self.child => {
                    let signal = status.terminating_signal().map(|signal| 128 + signal);
                    self.exit_code = status.exit_status().or(signal).map(|code| code as u8);
                }
                Ok(Some(_)) => {}
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }
}

/// Signals all descendants, and returns their ids.
fn signal_descendants(signal: Signal) -> Vec<Pid> {
    let descendants = Tree::read().descendants(getpid());
    for pid in &descendants {
        // The process may have exited in the meantime.
        let _ = kill_process(*pid, signal);
    }
    descendants
}

/// Returns the CPU time of the descendants that have exited and were waited for.
pub fn reaped_cpu_time() -> Duration {
    // These are the fields `cutime` and `cstime`.
    let stat = read(getpid(), "stat");
    let ticks: u64 = fields(&stat).skip(13).take(2).filter_map(|field| field.parse::<u64>().ok()).sum();
    Duration::from_millis(ticks * 1000 / clock_ticks_per_second())
}

/// The children of each process at one moment.
pub struct Tree(HashMap<Pid, Vec<Pid>>);

impl Tree {
    pub fn read() -> Tree {
        let mut children: HashMap<Pid, Vec<Pid>> = HashMap::new();
        for entry in std::fs::read_dir("/proc").into_iter().flatten().flatten() {
            if let Some(pid) = entry.file_name().to_str().and_then(parse_pid)
                && let Some(parent) = parent(&read(pid, "stat"))
            {
                children.entry(parent).or_default().push(pid);
            }
        }
        Tree(children)
    }

    pub fn children(&self, pid: Pid) -> &[Pid] {
        self.0.get(&pid).map_or(&[], Vec::as_slice)
    }

    pub fn descendants(&self, pid: Pid) -> Vec<Pid> {
        let mut found = self.children(pid).to_vec();
        let mut next = 0;
        while let Some(&pid) = found.get(next) {
            found.extend(self.children(pid));
            next += 1;
        }
        found
    }
}

/// Returns a file from the `/proc` directory of a process, or an empty string if the process is gone.
pub fn read(pid: Pid, file: &str) -> String {
    let bytes = std::fs::read(format!("/proc/{}/{file}", pid.as_raw_nonzero())).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Returns the fields of a `stat` file that follow the name in parentheses, which may itself contain any character.
fn fields(stat: &str) -> impl Iterator<Item = &str> {
    stat.rsplit_once(") ").into_iter().flat_map(|(_, fields)| fields.split(' '))
}

fn parent(stat: &str) -> Option<Pid> {
    parse_pid(fields(stat).nth(1)?)
}

fn parse_pid(text: &str) -> Option<Pid> {
    Pid::from_raw(text.parse().ok().filter(|number| *number > 0)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_parent_whatever_the_name_is() {
        assert_eq!(parent("12 (a) S 3 (b) R 7 12 12 0"), Pid::from_raw(7));
        assert_eq!(parent("1 (init) S 0 1 1 0"), None);
        assert_eq!(parent(""), None);
    }
}
