//! Joins the profiles of a recording's spans.
//!
//! A span starts in the middle of calls that it has not seen. Its call tree therefore has roots that are described
//! relative to the stack at the start of the span. That stack is the one at which the previous span ended, so the
//! joined profile has whole stacks even if the guest has no unwind tables or frame pointers.

use super::Hex;
use super::profile::{Function, LineCount, Profile, Stack};
use super::tasks::{FIRST_TASK, SpanTasks, Task, TaskSwitch};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// The maximum depth of a stack. A deeper call starts a new stack.
const DEPTH_MAX: u32 = 512;

/// The relation of a node in a span's call tree to an earlier node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Link {
    /// The stack at the start of the span of this CPU, or of the task with this [number](FIRST_TASK).
    Start(u32),
    /// A callee of the node.
    Callee(u32),
    /// A function to which the node has jumped, and which has the same caller.
    Sibling(u32),
    /// A direct or indirect caller of the node.
    Caller(u32),
    /// A function of another thread, which has resumed.
    Resumed,
    /// The first function of a new stack.
    Root,
}

/// A node of a span's call tree.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanNode {
    /// The node's position in the tree.
    pub link: Link,
    /// The index of the node's function.
    pub function: u32,
    /// The number of instructions that the function has executed here.
    pub instructions: u64,
    /// The number of calls.
    pub calls: u64,
}

/// The profile of one span.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SpanProfile {
    /// The functions that the nodes refer to.
    pub functions: Vec<Function>,
    /// The call tree.
    pub nodes: Vec<SpanNode>,
    /// The CPUs and tasks that have run, each with its node at the end of the span.
    pub ends: Vec<(u32, u32)>,
    /// The paths of the source files.
    pub files: Vec<String>,
    /// The index of the file, the line, and the executions of each statement. `first_address` identifies the statement.
    pub statements: Vec<(u32, u32, LineCount)>,
    /// The guest's time in nanoseconds, including `idle_ns`.
    pub guest_ns: u64,
    /// The guest's time during which all CPUs waited for an interrupt.
    pub idle_ns: u64,
}

/// The error for a [`SpanProfile`] with an index that is out of range.
#[derive(Debug, thiserror::Error)]
#[error("the profile of a span refers to a function, file or node that it does not have")]
pub struct InvalidProfile;

/// Builds a [`Profile`] from the profiles of consecutive spans.
#[derive(Default)]
pub struct Stitcher {
    profile: Profile,
    functions: HashMap<(Hex, bool), u32>,
    stacks: HashMap<(Option<u32>, u32), u32>,
    depths: Vec<u32>,
    /// The stack at which each thread has last stopped.
    ends: HashMap<Thread, u32>,
    /// The task of each CPU at the end of the last span, and whether the profile counts it.
    running: HashMap<u32, (Task, bool)>,
    /// The root of the stacks for each name of a task.
    roots: HashMap<String, u32>,
    /// The newest stack of each function.
    newest: HashMap<u32, u32>,
    /// The executions of each statement so far, by address.
    statements: HashMap<u64, u64>,
}

/// The owner of a stack.
#[derive(PartialEq, Eq, Hash)]
enum Thread {
    Cpu(u32),
    /// A task, by its address, its thread id and the root of its stacks.
    Task(Hex, Option<u32>, u32),
}

/// The properties that a node has from its task.
#[derive(Clone, Copy)]
struct Group {
    root: Option<u32>,
    is_counted: bool,
}

impl Stitcher {
    /// Adds the next span.
    pub fn add(&mut self, span: SpanProfile) -> Result<(), InvalidProfile> {
        self.add_with_tasks(span, None)
    }

    /// Adds the next span, together with its tasks if the profile follows them.
    pub fn add_with_tasks(
        &mut self,
        span: SpanProfile,
        tasks: Option<&SpanTasks>,
    ) -> Result<(), InvalidProfile> {
        tasks.iter().try_for_each(|tasks| self.switch(tasks, &tasks.initial))?;
        let functions: Vec<u32> =
            span.functions.into_iter().map(|function| self.function(function)).collect();
        let mut placed: Vec<(u32, Group)> = Vec::with_capacity(span.nodes.len());
        let (first_ends, later_ends): (Vec<_>, Vec<_>) =
            span.ends.into_iter().partition(|(number, _)| tasks.is_some() && *number < FIRST_TASK);
        for (node, index) in span.nodes.into_iter().zip(0..) {
            let node = SpanNode { function: get(&functions, node.function)?, ..node };
            let (base, group) = match node.link {
                Link::Start(number) => {
                    let (thread, group) = self.thread(number, tasks)?;
                    (self.ends.get(&thread).copied(), group)
                }
                Link::Callee(other) | Link::Sibling(other) | Link::Caller(other) => {
                    get(&placed, other).map(|(stack, group)| (Some(stack), group))?
                }
                Link::Resumed | Link::Root => {
                    let number = tasks.and_then(|tasks| tasks.roots.get(&index)).copied().unwrap_or(0);
                    (None, self.thread(number, tasks)?.1)
                }
            };
            let stack = self.place(node, base, group.root);
            if group.is_counted {
                let counts = &mut self.profile.stacks[stack as usize];
                counts.instructions += node.instructions;
                counts.calls += node.calls;
            }
            placed.push((stack, group));
            // The task with which a CPU has started may resume in the same span, under its own number.
            for (cpu, _) in first_ends.iter().filter(|(_, end)| *end == index) {
                let (thread, _) = self.thread(*cpu, tasks)?;
                self.ends.insert(thread, stack);
            }
        }
        for (number, node) in later_ends {
            let (thread, _) = self.thread(number, tasks)?;
            self.ends.insert(thread, get(&placed, node)?.0);
        }
        tasks.iter().try_for_each(|tasks| self.switch(tasks, &tasks.switches))?;
        for (file, line, statement) in span.statements {
            self.add_statement(span.files.get(file as usize).ok_or(InvalidProfile)?, line, statement);
        }
        self.profile.guest_ns += span.guest_ns;
        self.profile.idle_ns += span.idle_ns;
        Ok(())
    }

