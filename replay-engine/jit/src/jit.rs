//! The cache of native code: compiles pages, finds their entry points, and runs them.

use crate::code_buffer::CodeBuffer;
use crate::frame::{Addressing, ExecutedBlock, ExitPoint, Frame, Guest, Instrumentation, NO_RESERVATION};
use crate::ir::{BLOCK_MAX, Block};
use crate::{Access, MmuIndex, PAGE, RAM_BASE, WORD, peephole, x86};
use memmap2::{MmapMut, MmapOptions};
use std::collections::HashSet;
use std::io;

/// The size of a page's table of entry points, which has four bytes for each possible instruction offset.
const TABLE_BYTES: usize = 2 * PAGE;
/// The maximum number of pages that a cache compiles, which bounds the memory for their tables (64 MiB).
const PAGES_MAX: usize = 8192;
/// The maximum number of instructions in a run that lists its blocks.
const LISTED_MAX: usize = 4096;

/// The reason why code cannot be compiled.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The cache is full. Replace it with a new one.
    #[error("the cache of native code is full")]
    Full,
    /// The JIT does not support the host's instruction set.
    #[error("the JIT supports only x86-64 hosts")]
    UnsupportedHost,
    /// The host refused to provide memory.
    #[error("cannot get memory for native code: {0}")]
    Memory(#[from] io::Error),
}

/// The reason why native code returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Execution continues at this address, for which no native code was found.
    Jump(u64),
    /// The interpreter must finish a block of the current code page. Either the budget is too small for the
    /// block, or native code cannot execute its next instruction.
    Interpret {
        /// The address of the block.
        start: u64,
        /// The number of its instructions that have already run.
        executed: usize,
    },
}

/// The native code for one machine.
pub struct Jit {
    code: CodeBuffer,
    runtime: x86::Runtime,
    /// For each even RAM offset, the offset in `code` of the block that starts there. The value 0 means that there
    /// is no such block, and leads to code that returns [`Exit::Jump`].
    entry_points: MmapMut,
    /// The pages that have ever been compiled.
    pages: HashSet<u32>,
    /// The space for the list of executed blocks, which is empty if native code keeps no such list.
    executed: Vec<ExecutedBlock>,
    executed_count: usize,
}

impl Jit {
    /// Creates an empty cache that holds up to `code_bytes` of native code, for a guest with `ram_bytes` of RAM.
    pub fn new(
        ram_bytes: usize,
        code_bytes: u32,
        instrumentation: Instrumentation,
        addressing: Addressing,
    ) -> Result<Jit, Error> {
        if !cfg!(target_arch = "x86_64") {
            return Err(Error::UnsupportedHost);
        }
        let lists_blocks = instrumentation.lists_blocks;
        // The bounds of RAM must fit into an instruction.
        let flat_bytes =
            i32::try_from(ram_bytes).ok().filter(|_| addressing == Addressing::Flat && ram_bytes >= PAGE);
        let (runtime, shared_code) = x86::Runtime::new(instrumentation, flat_bytes);
        // Jumps within the buffer have 32-bit signed distances.
        let mut code = CodeBuffer::new((code_bytes as usize).clamp(PAGE, 1 << 30))?;
        code.append(&shared_code)?;
        let tables = ram_bytes.div_ceil(PAGE) * TABLE_BYTES;
        let entry_points = MmapOptions::new().len(tables).no_reserve_swap().map_anon()?;
        // The tables are sparse, so huge pages would waste memory. The host may not support them at all.
        let _ = entry_points.advise(memmap2::Advice::NoHugePage);
        // Each block has at least one instruction, and one more block is listed when the budget runs out.
        let executed = vec![ExecutedBlock::default(); if lists_blocks { LISTED_MAX + 1 } else { 0 }];
        Ok(Jit { code, runtime, entry_points, pages: HashSet::new(), executed, executed_count: 0 })
    }

    /// Compiles blocks of a RAM page. They replace all native code of that page.
    ///
    /// # Panics
    /// Panics if the page is outside RAM, or if a block is invalid or out of order.
    pub fn compile(&mut self, page: u32, mut blocks: Vec<Block>) -> Result<(), Error> {
        assert!(blocks.is_sorted_by(|a, b| a.start < b.start), "the blocks are not in ascending order");
        for block in &mut blocks {
            let start = usize::from(block.start);
            let count = block.instructions.len();
            assert!(start < PAGE && start % 2 == 0 && (1..=BLOCK_MAX).contains(&count), "invalid {block:?}");
            assert_eq!(block.ends.len(), count, "invalid {block:?}");
            // The hash also covers the values that a merged pair would not write.
            if !self.runtime.instrumentation.hashes_registers {
                peephole::simplify(&mut block.instructions);
            }
        }
        let (code, offsets) = x86::compile(&self.runtime, &blocks, self.code.next_offset());
        if code.len() > self.code.free_bytes() || self.pages.len() >= PAGES_MAX {
            return Err(Error::Full);
        }
        self.code.append(&code)?;
        self.remove(page);
        self.pages.insert(page);
        let table = self.table(page).as_chunks_mut::<4>().0;
        for (block, offset) in blocks.iter().zip(offsets) {
            table[usize::from(block.start) / 2] = (offset as u32).to_ne_bytes();
        }
        Ok(())
    }

    /// Makes the native code of a page unreachable, because the guest has overwritten the page.
    pub fn remove(&mut self, page: u32) {
        if self.pages.contains(&page) {
            self.table(page).fill(0);
        }
    }

