//! Decides whether a handler's return to the first instruction of a function is a call.
//!
//! It is one if the trap came between the call and that instruction. It is not if the instruction has faulted, or if a
//! loop starts there. Call stacks cannot tell these apart, because the handler may resume another thread. Threads
//! that have stopped at the same instruction are told apart by their [registers](register_digest).
//!
//! The trap may also precede the span. The function is then *doubtful*, and a search for its calls repeats the span with
//! the [`Handover`] of the previous one.

use crate::words::{push_list, split_list};
use alloc::collections::BTreeMap;
use alloc::vec::Vec;

/// The maximum length of each list of stopped threads, some of which are never resumed.
const THREADS_MAX: usize = 256;

/// The places at which code may continue after a trap, as addresses in the symbol table.
#[derive(Clone, Copy, Default)]
pub struct Resumption {
    /// The likely address and another one, or zeros if they are unknown.
    pub addresses: [u64; 2],
    /// Whether a function starts at the first address.
    pub is_entry: bool,
    /// Whether the trap is an exception.
    pub is_exception: bool,
}

/// The threads that traps have stopped at the first instruction of a function. Each has its two
/// [addresses](Resumption::addresses) and its [`register_digest`], and the oldest comes first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoppedThreads {
    /// The threads that are already in that function.
    restarts: Vec<[u64; 3]>,
    /// The threads that are calling it.
    calls: Vec<[u64; 3]>,
}

/// The stopped threads, and the resumptions that they do not explain.
#[derive(Default)]
pub struct Entries {
    /// The threads that have not been resumed.
    pub stopped: StoppedThreads,
    /// The doubtful functions. The value is true if a caller is unknown, and false if only the trap is.
    pub doubtful: BTreeMap<u64, bool>,
}

/// The state at the end of a span on which the next span's first calls depend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Handover {
    /// The value of [`Entries::stopped`].
    pub stopped: StoppedThreads,
    /// The encoded cursor of each CPU that has run, which starts with the CPU and its function.
    pub cursors: Vec<[u64; 7]>,
    /// The address of the next instruction, which QEMU does not reveal before an interrupt.
    pub pc: u64,
    /// The shift of that address.
    pub pc_shift: u64,
}

