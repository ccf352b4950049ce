//! Follows the call stack of each CPU through its sequence of basic blocks, and counts instructions by stack.
//!
//! The stacks need neither registers nor memory: the tree applies the [rules](heddle_stacks) to each block's exit. If a
//! return finds no caller, the guest has switched threads, and the tree continues at the latest stack of that function.
//!
//! If the guest's tasks are known, the tree receives each [`Switch`] instead, and keeps one stack for each task. A
//! return without a caller then replaces the innermost function.

use crate::counts::{FunctionId, Link, Node, SpanCounts};
use crate::cursor::{Cursor, DEFERRALS_MAX, NO_NODE};
use crate::entries::{Entries, Handover, Resumption};
use crate::hits::Window;
use crate::instructions::Exit;
use crate::job::NO_FUNCTION;
use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::cell::Cell;
use heddle_stacks::{DEPTH_MAX, History, Stacks, Step, Transfer};

/// The maximum depth for code without symbols, in which `longjmp` leaves frames that nothing removes.
const UNNAMED_DEPTH_MAX: u32 = 448;
/// The same if the tasks are unknown, so that each `exec` leaves such frames too.
const UNNAMED_DEPTH_MAX_WITHOUT_TASKS: u32 = 64;
/// The number of nodes from which new stacks lose their callers.
const NODES_MAX: usize = 2_000_000;
const CACHE_ENTRIES: usize = 1 << 18;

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
    /// The node for the interrupted function, if the span has started with a trap.
    unknown_start: u32,
    /// The switches that the counted instructions have not reached, and the icount of the first.
    switches: VecDeque<Switch>,
    next_switch: u64,
    /// The cursors of the tasks that have stopped.
    suspended: BTreeMap<u32, Cursor>,
    entries: Entries,
    /// The functions for which the stacks have taken a thread's call for a restart, or the reverse.
    miscounted: BTreeSet<u64>,
}

impl CallTree {
    /// Creates a tree that counts the instructions and calls in `window`.
    pub fn new(window: Window, follows_tasks: bool) -> CallTree {
        CallTree {
            window,
            nodes: Vec::new(),
            details: Vec::new(),
            by_key: BTreeMap::new(),
            cache: alloc::vec![0; CACHE_ENTRIES],
            latest: Vec::new(),
            function_indices: BTreeMap::new(),
            follows_tasks,
            unknown_start: NO_NODE,
            switches: VecDeque::new(),
            next_switch: u64::MAX,
            suspended: BTreeMap::new(),
            entries: Entries::default(),
            miscounted: BTreeSet::new(),
        }
    }

    /// Continues after an earlier span. Returns the cursors of the CPUs that have run there.
    pub fn take_over(&mut self, handover: &Handover) -> BTreeMap<u8, Cursor> {
        self.entries.stopped.clone_from(&handover.stopped);
        let decode = |words: &[u64; 7]| {
            let [cpu, function, history, is_in_stub, entered_from, entered_before, caller_shift] = *words;
            let mut cursor = Cursor::new(cpu as u32, false);
            self.enter(&mut cursor, 0, function, 0);
            let history = History::from_bits(history as u8);
            let is_in_stub = is_in_stub != 0;
            (cpu as u8, Cursor { history, is_in_stub, entered_from, entered_before, caller_shift, ..cursor })
        };
        handover.cursors.iter().map(decode).collect()
    }

