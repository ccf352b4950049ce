//! Decides whether a handler's return to the first instruction of a function is a call.
//!
//! It is one if the trap came between the call and that instruction. It is not if the instruction has faulted, or if a
//! loop starts there. Call stacks cannot tell these apart, because the handler may resume another thread. Threads
//! that have stopped at the same instruction are told apart by their [registers](register_digest).
//!
//! The trap may also precede the span. The function is then *doubtful*, and a search for its calls repeats the span with
//! the [`Handover`] of the previous one. If the registers do not decide either, the function is *ambiguous*, and the user gets
//! a note.

use crate::words::{push_list, split_list};
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

/// The maximum length of each list of stopped threads, some of which are never resumed.
const THREADS_MAX: usize = 256;
const INSTRUCTION_BYTES_MAX: u64 = 15;
/// The [`register_digest`] of a CPU whose registers cannot be read.
pub const UNKNOWN_REGISTERS: u64 = 0;

/// The places at which code may continue after a trap, as addresses in the symbol table.
#[derive(Clone, Copy, Default)]
pub struct Resumption {
    /// The likely address and another one, or zeros if they are unknown.
    pub addresses: [u64; 2],
    /// Whether the first address [is near the entry](is_near_entry) of a function.
    pub is_near_entry: bool,
    /// Whether the trap is an exception.
    pub is_exception: bool,
}

/// The threads that traps have stopped [near the entry](is_near_entry) of a function. Each has its two
/// [addresses](Resumption::addresses) and its [`register_digest`], and the oldest comes first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoppedThreads {
    /// The threads that will repeat its first instruction.
    restarts: Vec<[u64; 3]>,
    /// The others. The first address is 0 if the target of a call is unknown.
    calls: Vec<[u64; 3]>,
}

