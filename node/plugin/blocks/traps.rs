//! Decides which traps of the replay log have entered one of the guest's handlers, and lists them.

use super::Blocks;
use crate::processes::with_shift;
use heddle_observe::hits::{Kind, RawHit};
use heddle_observe::instructions::{Exit, InstructionSet};
use heddle_observe::job::Goal;
use heddle_observe::races::Continuation;
use heddle_observe::trap_log::Logged;

/// The addresses of a Cortex-M's fault status registers.
const CFSR: u64 = 0xe000_ed28;
const HFSR: u64 = 0xe000_ed2c;

impl Blocks {
    /// Tells the race detector about a trap.
    pub(super) fn enter_handler(&mut self, trap: RawHit, continuation: Continuation) {
        match &mut self.races {
            Some(races) if core::mem::take(&mut self.has_returned) => races.chain_handler(self.icount),
            Some(races) => races.enter_handler(trap, self.icount, continuation),
            None => {}
        }
    }

    /// Handles a trap of the replay log, after which the guest continues at `next_pc`. Returns the trap if it has entered
    /// one of the guest's handlers.
    pub(super) fn trap(&mut self, mut hit: RawHit, logged: Option<Logged>, next_pc: u64) -> Option<RawHit> {
        // On x86, the log also has an interrupt whenever QEMU only looks at the interrupt controller.
        let is_unlogged = logged.is_none() && self.trap_log.is_some();
        if hit.kind == Kind::Interrupt && is_unlogged && self.qemu.instruction_set == InstructionSet::X86 {
            return None;
        }
        let Logged { is_return, is_answered, cause, detail, address, .. } = logged.unwrap_or_default();
        // QEMU implements the return from a Cortex-M handler as an exception, which may enter the next handler at once.
        if is_return {
            self.cursor.exit = Exit::TrapReturn;
            self.has_returned = true;
            cause?;
        }
        hit.value = cause;
        hit.bytes = detail;
        hit.address = address.unwrap_or(0);
        hit.has_address = address.is_some();
        if let Some(number) = cause.filter(|_| self.span.is_cortex_m) {
            let read =
                |register| if (3..=7).contains(&number) { self.qemu.system_register(register) } else { 0 };
            hit.value = Some(u64::from(read(HFSR)) << 32 | number);
            hit.bytes = read(CFSR);
            if is_return && !matches!(number, 3..=7 | 11 | 12) {
                hit.kind = Kind::Interrupt;
                hit.icount = self.icount;
            }
        }
        // QEMU itself handles semihosting and PSCI calls, and then continues with the next instruction.
        let continues = logged.is_none() && next_pc == self.current.end.get();
        let is_handled = hit.kind == Kind::Exception
            && (is_answered || continues || (self.span.is_cortex_m && cause.is_none()));
        let is_listed = match self.job.goal {
            Goal::Traps => true,
            Goal::Exceptions => !is_handled && hit.kind == Kind::Exception,
            Goal::Handlers => !is_handled,
            _ => false,
        };
        if is_listed {
            self.lists_call = true;
            self.hits.push(with_shift(RawHit { related: if is_handled { 0 } else { next_pc }, ..hit }));
        }
        (!is_handled).then_some(hit)
    }
}
