//! Combines the past of each task with the kernel's structures in a paused machine.

use super::stacks::{Stack, Stacks};
use crate::guest_symbols::GuestSymbols;
use crate::paused::PausedMachine;
use crate::probe::task_history::{Life, TaskHistory};
use anyhow::{Context, Result};
use heddle_proto::query::Hex;
use heddle_proto::query::task_list::{AwaitedMutex, OpenCall, TaskList, TaskState, TaskStatus};
use heddle_proto::query::tasks::Task;
use heddle_proto::query::values::NamedValue;
use heddle_symbols::{Area, Call, Globals, Guest, InProcess, ObjectNames, ReturnPoint, Scheduler, Waiter};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The facts from which the list of tasks at one icount is made.
pub(super) struct Lister {
    pub symbols: Arc<GuestSymbols>,
    pub scheduler: Arc<Scheduler>,
    pub history: TaskHistory,
    pub stacks: Stacks,
    pub icount: u64,
}

impl Lister {
    /// Lists the tasks, given the machine at the icount.
    pub fn list(&self, machine: &mut dyn PausedMachine) -> Result<TaskList> {
        let (cpu, running) = self.stacks.running.first_key_value().context("no CPU shows its task")?;
        let architecture = self.symbols.architecture.context("the guest's architecture is unknown")?;
        let guest = &mut *machine.guest_on(Some(*cpu), self.symbols.table.isolated_address())?;
        let mut list = TaskList::default();
        let tasks = self.existing(*running, guest, &mut list.notes);
        let addresses = Vec::from_iter(tasks.keys().copied());
        let globals = Globals::new(&self.symbols.table, architecture);
        let mut names = ObjectNames::new(&globals);
        for task in tasks.values() {
            let mut status = self.status(task, guest);
            self.name_files(&mut status, guest);
            let calls = self.open_calls(task.address.0, status.state);
            let is_waiting =
                self.scheduler.kernel.state(task.address.0, guest).is_ok_and(TaskState::is_blocked);
            let table = self.scheduler.kernel.page_table(task.address.0, guest);
            let guest: &mut dyn Guest =
                if self.scheduler.tasks.is_rtos() { guest } else { &mut InProcess { guest, table } };
            names.enter(&status.backtrace, guest);
            status.calls =
                calls.iter().map(|(icount, call)| describe(*icount, call, &names, guest)).collect();
            let waiter = Waiter {
                task: task.address.0,
                call: calls.last().map(|(_, call)| call),
                previous_syscall: self
                    .history
                    .lives
                    .get(&task.address.0)
                    .and_then(|life| life.previous_syscall.as_ref()),
                backtrace: &status.backtrace,
                user_sp: self
                    .stacks
                    .of_tasks
                    .get(&task.address.0)
                    .and_then(|stack| stack.backtrace.user_sp()),
                all: &addresses,
                names: &names,
            };
            if is_waiting && self.scheduler.kernel.is_paged_out(&waiter, guest) {
                list.notes.push(format!("{task} may wait for a mutex whose memory cannot be read"));
            }
            let mutex = is_waiting.then(|| self.scheduler.kernel.mutex(&waiter, guest)).flatten();
            status.mutex = mutex.map(|mutex| {
                let mut awaited = AwaitedMutex::default();
                awaited.address = Hex(mutex.address);
                awaited.name = names.find(mutex.address, mutex.tag, guest);
                awaited.holder = mutex
                    .holder
                    .filter(|holder| self.may_hold(*holder, mutex.address))
                    .and_then(|holder| tasks.get(&holder).cloned());
                awaited
            });
            list.tasks.push(status);
        }
        list.tasks.sort_by_key(|status| (status.task.pid, status.task.tid));
        let used = BTreeSet::from_iter(self.stacks.of_tasks.values().map(|stack| stack.stop.cpu));
        let hidden = used.into_iter().filter(|cpu| !self.stacks.running.contains_key(cpu));
        list.notes.extend(hidden.map(|cpu| {
            format!("cpu {cpu} is outside the kernel here, so its task is shown where it stopped before")
        }));
        if list.tasks.is_empty() {
            list.notes.push("the kernel has not created any task at this position".into());
        }
        if self.history.lacks_calls {
            list.notes
                .push("this emulator does not show the arguments of some calls, so none are listed".into());
        }
        Ok(list)
    }

    /// Returns whether a mutex means the task that now has its holder's address, and not an earlier one.
    fn may_hold(&self, task: u64, mutex: u64) -> bool {
        let successor = self.history.lives.get(&task).filter(|life| life.is_successor);
        self.history.lacks_calls || successor.is_none_or(|life| life.objects.contains(&mutex))
    }

