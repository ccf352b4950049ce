//! The table of decoded basic blocks for one page of guest code.

use crate::machine::isa::op::Op;
use crate::machine::ram::PAGE;

/// The number of offsets in a page at which an instruction can start.
pub(super) const SLOTS: usize = PAGE / 2;
/// The maximum number of operations in a block. A run can still stop at any instruction, because the
/// interpreter truncates the run's last block if necessary.
pub(in crate::machine) const BLOCK_MAX: usize = (1 << Block::COUNT_BITS) - 1;

/// The start index and length of a block in the operation array, packed into 32 bits. A length of 0 means
/// that the block has not been decoded.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Block(u32);

impl Block {
    const COUNT_BITS: u32 = 6;

    pub(super) fn new(from: usize, count: usize) -> Block {
        Block((from << Block::COUNT_BITS | count) as u32)
    }

    #[inline(always)]
    pub(super) fn from(self) -> usize {
        (self.0 >> Block::COUNT_BITS) as usize
    }

    #[inline(always)]
    pub(super) fn count(self) -> usize {
        self.0 as usize % (1 << Block::COUNT_BITS)
    }
}

/// The code page being executed, as the interpreter's inner loop sees it.
#[derive(Clone, Copy, Debug)]
pub(in crate::machine) struct Page<'a> {
    /// The virtual address of the start of the page.
    pub at: u64,
    pub(super) blocks: &'a [Block; SLOTS],
    pub(super) ops: &'a [Op],
}

impl<'a> Page<'a> {
    /// Creates a `Page` for running `ops`, which are not in the cache. This `Page` contains no other blocks,
    /// so the inner loop returns after it has executed `ops`.
    pub(in crate::machine) fn uncached(pc: u64, ops: &'a [Op]) -> Page<'a> {
        static NONE: [Block; SLOTS] = [Block(0); SLOTS];
        Page { at: pc & !(PAGE as u64 - 1), blocks: &NONE, ops }
    }

    /// Returns the block at offset `at` from the start of the page. Returns `None` if the offset is outside
    /// the page, and an empty slice if the block has not been decoded.
    #[inline(always)]
    pub(in crate::machine) fn block(&self, at: u64) -> Option<&'a [Op]> {
        self.block_ops(*self.blocks.get(at as usize / 2)?)
    }

    #[inline(always)]
    fn block_ops(&self, block: Block) -> Option<&'a [Op]> {
        self.ops.get(block.from()..block.from() + block.count())
    }

    /// Encodes a subslice of this page's operations as an integer that fits in a register. An empty slice
    /// gives 0.
    pub(in crate::machine) fn encode_range(&self, ops: &[Op]) -> u64 {
        let from = (ops.as_ptr().addr() - self.ops.as_ptr().addr()) / size_of::<Op>();
        if ops.is_empty() { 0 } else { u64::from(Block::new(from, ops.len()).0) }
    }

    /// Returns the operations that [`Page::encode_range`] encoded as `range`.
    pub(in crate::machine) fn decode_range(&self, range: u64) -> &'a [Op] {
        self.block_ops(Block(range as u32)).unwrap_or(&[])
    }
}
