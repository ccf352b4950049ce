//! Hashes the history of the registers, so that two executions can be compared at the speed of native code.
//!
//! The hash gets the *old* value of each register that an instruction overwrites. A register that differs between two
//! executions therefore either still differs, or has changed the hash, whatever has caused the difference. The
//! addresses of all jumps, branches and traps stand for the history of the pc.

use super::Cursor;
use crate::machine::exec::page::Page;
use crate::machine::hart::Trap;
use crate::machine::isa::op::{Code, Op, SINK, unfused_handler};
use crate::machine::{HostInterface, Machine};
use heddle_jit::RegisterHash;

/// The register in which a semihosting call returns its result.
const A0: u8 = 10;

impl Machine {
    /// Starts a new hash of the registers' history. Returns `false` if the host cannot compute one.
    pub fn hash_registers(&mut self) -> bool {
        self.register_hash = RegisterHash::new();
        self.apply_interest();
        self.register_hash.is_some()
    }

    /// Returns the hash that [`Machine::hash_registers`] has started. It does not depend on the JIT.
    pub fn register_hash(&self) -> Option<RegisterHash> {
        self.register_hash
    }

    #[inline]
    pub(super) fn add_to_hash(&mut self, register: u8, next: u16, value: u64) {
        if let Some(hash) = &mut self.register_hash {
            hash.add(register, next, value);
        }
    }

    /// Interprets `ops`, which end a block of the page at the address `page`, and hashes as native code does.
    #[inline(never)]
    pub(super) fn interpret_hashed(
        &mut self,
        ops: &[Op],
        page: u64,
        at: &mut Cursor,
        host: &mut dyn HostInterface,
    ) -> Result<u64, Trap> {
        let mut pc = at.pc;
        for op in ops {
            let next = page.wrapping_add(op.next.into());
            let overwritten = self.destination(op);
            let fcsr = self.hart.fcsr;
            let single = [Op { handler: unfused_handler(op.code), ..*op }];
            pc = self.interpret(&single, &Page::uncached(page, &single), at, false, host)?;
            if let Some((register, old)) = overwritten {
                self.add_to_hash(register, op.next, old);
            }
            // Native code never changes this register.
            if self.hart.fcsr != fcsr {
                self.add_to_hash(0, op.next, fcsr.into());
            }
            if (Code::Jal as u8..=Code::Bgeu as u8).contains(&(op.code as u8)) {
                self.add_to_hash(0, op.next, next);
            }
            if pc != next || self.exec.check_requested || self.exec.code_vpn != page >> 12 {
                break;
            }
        }
        Ok(pc)
    }

    /// Returns the number and the value of the register that `op` will overwrite unless it traps.
    #[inline(always)]
    fn destination(&self, op: &Op) -> Option<(u8, u64)> {
        use Code::*;
        let register = match op.code {
            Beq | Bne | Blt | Bge | Bltu | Bgeu | Sb | Sh | Sw | Sd | Fsw | Fsd => return None,
            Illegal | Pause | Fence | FenceI | Ecall | Mret | Sret | Wfi | SfenceVma => return None,
            Ebreak => A0,
            code if (Flw as u8..FcvtW as u8).contains(&(code as u8)) => {
                return Some((op.rd % 32, self.hart.f[usize::from(op.rd % 32)]));
            }
            _ => op.rd,
        };
        (register % SINK != 0).then(|| (register, self.x(register)))
    }
}
