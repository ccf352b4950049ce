//! Detects a guest that is stuck in a trap loop.
//!
//! If a guest has no trap handler, its first trap jumps to an address whose instruction also traps, and this
//! repeats forever. If its stack pointer is invalid, the handler traps again as soon as it saves a register.

use super::cpu::mode::Mode;
use super::hart::{Hart, Trap, status};
use super::{Machine, WakeSources};
use std::fmt;

/// The encodings of a jump to itself: `jal x0, 0` and `c.j 0`.
const SELF_JUMPS: [u32; 2] = [0x6f, 0xa001];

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
pub(super) struct FirstTrap {
    pc: u64,
    trap: Trap,
    /// The icount at which the latest trap handler in this chain of traps starts. While another hart runs,
    /// this is relative to the icount at which this hart stopped.
    handler_icount: u64,
    /// The number of stack faults since a handler last returned.
    stack_faults: u32,
    /// The stack pointer at the latest trap. Each nested handler moves it, whereas a loop that probes memory does not.
    sp: u64,
}

impl FirstTrap {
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

/// The unhandled trap that sent a guest into a trap loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrapLoop {
    /// The address of the instruction that trapped.
    pub pc: u64,
    /// The cause and value of the trap.
    pub trap: Trap,
    /// The trap handler address in `mtvec` or `stvec`.
    pub vector: u64,
}

impl Machine {
    /// Returns the original trap if the machine has a single hart and that hart is in a trap loop. The hart
    /// cannot recover, because interrupts are disabled and it repeats the same faulting instruction.
    pub fn trap_loop(&self) -> Option<TrapLoop> {
        self.trap_loop_of(0).filter(|_| self.hart_count() == 1)
    }

    /// Returns whether every hart executes a jump to itself that no interrupt can leave.
    pub fn is_spinning(&self) -> bool {
        self.all_harts().enumerate().all(|(number, hart)| self.jumps_to_itself(number, hart))
    }

    /// Returns the original trap of the first hart that is in a trap loop, if no hart can make progress.
    /// Every other hart must also be in a trap loop, jump to itself with interrupts disabled, or wait for an
    /// interrupt that `sources` cannot raise.
    pub(crate) fn hopeless_trap_loop(&self, sources: WakeSources) -> Option<TrapLoop> {
        let trap_loop = (0..self.hart_count()).find_map(|number| self.trap_loop_of(number))?;
        let is_stuck = |(number, hart): (usize, &Hart)| {
            self.is_in_trap_loop(number, hart) || hart.is_waiting() || self.jumps_to_itself(number, hart)
        };
        (self.all_harts().enumerate().all(is_stuck) && !self.can_wake(sources)).then_some(trap_loop)
    }

    fn trap_loop_of(&self, number: usize) -> Option<TrapLoop> {
        let hart = self.hart_at(number).filter(|hart| self.is_in_trap_loop(number, hart))?;
        let FirstTrap { pc, trap, .. } = self.first_trap_of(number)?;
        let vector = if hart.mode == Mode::Supervisor { hart.stvec } else { hart.mtvec };
        Some(TrapLoop { pc, trap, vector: vector & !3 })
    }

    fn is_in_trap_loop(&self, number: usize, hart: &Hart) -> bool {
        let keeps_faulting =
            |first: FirstTrap| first.stack_faults >= STACK_FAULTS_MIN && first.is_in_prologue(self.icount);
        hart.is_trapped_at_vector() || self.first_trap_of(number).is_some_and(keeps_faulting)
    }

    /// Returns whether a hart executes a jump to itself that no interrupt can leave.
    fn jumps_to_itself(&self, number: usize, hart: &Hart) -> bool {
        let is_masked = hart.mie == 0 || (hart.mode == Mode::Machine && hart.mstatus & status::MIE == 0);
        let bits = self.hart_view(number).and_then(|view| view.instruction_bits(hart.pc));
        is_masked && bits.is_some_and(|bits| SELF_JUMPS.contains(&bits))
    }

    /// Remembers a trap taken at the current pc. Its handler starts at icount `handler_icount`. If the trap
    /// continues the current chain, the machine keeps the trap that it already remembers.
    pub(super) fn record_trap(&mut self, trap: Trap, handler_icount: u64) {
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
    fn is_in_nested_trap(&self) -> bool {
        match self.mode {
            Mode::Machine => self.mstatus & status::MPP == status::MPP,
            Mode::Supervisor => self.mstatus & status::SPP != 0,
            Mode::User => false,
        }
    }

    /// Returns whether the first instruction of the M-mode trap handler has just raised an exception. The
    /// hart is then about to execute that instruction again with the same privilege mode and registers.
    fn is_trapped_at_vector(&self) -> bool {
        let trapped_from_machine_mode = self.mode == Mode::Machine && self.is_in_nested_trap();
        let is_exception = self.mcause >> 63 == 0;
        trapped_from_machine_mode && is_exception && self.mepc == self.pc && self.pc == self.mtvec & !3
    }
}

impl Trap {
    /// Returns the name of the trap's cause.
    pub fn name(&self) -> &'static str {
        match self.cause {
            0 => "instruction address misaligned",
            1 => "instruction access fault",
            2 => "illegal instruction",
            3 => "breakpoint",
            4 => "load address misaligned",
            5 => "load access fault",
            6 => "store address misaligned",
            7 => "store access fault",
            8..=11 => "environment call",
            12 => "instruction page fault",
            13 => "load page fault",
            15 => "store page fault",
            _ => match self.cause & !(1 << 63) {
                1 | 3 => "software interrupt",
                5 | 7 => "timer interrupt",
                9 | 11 => "external interrupt",
                _ => "interrupt",
            },
        }
    }
}

impl fmt::Display for TrapLoop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TrapLoop { pc, trap: Trap { cause, tval }, vector } = self;
        let name = self.trap.name();
        write!(f, "{name} at pc {pc:#x} (mcause {cause:#x}, mtval {tval:#x}), ")?;
        write!(f, "and the trap handler at {vector:#x} also traps, so the hart traps for ever")
    }
}
