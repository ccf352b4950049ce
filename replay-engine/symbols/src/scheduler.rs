//! Lists the tasks of Linux, FreeRTOS or Zephyr, and finds the calls and mutexes in which they wait.
//!
//! No part depends on how a port saves registers. The caller replays the guest instead, and examines it at the
//! [functions](Scheduler::points) that block, create or switch tasks.

mod freertos;
mod linux;
mod names;
mod zephyr;

pub use names::ObjectNames;

use crate::architecture::Architecture;
use crate::convention::ReturnPoint;
use crate::expression::{Expression, ExpressionError};
use crate::paging::PageTable;
use crate::scope::{Globals, Scope};
use crate::symbol::SymbolKind;
use crate::tasks::{Read, Tasks};
use crate::types::Type;
use crate::value::{Guest, Missing, NoGuest, read_register};
use heddle_proto::query::Frame;
use heddle_proto::query::task_list::TaskState;
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// The maximum number of entries that are read from one of a kernel's lists.
const LIST_ENTRIES_MAX: usize = 100_000;

/// The tasks of a guest's kernel, and the functions at which to watch them.
pub struct Scheduler {
    /// The way to the running task.
    pub tasks: Arc<Tasks>,
    /// The kernel's structures.
    pub kernel: Box<dyn Kernel>,
    architecture: Architecture,
    sites: BTreeMap<u64, Site>,
}

/// The structures of one kernel. A task is identified by the address of its structure.
pub trait Kernel: Send + Sync {
    /// Returns the meaning of a call of the function with this name.
    fn role(&self, function: &str) -> Option<Role>;

    /// Returns whether a blocking function may end with a jump to this one, and so leave no frame of its own.
    fn continues_call(&self, function: &str) -> bool;

    /// Walks the kernel's lists of tasks, if it has any. `running` is any running task.
    fn list(&self, running: u64, guest: &mut dyn Guest) -> Option<Listing>;

    /// Returns the state of a task. A running task counts as ready.
    fn state(&self, task: u64, guest: &mut dyn Guest) -> Read<TaskState>;

    /// Returns the mutex for which a blocked task waits. `guest` shows that task's memory.
    fn mutex(&self, waiter: &Waiter, guest: &mut dyn Guest) -> Option<Mutex>;

    /// Returns the task that holds the mutex of an RTOS at an address.
    fn holder(&self, _mutex: u64, _guest: &mut dyn Guest) -> Option<u64> {
        None
    }

    /// Returns whether a blocked task may wait for a mutex that cannot be read.
    fn is_paged_out(&self, _waiter: &Waiter, _guest: &mut dyn Guest) -> bool {
        false
    }

    /// Returns whether a task that enters the scheduler will never run again.
    fn is_exiting(&self, _task: u64, _guest: &mut dyn Guest) -> Read<bool> {
        Ok(false)
    }

    /// Returns the page table of a task's process, if it has its own.
    fn page_table(&self, _task: u64, _guest: &mut dyn Guest) -> Option<PageTable> {
        None
    }
}

/// The meaning of a call of one of the kernel's functions.
#[derive(Clone, Copy)]
pub enum Role {
    /// The running task may give up its CPU. It has no other way to do so.
    Schedules,
    /// The kernel starts, so any earlier tasks have ended with a reset.
    Boots,
    /// The call may block.
    Waits,
    /// The first argument points to this offset in a new task.
    Creates(u64),
    /// The first argument is a task that ends.
    Deletes,
}

/// The tasks in a kernel's lists.
pub struct Listing {
    /// The tasks.
    pub tasks: Vec<u64>,
    /// Whether the lists are intact, and no task is between two of them.
    pub is_complete: bool,
}