    /// Returns the tasks by their addresses, and adds notes on those that may be missing.
    fn existing(&self, running: u64, guest: &mut dyn Guest, notes: &mut Vec<String>) -> BTreeMap<u64, Task> {
        let Scheduler { tasks, kernel, .. } = &*self.scheduler;
        let lives = &self.history.lives;
        let mut addresses = BTreeSet::from_iter(self.stacks.running.values().copied());
        let mut has_gaps = false;
        if let Some(listing) = kernel.list(running, guest) {
            has_gaps = !listing.is_complete;
            addresses.extend(listing.tasks);
            // Linux lists only the first CPU's idle task.
            let is_idle = |task: &u64| tasks.read(*task, guest).is_ok_and(|task| task.tid == Some(0));
            addresses.extend(self.stacks.of_tasks.keys().copied().filter(is_idle));
        } else {
            // Zephyr boots in a placeholder that nothing creates, and whose memory it may reuse.
            let knows_all = self.history.booted.is_some() && self.scheduler.sees_creations();
            let exists = |task: &u64| {
                lives
                    .get(task)
                    .map_or(!knows_all, |life| !life.has_ended && (life.created.is_some() || !knows_all))
            };
            let seen = lives.keys().chain(self.stacks.of_tasks.keys()).copied().filter(exists);
            addresses.extend(seen.filter(|task| kernel.state(*task, guest) != Ok(TaskState::Exited)));
            if !knows_all {
                notes.push("the kernel has no list of tasks, so those that have not run in the recording are missing".into());
            }
        }
        addresses.remove(&0);
        let readable =
            addresses.iter().filter_map(|address| Some((*address, tasks.read(*address, guest).ok()?)));
        let found = BTreeMap::from_iter(readable);
        if has_gaps || found.len() < addresses.len() {
            notes.push(
                "the kernel's lists are damaged or being changed at this position, so tasks may be missing"
                    .into(),
            );
        }
        found
    }

    /// Describes a task, apart from the things for which it waits.
    fn status(&self, task: &Task, guest: &mut dyn Guest) -> TaskStatus {
        let address = task.address.0;
        let mut status = TaskStatus::default();
        status.task = task.clone();
        status.state = match self.stacks.running.values().any(|running| *running == address) {
            true => Some(TaskState::Running),
            false => self.scheduler.kernel.state(address, guest).ok(),
        };
        let stack = self.stacks.of_tasks.get(&address);
        let exit = self.history.lives.get(&address).filter(|_| status.state == Some(TaskState::Exited));
        let stop = stack.map(|stack| stack.stop).or(exit.and_then(|life| life.stop));
        status.cpu = stop.map(|stop| stop.cpu);
        status.last_ran = stop.map(|stop| stop.icount);
        status.backtrace = stack.map(|stack| stack.backtrace.frames.clone()).unwrap_or_default();
        status
    }

    /// Adds its file to each frame of a Linux process that has no name.
    fn name_files(&self, status: &mut TaskStatus, guest: &mut dyn Guest) {
        for frame in status.backtrace.iter_mut().filter(|frame| frame.function.is_none()) {
            let area = self.scheduler.tasks.area_in(status.task.address.0, frame.pc.0, guest);
            if let Ok(Area::Program(file) | Area::Library(file)) = area {
                frame.module = Some(file);
            }
        }
    }

    /// Returns the calls to which the frames of a task return, with their icounts, outermost first.
    fn open_calls(&self, task: u64, state: Option<TaskState>) -> Vec<&(u64, Call)> {
        // After a missed call, an earlier one would take its place.
        let life = self.history.lives.get(&task).filter(|_| !self.history.lacks_calls);
        let (Some(Life { calls, .. }), Some(Stack { backtrace, .. })) =
            (life, self.stacks.of_tasks.get(&task))
        else {
            return vec![];
        };
        let frames = &backtrace.frames;
        let latest = calls.values().map(|(icount, _)| *icount).max();
        let open = (1..frames.len()).rev().filter(|index| !frames[index - 1].inlined).filter_map(|index| {
            let [callee, caller] = [&frames[index - 1], &frames[index]];
            let point = |sp| ReturnPoint { pc: caller.pc.0, sp };
            let depths = match self.scheduler.tasks.is_rtos() {
                true => backtrace.stack_of_frame(index)?,
                false => 0..=0,
            };
            let made = calls.range(point(*depths.start())..=point(*depths.end())).map(|(_, entry)| entry);
            let entry @ (icount, call) = made.max_by_key(|(icount, _)| *icount)?;
            let has_frame = callee.function.as_deref() == Some(&call.function);
            // A function that ends with a call of another has no frame.
            let is_kernel =
                callee.function.as_ref().is_some_and(|name| self.scheduler.kernel.continues_call(name));
            let has_jumped = is_kernel && state.is_some_and(TaskState::is_blocked) && latest == Some(*icount);
            let is_open = call.is_syscall || (!caller.guessed && (has_frame || has_jumped));
            (is_open && *icount < self.icount).then_some(entry)
        });
        let mut open = Vec::from_iter(open);
        // A scan of the stack can find one return address twice.
        open.dedup_by_key(|(icount, _)| *icount);
        open
    }
}

fn describe(icount: u64, call: &Call, names: &ObjectNames, guest: &mut dyn Guest) -> OpenCall {
    let mut open = OpenCall::default();
    open.function = call.function.to_string();
    open.icount = icount;
    open.arguments.extend(call.arguments.iter().map(|(name, value)| NamedValue {
        name: name.to_string(),
        text: value.format(guest),
        detail: names.of_pointer(value, guest),
    }));
    open
}