/// The stopped threads, and the resumptions that they do not explain.
#[derive(Default)]
pub struct Entries {
    /// The threads that have not been resumed.
    pub stopped: StoppedThreads,
    /// The doubtful functions. The value is false if only a thread that has stopped near the entry can change the result.
    pub doubtful: BTreeMap<u64, bool>,
    /// The ambiguous functions.
    pub ambiguous: BTreeSet<u64>,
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

/// Returns whether the first or the second instruction of `function` may be at `pc`. A thread that waits at the second must
/// not be taken for one whose first instruction a handler has completed.
pub fn is_near_entry(pc: u64, function: u64) -> bool {
    pc.checked_sub(function).is_some_and(|offset| offset <= INSTRUCTION_BYTES_MAX)
}

/// Identifies a stopped thread by the values of the registers that entering a handler leaves unchanged.
pub fn register_digest(values: impl IntoIterator<Item = u64>) -> u64 {
    values
        .into_iter()
        .fold(1, |digest: u64, value| (digest.rotate_left(29) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// Removes the latest thread that `is_wanted`.
fn take(threads: &mut Vec<[u64; 3]>, is_wanted: impl Fn(&[u64; 3]) -> bool) -> Option<[u64; 3]> {
    Some(threads.remove(threads.iter().rposition(is_wanted)?))
}

impl StoppedThreads {
    /// Removes a thread that `is_wanted`, and returns whether it was making a call. A call comes first, because a thread with
    /// a restart may turn out to continue elsewhere.
    fn take(&mut self, is_wanted: impl Fn(&[u64; 3]) -> bool) -> Option<bool> {
        let call = take(&mut self.calls, &is_wanted).map(|_| true);
        call.or_else(|| take(&mut self.restarts, &is_wanted).map(|_| false))
    }

    /// Returns whether a thread with these registers may be calling `function`, and whether one is restarting it.
    pub fn waiting_at(&self, function: u64, registers: u64) -> [bool; 2] {
        let is_waiting =
            |&[first, _, digest]: &[u64; 3]| digest == registers && [function, 0].contains(&first);
        [&self.calls, &self.restarts].map(|threads| threads.iter().any(is_waiting))
    }

    /// Returns whether no thread is stopped.
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty() && self.restarts.is_empty()
    }
}

impl Entries {
    /// Notes a trap that has stopped a thread in `function`, or during its call if that is `None`.
    pub fn stop(&mut self, function: Option<u64>, [first, second]: [u64; 2], registers: u64) {
        let StoppedThreads { restarts, calls } = &mut self.stopped;
        let list = if function == Some(first) { restarts } else { calls };
        if list.len() == THREADS_MAX {
            list.remove(list.iter().position(|[first, ..]| *first == 0).unwrap_or(0));
        }
        list.push([first, second, registers]);
    }

    /// Notes that a handler returns to `pc` in `function`. Returns whether this is a call, if `pc` starts that function.
    /// `is_loading` is set if the CPU's last trap was a call's fault, whose target may be unknown.
    #[inline(never)]
    pub fn resume(&mut self, pc: u64, function: u64, registers: u64, is_loading: bool) -> Option<bool> {
        let stopped = &mut self.stopped;
        if pc == function && stopped.restarts.iter().any(|[first, ..]| *first == pc) {
            let [is_calling, is_restarting] = stopped.waiting_at(function, registers);
            if is_calling == is_restarting || registers == UNKNOWN_REGISTERS {
                self.ambiguous.insert(function);
            }
        }
        let may_continue = |first: u64, second: u64| first == pc || (second == pc && pc != function);
        let known = stopped
            .take(|&[first, second, digest]| digest == registers && may_continue(first, second))
            .or_else(|| stopped.take(|&[first, _, digest]| digest == registers && first == 0));
        if pc != function {
            // A handler that completes an instruction may change a register. After a call or a branch, the second address
            // is elsewhere, and another thread may just as well continue there.
            known
                .or_else(|| stopped.take(|&[first, second, _]| second == pc && is_near_entry(second, first)));
            return None;
        }
        known.or_else(|| {
            // The thread has stopped before the span, or it is new, or the handler has changed one of its registers.
            let is_here = |&[first, ..]: &[u64; 3]| first == pc;
            let is_call = stopped
                .take(|thread| is_here(thread) && thread[2] == UNKNOWN_REGISTERS)
                .or_else(|| take(&mut stopped.calls, is_here).map(|_| true))
                .unwrap_or_else(|| is_loading || take(&mut stopped.restarts, is_here).is_none());
            *self.doubtful.entry(function).or_default() |= !is_call;
            Some(is_call)
        })
    }
}

impl Handover {
    /// Returns whether a thread may have stopped near the entry of `function`.
    pub fn may_resume(&self, function: u64) -> bool {
        let StoppedThreads { restarts, calls } = &self.stopped;
        restarts.iter().chain(calls).any(|[first, ..]| is_near_entry(*first, function))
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
                        is_near_entry: is_near_entry(last, function(last)),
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
            assert!(entries.doubtful.is_empty() && entries.ambiguous.is_empty());
        }
    }

    #[test]
    fn function_is_ambiguous_if_the_registers_are_equal_changed_or_unknown() {
        for [restarting, calling, resumed] in
            [[1, 1, 1], [1, 2, 3], [1, 2, UNKNOWN_REGISTERS], [UNKNOWN_REGISTERS, 2, 1]]
        {
            let mut entries = Entries::default();
            entries.stop(Some(200), [200; 2], restarting);
            entries.stop(None, [200; 2], calling);
            entries.resume(200, 200, resumed, false);
            assert_eq!(entries.ambiguous, [200].into(), "{restarting} {calling} {resumed}");
        }
    }

    #[test]
    fn handler_that_changes_a_register_adds_no_call() {
        let mut entries = Entries::default();
        entries.stop(Some(200), [200, 204], 1);
        assert_eq!(entries.resume(200, 200, 2, false), Some(false));
        // The thread may also be one that has stopped before the span.
        assert_eq!(entries.doubtful.get(&200), Some(&true));
    }

    #[test]
    fn thread_after_the_first_instruction_is_not_taken_for_one_that_has_faulted_there() {
        let mut entries = Entries::default();
        entries.stop(Some(200), [204; 2], 2);
        entries.stop(Some(200), [200, 204], 1);
        assert_eq!(entries.resume(204, 200, 2, false), None);
        assert_eq!(entries.resume(200, 200, 1, false), Some(false));
    }

    #[test]
    fn thread_that_starts_with_a_system_call_can_be_started_again() {
        let mut entries = Entries::default();
        entries.stop(Some(200), [200, 204], 1);
        assert_eq!(entries.resume(204, 200, 2, false), None);
        assert_eq!(entries.resume(200, 200, 1, false), Some(true));
    }

    #[test]
    fn thread_at_a_return_address_is_not_taken_for_one_that_is_making_the_call() {
        let mut entries = Entries::default();
        entries.stop(None, [200, 108], 1);
        assert_eq!(entries.resume(108, 100, 2, false), None);
        entries.stop(Some(200), [200, 212], 3);
        assert_eq!(entries.resume(200, 200, 1, false), Some(true));
        assert!(entries.ambiguous.is_empty());
    }

    #[test]
    fn known_address_comes_before_an_unknown_one() {
        let mut entries = Entries::default();
        entries.stop(None, [0; 2], 1);
        entries.stop(Some(200), [200; 2], 1);
        assert_eq!(entries.resume(200, 200, 1, false), Some(false));
    }

    #[test]
    fn faulting_call_does_not_explain_another_thread() {
        let mut entries = Entries::default();
        entries.stop(None, [0; 2], 1);
        entries.resume(200, 200, 2, true);
        assert!(entries.doubtful.contains_key(&200));
        assert_eq!(entries.resume(904, NO_FUNCTION, 1, false), None);
        assert!(entries.stopped.is_empty());
    }

    #[test]
    fn thread_without_registers_is_the_first_guess() {
        let mut entries = Entries::default();
        entries.stop(Some(200), [200; 2], UNKNOWN_REGISTERS);
        entries.stop(None, [200; 2], 2);
        assert_eq!(
            [1, 2].map(|registers| entries.resume(200, 200, registers, false)),
            [Some(false), Some(true)]
        );
    }
}
