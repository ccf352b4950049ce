//! Follows the call stack of each CPU through its sequence of basic blocks, and counts instructions by stack.
//!
//! The tree needs neither registers nor memory. A call adds a function to the stack, a jump to another function
//! replaces the innermost one, and a return goes to the nearest caller that contains the return address. If no caller
//! does, the guest has switched threads, and the tree continues at the latest stack of that function.

use super::hits::Window;
use super::instructions::Exit;
use super::job::NO_FUNCTION;
use super::words::{split_list, to_bytes, to_words};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The maximum depth of a stack. A deeper call starts a new stack.
const DEPTH_MAX: u32 = 512;
/// The maximum depth for code without symbols, in which `longjmp` and `exec` leave frames that nothing removes.
const UNNAMED_DEPTH_MAX: u32 = 64;
/// The number of nodes from which new stacks lose their callers.
const NODES_MAX: usize = 2_000_000;
/// The distance from the start of a retpoline thunk to the end of its call.
const THUNK_CALL_BYTES: u64 = 16;
const CACHE_ENTRIES: usize = 1 << 18;
const NO_NODE: u32 = u32::MAX;

/// The relation of a node to an earlier node. The kinds other than `Callee` and `Handler` make the node a root, whose
/// callers are known only when the spans are joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Link {
    /// The stack of this CPU at the start of the span.
    Start(u32),
    /// A function that the node has called.
    Callee(u32),
    /// A trap handler that has interrupted the node, after the node's block had ended in this way.
    Handler(u32, Exit),
    /// A function that has replaced this root.
    Sibling(u32),
    /// A caller of this root.
    Caller(u32),
    /// A function of another thread.
    Resumed,
    /// The first function of a new stack.
    Root,
}

/// The innermost function of a stack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FunctionId {
    /// The address of the function. For code without a symbol, this is the entry point, or 0 if that is unknown.
    pub address: u64,
    /// Whether the function has a symbol.
    pub is_named: bool,
}

impl FunctionId {
    /// Identifies the function that starts at `function` or, if that is [`NO_FUNCTION`], the code entered at `entry`.
    fn new(function: u64, entry: u64) -> FunctionId {
        let is_named = function != NO_FUNCTION;
        FunctionId { address: if is_named { function } else { entry }, is_named }
    }

    fn contains(self, function: u64) -> bool {
        if self.is_named { self.address == function } else { function == NO_FUNCTION }
    }
}

/// A call stack and its counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node {
    /// The position in the tree.
    pub link: Link,
    /// The innermost function.
    pub function: FunctionId,
    /// The number of instructions of the innermost function.
    pub instructions: u64,
    /// The number of times that the stack was entered.
    pub calls: u64,
}

/// The executions of consecutive instructions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Executed {
    /// The address of the first instruction.
    pub start: u64,
    /// The address after the last instruction.
    pub end: u64,
    /// The number of executions.
    pub count: u64,
    /// The icount at the start of the first execution.
    pub first_icount: u64,
}

/// The profile of one span, without symbols.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SpanCounts {
    /// The call tree.
    pub nodes: Vec<Node>,
    /// The CPUs that have run, each with its node at the end of the span.
    pub ends: Vec<[u64; 2]>,
    /// The executed code. The ranges may overlap.
    pub executed: Vec<Executed>,
    /// The guest's time in nanoseconds, including `idle_ns`.
    pub guest_ns: u64,
    /// The guest's time during which all CPUs waited for an interrupt.
    pub idle_ns: u64,
}

