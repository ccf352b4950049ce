//! The position of a CPU in the [call tree](crate::call_tree), and the way in which it has got there.

use crate::entries::Resumption;
use crate::job::NO_FUNCTION;
use heddle_stacks::{DEPTH_MAX, Exit, History, Transfer};

/// The maximum number of deferred transfers per task. Each starts a new subtree.
pub(super) const DEFERRALS_MAX: u32 = 2 * DEPTH_MAX;
pub(super) const NO_NODE: u32 = u32::MAX;
/// The distance from the start of a retpoline thunk to the end of its call.
const THUNK_CALL_BYTES: u64 = 16;

/// The position of one CPU in the tree.
#[derive(Clone, Copy, Debug)]
pub struct Cursor {
    /// The way in which the CPU has left its last block.
    pub exit: Exit,
    /// The function of the last block, or [`NO_FUNCTION`].
    pub function: u64,
    /// The shift of the last result of [`Cursor::call_site`], which only QEMU's plugin keeps.
    pub caller_shift: u64,
    /// The [digest](crate::entries::register_digest) of the registers. The emulator sets it for a trap that
    /// [stops at an entry](Cursor::stops_at_entry), and for a handler's return while any thread is stopped.
    pub registers: u64,
    /// The numbers from the last switch, or else the CPU's own number.
    pub(super) task: u32,
    pub(super) group: u32,
    pub(super) node: u32,
    /// The exit of the block that a trap has interrupted.
    pub(super) interrupted: Exit,
    pub(super) history: History,
    /// The address after the last block.
    pub(super) block_end: u64,
    /// Whether code without a symbol, such as an entry of a PLT, has been called and has only jumped since.
    pub(super) is_in_stub: bool,
    /// The address after the instruction that has entered the current function, or the retpoline.
    pub(super) entered_from: u64,
    /// The previous value of `entered_from`, which applies again if the call was within a function.
    pub(super) entered_before: u64,
    /// The number of transfers that may still be deferred. It is 0 after a switch of threads, because the stack from the
    /// start of the span then no longer applies.
    pub(super) deferrals_left: u32,
    pub(super) is_at_power_on: bool,
    /// Whether the CPU may still be in a stub or a retpoline that it has entered before the span.
    pub(super) may_lack_caller: bool,
    /// Whether a call has faulted, and no handler has returned since.
    pub(super) is_loading: bool,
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
            task: cpu,
            group: cpu,
            is_in_stub: false,
            node: NO_NODE,
            interrupted,
            history: History { may_be_in_retpoline: is_at_power_on.then_some(false), is_fresh: None },
            block_end: 0,
            entered_from: 0,
            entered_before: 0,
            deferrals_left: DEFERRALS_MAX,
            is_at_power_on,
            may_lack_caller: !is_at_power_on,
            is_loading: false,
            caller_shift: 0,
            registers: 0,
        }
    }

    /// Returns whether a block of `function` continues the current stack, so that `CallTree::enter` has no effect.
    #[inline(always)]
    pub fn continues_in(&self, function: u64) -> bool {
        self.exit == Exit::Jump && self.function == function
    }

    /// Returns whether the last block was a call, or a jump in a stub.
    pub(super) fn is_calling(&self) -> bool {
        self.exit == Exit::Call || (matches!(self.exit, Exit::Jump | Exit::Halt) && self.is_in_stub)
    }

    /// Returns whether a trap after the last block may stop the thread near the entry of a function.
    pub fn stops_at_entry(&self, resumption: &Resumption) -> bool {
        // The function on a page is unknown until that page is mapped.
        let is_unknown = resumption.addresses == [0; 2] || resumption.is_exception;
        !matches!(self.exit, Exit::Trap | Exit::TrapReturn)
            && (resumption.is_near_entry || (is_unknown && self.is_calling()))
    }

    /// Returns the address after the call or jump that leads to the next block, or 0 if a trap does. `end` is the address
    /// after the last block. Call this before `CallTree::enter`.
    #[inline(always)]
    pub fn call_site(&mut self, end: u64) -> u64 {
        self.block_end = end;
        let is_in_retpoline = self.history.may_be_in_retpoline == Some(true);
        match self.exit {
            Exit::Trap | Exit::TrapReturn => {
                self.entered_from = 0;
                0
            }
            // A retpoline enters its target with a return.
            Exit::Return if is_in_retpoline => self.entered_from,
            Exit::Jump if is_in_retpoline => end,
            Exit::Jump if self.is_in_stub => self.entered_from,
            _ => {
                self.entered_before = core::mem::replace(&mut self.entered_from, end);
                end
            }
        }
    }

    /// Returns the CPU or its task, its node and its encoded history, if it has run.
    pub fn end(&self) -> Option<[u64; 3]> {
        (self.node != NO_NODE).then_some([self.task.into(), self.node.into(), self.history.to_bits().into()])
    }

    /// Describes the passage to the block at `pc`, and updates the history. Returns `None` if the stack cannot change.
    #[inline(always)]
    pub(super) fn transfer(&mut self, exit: Exit, pc: u64, function: u64) -> Option<Transfer> {
        let is_named = function != NO_FUNCTION;
        let is_entry = pc == function;
        let is_kernel = pc >> 56 == 0xff;
        let is_same = function == self.function;
        let history = self.history;
        let mut interrupted = Exit::Jump;
        // KPTI's trampoline on aarch64 has no symbol, so only the distance shows that its call stays inside.
        let is_near = || is_kernel && pc.wrapping_sub(self.block_end) <= THUNK_CALL_BYTES;
        match exit {
            Exit::Jump | Exit::Halt if is_same => return None,
            Exit::Jump | Exit::Halt => {}
            Exit::Call if is_same && !is_entry && (is_named || is_near()) => {
                self.history.may_be_in_retpoline = Some(true);
                if self.entered_from.wrapping_sub(function) <= THUNK_CALL_BYTES {
                    self.entered_from = self.entered_before;
                }
                return None;
            }
            // This may start a new stack, which has no link to the history of an earlier span.
            Exit::Return if is_entry && is_kernel => {
                self.history = History { may_be_in_retpoline: Some(false), is_fresh: Some(false) }
            }
            Exit::Call | Exit::Return => self.history.may_be_in_retpoline = Some(false),
            Exit::Trap => {
                self.history.may_be_in_retpoline = Some(false);
                interrupted = core::mem::take(&mut self.interrupted);
            }
            // Linux on x86 serializes a CPU with an `iret` to the next instruction.
            Exit::TrapReturn if is_same && is_kernel && pc == self.block_end => return None,
            Exit::TrapReturn => {
                self.history = History { may_be_in_retpoline: Some(true), is_fresh: Some(false) }
            }
        }
        Some(Transfer { exit, interrupted, is_named, is_entry, is_kernel, history })
    }
}
