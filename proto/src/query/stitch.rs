//! Joins the profiles of a recording's spans.
//!
//! A span starts in the middle of calls that it has not seen. Its call tree therefore has roots that are described
//! relative to the stack at the start of the span. That stack is the one at which the previous span ended, so the
//! joined profile has whole stacks even if the guest has no unwind tables or frame pointers.

use super::Hex;
use super::profile::{Function, LineCount, Profile, Stack};
use serde::{Deserialize, Serialize};
use std::collections::HashMap;

/// The maximum depth of a stack. A deeper call starts a new stack.
const DEPTH_MAX: u32 = 512;

/// The relation of a node in a span's call tree to an earlier node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Link {
    /// The stack of this CPU at the start of the span.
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
    /// The CPUs that have run, each with its node at the end of the span.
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
    /// The stack of each CPU at the end of the last span.
    ends: HashMap<u32, u32>,
    /// The newest stack of each function.
    newest: HashMap<u32, u32>,
    /// The executions of each statement so far, by address.
    statements: HashMap<u64, u64>,
}

impl Stitcher {
    /// Adds the next span.
    pub fn add(&mut self, span: SpanProfile) -> Result<(), InvalidProfile> {
        let functions: Vec<u32> =
            span.functions.into_iter().map(|function| self.function(function)).collect();
        let mut stacks: Vec<u32> = Vec::with_capacity(span.nodes.len());
        let get = |list: &[u32], index: u32| list.get(index as usize).copied().ok_or(InvalidProfile);
        for node in span.nodes {
            let function = get(&functions, node.function)?;
            let stack = match node.link {
                Link::Start(cpu) => match self.ends.get(&cpu).copied() {
                    Some(end) if self.is_in(end, function) => end,
                    // A span that starts with a trap does not know the interrupted function.
                    Some(end)
                        if node.instructions == 0
                            && self.profile.functions[function as usize].name.is_none() =>
                    {
                        end
                    }
                    end => self.callee(end.and_then(|end| self.caller(end)), function),
                },
                Link::Callee(caller) => self.callee(Some(get(&stacks, caller)?), function),
                Link::Sibling(other) => self.callee(self.caller(get(&stacks, other)?), function),
                Link::Caller(callee) => {
                    let first = self.caller(get(&stacks, callee)?);
                    let mut callers = std::iter::successors(first, |stack| self.caller(*stack));
                    let found = callers.find(|stack| self.is_in(*stack, function));
                    found.unwrap_or_else(|| self.resumed(function))
                }
                Link::Resumed => self.resumed(function),
                Link::Root => self.callee(None, function),
            };
            let counts = &mut self.profile.stacks[stack as usize];
            counts.instructions += node.instructions;
            counts.calls += node.calls;
            stacks.push(stack);
        }
        for (cpu, node) in span.ends {
            self.ends.insert(cpu, get(&stacks, node)?);
        }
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

    fn callee(&mut self, mut caller: Option<u32>, function: u32) -> u32 {
        caller.take_if(|caller| self.depths[*caller as usize] >= DEPTH_MAX);
        *self.stacks.entry((caller, function)).or_insert_with(|| {
            let index = self.profile.stacks.len() as u32;
            self.profile.stacks.push(Stack { caller, function, instructions: 0, calls: 0 });
            self.depths.push(caller.map_or(1, |caller| self.depths[caller as usize] + 1));
            self.newest.insert(function, index);
            index
        })
    }
}