    /// Returns the profile of all spans.
    pub fn finish(self) -> Profile {
        self.profile
    }

    fn switch(&mut self, tasks: &SpanTasks, switches: &[TaskSwitch]) -> Result<(), InvalidProfile> {
        for switch in switches {
            self.running.insert(switch.cpu, get(&tasks.tasks, switch.task)?);
        }
        Ok(())
    }

    /// Looks up the number of a CPU or a task.
    fn thread(&mut self, number: u32, tasks: Option<&SpanTasks>) -> Result<(Thread, Group), InvalidProfile> {
        let Some(tasks) = tasks else {
            return Ok((Thread::Cpu(number), Group { root: None, is_counted: true }));
        };
        let (task, is_counted) = match number.checked_sub(FIRST_TASK) {
            Some(index) => get(&tasks.tasks, index)?,
            None => self.running.get(&number).cloned().unwrap_or((Task::default(), !tasks.is_filtered)),
        };
        if !self.roots.contains_key(task.label()) {
            self.profile.functions.push(Function::of_task(task.label()));
            let root = self.callee(None, self.profile.functions.len() as u32 - 1);
            self.roots.insert(task.label().into(), root);
        }
        let root = self.roots[task.label()];
        let thread = if task.address.0 == 0 {
            Thread::Cpu(number)
        } else {
            Thread::Task(task.address, task.tid, root)
        };
        Ok((thread, Group { root: Some(root), is_counted }))
    }

    /// Returns the stack of a node. `base` is the stack that its link refers to, and `root` that of its task.
    fn place(&mut self, node: SpanNode, base: Option<u32>, root: Option<u32>) -> u32 {
        let SpanNode { link, function, instructions, .. } = node;
        let sibling = base.and_then(|base| self.caller(base));
        let is_unnamed = self.profile.functions[function as usize].name.is_none();
        let mut callers = std::iter::successors(sibling, |stack| self.caller(*stack));
        let caller = match (link, base) {
            (Link::Start(_), Some(end)) if self.is_in(end, function) => return end,
            // A span that starts with a trap does not know the interrupted function.
            (Link::Start(..FIRST_TASK), Some(end)) if instructions == 0 && is_unnamed => return end,
            (Link::Start(FIRST_TASK..) | Link::Callee(_), _) => base,
            (Link::Caller(_), _) if let Some(found) = callers.find(|stack| self.is_in(*stack, function)) => {
                return found;
            }
            (Link::Caller(_) | Link::Resumed, _) if root.is_none() => return self.resumed(function),
            (Link::Caller(_), Some(callee)) if self.is_in(callee, function) => return callee,
            _ => sibling,
        };
        self.callee(caller.filter(|caller| self.depths[*caller as usize] < DEPTH_MAX).or(root), function)
    }

    fn add_statement(&mut self, file: &str, line: u32, statement: LineCount) {
        if !self.profile.lines.contains_key(file) {
            self.profile.lines.insert(file.into(), Default::default());
        }
        let Some(lines) = self.profile.lines.get_mut(file) else { return };
        let line = lines.entry(line).or_default();
        let Some(first_icount) = statement.first_icount else { return };
        let count = self.statements.entry(statement.first_address).or_default();
        *count += statement.count;
        line.count = line.count.max(*count);
        if line.first_icount.is_none_or(|known| first_icount < known) {
            line.first_icount = Some(first_icount);
            line.first_address = statement.first_address;
        }
    }

    fn function(&mut self, function: Function) -> u32 {
        let functions = &mut self.profile.functions;
        let first_icount = function.first_icount;
        let index = *self.functions.entry((function.address, function.name.is_some())).or_insert_with(|| {
            functions.push(function);
            functions.len() as u32 - 1
        });
        let known = &mut functions[index as usize].first_icount;
        *known = known.or(first_icount);
        index
    }

    fn caller(&self, stack: u32) -> Option<u32> {
        self.profile.stacks[stack as usize].caller
    }

    /// Returns whether the innermost function of a stack is `function`. Code without a symbol is in any function that
    /// has no symbol.
    fn is_in(&self, stack: u32, function: u32) -> bool {
        let own = self.profile.stacks[stack as usize].function;
        let is_unnamed = |index: u32| self.profile.functions[index as usize].name.is_none();
        own == function || (is_unnamed(own) && is_unnamed(function))
    }

    fn resumed(&mut self, function: u32) -> u32 {
        self.newest.get(&function).copied().unwrap_or_else(|| self.callee(None, function))
    }

    fn callee(&mut self, caller: Option<u32>, function: u32) -> u32 {
        *self.stacks.entry((caller, function)).or_insert_with(|| {
            let index = self.profile.stacks.len() as u32;
            self.profile.stacks.push(Stack { caller, function, instructions: 0, calls: 0 });
            self.depths.push(caller.map_or(1, |caller| self.depths[caller as usize] + 1));
            self.newest.insert(function, index);
            index
        })
    }
}

fn get<T: Clone>(list: &[T], index: u32) -> Result<T, InvalidProfile> {
    list.get(index as usize).cloned().ok_or(InvalidProfile)
}