impl SpanCounts {
    /// Encodes the counts as the plugin's result.
    pub fn encode(&self) -> Vec<u8> {
        let mut words = Vec::from([self.guest_ns, self.idle_ns, self.ends.len() as u64]);
        words.extend(self.ends.as_flattened());
        words.push(self.executed.len() as u64);
        words.extend(
            self.executed.iter().flat_map(|code| [code.start, code.end, code.count, code.first_icount]),
        );
        words.push(self.nodes.len() as u64);
        for Node { link, function, instructions, calls } in &self.nodes {
            let (kind, other) = match *link {
                Link::Start(cpu) => (0, cpu),
                Link::Callee(node) | Link::Handler(node, _) => (1, node),
                Link::Sibling(node) => (2, node),
                Link::Caller(node) => (3, node),
                Link::Resumed => (4, 0),
                Link::Root => (5, 0),
            };
            words.extend([
                kind,
                other.into(),
                function.address,
                function.is_named.into(),
                *instructions,
                *calls,
            ]);
        }
        to_bytes(&words)
    }

    /// Decodes the result of [`SpanCounts::encode`]. Handlers become callees.
    pub fn decode(bytes: &[u8]) -> Option<SpanCounts> {
        let words = to_words(bytes);
        let (&[guest_ns, idle_ns], mut rest) = words.split_first_chunk()?;
        let ends = split_list(&mut rest)?.to_vec();
        let code =
            |&[start, end, count, first_icount]: &[u64; 4]| Executed { start, end, count, first_icount };
        let executed = split_list(&mut rest)?.iter().map(code).collect();
        let node = |&[kind, other, address, is_named, instructions, calls]: &[u64; 6]| {
            let links =
                [Link::Start, Link::Callee, Link::Sibling, Link::Caller, |_| Link::Resumed, |_| Link::Root];
            let link = links.get(kind as usize)?(other as u32);
            let function = FunctionId { address, is_named: is_named != 0 };
            Some(Node { link, function, instructions, calls })
        };
        let nodes = split_list(&mut rest)?.iter().map(node).collect::<Option<_>>()?;
        Some(SpanCounts { nodes, ends, executed, guest_ns, idle_ns })
    }
}

/// The position of one CPU in the tree.
#[derive(Clone, Copy, Debug)]
pub struct Cursor {
    /// The way in which the CPU has left its last block.
    pub exit: Exit,
    /// The function of the last block, or [`NO_FUNCTION`].
    pub function: u64,
    cpu: u32,
    node: u32,
    /// The exit of the block that a trap has interrupted.
    interrupted: Exit,
    /// Whether the current function has called an address within itself, as a retpoline does.
    has_inner_call: bool,
    /// The address after the instruction that has entered the current function, or the retpoline.
    entered_from: u64,
    /// The previous value of `entered_from`, which applies again if the call was within a function.
    entered_before: u64,
    /// The number of callers that may still be added above the roots. It is 0 after a switch of threads, because the
    /// stack from the start of the span then no longer applies.
    callers_left: u32,
    is_at_power_on: bool,
}

impl Cursor {
    /// Creates the cursor of a CPU that has not run yet.
    pub fn new(cpu: u32, is_at_power_on: bool) -> Cursor {
        // Any exit other than a jump takes the first block off the fast path.
        let exit = Exit::Halt;
        let interrupted = Exit::Jump;
        Cursor {
            exit,
            function: NO_FUNCTION,
            cpu,
            node: NO_NODE,
            interrupted,
            has_inner_call: false,
            entered_from: 0,
            entered_before: 0,
            callers_left: DEPTH_MAX,
            is_at_power_on,
        }
    }

    /// Returns whether a block of `function` continues the current stack, so that [`CallTree::enter`] has no effect.
    #[inline(always)]
    pub fn continues_in(&self, function: u64) -> bool {
        self.exit == Exit::Jump && self.function == function
    }

    /// Returns the address after the call or jump that leads to the next block, or 0 if a trap does. `end` is the address
    /// after the last block. Call this before [`CallTree::enter`].
    #[inline(always)]
    pub fn call_site(&mut self, end: u64) -> u64 {
        match self.exit {
            Exit::Trap | Exit::TrapReturn => {
                self.entered_from = 0;
                0
            }
            // A retpoline enters its target with a return.
            Exit::Return if self.has_inner_call => self.entered_from,
            Exit::Jump if self.has_inner_call => end,
            _ => {
                self.entered_before = core::mem::replace(&mut self.entered_from, end);
                end
            }
        }
    }

