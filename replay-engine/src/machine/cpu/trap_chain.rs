//! Follows each hart's chain of traps, in which every handler traps again before it has done any work.

use crate::machine::Machine;
use crate::machine::cpu::privilege::Privilege;
use crate::machine::hart::{Hart, Trap, status};

/// The most instructions that a trap handler executes before it first uses its stack.
const PROLOGUE_INSTRUCTIONS_MAX: u64 = 64;
/// The largest distance between the stack pointer and an access that counts as one to the stack.
const FRAME_BYTES_MAX: u64 = 4096;
/// The number of nested stack faults that count as a trap loop. Each may move the stack pointer, so the loop is not
/// strictly endless, but a handler that found memory in this way could not return to the interrupted code.
const STACK_FAULTS_MIN: u32 = 10_000;

/// The trap that started the current chain of traps. Each later trap in the chain was raised by the first
/// instruction of a trap handler, or by a stack access in its prologue.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct FirstTrap {
    pub(in crate::machine) pc: u64,
    pub(in crate::machine) trap: Trap,
    /// The icount at which the latest trap handler in this chain of traps starts. While another hart runs,
    /// this is relative to the icount at which this hart stopped.
    handler_icount: u64,
    /// The number of stack faults since a handler last returned.
    stack_faults: u32,
    /// The stack pointer at the latest trap. Each nested handler moves it, whereas a loop that probes memory does not.
    sp: u64,
}

impl FirstTrap {
    /// Returns whether the handlers have faulted on their stack so often that the chain counts as a trap loop.
    pub(in crate::machine) fn keeps_faulting(&self, icount: u64) -> bool {
        self.stack_faults >= STACK_FAULTS_MIN && self.is_in_prologue(icount)
    }

    fn is_in_prologue(&self, icount: u64) -> bool {
        icount.wrapping_sub(self.handler_icount) <= PROLOGUE_INSTRUCTIONS_MAX
    }

    /// Notes that the hart stops running at `icount`.
    pub(super) fn paused(self, icount: u64) -> FirstTrap {
        FirstTrap { handler_icount: self.handler_icount.wrapping_sub(icount), ..self }
    }

    /// Notes that the hart runs again from `icount`.
    pub(super) fn resumed(self, icount: u64) -> FirstTrap {
        FirstTrap { handler_icount: self.handler_icount.wrapping_add(icount), ..self }
    }
}

impl Machine {
    /// Remembers a trap taken at the current pc. Its handler starts at icount `handler_icount`. If the trap
    /// continues the current chain, the machine keeps the trap that it already remembers.
    pub(in crate::machine) fn record_trap(&mut self, trap: Trap, handler_icount: u64) {
        let hart = &self.hart;
        let sp = hart.x[2];
        let is_stack_fault = matches!(trap.cause, 5 | 7 | 13 | 15)
            && trap.tval.wrapping_sub(sp).wrapping_add(FRAME_BYTES_MAX) < 2 * FRAME_BYTES_MAX;
        match &mut self.first_trap {
            Some(first) if is_stack_fault && first.is_in_prologue(self.icount) => {
                let is_nested = hart.is_in_nested_trap() && first.sp != sp;
                first.sp = sp;
                first.handler_icount = handler_icount;
                first.stack_faults = if is_nested { first.stack_faults.saturating_add(1) } else { 0 };
            }
            Some(first) if first.handler_icount == self.icount => first.handler_icount = handler_icount,
            _ => self.first_trap = Some(FirstTrap { pc: hart.pc, trap, handler_icount, stack_faults: 0, sp }),
        }
    }
}

impl Hart {
    /// Returns whether the latest trap came from the mode that handles it, and its handler has not returned.
    pub(in crate::machine) fn is_in_nested_trap(&self) -> bool {
        match self.mode {
            Privilege::Machine => self.mstatus & status::MPP == status::MPP,
            Privilege::Supervisor => self.mstatus & status::SPP != 0,
            Privilege::User => false,
        }
    }
}
