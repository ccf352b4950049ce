//! The tasks of a guest: the threads of Linux, FreeRTOS or Zephyr.

use super::Hex;
use crate::finding::escape_controls;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The number that stands for the first of [`SpanTasks::tasks`]. A lower number stands for the task that this CPU was
/// running at the start of the span.
pub const FIRST_TASK: u32 = 256;

/// A task under one name. The default stands for code that runs outside any task, such as a boot loader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Task {
    /// The address of the kernel's structure for the task.
    pub address: Hex,
    /// The task's name.
    pub name: String,
    /// On Linux, the name of the process's first thread.
    pub process: Option<String>,
    /// On Linux, the process id.
    pub pid: Option<u32>,
    /// On Linux, the thread id.
    pub tid: Option<u32>,
}

impl Task {
    /// Returns the name, or a placeholder for code outside any task.
    pub fn label(&self) -> &str {
        if self.address.0 == 0 { "no task" } else { &self.name }
    }
}

impl fmt::Display for Task {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = escape_controls(self.label());
        match (&self.process, self.pid, self.tid) {
            (Some(process), Some(pid), Some(tid)) if pid != tid => {
                write!(f, "process {} (pid {pid}), thread {name} (tid {tid})", escape_controls(process))
            }
            (_, Some(pid), _) => write!(f, "process {name} (pid {pid})"),
            _ => write!(f, "task {name}"),
        }
    }
}

/// Makes a profile give each task its own stacks, if the guest has tasks that Heddle knows.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct TaskRequest {
    /// The name or the process id of the only tasks to count.
    pub process: Option<String>,
    /// Whether to answer with the [`SpanTasks`] of each span, as JSON in [`Answer::Output`](super::Answer::Output), and
    /// leave the profile empty.
    pub only_switches: bool,
}

/// The tasks of one span.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SpanTasks {
    /// The tasks, each with whether the profile counts it. Code outside any task has its CPU's number as `tid`.
    pub tasks: Vec<(Task, bool)>,
    /// Whether the profile counts only some tasks.
    pub is_filtered: bool,
    /// The running tasks, if the span is the first of a recording that does not start at power-on.
    pub initial: Vec<TaskSwitch>,
    /// The switches in order. For a profile, these are only the last of each CPU.
    pub switches: Vec<TaskSwitch>,
    /// The number of the task of each node whose link is [`Link::Root`](super::Link::Root).
    pub roots: BTreeMap<u32, u32>,
}

/// The moment from which a CPU runs a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskSwitch {
    /// The number of instructions before the task's first one.
    pub icount: u64,
    /// The CPU.
    pub cpu: u32,
    /// The task's index in [`SpanTasks::tasks`].
    pub task: u32,
}