/// Identifies a stopped thread by the values of the registers that entering a handler leaves unchanged.
pub fn register_digest(values: impl IntoIterator<Item = u64>) -> u64 {
    values
        .into_iter()
        .fold(0, |digest, value| (digest.rotate_left(29) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Removes the latest thread that `is_wanted`. Returns whether there was one.
fn remove(threads: &mut Vec<[u64; 3]>, is_wanted: impl Fn(&[u64; 3]) -> bool) -> bool {
    threads.iter().rposition(is_wanted).map(|index| threads.remove(index)).is_some()
}

impl Entries {
    /// Notes a trap that has stopped a thread in `function`, or during its call if that is `None`.
    pub fn stop(&mut self, function: Option<u64>, [first, second]: [u64; 2], registers: u64) {
        let StoppedThreads { restarts, calls } = &mut self.stopped;
        let list = if function == Some(first) { restarts } else { calls };
        if list.len() == THREADS_MAX {
            list.remove(0);
        }
        list.push([first, second, registers]);
    }

    /// Notes that a handler returns to `pc` in `function`. Returns whether this is a call, if `pc` starts that function.
    /// `is_loading` is set if the CPU's last trap was a call's fault, whose target may be unknown.
    #[inline(never)]
    pub fn resume(&mut self, pc: u64, function: u64, registers: u64, is_loading: bool) -> Option<bool> {
        let StoppedThreads { restarts, calls } = &mut self.stopped;
        if pc == function {
            let is_same_thread =
                |&[first, _, digest]: &[u64; 3]| [pc, 0].contains(&first) && digest == registers;
            if remove(calls, is_same_thread) {
                return Some(true);
            }
            if remove(restarts, is_same_thread) {
                return Some(false);
            }
            if !is_loading {
                self.doubtful.entry(function).or_default();
            }
        }
        // The handler may have changed a register. A call comes first, because a thread with a restart may turn out to
        // continue elsewhere.
        let may_be_same_thread = |thread: &[u64; 3]| thread[usize::from(pc != function)] == pc;
        let is_call =
            remove(calls, may_be_same_thread) || is_loading || !remove(restarts, may_be_same_thread);
        (pc == function).then_some(is_call)
    }
}

impl Handover {
    /// Returns whether a thread may have stopped at the first instruction of `function`.
    pub fn may_resume(&self, function: u64) -> bool {
        let StoppedThreads { restarts, calls } = &self.stopped;
        restarts.iter().chain(calls).any(|[first, ..]| [function, 0].contains(first))
            || self.cursors.iter().any(|[_, running, ..]| *running == function)
    }

    /// Appends the encoded handover to `words`.
    pub fn encode(&self, words: &mut Vec<u64>) {
        push_list(words, &self.stopped.restarts);
        push_list(words, &self.stopped.calls);
        push_list(words, &self.cursors);
        words.extend([self.pc, self.pc_shift]);
    }

    /// Splits the result of [`Handover::encode`] off the start of `words`.
    pub fn decode(words: &mut &[u64]) -> Option<Handover> {
        Some(Handover {
            stopped: StoppedThreads {
                restarts: split_list(words)?.to_vec(),
                calls: split_list(words)?.to_vec(),
            },
            cursors: split_list(words)?.to_vec(),
            pc: *words.split_off_first()?,
            pc_shift: *words.split_off_first()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::call_tree::CallTree;
    use super::super::counts::SpanCounts;
    use super::super::cursor::Cursor;
    use super::super::hits::Window;
    use super::super::instructions::Exit::{self, *};
    use super::super::job::NO_FUNCTION;
    use super::*;

    /// Blocks of 4 bytes, each with the exit that leads to it. Functions start at the multiples of 100 below 900.
    #[rustfmt::skip]
    const BLOCKS: [(Exit, u64); 18] = [
        (Jump, 104),
        // A retpoline.
        (Call, 300), (Call, 312), (Return, 200), (Return, 108),
        // An entry of a PLT.
        (Call, 900), (Jump, 904), (Jump, 200),
        // The first instruction faults, and another thread runs before it is repeated.
        (Trap, 400), (Jump, 404), (TrapReturn, 504), (Jump, 508), (Trap, 400), (TrapReturn, 200),
        (Jump, 204), (Return, 112), (Call, 200), (Jump, 204),
    ];

    /// Returns the return addresses of the calls of function 200. The first block is the last of the previous span.
    fn calls(blocks: &[(Exit, u64)], handover: &Handover) -> (Vec<u64>, SpanCounts) {
        let function = |pc: u64| if pc < 900 { pc / 100 * 100 } else { NO_FUNCTION };
        let mut tree = CallTree::new(Window::ALL, false);
        let mut cursor = tree.take_over(handover).remove(&0).unwrap_or_else(|| {
            let mut cursor = Cursor::new(0, false);
            tree.enter(&mut cursor, blocks[0].1, function(blocks[0].1), 0);
            cursor
        });
        let mut found = vec![];
        for &[(_, last), (exit, pc)] in blocks.array_windows() {
            match exit {
                Trap => tree.trap(
                    &mut cursor,
                    Resumption {
                        addresses: [last, last + 4],
                        is_entry: last == function(last),
                        is_exception: true,
                    },
                ),
                _ => cursor.exit = exit,
            }
            if !cursor.continues_in(function(pc)) {
                let site = cursor.call_site(last + 4);
                found.extend((tree.enter(&mut cursor, pc, function(pc), 0) && pc == 200).then_some(site));
            }
        }
        (found, SpanCounts::decode(&tree.hand_over([&cursor].into_iter()).encode()).unwrap())
    }

    #[test]
    fn calls_do_not_depend_on_where_a_span_starts() {
        let mut repeated = vec![];
        for cut in 0..BLOCKS.len() {
            let (first, before) = calls(&BLOCKS[..=cut], &Handover::default());
            let (mut second, after) = calls(&BLOCKS[cut..], &Handover::default());
            if !after.doubtful.is_empty() {
                repeated.push(cut);
                second = calls(&BLOCKS[cut..], &before.handover).0;
            }
            assert_eq!([first, second].concat(), [108, 112, 116], "cut at {cut}");
        }
        assert_eq!(repeated, [1, 2, 5, 6, 8, 9, 10, 11, 12]);
    }

    #[test]
    fn threads_at_the_same_entry_are_told_apart_in_any_order() {
        // Each thread has the function that it is in, the address at which it continues, and its registers.
        let threads = [(Some(200), 200, 1), (None, 200, 2), (Some(200), 200, 3), (None, 0, 4)];
        for order in [[0, 1, 2, 3], [3, 2, 1, 0], [2, 0, 3, 1], [1, 3, 0, 2]] {
            let mut entries = Entries::default();
            for (function, pc, registers) in threads {
                entries.stop(function, [pc; 2], registers);
            }
            for (function, _, registers) in order.map(|index| threads[index]) {
                assert_eq!(entries.resume(200, 200, registers, false), Some(function.is_none()), "{order:?}");
            }
            assert!(entries.doubtful.is_empty());
        }
    }

    #[test]
    fn handler_that_changes_a_register_adds_no_call() {
        let mut entries = Entries::default();
        entries.stop(Some(200), [200, 204], 1);
        assert_eq!(entries.resume(200, 200, 2, false), Some(false));
        // The thread may also be one that has stopped before the span.
        assert!(entries.doubtful.contains_key(&200));
    }
}
