//! Detects a guest that is stuck in a trap loop.
//!
//! If a guest has no trap handler, its first trap jumps to an address whose instruction also traps, and this
//! repeats forever. If its stack pointer is invalid, the handler traps again as soon as it saves a register.

use super::cpu::privilege::Privilege;
use super::cpu::trap_chain::FirstTrap;
use super::hart::{Hart, Trap, status};
use super::{Machine, WakeSources};
use std::fmt;

/// The encodings of a jump to itself: `jal x0, 0` and `c.j 0`.
const SELF_JUMPS: [u32; 2] = [0x6f, 0xa001];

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
        let vector = if hart.mode == Privilege::Supervisor { hart.stvec } else { hart.mtvec };
        Some(TrapLoop { pc, trap, vector: vector & !3 })
    }

    fn is_in_trap_loop(&self, number: usize, hart: &Hart) -> bool {
        let keeps_faulting = |first: FirstTrap| first.keeps_faulting(self.icount);
        hart.is_trapped_at_vector() || self.first_trap_of(number).is_some_and(keeps_faulting)
    }

    /// Returns whether a hart executes a jump to itself that no interrupt can leave.
    fn jumps_to_itself(&self, number: usize, hart: &Hart) -> bool {
        let is_masked = hart.mie == 0 || (hart.mode == Privilege::Machine && hart.mstatus & status::MIE == 0);
        let bits = self.hart_view(number).and_then(|view| view.instruction_bits(hart.pc));
        is_masked && bits.is_some_and(|bits| SELF_JUMPS.contains(&bits))
    }
}

impl Hart {
    /// Returns whether the first instruction of the M-mode trap handler has just raised an exception. The
    /// hart is then about to execute that instruction again with the same privilege mode and registers.
    fn is_trapped_at_vector(&self) -> bool {
        let trapped_from_machine_mode = self.mode == Privilege::Machine && self.is_in_nested_trap();
        let is_exception = self.mcause >> 63 == 0;
        trapped_from_machine_mode && is_exception && self.mepc == self.pc && self.pc == self.mtvec & !3
    }
}

impl fmt::Display for TrapLoop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TrapLoop { pc, trap: Trap { cause, tval }, vector } = self;
        let name = heddle_proto::riscv::trap_name(*cause);
        write!(f, "{name} at pc {pc:#x} (mcause {cause:#x}, mtval {tval:#x}), ")?;
        write!(f, "and the trap handler at {vector:#x} also traps, so the hart traps for ever")
    }
}
