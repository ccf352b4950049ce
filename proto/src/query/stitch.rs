//! Joins the profiles of a recording's spans.
//!
//! A span starts in the middle of calls that it has not seen. Its call tree therefore has roots that are described
//! relative to the stack at the start of the span. That stack is the one at which the previous span ended, so the
//! joined profile has whole stacks even if the guest has no unwind tables or frame pointers.

use super::Hex;
use super::profile::{Function, LineCount, Profile, Stack};
use super::tasks::{FIRST_TASK, SpanTasks, Task, TaskSwitch};
use heddle_stacks::{DEPTH_MAX, Exit, History, Stacks, Step, Transfer};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, HashMap};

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

/// The additions to [`SpanProfile`], whose released fields are fixed. A node sends them before that profile, as JSON in
/// [`Answer::Output`](super::Answer::Output), if the query has a [`TaskRequest`](super::tasks::TaskRequest).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SpanDetails {
    /// The tasks, if the guest has any that Heddle knows.
    pub tasks: Option<SpanTasks>,
    /// For each node whose link is only approximate, the encoded [`Transfer`] from the linked node and its count.
    pub transfers: BTreeMap<u32, (u16, u64)>,
    /// The encoded [`History`] of each CPU and task at the end of the span.
    pub histories: BTreeMap<u32, u8>,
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
    frames: Vec<Frame>,
    /// The index of each frame by its origin and its function.
    frame_indices: HashMap<(Origin, u32), u32>,
    /// The frame in which each thread has last stopped, and its history there.
    ends: HashMap<Thread, (u32, History)>,
    /// The task of each CPU at the end of the last span, and whether the profile counts it.
    running: HashMap<u32, (Task, bool)>,
    /// The root of the stacks for each name of a task.
    roots: HashMap<String, u32>,
    /// The newest frame of each function.
    newest: HashMap<u32, u32>,
    /// The executions of each statement so far, by address.
    statements: HashMap<u64, u64>,
}

/// A stack that also distinguishes handlers from other callees. Several frames can share one stack of the profile.
#[derive(Clone, Copy)]
struct Frame {
    origin: Origin,
    function: u32,
    depth: u32,
    stack: u32,
}

/// The way in which a frame was entered.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Origin {
    /// As the first function of a thread. The number is the stack at the root of its task.
    Root(Option<u32>),
    Call(u32),
    Trap(u32, Exit),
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
    /// The history at the start of the span.
    history: History,
}

impl Stitcher {
    /// Adds the next span.
    pub fn add(&mut self, span: SpanProfile) -> Result<(), InvalidProfile> {
        self.add_with_details(span, &SpanDetails::default())
    }

