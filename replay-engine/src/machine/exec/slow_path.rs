//! The interpreter's slow path, for instructions that can trap, wait or access a device.

use crate::machine::cpu::page_table::{Access, AccessRules, NO_PAGE};
use crate::machine::cpu::privilege::Privilege;
use crate::machine::hart::{Trap, status};
use crate::machine::isa::op::{Code, Op};
use crate::machine::{HostInterface, Machine, RAM_BASE};

const ILLEGAL: u64 = 2;
const BREAKPOINT: u64 = 3;

impl Machine {
    #[inline(always)]
    pub(in crate::machine) fn x(&self, n: u8) -> u64 {
        self.hart.x[n as usize]
    }

    #[inline(always)]
    pub(in crate::machine) fn set_x(&mut self, n: u8, value: u64) {
        self.hart.x[n as usize] = value;
    }

    /// Executes an instruction that the inner loop cannot handle, and returns the new pc. The hart's pc and
    /// the icount must be up to date. `next` is the address of the following instruction.
    #[inline(never)]
    pub(in crate::machine) fn execute(
        &mut self,
        op: Op,
        next: u64,
        host: &mut dyn HostInterface,
    ) -> Result<u64, Trap> {
        use Code::*;
        let pc = self.hart.pc;
        let at = self.x(op.rs1).wrapping_add(op.imm as i64 as u64);
        let value = match op.code {
            Lb => self.load::<1>(at, host)? as i8 as u64,
            Lh => self.load::<2>(at, host)? as i16 as u64,
            Lw => self.load::<4>(at, host)? as i32 as u64,
            Ld => self.load::<8>(at, host)?,
            Lbu => self.load::<1>(at, host)?,
            Lhu => self.load::<2>(at, host)?,
            Lwu => self.load::<4>(at, host)?,
            Sb | Sh | Sw | Sd => {
                let value = self.x(op.rs2);
                match op.code {
                    Sb => self.store::<1>(at, value, host)?,
                    Sh => self.store::<2>(at, value, host)?,
                    Sw => self.store::<4>(at, value, host)?,
                    _ => self.store::<8>(at, value, host)?,
                }
                return Ok(next);
            }
            _ if op.code.is_float() => return self.execute_float(op, pc, next, host),
            _ => return self.execute_rare(op, pc, next, host),
        };
        self.set_x(op.rd, value);
        Ok(next)
    }

    /// Executes the rare or slow instructions: atomics, CSR accesses and privileged instructions.
    #[inline(never)]
    fn execute_rare(
        &mut self,
        op: Op,
        pc: u64,
        next: u64,
        host: &mut dyn HostInterface,
    ) -> Result<u64, Trap> {
        use Code::*;
        let code = op.code as u8;
        match op.code {
            LrW | LrD | ScW | ScD => self.execute_lr_sc(op)?,
            _ if (AmoswapW as u8..=AmomaxuW as u8).contains(&code) => self.atomic::<4>(op, host)?,
            _ if (AmoswapD as u8..=AmomaxuD as u8).contains(&code) => self.atomic::<8>(op, host)?,
            Csrrw | Csrrs | Csrrc | Csrrwi | Csrrsi | Csrrci => {
                self.csr(op).ok_or_else(|| self.illegal(pc))?;
            }
            Ecall => return Err(Trap { cause: 8 + self.hart.mode as u64, tval: 0 }),
            Ebreak if self.is_semihosting_call(pc) => return Ok(self.handle_semihosting_call(host)),
            Ebreak => return Err(Trap { cause: BREAKPOINT, tval: pc }),
            FenceI => {
                // `fence.i` only has to drop the cached address translation for instruction fetches. It need
                // not flush the code cache, because a store to decoded code invalidates that code
                // immediately.
                self.hart.fetch_page = None;
                self.exec.code_vpn = NO_PAGE;
            }
            Mret if self.hart.mode == Privilege::Machine => {
                self.hart.return_machine();
                self.update_paging();
                return Ok(self.hart.mepc);
            }
            Sret if self.is_permitted(status::TSR) => {
                self.hart.return_supervisor();
                self.update_paging();
                return Ok(self.hart.sepc);
            }
            Pause => self.yield_time_slice(),
            Wfi if self.is_permitted(status::TW) => {
                self.raise_delayed_lines(self.current_hart());
                self.hart.is_idle = !self.hart.has_wakeup();
                self.exec.check_requested = true;
            }
            SfenceVma if self.is_permitted(status::TVM) => {
                // The ASID operand is ignored, because TLB entries are not tagged with an address space.
                match op.rs1 {
                    0 => self.flush_translations(),
                    register => self.flush_page(self.x(register)),
                }
                self.update_paging();
            }
            _ => return Err(self.illegal(pc)),
        }
        Ok(next)
    }

    /// Returns an illegal-instruction exception whose trap value is the encoding of the instruction at `pc`.
    #[cold]
    pub(in crate::machine) fn illegal(&mut self, pc: u64) -> Trap {
        Trap { cause: ILLEGAL, tval: self.fetch_bits(pc).map_or(0, u64::from) }
    }

