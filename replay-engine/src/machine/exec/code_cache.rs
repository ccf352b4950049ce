//! The code cache, which holds the decoded basic blocks of each executed RAM page.
//!
//! The guest cannot observe the cache, because a store to decoded code invalidates its page immediately.
//!
//! Blocks hold no pointers to their successors. Such pointers would save little time over a lookup in the page's
//! table, and would have to be removed whenever the guest overwrites code.

use crate::machine::exec::native::{Execution, NativeCode};
use crate::machine::exec::page::{BLOCK_MAX, Block, Page, SLOTS};
use crate::machine::exec::threaded::pairs::fuse_pairs;
use crate::machine::hart::{Hart, status};
use crate::machine::isa::decode::decode;
use crate::machine::isa::op::{Code, Op, unfused_handler};
use crate::machine::ram::PAGE;

/// The maximum number of cached pages (32 MB of block tables). Exceeding it flushes the whole cache.
const PAGES_MAX: usize = 4096;
/// The maximum number of stored operations (48 MB), including invalidated ones. Exceeding it flushes the
/// whole cache.
const OPS_MAX: usize = 1 << 22;
const NONE: u32 = u32::MAX;

/// Returns a copy of the first `count` operations of a block. If the last copied operation was fused with the
/// next one, it is changed to execute alone.
#[cold]
pub(in crate::machine) fn truncate(ops: &[Op], count: usize) -> Vec<Op> {
    let mut ops = ops[..count].to_vec();
    if let Some(last) = ops.last_mut() {
        last.handler = unfused_handler(last.code);
    }
    ops
}

/// The decoded basic blocks of executed pages. Overlapping blocks each store their own copy of the shared
/// operations.
#[derive(Default)]
pub(in crate::machine) struct CodeCache {
    ops: Vec<Op>,
    /// One block table per cached page, concatenated. Each table has an entry for every possible instruction
    /// offset.
    blocks: Vec<Block>,
    /// For each RAM page, the number of its block table, or `NONE`.
    table_of_page: Vec<u32>,
    /// The numbers of unused block tables.
    free: Vec<u32>,
    /// The index in `blocks` of the table for the page being executed.
    current: usize,
    /// The RAM page being executed.
    current_page: u32,
    /// The native code for some of the blocks. It is removed whenever they are.
    pub(in crate::machine) native: NativeCode,
}

impl CodeCache {
    pub(in crate::machine) fn new(ram_pages: usize, execution: Execution) -> CodeCache {
        // Reserve the maximum capacity, which uses no memory until it is touched. Growing the vectors instead
        // would copy them and touch twice as much memory.
        let ops = Vec::with_capacity(OPS_MAX);
        let blocks = Vec::with_capacity(PAGES_MAX * SLOTS);
        let table_of_page = vec![NONE; ram_pages];
        let native = NativeCode::new(ram_pages * PAGE, execution);
        CodeCache { ops, blocks, table_of_page, free: vec![], current: 0, current_page: 0, native }
    }

    /// Returns the block at `pc`, which must be in the current page. The slice is empty if the block has not
    /// been decoded.
    #[inline(always)]
    pub(in crate::machine) fn block(&self, pc: u64) -> &[Op] {
        self.page(pc).block(pc % PAGE as u64).unwrap_or(&[])
    }