/// A blocked task.
pub struct Waiter<'a, 'names> {
    /// The task.
    pub task: u64,
    /// Its innermost open call.
    pub call: Option<&'a Call>,
    /// The system call that it made before its latest one.
    pub previous_syscall: Option<&'a Call>,
    /// Its stack.
    pub backtrace: &'a [Frame],
    /// On Linux, the stack pointer of its program.
    pub user_sp: Option<u64>,
    /// All tasks.
    pub all: &'a [u64],
    /// The names of the objects that the task sees.
    pub names: &'a ObjectNames<'names>,
}

/// A locked mutex.
pub struct Mutex {
    /// The address.
    pub address: u64,
    /// The name of its structure.
    pub tag: &'static str,
    /// The task that has locked it, which may no longer exist.
    pub holder: Option<u64>,
}

/// The start of a call that may block.
#[derive(Clone)]
pub struct Call {
    /// The function or the system call.
    pub function: Arc<str>,
    /// Whether it is a system call.
    pub is_syscall: bool,
    /// The point to which it returns.
    pub return_point: ReturnPoint,
    /// The names and values of the arguments.
    pub arguments: Vec<(Arc<str>, Expression)>,
}

/// An event in the life of a task.
pub enum TaskEvent {
    /// The kernel starts. The event has no task.
    Booted,
    /// The task enters the scheduler.
    Scheduled,
    /// The task enters the scheduler for the last time.
    Exited,
    /// The task makes a call.
    Called(Call),
    /// The task is being created.
    Created,
    /// The task is being deleted.
    Deleted,
}

struct Site {
    role: Role,
    function: Arc<str>,
    is_syscall: bool,
    arguments: Vec<(Arc<str>, Expression)>,
}

impl Scheduler {
    /// Recognizes the guest's kernel.
    pub fn new(globals: &Globals) -> Result<Scheduler, ExpressionError> {
        let tasks = globals.tasks()?;
        let task = tasks.task_type();
        let kernel: Box<dyn Kernel> = if !tasks.is_rtos() {
            Box::new(linux::Linux::new(globals, task))
        } else if task.tag() == Some("k_thread") {
            Box::new(zephyr::Zephyr::new(globals, task))
        } else {
            Box::new(freertos::FreeRtos::new(globals, task))
        };
        let site = |role, function: &str, is_syscall, scope: Scope| Site {
            role,
            function: function.into(),
            is_syscall,
            arguments: scope.arguments().into_iter().map(|(name, value)| (name.into(), value)).collect(),
        };
        let mut sites = BTreeMap::new();
        let symbols = globals.symbols;
        for symbol in symbols.all().iter().filter(|symbol| symbol.kind == SymbolKind::Function) {
            let (name, suffix) = symbol.raw_name.split_once('.').unwrap_or((&symbol.raw_name, ""));
            // These parts of a function do not get its arguments.
            let is_part = suffix.contains("part") || suffix.contains("cold");
            let is_kernel = tasks.is_rtos() || (symbol.address >> 63 == 1 && symbol.module.is_none());
            if let Some(role) = kernel.role(name).filter(|_| is_kernel && !is_part) {
                sites
                    .insert(symbol.address, site(role, name, false, Scope::of_call(globals, symbol.address)));
            }
        }
        for syscall in symbols.syscalls() {
            let scope = Scope::of_syscall(globals, &syscall);
            sites.insert(syscall.address, site(Role::Waits, syscall.name, true, scope));
        }
        Ok(Scheduler { tasks, kernel, architecture: globals.architecture, sites })
    }

    /// Returns the ascending addresses of the instructions for [`Scheduler::event`].
    pub fn points(&self) -> Vec<u64> {
        self.sites.keys().copied().collect()
    }

    /// Returns whether the kernel changes tasks only after the instruction at `pc`, or another of its kind.
    pub fn is_entry(&self, pc: u64) -> bool {
        self.sites.get(&pc).is_some_and(|site| matches!(site.role, Role::Schedules))
    }

    /// Returns whether the events include the creation of every task.
    pub fn sees_creations(&self) -> bool {
        self.sites.values().any(|site| matches!(site.role, Role::Creates(_)))
    }