    /// Returns the results that a search for calls needs.
    pub fn hand_over<'a>(&self, cursors: impl Iterator<Item = &'a Cursor>) -> SpanCounts {
        let encode = |cursor: &Cursor| {
            let Cursor { function, is_in_stub, entered_from, entered_before, caller_shift, .. } = *cursor;
            let [cpu, _, history] = cursor.end()?;
            Some([cpu, function, history, is_in_stub.into(), entered_from, entered_before, caller_shift])
        };
        let cursors = cursors.filter_map(encode).collect();
        SpanCounts {
            doubtful: self
                .entries
                .doubtful
                .iter()
                .map(|(function, must_repeat)| [*function, u64::from(*must_repeat)])
                .collect(),
            ambiguous: self.entries.ambiguous.iter().copied().collect(),
            handover: Handover { stopped: self.entries.stopped.clone(), cursors, ..Handover::default() },
            ..SpanCounts::default()
        }
    }

    /// Notes that the next block starts a trap handler.
    pub fn trap(&mut self, cursor: &mut Cursor, resumption: Resumption) {
        let stays = matches!(cursor.exit, Exit::Jump | Exit::Halt);
        if cursor.exit == Exit::Trap {
            return;
        }
        if cursor.stops_at_entry(&resumption) {
            let [first, second] = resumption.addresses;
            let addresses = [if resumption.is_near_entry { first } else { 0 }, second];
            self.entries.stop(stays.then_some(cursor.function), addresses, cursor.registers);
        }
        cursor.is_loading |= resumption.is_exception && cursor.is_calling();
        cursor.interrupted = core::mem::replace(&mut cursor.exit, Exit::Trap);
    }

    /// Returns whether a handler may return to a thread that it has stopped near the entry of a function.
    pub fn has_stopped_threads(&self) -> bool {
        !self.entries.stopped.is_empty()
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
            cursor.node = self.node(Link::Start(cursor.task), FunctionId::new(NO_FUNCTION, 0), cursor);
            self.unknown_start = cursor.node;
        }
        let is_call = match cursor.node {
            NO_NODE => {
                cursor.node = self.node(Link::Start(cursor.task), FunctionId::new(function, 0), cursor);
                cursor.is_at_power_on && pc == function
            }
            _ => self.follow(cursor, exit, pc, function, icount),
        };
        if cursor.may_lack_caller {
            self.check_caller(cursor, exit, function, is_call);
        }
        cursor.is_in_stub = exit == Exit::Call && function == NO_FUNCTION;
        cursor.function = function;
        self.nodes[cursor.node as usize].calls += u64::from(is_call && self.window.contains(icount));
        if exit != Exit::TrapReturn {
            return is_call;
        }
        let is_known =
            pc == function && self.entries.stopped.waiting_at(function, cursor.registers) != [false; 2];
        let resumed =
            self.entries.resume(pc, function, cursor.registers, core::mem::take(&mut cursor.is_loading));
        // Both are only guesses if the trap precedes the span.
        let is_deferred = matches!(self.nodes[cursor.node as usize].link, Link::Deferred(..));
        if resumed == Some(!is_call) && (is_known || !is_deferred) && self.window.contains(icount) {
            self.miscounted.insert(function);
        }
        resumed.unwrap_or(is_call)
    }

    /// Takes the nodes out of the tree, and adds the ends of the stacks.
    pub fn finish<'a>(&'a mut self, cursors: impl Iterator<Item = &'a Cursor>) -> SpanCounts {
        let ends = self.suspended.values().chain(cursors).filter_map(Cursor::end).collect();
        let ambiguous = self.miscounted.union(&self.entries.ambiguous).copied().collect();
        SpanCounts { nodes: core::mem::take(&mut self.nodes), ends, ambiguous, ..SpanCounts::default() }
    }

    /// Examines one of a CPU's first transfers. Marks `function` as doubtful if its caller has run before the span.
    #[cold]
    fn check_caller(&mut self, cursor: &mut Cursor, exit: Exit, function: u64, is_call: bool) {
        let is_passed_on = exit == Exit::Return || (exit == Exit::Jump && cursor.function == NO_FUNCTION);
        if is_call && is_passed_on {
            self.entries.doubtful.insert(function, true);
        }
        cursor.may_lack_caller = matches!(exit, Exit::Jump | Exit::Halt) || (exit == Exit::Call && !is_call);
    }

    /// Moves the cursor to the next task's stack. The CPU stays in its function.
    #[cold]
    fn switch_task(&mut self, cursor: &mut Cursor) {
        let switch = self.switches.pop_front().expect("`next_switch` belongs to a switch");
        self.next_switch = self.switches.front().map_or(u64::MAX, |next| next.icount);
        let function = self.nodes[cursor.node as usize].function;
        self.suspended.insert(cursor.task, *cursor);
        let saved = self.suspended.remove(&switch.task);
        cursor.task = switch.task;
        cursor.group = switch.group;
        cursor.history = History { may_be_in_retpoline: Some(false), is_fresh: Some(switch.is_fresh) };
        cursor.deferrals_left = saved.map_or(DEFERRALS_MAX, |saved| saved.deferrals_left);
        match saved.map(|saved| saved.node) {
            _ if switch.is_fresh => self.start_stack(cursor, function),
            None => cursor.node = self.node(Link::Start(switch.task), function, cursor),
            Some(node) if self.nodes[node as usize].function.contains(cursor.function) => cursor.node = node,
            // The task has stopped in another function, so the CPU still has to leave some calls of the previous task.
            Some(node) => cursor.node = self.node(Link::Callee(node), function, cursor),
        }
    }

    #[inline(always)]
    fn follow(&mut self, cursor: &mut Cursor, exit: Exit, pc: u64, function: u64, icount: u64) -> bool {
        let Some(transfer) = cursor.transfer(exit, pc, function) else { return false };
        let needs_history = exit == Exit::Return && transfer.history.may_be_in_retpoline.is_none();
        let known = KnownStacks { tree: self, target: function, is_guess: Cell::new(needs_history) };
        let step = transfer.step(&known, cursor.node);
        let is_call = transfer.is_call(step);
        let target = FunctionId::new(function, if exit == Exit::Return { 0 } else { pc });
        // An interrupted call is not in a retpoline. With tasks, ignore that, because a later span could not know it.
        if exit == Exit::TrapReturn && matches!(step, Step::Call(_)) && !self.follows_tasks {
            cursor.history.may_be_in_retpoline = Some(false);
        }
        if known.is_guess.get() && self.defer(cursor, transfer, step, target) {
            // The whole stack decides whether this is a call, so the node counts the transfer in any case.
            self.nodes[cursor.node as usize].calls += u64::from(!is_call && self.window.contains(icount));
            return is_call;
        }
        match step {
            Step::Continue(node) => cursor.node = node,
            Step::Call(node) => self.call(cursor, node, Link::Callee(node), target),
            Step::Interrupt(node, exit) => self.call(cursor, node, Link::Handler(node, exit), target),
            Step::Replace(node) => self.replace(cursor, node, target),
            Step::Start => self.start_stack(cursor, target),
            Step::Lost(node) if self.follows_tasks => {
                self.replace(cursor, node, FunctionId::new(function, 0))
            }
            Step::Lost(_) => self.switch_thread(cursor, FunctionId::new(function, 0)),
        }
        is_call
    }

    /// Leaves a transfer to the coordinator, which knows the whole stack. Returns false if `guess` should apply instead.
    #[cold]
    fn defer(&mut self, cursor: &mut Cursor, transfer: Transfer, guess: Step, target: FunctionId) -> bool {
        let is_lost = matches!(guess, Step::Lost(_));
        let is_at_root = self.caller(cursor.node).is_none();
        // The link of a handler already has its transfer. Only this span knows where a thread has last stopped.
        let is_thread = is_lost && !is_at_root && !self.follows_tasks && transfer.exit == Exit::Return;
        if transfer.exit == Exit::Trap || (is_thread && self.function_indices.contains_key(&target)) {
            return false;
        }
        // Other guesses are mostly right, so they must leave enough for returning through all earlier callers.
        let is_needed = is_at_root || (is_lost && transfer.exit == Exit::TrapReturn);
        let has_plenty = cursor.deferrals_left > DEPTH_MAX && self.nodes.len() < NODES_MAX / 2;
        if cursor.deferrals_left == 0 || !(is_needed || has_plenty) {
            return false;
        }
        cursor.deferrals_left -= 1;
        cursor.node = self.node(Link::Deferred(cursor.node, transfer.to_bits()), target, cursor);
        true
    }

    #[inline]
    fn call(&mut self, cursor: &mut Cursor, caller: u32, link: Link, function: FunctionId) {
        let (depth, index) = self.details[caller as usize];
        self.latest[index as usize] = caller;
        let depth_max = match (function.is_named, self.follows_tasks) {
            (true, _) => DEPTH_MAX,
            (false, true) => UNNAMED_DEPTH_MAX,
            (false, false) => UNNAMED_DEPTH_MAX_WITHOUT_TASKS,
        };
        if depth < depth_max {
            cursor.node = self.node(link, function, cursor);
        } else {
            self.start_stack(cursor, function);
        }
    }

    fn start_stack(&mut self, cursor: &mut Cursor, function: FunctionId) {
        cursor.node =
            self.node(Link::Root(if self.follows_tasks { cursor.group } else { 0 }), function, cursor);
        cursor.deferrals_left = 0;
    }

    fn replace(&mut self, cursor: &mut Cursor, node: u32, function: FunctionId) {
        let link = match self.nodes[node as usize].link {
            Link::Start(_) | Link::Deferred(..) => Link::Sibling(node),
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

    fn switch_thread(&mut self, cursor: &mut Cursor, function: FunctionId) {
        let latest = self.function_indices.get(&function).map(|index| self.latest[*index as usize]);
        cursor.node = latest.unwrap_or_else(|| self.node(Link::Resumed, function, cursor));
        cursor.deferrals_left = 0;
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
            let without_callers = if self.follows_tasks { Link::Root(cursor.group) } else { Link::Resumed };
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

/// The parts of the stacks that one span has seen.
struct KnownStacks<'a> {
    tree: &'a CallTree,
    /// The function of the transfer's target.
    target: u64,
    /// Whether the rules have asked for something that only an earlier span knows.
    is_guess: Cell<bool>,
}

impl Stacks for KnownStacks<'_> {
    #[inline(always)]
    fn follows_tasks(&self) -> bool {
        self.tree.follows_tasks
    }

    #[inline(always)]
    fn caller(&self, stack: u32) -> Option<u32> {
        match self.tree.nodes[stack as usize].link {
            Link::Callee(caller) => return Some(caller),
            Link::Start(_) | Link::Sibling(_) | Link::Deferred(..) | Link::Handler(_, Exit::TrapReturn) => {
                self.is_guess.set(true)
            }
            Link::Handler(..) | Link::Resumed | Link::Root(_) => {}
        }
        self.tree.caller(stack)
    }

    fn interrupted(&self, stack: u32) -> Option<Exit> {
        if let Link::Handler(_, exit) = self.tree.nodes[stack as usize].link { Some(exit) } else { None }
    }

    fn is_named(&self, stack: u32) -> bool {
        self.tree.nodes[stack as usize].function.is_named
    }

    #[inline(always)]
    fn has_target(&self, stack: u32) -> bool {
        if stack == self.tree.unknown_start {
            self.is_guess.set(true);
        }
        self.tree.nodes[stack as usize].function.contains(self.target)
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
        tree.trap(&mut cursor, Resumption::default());
        assert!(tree.enter(&mut cursor, 200, 200, 0));
    }
}
