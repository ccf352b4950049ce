//! Follows the call stack of each CPU through its sequence of basic blocks, and counts instructions by stack.
//!
//! The tree needs neither registers nor memory. A call adds a function to the stack, a jump to another function
//! replaces the innermost one, and a return goes to the nearest caller that contains the return address. If no caller
//! does, the guest has switched threads, and the tree continues at the latest stack of that function.
//!
//! If the guest's tasks are known, the tree receives each [`Switch`] instead, and keeps one stack for each task. A
//! return without a caller then replaces the innermost function.

use super::counts::{FunctionId, Link, Node, SpanCounts};
use super::hits::Window;
use super::instructions::Exit;
use super::job::NO_FUNCTION;
use alloc::collections::{BTreeMap, VecDeque};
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

/// A change of the task that the current CPU runs. The numbers of tasks follow those of the CPUs.
#[derive(Clone, Copy, Debug)]
pub struct Switch {
    /// The number of instructions before the new task's first one.
    pub icount: u64,
    /// The number of the new task.
    pub task: u32,
    /// The number of the task with which it shares its new stacks, because they have the same name.
    pub group: u32,
    /// Whether the task starts with an empty stack.
    pub is_fresh: bool,
}

/// The position of one CPU in the tree.
#[derive(Clone, Copy, Debug)]
pub struct Cursor {
    /// The way in which the CPU has left its last block.
    pub exit: Exit,
    /// The function of the last block, or [`NO_FUNCTION`].
    pub function: u64,
    /// The last switch, or else one to the CPU's own number.
    switch: Switch,
    node: u32,
    /// The stack of the current task at that switch, if the task had stopped in another function. The CPU then still has to
    /// leave some calls of the previous task.
    resumed: u32,
    /// The exit of the block that a trap has interrupted.
    interrupted: Exit,
    /// Whether the current function has called an address within itself, as a retpoline does.
    has_inner_call: bool,
    /// Whether code without a symbol, such as an entry of a PLT, has been called and has only jumped since.
    is_in_stub: bool,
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
            switch: Switch { icount: 0, task: cpu, group: cpu, is_fresh: false },
            resumed: NO_NODE,
            is_in_stub: false,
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
            Exit::Jump if self.is_in_stub => self.entered_from,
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

    /// Returns the CPU or its task, and its node, if it has run.
    pub fn end(&self) -> Option<[u64; 2]> {
        (self.node != NO_NODE).then_some([self.switch.task.into(), self.node.into()])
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
    follows_tasks: bool,
    /// The switches that the counted instructions have not reached, and the icount of the first.
    switches: VecDeque<Switch>,
    next_switch: u64,
    /// The cursors of the tasks that have stopped.
    suspended: BTreeMap<u32, Cursor>,
}

impl CallTree {
    /// Creates a tree that counts the instructions and calls in `window`.
    pub fn new(window: Window, follows_tasks: bool) -> CallTree {
        CallTree {
            window,
            nodes: Vec::new(),
            details: Vec::new(),
            by_key: BTreeMap::new(),
            cache: alloc::vec![NO_NODE; CACHE_ENTRIES],
            latest: Vec::new(),
            function_indices: BTreeMap::new(),
            follows_tasks,
            switches: VecDeque::new(),
            next_switch: u64::MAX,
            suspended: BTreeMap::new(),
        }
    }

    /// Announces a switch. It takes effect when [`CallTree::add`] reaches its icount.
    pub fn push_switch(&mut self, switch: Switch) {
        self.switches.push_back(switch);
        self.next_switch = self.next_switch.min(switch.icount);
    }

    /// Adds the instructions between two icounts to the cursor's stack. If `to` is earlier, this corrects an earlier call.
    #[inline(always)]
    pub fn add(&mut self, cursor: &mut Cursor, mut from: u64, to: u64) {
        while to >= self.next_switch && cursor.node != NO_NODE {
            self.count(cursor, core::mem::replace(&mut from, self.next_switch), self.next_switch);
            self.switch_task(cursor);
        }
        self.count(cursor, from, to);
    }

