//! The tasks of a guest at one moment, and the things for which they wait.

use super::tasks::Task;
use super::values::NamedValue;
use super::{Frame, Hex};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// All tasks that exist at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskList {
    /// The tasks, on Linux in the order of their ids, and otherwise in that of their addresses.
    pub tasks: Vec<TaskStatus>,
    /// The parts of the list that may be missing.
    pub notes: Vec<String>,
}

/// A task, and the place at which it runs or waits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TaskStatus {
    /// The task.
    pub task: Task,
    /// The state, if the kernel's types show it.
    pub state: Option<TaskState>,
    /// The CPU on which the task last ran.
    pub cpu: Option<u32>,
    /// The icount at which the task last ran, unless it has not run in the recording.
    pub last_ran: Option<u64>,
    /// The blocking calls that have not returned, outermost first.
    pub calls: Vec<OpenCall>,
    /// The mutex for which the task waits.
    pub mutex: Option<AwaitedMutex>,
    /// The stack at `last_ran`, innermost frame first.
    pub backtrace: Vec<Frame>,
}

/// The scheduler's view of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum TaskState {
    /// A CPU is running the task.
    Running,
    /// The task needs only a CPU.
    Ready,
    /// The task is blocked or asleep.
    Waiting,
    /// The task has been suspended, or stopped by a signal or a debugger.
    Suspended,
    /// The task has ended, but the kernel still lists it.
    Exited,
}

/// A call of the kernel that has not returned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OpenCall {
    /// The name of the function or the system call.
    pub function: String,
    /// The icount at which the call started.
    pub icount: u64,
    /// The arguments as they were passed.
    pub arguments: Vec<NamedValue>,
}

/// A mutex for which a task waits.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct AwaitedMutex {
    /// The address of the mutex.
    pub address: Hex,
    /// The variable that holds the mutex or points to it, if there is one.
    pub name: Option<String>,
    /// The task that holds the mutex, unless it has ended or is in another process.
    pub holder: Option<Task>,
}

impl TaskList {
    /// Returns each cycle of tasks in which every task waits for a mutex of the next one.
    pub fn cycles(&self) -> Vec<Vec<&TaskStatus>> {
        let mut unvisited: HashMap<Hex, &TaskStatus> =
            self.tasks.iter().map(|status| (status.task.address, status)).collect();
        let mut cycles = vec![];
        for start in &self.tasks {
            let mut path = vec![];
            let mut next = Some(start.task.address);
            while let Some(status) = next.and_then(|address| unvisited.remove(&address)) {
                path.push(status);
                next = status.holder().map(|holder| holder.address);
            }
            let first = path.iter().position(|status| Some(status.task.address) == next);
            cycles.extend(first.map(|first| path.split_off(first)));
        }
        cycles
    }
}

impl TaskState {
    /// Returns whether the task needs more than a CPU to continue.
    pub fn is_blocked(self) -> bool {
        matches!(self, TaskState::Waiting | TaskState::Suspended)
    }
}

impl TaskStatus {
    /// Returns the task that holds the mutex for which this one waits.
    pub fn holder(&self) -> Option<&Task> {
        self.mutex.as_ref()?.holder.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cycle_has_only_the_tasks_that_wait_for_each_other() {
        let task = |address| Task { address: Hex(address), ..Task::default() };
        let waits =
            [(1, Some(2)), (2, Some(3)), (3, Some(2)), (4, Some(3)), (5, Some(5)), (6, Some(7)), (7, None)];
        let status = |(address, holder): (u64, Option<u64>)| TaskStatus {
            task: task(address),
            mutex: Some(AwaitedMutex { holder: holder.map(task), ..AwaitedMutex::default() }),
            ..TaskStatus::default()
        };
        let list = TaskList { tasks: waits.map(status).into(), notes: vec![] };
        let addresses = |cycle: Vec<&TaskStatus>| Vec::from_iter(cycle.iter().map(|one| one.task.address.0));
        assert_eq!(Vec::from_iter(list.cycles().into_iter().map(addresses)), [vec![2, 3], vec![5]]);
    }
}