    /// Notes that the next block starts a trap handler.
    pub fn trap(&mut self) {
        if self.exit != Exit::Trap {
            self.interrupted = core::mem::replace(&mut self.exit, Exit::Trap);
        }
    }

    /// Returns the CPU and its node, if it has run.
    pub fn end(&self) -> Option<[u64; 2]> {
        (self.node != NO_NODE).then_some([self.cpu.into(), self.node.into()])
    }
}

/// The call stacks of one span.
pub struct CallTree {
    /// The icounts that count. The tree follows the stacks outside them too.
    window: Window,
    nodes: Vec<Node>,
    /// For each node, its depth and the index of its function in `latest`.
    details: Vec<(u32, u32)>,
    by_key: BTreeMap<(Link, FunctionId), u32>,
    /// A direct-mapped cache of `by_key`.
    cache: Vec<u32>,
    /// For each function, the node in which it last made a call or was interrupted.
    latest: Vec<u32>,
    function_indices: BTreeMap<FunctionId, u32>,
}

impl CallTree {
    /// Creates a tree that counts the instructions and calls in `window`.
    pub fn new(window: Window) -> CallTree {
        CallTree {
            window,
            nodes: Vec::new(),
            details: Vec::new(),
            by_key: BTreeMap::new(),
            cache: alloc::vec![NO_NODE; CACHE_ENTRIES],
            latest: Vec::new(),
            function_indices: BTreeMap::new(),
        }
    }

    /// Adds the instructions between two icounts to the cursor's stack. If `to` is earlier, this corrects an earlier call.
    #[inline(always)]
    pub fn add(&mut self, cursor: &Cursor, from: u64, to: u64) {
        if let Some(node) = self.nodes.get_mut(cursor.node as usize) {
            node.instructions = node.instructions.saturating_add_signed(self.window.overlap(from, to));
        }
    }

    /// Moves the cursor to the block at `pc`, which is in `function` and starts at `icount`. Returns whether this is a
    /// call of that function.
    #[inline]
    pub fn enter(&mut self, cursor: &mut Cursor, pc: u64, function: u64, icount: u64) -> bool {
        let exit = core::mem::replace(&mut cursor.exit, Exit::Jump);
        if cursor.node == NO_NODE && exit == Exit::Trap {
            // The span starts with a trap, so only the previous span knows the interrupted function.
            cursor.node = self.node(Link::Start(cursor.cpu), FunctionId::new(NO_FUNCTION, 0));
        }
        let is_call = match cursor.node {
            NO_NODE => {
                cursor.node = self.node(Link::Start(cursor.cpu), FunctionId::new(function, 0));
                cursor.is_at_power_on && pc == function
            }
            _ => self.follow(cursor, exit, pc, function),
        };
        cursor.function = function;
        self.nodes[cursor.node as usize].calls += u64::from(is_call && self.window.contains(icount));
        is_call
    }

    /// Returns the nodes.
    pub fn into_nodes(self) -> Vec<Node> {
        self.nodes
    }

