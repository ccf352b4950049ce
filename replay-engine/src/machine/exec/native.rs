//! Decides which blocks the JIT compiles, and runs their native code.
//!
//! The JIT compiles all warm blocks of a page together, so that they jump to each other directly. It compiles the
//! page again when further blocks have become warm. Each compilation waits until interpreting the missing blocks has
//! taken about as long as compiling will, so compiling never dominates the run time.

use super::code_cache::{CodeCache, SLOTS};
use super::lower::lower_block;
use crate::machine::cpu::page_table::Access;
use crate::machine::float::flag;
use crate::machine::hart::status;
use crate::machine::isa::op::Op;
use crate::machine::ram::PAGE;
use crate::machine::{Machine, RAM_BASE};
use heddle_jit::{Exit, FloatMode, Guest, Instrumentation, Jit, MmuIndex};

/// The capacity for native code. When it is used up, all native code is discarded.
const CODE_BYTES: u32 = 64 << 20;
/// The number of executions after which a block is warm.
const WARM: u8 = 8;
/// The heat of a block that has native code.
const COMPILED: u8 = u8::MAX;
/// The fixed cost of compiling a page, measured in interpreted blocks.
const PAGE_COST: u32 = 200;
/// The cost of compiling one instruction, measured in interpreted blocks.
const INSTRUCTION_COST: u32 = 2;

/// The way in which a machine executes guest code. The guest cannot observe it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Execution {
    /// Interprets all code.
    Interpreter,
    /// Compiles hot code, if the host supports the JIT.
    #[default]
    Jit,
    /// Compiles every block before it first runs, into a cache of the given size. This is slow, and meant for tests.
    EagerJit {
        /// The capacity for native code.
        code_bytes: u32,
    },
}

/// The native code of the code cache's blocks, and the counters that decide what to compile.
#[derive(Default)]
pub(in crate::machine) struct NativeCode {
    execution: Execution,
    ram_bytes: usize,
    instrumentation: Instrumentation,
    /// Created when the first page is compiled.
    jit: Option<Box<Jit>>,
    /// For each slot of the code cache's block tables, the number of times that the block was interpreted, up to
    /// [`WARM`], or [`COMPILED`].
    heat: Vec<u8>,
    /// For each block table, the number of warm blocks to interpret before its page is compiled.
    countdowns: Vec<u32>,
}

impl NativeCode {
    pub(super) fn new(ram_bytes: usize, execution: Execution) -> NativeCode {
        NativeCode { execution, ram_bytes, ..NativeCode::default() }
    }

    /// Prepares the counters of a block table that the code cache assigns to a page.
    pub(super) fn reset_table(&mut self, table: usize) {
        if table >= self.countdowns.len() {
            self.countdowns.resize(table + 1, 0);
            self.heat.resize((table + 1) * SLOTS, 0);
        }
        self.countdowns[table] = PAGE_COST;
        self.heat[table * SLOTS..][..SLOTS].fill(0);
    }

    /// Discards the native code of a page whose blocks were invalidated.
    pub(super) fn remove_page(&mut self, ram_page: u32) {
        if let Some(jit) = &mut self.jit {
            jit.remove(ram_page);
        }
    }

    /// Selects the work that native code does for observers.
    pub(in crate::machine) fn instrument(&mut self, instrumentation: Instrumentation) {
        if self.instrumentation != instrumentation {
            self.instrumentation = instrumentation;
            self.clear();
        }
    }

    /// Discards all native code.
    pub(super) fn clear(&mut self) {
        self.jit = None;
        self.heat.fill(0);
        self.countdowns.fill(PAGE_COST);
    }

    #[inline(always)]
    pub(super) fn is_compiled(&self, slot: usize) -> bool {
        self.heat[slot] == COMPILED
    }