    /// Returns whether the current mode may execute a supervisor instruction that `trap_bit` of `mstatus` can
    /// disable.
    fn is_permitted(&self, trap_bit: u64) -> bool {
        match self.hart.mode {
            Privilege::Machine => true,
            Privilege::Supervisor => self.hart.mstatus & trap_bit == 0,
            Privilege::User => false,
        }
    }

    fn csr(&mut self, op: Op) -> Option<()> {
        use Code::*;
        let csr = op.imm as u32 & 0xfff;
        let operand = match op.code {
            Csrrwi | Csrrsi | Csrrci => u64::from(op.rs1),
            _ => self.x(op.rs1),
        };
        let replaces = matches!(op.code, Csrrw | Csrrwi);
        let old = self.csr_read(csr);
        let new = match op.code {
            Csrrw | Csrrwi => operand,
            Csrrs | Csrrsi => self.writable_value(csr, old?) | operand,
            _ => self.writable_value(csr, old?) & !operand,
        };
        if replaces || op.rs1 != 0 {
            self.csr_write(csr, new)?;
        }
        self.set_x(op.rd, old?);
        Some(())
    }

    /// Returns the value to which a CSR set or clear instruction applies its mask. This is `old`, the value
    /// read, except for `mip`. A read of `mip` combines the SEIP bit that software wrote with the one that
    /// devices drive, but the instruction must modify only the bits that software wrote.
    fn writable_value(&self, csr: u32, old: u64) -> u64 {
        if csr == 0x344 { self.hart.mip_soft } else { old }
    }

    fn execute_lr_sc(&mut self, op: Op) -> Result<(), Trap> {
        use Code::*;
        let is_load = matches!(op.code, LrW | LrD);
        let size = if matches!(op.code, LrW | ScW) { 4 } else { 8 };
        let access = if is_load { Access::Load } else { Access::Store };
        let va = self.x(op.rs1);
        if va % size != 0 {
            return Err(access.misaligned(va));
        }
        let at = self.translate(va, access, size)?.wrapping_sub(RAM_BASE);
        let read = |machine: &Machine| match size {
            4 => machine.ram.load::<4>(at).map(|v| v as i32 as u64),
            _ => machine.ram.load::<8>(at),
        };
        let current = read(self).ok_or(access.access_fault(va))?;
        if is_load {
            self.fill_fast_tlb(va, at, access);
            self.report_access(access, va, RAM_BASE + at, size as usize, current);
            self.hart.reservation = Some((at, current));
            self.set_x(op.rd, current);
            return Ok(());
        }
        // As in QEMU, SC succeeds if the address and the value in memory are the same as at the LR.
        let succeeds = self.hart.reservation.take() == Some((at, current));
        if succeeds {
            let value = self.x(op.rs2);
            let stored = match size {
                4 => self.ram.store_by_hart::<4>(at, value),
                _ => self.ram.store_by_hart::<8>(at, value),
            };
            stored.ok_or(access.access_fault(va))?;
            self.fill_fast_tlb(va, at, access);
            self.report_access(access, va, RAM_BASE + at, size as usize, value);
            if self.ram.has_stale_code() {
                self.handle_tracked_store(at + RAM_BASE, size as usize);
            }
        }
        self.set_x(op.rd, u64::from(!succeeds));
        Ok(())
    }

    fn atomic<const N: usize>(&mut self, op: Op, host: &mut dyn HostInterface) -> Result<(), Trap> {
        use Code::*;
        let va = self.x(op.rs1);
        if va as usize % N != 0 {
            return Err(Access::Store.misaligned(va));
        }
        // An AMO needs store permission, and reports any fault as a store fault, even during its load.
        self.translate(va, Access::Store, N as u64)?;
        let raw = self.load::<N>(va, host).map_err(|_| Access::Store.access_fault(va))?;
        let (old, value) = if N == 4 {
            (raw as i32 as i64, self.x(op.rs2) as i32 as i64)
        } else {
            (raw as i64, self.x(op.rs2) as i64)
        };
        let unsigned = |v: i64| if N == 4 { u64::from(v as u32) } else { v as u64 };
        let new = match op.code {
            AmoswapW | AmoswapD => value,
            AmoaddW | AmoaddD => old.wrapping_add(value),
            AmoxorW | AmoxorD => old ^ value,
            AmoandW | AmoandD => old & value,
            AmoorW | AmoorD => old | value,
            AmominW | AmominD => old.min(value),
            AmomaxW | AmomaxD => old.max(value),
            AmominuW | AmominuD => {
                if unsigned(old) <= unsigned(value) {
                    old
                } else {
                    value
                }
            }
            _ => {
                if unsigned(old) >= unsigned(value) {
                    old
                } else {
                    value
                }
            }
        };
        self.store::<N>(va, new as u64, host)?;
        self.set_x(op.rd, old as u64);
        Ok(())
    }
}