    #[inline]
    fn follow(&mut self, cursor: &mut Cursor, exit: Exit, pc: u64, function: u64) -> bool {
        let is_entry = pc == function;
        let is_same = function == cursor.function;
        if is_same && matches!(exit, Exit::Jump | Exit::Halt) {
            return false;
        }
        // A retpoline may jump to a return thunk, and a span can start in either.
        let may_be_retpoline = cursor.has_inner_call || self.is_first_function(cursor.node);
        cursor.has_inner_call &= exit == Exit::Jump;
        match exit {
            // A call within a function only gets the pc, or is part of a retpoline.
            Exit::Call if is_same && !is_entry && function != NO_FUNCTION => {
                cursor.has_inner_call = true;
                if cursor.entered_from.wrapping_sub(function) <= THUNK_CALL_BYTES {
                    cursor.entered_from = cursor.entered_before;
                }
                return false;
            }
            Exit::Call => self.call(cursor, Link::Callee(cursor.node), FunctionId::new(function, pc)),
            Exit::Trap => {
                let interrupted = core::mem::replace(&mut cursor.interrupted, Exit::Jump);
                // A trap directly after the return from a handler interrupts the code that this handler had interrupted.
                let earlier =
                    (interrupted == Exit::TrapReturn).then(|| self.innermost_handler(cursor.node)).flatten();
                let (node, exit) = earlier.unwrap_or((cursor.node, interrupted));
                self.call(cursor, Link::Handler(node, exit), FunctionId::new(function, pc));
            }
            // A scheduler starts a thread by returning to its first function.
            Exit::Return if is_entry && !may_be_retpoline => {
                self.start_stack(cursor, FunctionId::new(function, pc))
            }
            Exit::TrapReturn if let Some(handler) = self.innermost_handler(cursor.node) => {
                return self.resume(cursor, handler, pc, function);
            }
            Exit::Return | Exit::TrapReturn if !is_entry => {
                self.return_to(cursor, function);
                return false;
            }
            Exit::Jump | Exit::Halt | Exit::Return | Exit::TrapReturn => {
                self.replace(cursor, FunctionId::new(function, pc));
                return is_entry;
            }
        }
        true
    }

    #[inline]
    fn call(&mut self, cursor: &mut Cursor, link: Link, function: FunctionId) {
        let (depth, index) = self.details[cursor.node as usize];
        self.latest[index as usize] = cursor.node;
        if depth < if function.is_named { DEPTH_MAX } else { UNNAMED_DEPTH_MAX } {
            cursor.node = self.node(link, function);
        } else {
            self.start_stack(cursor, function);
        }
    }

    fn start_stack(&mut self, cursor: &mut Cursor, function: FunctionId) {
        cursor.node = self.node(Link::Root, function);
        cursor.callers_left = 0;
    }

    fn replace(&mut self, cursor: &mut Cursor, function: FunctionId) {
        let link = match self.nodes[cursor.node as usize].link {
            Link::Start(_) | Link::Caller(_) => Link::Sibling(cursor.node),
            link => link,
        };
        cursor.node = self.node(link, function);
    }

    #[inline]
    fn caller(&self, node: u32) -> Option<u32> {
        match self.nodes[node as usize].link {
            Link::Callee(caller) | Link::Handler(caller, _) => Some(caller),
            _ => None,
        }
    }

    /// Returns whether the span has started in this node's function, or in one that has jumped to it.
    #[inline]
    fn is_first_function(&self, node: u32) -> bool {
        let link = |node: u32| self.nodes[node as usize].link;
        matches!(link(node), Link::Start(_))
            || matches!(link(node), Link::Sibling(first) if matches!(link(first), Link::Start(_)))
    }

    /// Returns the interrupted node of the innermost trap handler, and the exit of its last block.
    fn innermost_handler(&self, node: u32) -> Option<(u32, Exit)> {
        core::iter::successors(Some(node), |node| self.caller(*node)).find_map(|node| {
            match self.nodes[node as usize].link {
                Link::Handler(interrupted, exit) => Some((interrupted, exit)),
                _ => None,
            }
        })
    }

    /// Returns from a trap handler, and completes the call or return that the trap has interrupted.
    fn resume(&mut self, cursor: &mut Cursor, (node, exit): (u32, Exit), pc: u64, function: u64) -> bool {
        let interrupted = self.nodes[node as usize].function;
        cursor.node = node;
        cursor.function = if interrupted.is_named { interrupted.address } else { NO_FUNCTION };
        let is_plausible = pc == function || function == NO_FUNCTION || interrupted.contains(function);
        if is_plausible || matches!(exit, Exit::Return | Exit::TrapReturn) {
            // The trap may have interrupted a retpoline.
            cursor.has_inner_call = true;
            return self.follow(cursor, exit, pc, function);
        }
        self.switch_thread(cursor, function);
        false
    }