    /// Returns the current page, which must contain `pc`.
    #[inline(always)]
    pub(in crate::machine) fn page(&self, pc: u64) -> Page<'_> {
        let uncached = Page::uncached(pc, &self.ops);
        match self.blocks.get(self.current..).and_then(|blocks| blocks.first_chunk()) {
            Some(blocks) => Page { blocks, ..uncached },
            None => uncached,
        }
    }

    /// Makes `ram_page` the current page, and allocates its block table if necessary.
    pub(in crate::machine) fn enter(&mut self, ram_page: u32) {
        if self.table_of_page[ram_page as usize] == NONE {
            self.add_page(ram_page);
        }
        self.current = self.table_of_page[ram_page as usize] as usize * SLOTS;
        self.current_page = ram_page;
    }

    /// Returns the number of the current page in RAM.
    #[inline(always)]
    pub(super) fn current_page(&self) -> u32 {
        self.current_page
    }

    /// Notes that the block of `length` instructions at `pc` is about to run, and compiles the current page if that
    /// has become worthwhile. Returns whether the block has native code.
    #[inline(always)]
    pub(super) fn prepare_native(&mut self, pc: u64, length: u32) -> bool {
        let slot = self.current + pc as usize % PAGE / 2;
        if self.native.count_entry(slot, length) {
            let blocks = &self.blocks[self.current..][..SLOTS];
            let ops = &self.ops;
            let block_at = |slot: usize| &ops[blocks[slot].from()..][..blocks[slot].count()];
            self.native.compile(self.current / SLOTS, self.current_page, block_at);
        }
        self.native.is_compiled(slot)
    }

    /// Keeps the instruction at this offset of the current page out of native code.
    pub(super) fn keep_interpreted(&mut self, offset: u16) {
        self.native.exclude(self.current / SLOTS, self.current_page, offset);
    }

    #[cold]
    fn add_page(&mut self, ram_page: u32) {
        let pages = self.blocks.len() / SLOTS;
        if self.free.is_empty() && pages >= PAGES_MAX {
            self.flush();
        }
        let table = match self.free.pop() {
            Some(table) => table,
            None => {
                self.blocks.resize((pages + 1) * SLOTS, Block::default());
                pages as u32
            }
        };
        self.table_of_page[ram_page as usize] = table;
        self.native.reset_table(table as usize);
    }

    fn flush(&mut self) {
        self.table_of_page.fill(NONE);
        self.blocks.fill(Block::default());
        self.ops.clear();
        self.native.clear();
        self.free = (0..(self.blocks.len() / SLOTS) as u32).collect();
    }

    /// Decodes and caches the block at offset `at` of the current page. `ram_page` is that page's number and
    /// `bytes` its contents. Returns `false` if the first instruction crosses into the next page and
    /// therefore cannot be cached.
    pub(in crate::machine) fn decode_block(&mut self, ram_page: u32, bytes: &[u8], at: usize) -> bool {
        if self.ops.len() + BLOCK_MAX > OPS_MAX {
            self.flush();
            self.enter(ram_page);
        }
        let from = self.ops.len();
        let mut next = at;
        while self.ops.len() - from < BLOCK_MAX && next < PAGE {
            let half = |at: usize| bytes.get(at..at + 2).map(|b| u32::from(u16::from_le_bytes([b[0], b[1]])));
            let low = half(next).unwrap_or(0);
            let bits = match half(next + 2) {
                _ if low & 3 != 3 => low,
                Some(high) => low | high << 16,
                None => break,
            };
            let op = decode(bits).at_offset(next);
            next = op.next as usize;
            self.ops.push(op);
            if op.code.ends_block() {
                break;
            }
        }
        fuse_pairs(&mut self.ops[from..]);
        let count = self.ops.len() - from;
        self.blocks[self.current + at / 2] = Block::new(from, count);
        count > 0
    }

    /// Invalidates the blocks of the given pages, whose code has been overwritten.
    pub(in crate::machine) fn invalidate_pages(&mut self, ram_pages: Vec<u32>) {
        for ram_page in ram_pages {
            let table = std::mem::replace(&mut self.table_of_page[ram_page as usize], NONE);
            if table != NONE {
                self.blocks[table as usize * SLOTS..][..SLOTS].fill(Block::default());
                self.free.push(table);
                self.native.remove_page(ram_page);
            }
        }
    }
}

impl Op {
    /// Positions the operation at offset `at` of its page: sets `next`, and makes a pc-relative immediate
    /// relative to the start of the page.
    pub(in crate::machine) fn at_offset(self, at: usize) -> Op {
        use Code::*;
        let imm = match self.code {
            // The sum cannot overflow. A jump or branch offset has at most 21 bits. The immediate of `auipc`
            // is a multiple of the page size, and `at` is less than the page size.
            Auipc | Jal | Beq | Bne | Blt | Bge | Bltu | Bgeu => self.imm.wrapping_add(at as i32),
            _ => self.imm,
        };
        Op { imm, next: (at + self.len as usize) as u16, ..self }
    }
}

impl Code {
    /// Returns whether this instruction always traps in the hart's current state, regardless of its operands.
    /// Such an instruction advances the virtual clock, unlike one that faults during execution.
    pub(in crate::machine) fn traps_at_decode(self, hart: &Hart) -> bool {
        matches!(self, Code::Illegal | Code::Ecall | Code::Ebreak)
            || (self.is_float() && hart.mstatus & status::FS == 0)
    }

    /// Returns whether the instruction ends a basic block, because it may jump or change address translation.
    fn ends_block(self) -> bool {
        use Code::*;
        let is_jump = (Jal as u8..=Bgeu as u8).contains(&(self as u8));
        let is_system = (Illegal as u8..=Csrrci as u8).contains(&(self as u8));
        is_jump || is_system
    }
}