    #[inline(always)]
    fn count(&mut self, cursor: &Cursor, from: u64, to: u64) {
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
            cursor.node = self.node(Link::Start(cursor.switch.task), FunctionId::new(NO_FUNCTION, 0), cursor);
        }
        let is_call = match cursor.node {
            NO_NODE => {
                cursor.node =
                    self.node(Link::Start(cursor.switch.task), FunctionId::new(function, 0), cursor);
                cursor.is_at_power_on && pc == function
            }
            _ => self.follow(cursor, exit, pc, function),
        };
        cursor.is_in_stub = exit == Exit::Call && function == NO_FUNCTION;
        cursor.function = function;
        self.nodes[cursor.node as usize].calls += u64::from(is_call && self.window.contains(icount));
        is_call
    }

    /// Takes the nodes out of the tree, and adds the ends of the stacks.
    pub fn finish<'a>(&'a mut self, cursors: impl Iterator<Item = &'a Cursor>) -> SpanCounts {
        let ends = self.suspended.values().chain(cursors).filter_map(Cursor::end).collect();
        SpanCounts { nodes: core::mem::take(&mut self.nodes), ends, ..SpanCounts::default() }
    }

    /// Moves the cursor to the next task's stack. The CPU stays in its function.
    #[cold]
    fn switch_task(&mut self, cursor: &mut Cursor) {
        let switch = self.switches.pop_front().expect("`next_switch` belongs to a switch");
        self.next_switch = self.switches.front().map_or(u64::MAX, |next| next.icount);
        let function = self.nodes[cursor.node as usize].function;
        self.suspended.insert(cursor.switch.task, *cursor);
        let saved = self.suspended.remove(&switch.task);
        cursor.switch = switch;
        cursor.resumed = NO_NODE;
        cursor.callers_left = saved.map_or(DEPTH_MAX, |saved| saved.callers_left);
        match saved.map(|saved| saved.node) {
            _ if switch.is_fresh => self.start_stack(cursor, function),
            None => cursor.node = self.node(Link::Start(switch.task), function, cursor),
            Some(node) if self.nodes[node as usize].function == function => cursor.node = node,
            Some(node) => {
                cursor.node = self.node(Link::Callee(node), function, cursor);
                cursor.resumed = node;
            }
        }
    }

    #[inline]
    fn follow(&mut self, cursor: &mut Cursor, exit: Exit, pc: u64, function: u64) -> bool {
        let is_entry = pc == function;
        let is_same = function == cursor.function;
        if is_same && matches!(exit, Exit::Jump | Exit::Halt) {
            return false;
        }
        // A retpoline may jump to a return thunk, and a span can start in either.
        let may_be_retpoline =
            cursor.has_inner_call || (cursor.switch.icount == 0 && self.is_first_function(cursor.node));
        // KPTI's trampoline on aarch64 has no symbol, and enters the kernel as a retpoline does.
        let may_be_trampoline = cursor.function == NO_FUNCTION && pc >> 56 == 0xff;
        let exit = if may_be_trampoline && cursor.has_inner_call && exit == Exit::Return && !is_same {
            cursor.has_inner_call = false;
            Exit::Jump
        } else {
            exit
        };
        let is_near = may_be_trampoline && pc.wrapping_sub(cursor.entered_from) <= THUNK_CALL_BYTES;
        cursor.has_inner_call &= exit == Exit::Jump;
        match exit {
            // A call within a function only gets the pc, or is part of a retpoline.
            Exit::Call if is_same && !is_entry && (function != NO_FUNCTION || is_near) => {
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
            // Assembly code may have a label directly after a call. Only Linux's kernel starts its tasks in this way.
            Exit::Return if is_entry && !may_be_retpoline && self.follows_tasks && pc >> 56 != 0xff => {
                if let Link::Callee(caller) = self.nodes[cursor.node as usize].link {
                    cursor.node = caller;
                }
                self.replace(cursor, FunctionId::new(function, pc));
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
            cursor.node = self.node(link, function, cursor);
        } else {
            self.start_stack(cursor, function);
        }
    }

    fn start_stack(&mut self, cursor: &mut Cursor, function: FunctionId) {
        cursor.node =
            self.node(Link::Root(if self.follows_tasks { cursor.switch.group } else { 0 }), function, cursor);
        cursor.callers_left = 0;
    }

    fn replace(&mut self, cursor: &mut Cursor, function: FunctionId) {
        let link = match self.nodes[cursor.node as usize].link {
            Link::Start(_) | Link::Caller(_) => Link::Sibling(cursor.node),
            link => link,
        };
        cursor.node = self.node(link, function, cursor);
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
        // A scheduler starts a task by returning to its first function. The task may reuse the memory of an earlier one.
        let is_first = core::mem::take(&mut cursor.switch.is_fresh);
        if self.follows_tasks && pc == function && exit != Exit::Call && !interrupted.contains(function) {
            let root = core::iter::successors(Some(node), |node| self.caller(*node)).last().unwrap_or(node);
            if is_first || self.nodes[root as usize].function.contains(function) {
                self.start_stack(cursor, FunctionId::new(function, pc));
                return true;
            }
        }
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
            self.return_to_earlier_span(cursor, function);
        } else if function != cursor.function {
            match core::iter::successors(first, |node| self.caller(*node)).find(is_target) {
                Some(caller) => cursor.node = caller,
                None if self.follows_tasks && cursor.callers_left > 0 && first != Some(cursor.resumed) => {
                    self.return_to_earlier_span(cursor, function)
                }
                None => self.switch_thread(cursor, function),
            }
        }
    }

    fn return_to_earlier_span(&mut self, cursor: &mut Cursor, function: u64) {
        cursor.callers_left -= 1;
        cursor.node = self.node(Link::Caller(cursor.node), FunctionId::new(function, 0), cursor);
    }

    fn switch_thread(&mut self, cursor: &mut Cursor, function: u64) {
        let function = FunctionId::new(function, 0);
        if self.follows_tasks {
            return self.replace(cursor, function);
        }
        let latest = self.function_indices.get(&function).map(|index| self.latest[*index as usize]);
        cursor.node = latest.unwrap_or_else(|| self.node(Link::Resumed, function, cursor));
        cursor.callers_left = 0;
    }

    /// Returns the node with this link and function, and creates it if necessary.
    #[inline]
    fn node(&mut self, link: Link, function: FunctionId, cursor: &Cursor) -> u32 {
        let other = if let Link::Callee(node) | Link::Handler(node, _) = link { node } else { 0 };
        let hash = (function.address ^ u64::from(other) << 24).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let slot = (hash >> 40) as usize % CACHE_ENTRIES;
        if self
            .nodes
            .get(self.cache[slot] as usize)
            .is_none_or(|node| (node.link, node.function) != (link, function))
        {
            let without_callers =
                if self.follows_tasks { Link::Root(cursor.switch.group) } else { Link::Resumed };
            self.cache[slot] = self.find_or_create(link, function, without_callers);
        }
        self.cache[slot]
    }

    #[cold]
    fn find_or_create(&mut self, link: Link, function: FunctionId, without_callers: Link) -> u32 {
        if let Some(node) = self.by_key.get(&(link, function)) {
            return *node;
        }
        if self.nodes.len() >= NODES_MAX && link != without_callers {
            return self.find_or_create(without_callers, function, without_callers);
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
        let mut tree = CallTree::new(Window::ALL, false);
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
    fn trampoline_without_a_symbol_keeps_the_interrupted_stack() {
        const KERNEL: u64 = 0xffff << 48;
        let mut tree = CallTree::new(Window::ALL, true);
        let mut cursor = Cursor::new(0, true);
        tree.enter(&mut cursor, 100, 100, 0);
        let interrupted = cursor.node;
        for (exit, end, pc, function) in [
            (Exit::Trap, 104, KERNEL, NO_FUNCTION),
            (Exit::Call, KERNEL + 20, KERNEL + 24, NO_FUNCTION),
            (Exit::Return, KERNEL + 60, KERNEL + 5004, KERNEL + 5000),
            (Exit::TrapReturn, KERNEL + 5100, 104, 100),
        ] {
            cursor.exit = exit;
            cursor.call_site(end);
            tree.enter(&mut cursor, pc, function, 0);
        }
        assert_eq!(cursor.node, interrupted);
    }

    #[test]
    fn return_to_a_label_keeps_the_callers_of_a_task() {
        let mut tree = CallTree::new(Window::ALL, true);
        let mut cursor = Cursor::new(0, true);
        for (exit, function) in [(Exit::Jump, 100), (Exit::Call, 200), (Exit::Call, 300), (Exit::Return, 220)]
        {
            cursor.exit = exit;
            tree.enter(&mut cursor, function, function, 0);
        }
        assert_eq!(tree.nodes[cursor.node as usize].link, Link::Callee(0));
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
        let mut tree = CallTree::new(Window::ALL, false);
        let mut cursor = Cursor::new(0, false);
        cursor.trap();
        assert!(tree.enter(&mut cursor, 200, 200, 0));
    }
}
