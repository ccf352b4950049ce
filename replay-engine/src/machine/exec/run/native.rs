//! Passes the current hart to native code, and takes it back.

use crate::machine::cpu::page_table::Access;
use crate::machine::exec::code_cache::CodeCache;
use crate::machine::exec::native::Execution;
use crate::machine::float::flag;
use crate::machine::hart::status;
use crate::machine::ram::PAGE;
use crate::machine::{Machine, RAM_BASE};
use heddle_jit::{Exit, FloatMode, Guest, MmuIndex};

impl Machine {
    /// Returns the way in which the machine executes guest code.
    pub fn execution(&self) -> Execution {
        self.exec.code_cache.native.execution()
    }

    /// Selects the way in which the machine executes guest code from now on.
    pub fn set_execution(&mut self, execution: Execution) {
        self.exec.code_cache.native.set_execution(execution);
    }

    /// Returns the number of instructions that have run as native code since this `Machine` was created.
    pub fn native_instructions(&self) -> u64 {
        self.exec.native_instructions
    }

    /// Returns whether the next block may run as native code. Without the fast TLB, native code would have to
    /// return for every memory access.
    /// That is the case while `mstatus.MXR` is set, and in machine mode with locked PMP entries.
    #[inline(always)]
    pub(super) fn can_run_natively(&self, cache: &CodeCache) -> bool {
        cache.native.execution() != Execution::Interpreter
            && !self.exec.check_requested
            && self.exec.fast_tlb.mmu_index(Access::Load) != MmuIndex::Uncached
    }

    /// Runs at most `budget` instructions of native code, starting with the compiled block at the hart's pc.
    /// Returns the reason for stopping, and the number of executed instructions.
    #[inline(always)]
    pub(super) fn run_native(&mut self, cache: &mut CodeCache, budget: u64) -> (Exit, u64) {
        let pc = self.hart.pc;
        let code_address = pc & !(PAGE as u64 - 1);
        let code_page = cache.current_page();
        if self.exec.fast_tlb.find::<2>(pc, Access::Fetch).is_none() {
            self.fill_fast_tlb(pc, u64::from(code_page) * PAGE as u64, Access::Fetch);
        }
        let hart = &mut self.hart;
        let float_mode = match hart.fcsr {
            _ if hart.mstatus & status::FS != status::FS => FloatMode::Off,
            // The rounding mode is in the top three bits, and is 0 for rounding to nearest.
            fcsr if fcsr & flag::NX != 0 && fcsr >> 5 == 0 => FloatMode::Inexact,
            _ => FloatMode::Exact,
        };
        let old_status = hart.status();
        let (ram, written_words) = self.ram.untracked_bytes();
        let mut guest = Guest {
            status: old_status,
            privilege: hart.mode as u8,
            has_pending_interrupt: hart.mip() & hart.mie != 0,
            float_mode,
            x: hart.x.first_chunk_mut().expect("the hart has 32 registers"),
            f: &mut hart.f,
            reservation: &mut hart.reservation,
            ram,
            written_words,
            register_hash: self.register_hash.as_mut(),
            tlb: &self.exec.fast_tlb,
            code_address,
            code_page,
            budget,
        };
        let jit = cache.native.compiled().expect("a block is compiled, but there is no native code");
        let exit = jit.run(&mut guest, (pc % PAGE as u64) as u16);
        let Guest { status, code_address: new_address, code_page: new_page, budget: left, .. } = guest;
        hart.mstatus ^= status ^ old_status;
        if (new_address, new_page) != (code_address, code_page) {
            self.exec.code_vpn = new_address >> 12;
            hart.fetch_page = Some((self.exec.code_vpn, (RAM_BASE >> 12) + u64::from(new_page)));
        }
        if !jit.executed_blocks().is_empty() {
            self.report_blocks(self.icount, jit.executed_blocks());
        }
        if new_page != code_page {
            cache.enter(new_page);
        }
        self.exec.native_instructions += budget - left;
        (exit, budget - left)
    }
}
