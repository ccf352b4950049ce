//! Limits the run's memory and threads with children of the current cgroups, of version 1 or 2.
//!
//! The run never moves to a cgroup outside the current one, so the limits of the host or the container still apply.

use crate::limits::{Limits, number_after};
use std::fs;
use std::path::{Path, PathBuf};

const ROOT: &str = "/sys/fs/cgroup";

/// The cgroups that could be created. Dropping them removes them, so they must be empty by then.
pub struct Cgroups {
    memory: Option<PathBuf>,
    pids: Option<PathBuf>,
}

impl Cgroups {
    /// Creates cgroups with this name, which must be unique, as far as the host allows.
    pub fn create(name: &str, limits: &Limits) -> Cgroups {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        let limit = |controller: &str, files: &[&str], value: u64| -> Option<PathBuf> {
            let dir = current(&own, controller)?.join(name);
            // In version 2, both controllers use the same directory.
            let is_new = fs::create_dir(&dir).is_ok();
            // The file is missing if the controller is not enabled for children, or if this is no cgroup at all.
            let file = files.iter().map(|file| dir.join(file)).find(|file| file.exists());
            let is_limited = file.is_some_and(|file| fs::write(file, value.to_string()).is_ok());
            if is_new && !is_limited {
                remove(&dir);
            }
            is_limited.then_some(dir)
        };
        Cgroups {
            memory: limit("memory", &["memory.max", "memory.limit_in_bytes"], limits.memory_mib << 20),
            pids: limit("pids", &["pids.max"], limits.threads),
        }
    }

    pub fn limits_memory(&self) -> bool {
        self.memory.is_some()
    }

    pub fn limits_threads(&self) -> bool {
        self.pids.is_some()
    }

    /// Returns the files to which a process writes its id to enter the cgroups.
    pub fn entrances(&self) -> impl Iterator<Item = PathBuf> {
        self.dirs().map(|dir| dir.join("cgroup.procs"))
    }

    /// Returns the number of processes that the kernel has killed for lack of memory.
    pub fn oom_kills(&self) -> u64 {
        let read = |file: &str| fs::read_to_string(self.memory.as_ref()?.join(file)).ok();
        let events = read("memory.events").or_else(|| read("memory.oom_control"));
        events.and_then(|events| number_after("oom_kill", &events)).unwrap_or(0)
    }

    /// Returns the number of threads and processes that could not start because of the limit.
    pub fn refused_forks(&self) -> u64 {
        let events = self.pids.as_ref().and_then(|dir| fs::read_to_string(dir.join("pids.events")).ok());
        events.and_then(|events| number_after("max", &events)).unwrap_or(0)
    }

    fn dirs(&self) -> impl Iterator<Item = &PathBuf> {
        self.memory.iter().chain(&self.pids)
    }
}

impl Drop for Cgroups {
    fn drop(&mut self) {
        self.dirs().for_each(|dir| remove(dir));
    }
}

/// Removes an empty cgroup and its children.
fn remove(dir: &Path) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).filter(|path| path.is_dir()).for_each(|child| remove(&child));
    let _ = fs::remove_dir(dir);
}

/// Returns the directory of the current cgroup for a controller. `own` is the text of `/proc/self/cgroup`.
fn current(own: &str, controller: &str) -> Option<PathBuf> {
    let path_of = |controllers: &str| {
        own.lines().find_map(|line| line.split_once(':')?.1.strip_prefix(controllers)?.strip_prefix(":/"))
    };
    let version_1 = path_of(controller).map(|path| Path::new(ROOT).join(controller).join(path));
    version_1.or_else(|| Some(Path::new(ROOT).join(path_of("")?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_current_cgroup_in_both_versions() {
        let mixed = "8:pids:/\n4:memory:/ci/job:1\n0::/other\n";
        assert_eq!(current(mixed, "memory"), Some("/sys/fs/cgroup/memory/ci/job:1".into()));
        assert_eq!(current(mixed, "pids"), Some("/sys/fs/cgroup/pids".into()));
        assert_eq!(
            current("0::/user.slice/a.scope\n", "pids"),
            Some("/sys/fs/cgroup/user.slice/a.scope".into())
        );
        assert_eq!(current("", "memory"), None);
    }
}