    /// Returns the blocks that the latest run has executed completely, in order.
    #[inline]
    pub fn executed_blocks(&self) -> &[ExecutedBlock] {
        &self.executed[..self.executed_count]
    }

    fn table(&mut self, page: u32) -> &mut [u8] {
        &mut self.entry_points[page as usize * TABLE_BYTES..][..TABLE_BYTES]
    }

    /// Runs native code from the block at `offset` in the guest's code page, and updates `guest`.
    ///
    /// # Panics
    /// Panics if the guest's TLB was created for other RAM, or this cache for less RAM, or if the guest lacks a
    /// field that the instrumentation needs. With [`Addressing::Flat`], also panics if addresses are translated.
    #[inline(always)]
    pub fn run(&mut self, guest: &mut Guest, offset: u16) -> Exit {
        let tables = self.entry_points.as_chunks::<4>().0;
        assert!(guest.tlb.belongs_to(guest.ram), "the TLB belongs to other RAM");
        assert!(guest.ram.len() <= 2 * tables.len(), "the guest has more RAM than the JIT was created for");
        let page_offset = guest.code_page as usize * PAGE;
        let entry_point = u32::from_ne_bytes(tables[(page_offset + usize::from(offset) % PAGE) / 2]);

        let ram = guest.ram.as_mut_ptr().expose_provenance() as u64;
        let code_address = guest.code_address & !(PAGE as u64 - 1);
        let (reserved_address, reserved_value) =
            guest.reservation.map_or((NO_RESERVATION, 0), |(at, value)| (ram.wrapping_add(at), value));
        let budget =
            if self.executed.is_empty() { guest.budget } else { guest.budget.min(LISTED_MAX as u64) };
        let load_tlb = guest.tlb.set_address(Access::Load);
        let mut memory = load_tlb;
        if let Some(bytes) = self.runtime.flat_bytes {
            assert!(guest.ram.len() >= bytes as usize, "the guest has less RAM than the JIT was created for");
            assert!(
                guest.tlb.mmu_index(Access::Load) == MmuIndex::Bare,
                "the guest's addresses are not flat"
            );
            memory = ram.wrapping_sub(RAM_BASE);
        }
        let mut register_hash = 0;
        if self.runtime.instrumentation.hashes_registers {
            let hash = guest.register_hash.as_deref_mut().expect("the guest has no hash of its registers");
            register_hash = std::ptr::from_mut(hash).expose_provenance() as u64;
        }
        let mut written_words = 0;
        if self.runtime.instrumentation.marks_stores {
            let marks = guest.written_words.as_deref_mut().unwrap_or_default();
            assert!(marks.len() > guest.ram.len().div_ceil(WORD), "the marks do not cover the guest's RAM");
            written_words = (marks.as_mut_ptr().expose_provenance() as u64).wrapping_sub(ram / WORD as u64);
        }
        let first_block = self.executed.as_mut_ptr().expose_provenance() as u64;
        let mut frame = Frame {
            code_address,
            code_addend: (ram + page_offset as u64).wrapping_sub(code_address),
            budget,
            next_block: first_block,
            reserved_address,
            reserved_value,
            status: guest.status,
            x: guest.x.as_mut_ptr().expose_provenance() as u64,
            f: guest.f.as_mut_ptr().expose_provenance() as u64,
            load_tlb,
            fetch_tlb: guest.tlb.set_address(Access::Fetch),
            entry_points: (tables.as_ptr().expose_provenance() as u64).wrapping_sub(ram.wrapping_mul(2)),
            code_buffer: self.code.as_ptr().expose_provenance() as u64,
            privilege: guest.privilege.into(),
            has_pending_interrupt: guest.has_pending_interrupt.into(),
            float_mode: guest.float_mode as u64,
            register_hash,
            written_words,
            exit_pc: code_address + u64::from(offset) % PAGE as u64,
            exit_point: 0,
            memory,
        };
        // SAFETY: `self.code` starts with the runtime, and every entry point is 0 or the start of a compiled block.
        // The frame points to registers and RAM that are borrowed exclusively. The assertions above ensure that
        // all TLB entries and flat addresses lie within that RAM, and that the table of entry points and the marks cover it.
        // The budget keeps the list of blocks within `self.executed`. A `RegisterHash` exists only if the host has AES.
        unsafe { self.runtime.enter(self.code.as_ptr(), entry_point, &mut frame) };

        let ExitPoint { executed, unexecuted, .. } = ExitPoint::decode(frame.exit_point as u32);
        guest.budget -= budget - frame.budget.wrapping_add(unexecuted.into());
        let listed = (frame.next_block - first_block) as usize / size_of::<ExecutedBlock>();
        self.executed_count = listed.saturating_sub(usize::from(unexecuted != 0));
        guest.code_address = frame.code_address;
        guest.code_page =
            (frame.code_address.wrapping_add(frame.code_addend).wrapping_sub(ram) / PAGE as u64) as u32;
        guest.status = frame.status;
        if frame.reserved_address != reserved_address || frame.reserved_value != reserved_value {
            *guest.reservation = (frame.reserved_address != NO_RESERVATION)
                .then(|| (frame.reserved_address.wrapping_sub(ram), frame.reserved_value));
        }
        match unexecuted {
            0 => Exit::Jump(frame.exit_pc),
            _ => Exit::Interpret { start: frame.exit_pc, executed: executed.into() },
        }
    }
}