    /// Examines the guest before the instruction at `pc`. Returns the event and its task.
    pub fn event(&self, pc: u64, guest: &mut dyn Guest) -> Read<Option<(u64, TaskEvent)>> {
        let Some(site) = self.sites.get(&pc) else { return Ok(None) };
        let mut first_argument =
            || Read::Ok(site.arguments.first().ok_or(Missing::Unavailable)?.1.integer(guest)? as u64);
        Ok(Some(match site.role {
            Role::Creates(offset) => (first_argument()?.wrapping_sub(offset), TaskEvent::Created),
            Role::Boots => (0, TaskEvent::Booted),
            Role::Deletes => (first_argument()?, TaskEvent::Deleted),
            Role::Schedules => {
                let task = self.tasks.running_address(guest)?;
                (
                    task,
                    if self.kernel.is_exiting(task, guest)? {
                        TaskEvent::Exited
                    } else {
                        TaskEvent::Scheduled
                    },
                )
            }
            // This system call continues the interrupted one, whose arguments still apply.
            Role::Waits if &*site.function == "restart_syscall" => return Ok(None),
            Role::Waits => {
                read_register(guest, self.architecture, self.architecture.stack_pointer())?;
                // A handler of a Cortex-M that ends with such a call does not block.
                let Some(return_point) = ReturnPoint::of_call(guest, self.architecture) else {
                    return Ok(None);
                };
                let arguments =
                    site.arguments.iter().map(|(name, value)| (name.clone(), value.capture(guest)));
                let arguments = arguments.collect();
                let call = Call {
                    function: site.function.clone(),
                    is_syscall: site.is_syscall,
                    return_point,
                    arguments,
                };
                (self.tasks.running_address(guest)?, TaskEvent::Called(call))
            }
        }))
    }
}

impl Waiter<'_, '_> {
    /// Returns whether the task is certainly in a wanted function.
    fn is_in(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        self.backtrace.iter().any(|frame| !frame.guessed && frame.function.as_deref().is_some_and(&is_wanted))
    }
}

impl Call {
    /// Returns the structure to which the first argument points.
    pub fn object(&self) -> Option<u64> {
        let (_, first) = self.arguments.first()?;
        matches!(first.ty, Type::Pointer { .. }).then(|| self.number(0))?
    }

    /// Returns an argument that is an integer or a pointer.
    fn number(&self, index: usize) -> Option<u64> {
        Some(self.arguments.get(index)?.1.integer(&mut NoGuest).ok()? as u64)
    }
}

impl Listing {
    fn new() -> Listing {
        Listing { tasks: vec![], is_complete: true }
    }

    /// Returns the nodes of a linked list from `first` until `end`. Notes if the list is damaged.
    fn walk(&mut self, first: Read<u64>, end: u64, mut next: impl FnMut(u64) -> Read<u64>) -> Vec<u64> {
        let mut nodes = vec![];
        let mut seen = HashSet::new();
        let mut node = first;
        while node != Ok(end) {
            let Some(address) = node.ok().filter(|address| *address != 0 && seen.insert(*address)) else {
                self.is_complete = false;
                break;
            };
            node = next(address).map(|next| if seen.len() < LIST_ENTRIES_MAX { next } else { 0 });
            nodes.extend(node.is_ok().then_some(address));
        }
        nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_list_ends_the_walk_and_is_reported() {
        let walk = |last: Read<u64>| {
            let mut listing = Listing::new();
            let nodes = listing.walk(Ok(1), 9, |node| if node < 3 { Ok(node + 1) } else { last });
            (nodes, listing.is_complete)
        };
        assert_eq!(walk(Ok(9)), (vec![1, 2, 3], true));
        assert_eq!(walk(Ok(2)), (vec![1, 2, 3], false));
        assert_eq!(walk(Ok(0)), (vec![1, 2, 3], false));
        assert_eq!(walk(Err(Missing::Unmapped)), (vec![1, 2], false));
    }
}