    /// Adds the next span, together with its details.
    pub fn add_with_details(
        &mut self,
        span: SpanProfile,
        details: &SpanDetails,
    ) -> Result<(), InvalidProfile> {
        let tasks = details.tasks.as_ref();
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
                    let (end, history) = self.ends.get(&thread).copied().unzip();
                    (end, Group { history: history.unwrap_or_default(), ..group })
                }
                Link::Callee(other) | Link::Sibling(other) | Link::Caller(other) => {
                    get(&placed, other).map(|(frame, group)| (Some(frame), group))?
                }
                Link::Resumed | Link::Root => {
                    let number = tasks.and_then(|tasks| tasks.roots.get(&index)).copied().unwrap_or(0);
                    (None, self.thread(number, tasks)?.1)
                }
            };
            let (frame, calls) = match base.zip(details.transfers.get(&index)) {
                Some((base, &(bits, count))) => {
                    let (frame, is_call) = self.follow(base, Transfer::from_bits(bits), node.function, group);
                    (frame, if is_call { count } else { 0 })
                }
                None => (self.place(node, base, group), node.calls),
            };
            if group.is_counted {
                let counts = &mut self.profile.stacks[self.frames[frame as usize].stack as usize];
                counts.instructions += node.instructions;
                counts.calls += calls;
            }
            placed.push((frame, group));
            // The task with which a CPU has started may resume in the same span, under its own number.
            for (cpu, _) in first_ends.iter().filter(|(_, end)| *end == index) {
                self.set_end(*cpu, (frame, group), details)?;
            }
        }
        for (number, node) in later_ends {
            self.set_end(number, get(&placed, node)?, details)?;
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

    fn set_end(
        &mut self,
        number: u32,
        (frame, group): (u32, Group),
        details: &SpanDetails,
    ) -> Result<(), InvalidProfile> {
        let (thread, _) = self.thread(number, details.tasks.as_ref())?;
        let history = details.histories.get(&number).map(|bits| History::from_bits(*bits).or(group.history));
        self.ends.insert(thread, (frame, history.unwrap_or_default()));
        Ok(())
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
            return Ok((
                Thread::Cpu(number),
                Group { root: None, is_counted: true, history: History::default() },
            ));
        };
        let (task, is_counted) = match number.checked_sub(FIRST_TASK) {
            Some(index) => get(&tasks.tasks, index)?,
            None => self.running.get(&number).cloned().unwrap_or((Task::default(), !tasks.is_filtered)),
        };
        if !self.roots.contains_key(task.label()) {
            self.profile.functions.push(Function::of_task(task.label()));
            let root = self.stack(None, self.profile.functions.len() as u32 - 1);
            self.roots.insert(task.label().into(), root);
        }
        let root = self.roots[task.label()];
        let thread = if task.address.0 == 0 {
            Thread::Cpu(task.tid.unwrap_or(number))
        } else {
            Thread::Task(task.address, task.tid, root)
        };
        Ok((thread, Group { root: Some(root), is_counted, history: History::default() }))
    }

    /// Returns the frame of a node. `base` is the frame that its link refers to.
    fn place(&mut self, node: SpanNode, base: Option<u32>, group: Group) -> u32 {
        let SpanNode { link, function, instructions, .. } = node;
        let origin = match (link, base) {
            (Link::Start(_), Some(end)) if self.is_in(end, function) => return end,
            // A span that starts with a trap does not know the interrupted function.
            (Link::Start(..FIRST_TASK), Some(end)) if instructions == 0 && !self.is_named(function) => {
                return end;
            }
            (Link::Start(FIRST_TASK..) | Link::Callee(_), Some(caller)) => Origin::Call(caller),
            (Link::Caller(_), Some(callee)) => {
                return self
                    .follow(callee, Transfer { exit: Exit::Return, ..Transfer::default() }, function, group)
                    .0;
            }
            (Link::Resumed, _) => return self.resumed(function),
            (_, Some(sibling)) => self.frames[sibling as usize].origin,
            (_, None) => Origin::Root(group.root),
        };
        self.frame(origin, function, group.root)
    }

    /// Applies a transfer to `function`. Returns the new frame, and whether the transfer is a call.
    fn follow(&mut self, from: u32, transfer: Transfer, mut function: u32, group: Group) -> (u32, bool) {
        let transfer = Transfer { history: transfer.history.or(group.history), ..transfer };
        let stacks = WholeStacks { stitcher: self, target: function, follows_tasks: group.root.is_some() };
        let step = transfer.step(&stacks, from);
        if matches!(step, Step::Lost(_)) && !self.is_named(function) {
            function = self.function(Function::UNKNOWN);
        }
        let origin = match step {
            Step::Continue(frame) => return (frame, false),
            Step::Lost(_) if group.root.is_none() => return (self.resumed(function), false),
            Step::Call(frame) => Origin::Call(frame),
            Step::Interrupt(frame, exit) => Origin::Trap(frame, exit),
            Step::Replace(frame) | Step::Lost(frame) => self.frames[frame as usize].origin,
            Step::Start => Origin::Root(group.root),
        };
        (self.frame(origin, function, group.root), transfer.is_call(step))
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

    fn is_named(&self, function: u32) -> bool {
        self.profile.functions[function as usize].name.is_some()
    }

    fn is_in(&self, frame: u32, function: u32) -> bool {
        let own = self.frames[frame as usize].function;
        own == function || !(self.is_named(own) || self.is_named(function))
    }

    fn resumed(&mut self, function: u32) -> u32 {
        self.newest.get(&function).copied().unwrap_or_else(|| self.frame(Origin::Root(None), function, None))
    }

    /// Finds or creates a frame. If it would be too deep, it starts a new stack below `root`.
    fn frame(&mut self, origin: Origin, function: u32, root: Option<u32>) -> u32 {
        if let Some(known) = self.frame_indices.get(&(origin, function)) {
            return *known;
        }
        let (caller, depth) = match origin {
            Origin::Root(root) => (root, 1),
            Origin::Call(caller) | Origin::Trap(caller, _) => {
                let caller = self.frames[caller as usize];
                (Some(caller.stack), caller.depth + 1)
            }
        };
        if depth > DEPTH_MAX {
            return self.frame(Origin::Root(root), function, root);
        }
        let index = self.frames.len() as u32;
        let stack = self.stack(caller, function);
        self.frames.push(Frame { origin, function, depth, stack });
        self.frame_indices.insert((origin, function), index);
        self.newest.insert(function, index);
        index
    }

    fn stack(&mut self, caller: Option<u32>, function: u32) -> u32 {
        *self.stacks.entry((caller, function)).or_insert_with(|| {
            self.profile.stacks.push(Stack { caller, function, instructions: 0, calls: 0 });
            self.profile.stacks.len() as u32 - 1
        })
    }
}

/// The frames of all spans so far.
struct WholeStacks<'a> {
    stitcher: &'a Stitcher,
    /// The function of the transfer's target.
    target: u32,
    follows_tasks: bool,
}

impl Stacks for WholeStacks<'_> {
    fn follows_tasks(&self) -> bool {
        self.follows_tasks
    }

    fn caller(&self, frame: u32) -> Option<u32> {
        match self.stitcher.frames[frame as usize].origin {
            Origin::Root(_) => None,
            Origin::Call(caller) | Origin::Trap(caller, _) => Some(caller),
        }
    }

    fn interrupted(&self, frame: u32) -> Option<Exit> {
        if let Origin::Trap(_, exit) = self.stitcher.frames[frame as usize].origin {
            Some(exit)
        } else {
            None
        }
    }

    fn is_named(&self, frame: u32) -> bool {
        self.stitcher.is_named(self.stitcher.frames[frame as usize].function)
    }

    fn has_target(&self, frame: u32) -> bool {
        self.stitcher.is_in(frame, self.target)
    }
}

fn get<T: Clone>(list: &[T], index: u32) -> Result<T, InvalidProfile> {
    list.get(index as usize).cloned().ok_or(InvalidProfile)
}