    #[inline]
    fn return_to(&mut self, cursor: &mut Cursor, function: u64) {
        let first = self.caller(cursor.node);
        let is_target = |node: &u32| self.nodes[*node as usize].function.contains(function);
        if let Some(caller) = first.filter(is_target) {
            cursor.node = caller;
        } else if first.is_none() && cursor.callers_left > 0 {
            cursor.callers_left -= 1;
            cursor.node = self.node(Link::Caller(cursor.node), FunctionId::new(function, 0));
        } else if function != cursor.function {
            match core::iter::successors(first, |node| self.caller(*node)).find(is_target) {
                Some(caller) => cursor.node = caller,
                None => self.switch_thread(cursor, function),
            }
        }
    }

    fn switch_thread(&mut self, cursor: &mut Cursor, function: u64) {
        let function = FunctionId::new(function, 0);
        let latest = self.function_indices.get(&function).map(|index| self.latest[*index as usize]);
        cursor.node = latest.unwrap_or_else(|| self.node(Link::Resumed, function));
        cursor.callers_left = 0;
    }

    /// Returns the node with this link and function, and creates it if necessary.
    #[inline]
    fn node(&mut self, link: Link, function: FunctionId) -> u32 {
        let other = if let Link::Callee(node) | Link::Handler(node, _) = link { node } else { 0 };
        let hash = (function.address ^ u64::from(other) << 24).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let slot = (hash >> 40) as usize % CACHE_ENTRIES;
        if self
            .nodes
            .get(self.cache[slot] as usize)
            .is_none_or(|node| (node.link, node.function) != (link, function))
        {
            self.cache[slot] = self.find_or_create(link, function);
        }
        self.cache[slot]
    }

    #[cold]
    fn find_or_create(&mut self, link: Link, function: FunctionId) -> u32 {
        if let Some(node) = self.by_key.get(&(link, function)) {
            return *node;
        }
        if self.nodes.len() >= NODES_MAX && link != Link::Resumed {
            return self.find_or_create(Link::Resumed, function);
        }
        let node = self.nodes.len() as u32;
        self.nodes.push(Node { link, function, instructions: 0, calls: 0 });
        let depth = self.caller(node).map_or(1, |caller| self.details[caller as usize].0 + 1);
        let index = *self.function_indices.entry(function).or_insert_with(|| {
            self.latest.push(node);
            self.latest.len() as u32 - 1
        });
        self.details.push((depth, index));
        self.by_key.insert((link, function), node);
        node
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Follows blocks, each given by the exit that leads to it, its pc and its function. Returns the final depth.
    fn depth_after(blocks: impl IntoIterator<Item = (Exit, u64, u64)>) -> u32 {
        let mut tree = CallTree::new(Window::ALL);
        let mut cursor = Cursor::new(0, true);
        tree.enter(&mut cursor, 100, 100, 0);
        for (exit, pc, function) in blocks {
            cursor.exit = exit;
            tree.enter(&mut cursor, pc, function, 0);
        }
        tree.details[cursor.node as usize].0
    }

    #[test]
    fn return_to_an_entry_starts_a_thread_unless_it_is_a_retpoline() {
        let calls = [(Exit::Call, 200, 200), (Exit::Call, 300, 300)];
        assert_eq!(depth_after(calls.into_iter().chain([(Exit::Return, 400, 400)])), 1);
        assert_eq!(
            depth_after(calls.into_iter().chain([(Exit::Call, 310, 300), (Exit::Return, 400, 400)])),
            3
        );
    }

    #[test]
    fn frames_that_never_return_do_not_hide_later_callers() {
        let leaked = (0..1000).map(|_| (Exit::Call, 5000, NO_FUNCTION));
        assert_eq!(
            depth_after(leaked.chain([(Exit::Call, 200, 200), (Exit::Call, 300, 300)])),
            1001 % 64 + 2
        );
    }

    #[test]
    fn span_that_starts_with_a_trap_counts_the_handler() {
        let mut tree = CallTree::new(Window::ALL);
        let mut cursor = Cursor::new(0, false);
        cursor.trap();
        assert!(tree.enter(&mut cursor, 200, 200, 0));
    }
}
