//! The profile of one span, and the form in which QEMU's plugin returns it.

use crate::entries::Handover;
use crate::instructions::Exit;
use crate::job::NO_FUNCTION;
use crate::words::{push_list, split_list, to_bytes, to_words};
use alloc::vec::Vec;
use heddle_stacks::Transfer;

/// The relation of a node to an earlier node. The kinds other than `Callee` and `Handler` make the node a root, whose
/// callers are known only when the spans are joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Link {
    /// The stack of this CPU or task at the start of the span.
    Start(u32),
    /// A function that the node has called.
    Callee(u32),
    /// A trap handler that has interrupted the node, after the node's block had ended in this way.
    Handler(u32, Exit),
    /// A function that has replaced this root.
    Sibling(u32),
    /// The result of an encoded [`Transfer`] from the node, which depends on the stack at the start of the span.
    Deferred(u32, u16),
    /// A function of another thread.
    Resumed,
    /// The first function of a new stack, which belongs to this CPU or task, or to a task with the same name.
    Root(u32),
}

impl Link {
    /// Returns the transfer that the rules must apply when the spans are joined.
    pub fn transfer(self) -> Option<Transfer> {
        match self {
            Link::Handler(_, interrupted) => {
                Some(Transfer { exit: Exit::Trap, interrupted, ..Transfer::default() })
            }
            Link::Deferred(_, bits) => Some(Transfer::from_bits(bits)),
            _ => None,
        }
    }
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
    pub(super) fn new(function: u64, entry: u64) -> FunctionId {
        let is_named = function != NO_FUNCTION;
        FunctionId { address: if is_named { function } else { entry }, is_named }
    }

    pub(super) fn contains(self, function: u64) -> bool {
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
    /// The CPUs and tasks that have run, each with its node and its encoded history at the end of the span.
    pub ends: Vec<[u64; 3]>,
    /// The executed code. The ranges may overlap.
    pub executed: Vec<Executed>,
    /// The guest's time in nanoseconds, including `idle_ns`.
    pub guest_ns: u64,
    /// The guest's time during which all CPUs waited for an interrupt.
    pub idle_ns: u64,
    /// The [doubtful](crate::entries) functions, each with 1 if any handover can change the result. A profile omits them.
    pub doubtful: Vec<[u64; 2]>,
    /// The [ambiguous](crate::entries) functions. In a profile, those whose number of calls may be wrong.
    pub ambiguous: Vec<u64>,
    /// The state for the next span. A profile omits it.
    pub handover: Handover,
    /// Whether QEMU offered only its public plugin API, so that the plugin saw neither the clock nor physical memory.
    pub lacks_internals: bool,
}

impl SpanCounts {
    /// Encodes the counts as the plugin's result.
    pub fn encode(&self) -> Vec<u8> {
        let mut words = Vec::from([self.guest_ns, self.idle_ns, self.lacks_internals.into()]);
        push_list(&mut words, &self.ends);
        push_list(&mut words, &self.doubtful);
        push_list(&mut words, self.ambiguous.as_chunks::<1>().0);
        self.handover.encode(&mut words);
        words.push(self.executed.len() as u64);
        words.extend(
            self.executed.iter().flat_map(|code| [code.start, code.end, code.count, code.first_icount]),
        );
        words.push(self.nodes.len() as u64);
        for Node { link, function, instructions, calls } in &self.nodes {
            let (kind, other) = match *link {
                Link::Start(cpu) => (0, cpu),
                Link::Callee(node) => (1, node),
                Link::Sibling(node) => (2, node),
                Link::Deferred(node, _) => (3, node),
                Link::Resumed => (4, 0),
                Link::Root(task) => (5, task),
                Link::Handler(node, _) => (6, node),
            };
            words.extend([
                kind | u64::from(link.transfer().map_or(0, Transfer::to_bits)) << 8,
                other.into(),
                function.address,
                function.is_named.into(),
                *instructions,
                *calls,
            ]);
        }
        to_bytes(&words)
    }

    /// Decodes the result of [`SpanCounts::encode`].
    pub fn decode(bytes: &[u8]) -> Option<SpanCounts> {
        let words = to_words(bytes);
        let (&[guest_ns, idle_ns, lacks_internals], mut rest) = words.split_first_chunk()?;
        let ends = split_list(&mut rest)?.to_vec();
        let doubtful = split_list(&mut rest)?.to_vec();
        let ambiguous = split_list::<1>(&mut rest)?.as_flattened().to_vec();
        let handover = Handover::decode(&mut rest)?;
        let code =
            |&[start, end, count, first_icount]: &[u64; 4]| Executed { start, end, count, first_icount };
        let executed = split_list(&mut rest)?.iter().map(code).collect();
        let node = |&[kind, other, address, is_named, instructions, calls]: &[u64; 6]| {
            let other = other as u32;
            let transfer = (kind >> 8) as u16;
            let link = match kind as u8 {
                0 => Link::Start(other),
                1 => Link::Callee(other),
                2 => Link::Sibling(other),
                3 => Link::Deferred(other, transfer),
                4 => Link::Resumed,
                5 => Link::Root(other),
                6 => Link::Handler(other, Transfer::from_bits(transfer).interrupted),
                _ => return None,
            };
            let function = FunctionId { address, is_named: is_named != 0 };
            Some(Node { link, function, instructions, calls })
        };
        let nodes = split_list(&mut rest)?.iter().map(node).collect::<Option<_>>()?;
        let lacks_internals = lacks_internals != 0;
        Some(SpanCounts {
            nodes,
            ends,
            executed,
            guest_ns,
            idle_ns,
            doubtful,
            ambiguous,
            handover,
            lacks_internals,
        })
    }
}