    /// Counts an execution of the block in `slot`, which has `length` instructions.
    /// Returns whether its page should be compiled now.
    #[inline(always)]
    pub(super) fn count_entry(&mut self, slot: usize, length: u32) -> bool {
        match &mut self.heat[slot] {
            &mut COMPILED => false,
            heat if self.execution != Execution::Jit => {
                *heat = WARM;
                true
            }
            heat if *heat < WARM => {
                *heat += 1;
                if *heat == WARM {
                    self.countdowns[slot / SLOTS] += INSTRUCTION_COST * length;
                }
                false
            }
            _ => {
                let countdown = &mut self.countdowns[slot / SLOTS];
                *countdown = countdown.saturating_sub(1);
                *countdown == 0
            }
        }
    }

    /// Compiles the warm blocks of `ram_page`, which has the block table `table`. `block_at` returns the operations
    /// of the block in a slot of that table.
    #[cold]
    pub(super) fn compile<'a>(&mut self, table: usize, ram_page: u32, block_at: impl Fn(usize) -> &'a [Op]) {
        let first = table * SLOTS;
        let warm: Vec<usize> = (0..SLOTS).filter(|slot| self.heat[first + slot] >= WARM).collect();
        let blocks: Vec<_> = warm.iter().map(|slot| lower_block(2 * *slot as u16, block_at(*slot))).collect();
        let instructions: usize = blocks.iter().map(|block| block.instructions.len()).sum();
        self.countdowns[table] = PAGE_COST + INSTRUCTION_COST * instructions as u32;
        match self.jit().and_then(|jit| jit.compile(ram_page, blocks)) {
            Ok(()) => warm.into_iter().for_each(|slot| self.heat[first + slot] = COMPILED),
            Err(heddle_jit::Error::Full) => self.clear(),
            // The interpreter gives the same results. `heddle doctor` reports a host on which the JIT fails.
            Err(_) => {
                self.clear();
                self.execution = Execution::Interpreter;
            }
        }
    }

    fn jit(&mut self) -> Result<&mut Jit, heddle_jit::Error> {
        let code_bytes = match self.execution {
            Execution::EagerJit { code_bytes } => code_bytes,
            _ => CODE_BYTES,
        };
        let jit = match self.jit.take() {
            Some(jit) => jit,
            None => Box::new(Jit::new(self.ram_bytes, code_bytes, self.instrumentation.clone())?),
        };
        Ok(self.jit.insert(jit))
    }
}

impl Execution {
    /// Checks that the JIT can run on this host. If it cannot, machines use the interpreter.
    pub fn check_jit() -> Result<(), heddle_jit::Error> {
        Jit::new(PAGE, CODE_BYTES, Instrumentation::default()).map(drop)
    }
}

impl Machine {
    /// Returns the way in which the machine executes guest code.
    pub fn execution(&self) -> Execution {
        self.exec.code_cache.native.execution
    }

    /// Selects the way in which the machine executes guest code from now on.
    pub fn set_execution(&mut self, execution: Execution) {
        let native = &mut self.exec.code_cache.native;
        if std::mem::replace(&mut native.execution, execution) != execution {
            native.clear();
        }
    }

    /// Returns the number of instructions that have run as native code since this `Machine` was created.
    pub fn native_instructions(&self) -> u64 {
        self.exec.native_instructions
    }

    /// Returns whether the next block may run as native code. Without the fast TLB, native code would have to
    /// return for every memory access.
    #[inline(always)]
    pub(super) fn can_run_natively(&self, cache: &CodeCache) -> bool {
        cache.native.execution != Execution::Interpreter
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
        let mut guest = Guest {
            status: old_status,
            privilege: hart.mode as u8,
            has_pending_interrupt: hart.mip() & hart.mie != 0,
            float_mode,
            x: hart.x.first_chunk_mut().expect("the hart has 32 registers"),
            f: &mut hart.f,
            reservation: &mut hart.reservation,
            ram: self.ram.untracked_bytes(),
            tlb: &self.exec.fast_tlb,
            code_address,
            code_page,
            budget,
        };
        let jit = cache.native.jit.as_mut().expect("a block is compiled, but there is no native code");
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
