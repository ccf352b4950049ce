//! Decides which blocks the JIT compiles, and holds their native code.
//!
//! The JIT compiles all warm blocks of a page together, so that they jump to each other directly. It compiles the
//! page again when further blocks have become warm. Each compilation waits until interpreting the missing blocks has
//! taken about as long as compiling will, so compiling never dominates the run time.

use super::lower::lower_block;
use super::page::SLOTS;
use crate::machine::isa::op::Op;
use crate::machine::ram::PAGE;
use heddle_jit::{Addressing, Instrumentation, Jit};
use std::collections::BTreeSet;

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
    /// Set for good once native code has needed the TLB for loads. A guest that only runs in machine mode never does.
    is_translated: bool,
    /// Created when the first page is compiled.
    jit: Option<Box<Jit>>,
    /// For each slot of the code cache's block tables, the number of times that the block was interpreted, up to
    /// [`WARM`], or [`COMPILED`].
    heat: Vec<u8>,
    /// For each block table, the number of warm blocks to interpret before its page is compiled.
    countdowns: Vec<u32>,
    /// The RAM page and the offset of each instruction that has had a breakpoint. Its blocks are not compiled, even if
    /// they become warm at another virtual address.
    excluded: BTreeSet<(u32, u16)>,
}

impl NativeCode {
    pub(super) fn new(ram_bytes: usize, execution: Execution) -> NativeCode {
        NativeCode { execution, ram_bytes, ..NativeCode::default() }
    }

    #[inline(always)]
    pub(super) fn execution(&self) -> Execution {
        self.execution
    }

    pub(super) fn set_execution(&mut self, execution: Execution) {
        if std::mem::replace(&mut self.execution, execution) != execution {
            self.clear();
        }
    }

    /// Returns the native code, or `None` if there is none.
    #[inline(always)]
    pub(super) fn compiled(&mut self) -> Option<&mut Jit> {
        self.jit.as_deref_mut()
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

    /// Keeps an instruction of `ram_page`, which has the block table `table`, out of native code.
    pub(super) fn exclude(&mut self, table: usize, ram_page: u32, offset: u16) {
        if self.excluded.insert((ram_page, offset)) {
            self.remove_page(ram_page);
            self.reset_table(table);
        }
    }

    /// Selects the work that native code does for observers.
    pub(in crate::machine) fn instrument(&mut self, instrumentation: Instrumentation) {
        if self.instrumentation != instrumentation {
            self.instrumentation = instrumentation;
            self.clear();
        }
    }

    /// Makes all later native code look up every access in the TLB.
    #[inline(always)]
    pub(in crate::machine) fn require_tlb(&mut self) {
        if !self.is_translated {
            self.is_translated = true;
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
        let is_allowed = |slot: &usize| {
            let next = self.excluded.range((ram_page, 2 * *slot as u16)..).next();
            next.is_none_or(|next| block_at(*slot).last().is_none_or(|op| *next >= (ram_page, op.next)))
        };
        let warm: Vec<usize> =
            (0..SLOTS).filter(|slot| self.heat[first + slot] >= WARM).filter(is_allowed).collect();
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
        let addressing = if self.is_translated { Addressing::Translated } else { Addressing::Flat };
        let jit = match self.jit.take() {
            Some(jit) => jit,
            None => Box::new(Jit::new(self.ram_bytes, code_bytes, self.instrumentation.clone(), addressing)?),
        };
        Ok(self.jit.insert(jit))
    }
}

impl Execution {
    /// Checks that the JIT can run on this host. If it cannot, machines use the interpreter.
    pub fn check_jit() -> Result<(), heddle_jit::Error> {
        Jit::new(PAGE, CODE_BYTES, Instrumentation::default(), Addressing::Translated).map(drop)
    }
}
