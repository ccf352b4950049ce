//! Prints the tasks of `heddle state --tasks`.

use crate::output::source::backtrace_lines;
use crate::output::values::{ValuesView, values_text};
use crate::output::{grouped, plain};
use heddle_proto::query::task_list::{AwaitedMutex, OpenCall, TaskList, TaskState, TaskStatus};
use heddle_proto::query::tasks::Task;
use heddle_proto::query::{Frame, Hex};
use serde::Serialize;
use std::collections::HashMap;

/// The JSON keys that `--tasks` adds.
#[derive(Serialize)]
pub(super) struct TasksView<'a> {
    tasks: Vec<TaskView<'a>>,
    cycles: Vec<Vec<&'a Task>>,
    notes: &'a [String],
}

#[derive(Serialize)]
struct TaskView<'a> {
    #[serde(flatten)]
    task: &'a Task,
    /// `running`, `ready`, `waiting`, `suspended` or `exited`, if it is known.
    state: Option<TaskState>,
    /// The CPU on which the task last ran.
    cpu: Option<u32>,
    /// The icount at which the task last ran, or `null` if it has not run in the recording.
    last_ran: Option<u64>,
    /// The blocking calls that have not returned, outermost first. Each has its `function`, the `icount` of its start,
    /// and its arguments as the `values` and `details` of a [hit](#query-hit).
    calls: Vec<CallView<'a>>,
    /// The mutex for which the task waits, with its `address` and `name`. Its `holder` is a [task](#task), or `null` if
    /// that has ended or is in another process.
    mutex: Option<&'a AwaitedMutex>,
    /// The frames of the stack, innermost first.
    backtrace: &'a [Frame],
}

#[derive(Serialize)]
struct CallView<'a> {
    function: &'a str,
    icount: u64,
    #[serde(flatten)]
    arguments: ValuesView,
}

impl<'a> TasksView<'a> {
    pub fn new(list: &'a TaskList) -> TasksView<'a> {
        let call = |call: &'a OpenCall| CallView {
            function: &call.function,
            icount: call.icount,
            arguments: ValuesView::new(&call.arguments),
        };
        let task = |status: &'a TaskStatus| TaskView {
            task: &status.task,
            state: status.state,
            cpu: status.cpu,
            last_ran: status.last_ran,
            calls: status.calls.iter().map(call).collect(),
            mutex: status.mutex.as_ref(),
            backtrace: &status.backtrace,
        };
        let cycle = |cycle: Vec<&'a TaskStatus>| cycle.into_iter().map(|status| &status.task).collect();
        TasksView {
            tasks: list.tasks.iter().map(task).collect(),
            cycles: list.cycles().into_iter().map(cycle).collect(),
            notes: &list.notes,
        }
    }
}

/// Formats the tasks and their cycles. Those that wait for a mutex come last, where a terminal still shows them.
pub(super) fn text(list: &TaskList, has_several_cpus: bool) -> String {
    let list = &with_distinct_names(list);
    let mut tasks = Vec::from_iter(&list.tasks);
    tasks.sort_by_key(|status| status.mutex.is_some());
    let mut shown: HashMap<Vec<Hex>, &Task> = HashMap::new();
    let mut text = String::new();
    for status in tasks {
        text += &format!("\n{}\n", headline(status, has_several_cpus));
        for OpenCall { function, icount, arguments, .. } in &status.calls {
            text +=
                &format!("  in {}({}) since {}\n", plain(function), values_text(arguments), grouped(*icount));
        }
        text.extend(status.mutex.iter().map(|mutex| format!("  {}\n", waits_for(&status.task, mutex))));
        // Most threads of Linux itself wait in a few places.
        let is_plain = status.task.pid.is_some() && status.calls.is_empty() && !status.backtrace.is_empty();
        let code = Vec::from_iter(status.backtrace.iter().map(|frame| frame.pc));
        let first = is_plain.then(|| *shown.entry(code).or_insert(&status.task));
        match first.filter(|first| **first != status.task) {
            Some(first) => text += &format!("  the same backtrace as {first}\n"),
            None => text.extend(backtrace_lines(&status.backtrace).iter().map(|line| format!("  {line}\n"))),
        }
    }
    for cycle in list.cycles() {
        text += "\ncycle, which is a deadlock unless a wait times out or is interrupted:\n";
        for status in cycle {
            text.extend(
                status
                    .mutex
                    .iter()
                    .map(|mutex| format!("  {} {}\n", status.task, waits_for(&status.task, mutex))),
            );
        }
    }
    text
}

/// Adds its address to the name of each task that would otherwise look like another.
fn with_distinct_names(list: &TaskList) -> TaskList {
    let mut counts: HashMap<String, usize> = HashMap::new();
    for status in &list.tasks {
        *counts.entry(status.task.to_string()).or_default() += 1;
    }
    let mut list = list.clone();
    for status in &mut list.tasks {
        let holder = status.mutex.as_mut().and_then(|mutex| mutex.holder.as_mut());
        for task in holder.into_iter().chain([&mut status.task]) {
            if counts.get(&task.to_string()) > Some(&1) {
                task.name = format!("{} ({})", task.name, task.address);
            }
        }
    }
    list
}

fn headline(status: &TaskStatus, has_several_cpus: bool) -> String {
    let cpu = status.cpu.filter(|_| has_several_cpus).map(|cpu| format!(" on cpu {cpu}")).unwrap_or_default();
    let state = match status.state {
        Some(TaskState::Running) => return format!("{}: running{cpu}", status.task),
        Some(TaskState::Ready) => "ready, ",
        Some(TaskState::Waiting) => "waiting, ",
        Some(TaskState::Suspended) => "suspended, ",
        Some(TaskState::Exited) => "exited, ",
        _ => "",
    };
    match status.last_ran {
        Some(icount) => format!("{}: {state}last ran at {}{cpu}", status.task, grouped(icount)),
        None => format!("{}: {state}has not run in the recording up to here", status.task),
    }
}

fn waits_for(waiter: &Task, AwaitedMutex { address, name, holder, .. }: &AwaitedMutex) -> String {
    let mutex = name.as_ref().map_or(address.to_string(), |name| format!("{} ({address})", plain(name)));
    // After a fork, the copy of a mutex names a thread of the parent.
    let absent = if waiter.pid.is_some() {
        "a thread that has exited or is in another process"
    } else {
        "a deleted task"
    };
    let holder = holder.as_ref().map_or(absent.into(), Task::to_string);
    format!("waits for mutex {mutex}, held by {holder}")
}
