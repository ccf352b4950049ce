//! The parts into which the plugin splits a translated block.

use crate::api::Instruction;
use crate::processes::Origin;
use crate::qemu::Qemu;
use alloc::boxed::Box;
use core::cell::Cell;
use heddle_observe::instructions::{Exit, InstructionSet};
use heddle_observe::races::Continuation;

/// The distance within which a branch that has never been taken is assumed to stay.
const BRANCH_BYTES: u64 = 256;

/// The part of a translated block that lies in one function, and has no point of the job after its start. It is never
/// freed, because QEMU does not say when it discards a block.
///
/// Every execution uses the fields up to `can_move`, so they are adjacent to save cache misses.
#[derive(Default)]
#[repr(C)]
pub struct Segment {
    /// The addresses at which the segment has last run.
    pub pc: Cell<u64>,
    pub end: Cell<u64>,
    pub function: u64,
    pub count: Cell<u64>,
    /// The address to which the last instruction has last jumped.
    pub target: Cell<u64>,
    /// The size of each instruction.
    pub sizes: Box<[u8]>,
    pub exit: Exit,
    pub is_point: Cell<bool>,
    /// Whether the segment starts after the first instruction of its block.
    pub is_inner: Cell<bool>,
    /// A copy of that field of `origin`.
    pub can_move: bool,
    /// The bytes of the last instruction.
    pub last: Box<[u8]>,
    pub origin: Origin,
    /// The address at which the segment was translated.
    pub translated: u64,
    pub first_icount: Cell<u64>,
    /// The number of instructions from the start of the segment to the end of the block, without a doubtful last one.
    pub left: u64,
    /// The segment of the block's last instruction, if that is doubtful and this is another segment.
    pub doubtful: Option<&'static Segment>,
}

impl Segment {
    /// Creates a segment that ends with a jump.
    pub fn new(instructions: &[Instruction], origin: Origin, function: u64, qemu: &Qemu) -> Segment {
        let pc = instructions.first().map_or(0, |first| first.pc);
        Segment {
            pc: pc.into(),
            last: instructions.last().map(|last| qemu.encoding(last).into()).unwrap_or_default(),
            end: instructions.last().map_or(0, |last| last.pc.wrapping_add(last.bytes as u64)).into(),
            translated: pc,
            can_move: origin.can_move,
            origin,
            function,
            exit: Exit::Jump,
            sizes: instructions.iter().map(|instruction| instruction.bytes as u8).collect(),
            ..Segment::default()
        }
    }

    /// Creates a segment without instructions.
    pub fn empty(pc: u64) -> &'static Segment {
        Segment { pc: pc.into(), end: pc.into(), exit: Exit::Halt, ..Segment::default() }.leak()
    }

    pub fn leak(self) -> &'static Segment {
        Box::leak(Box::new(self))
    }

    /// Returns the distance from the segment's current address to that in the symbol table.
    #[inline(always)]
    pub fn shift(&self) -> u64 {
        if !self.can_move {
            return 0;
        }
        self.translated.wrapping_add(self.origin.shift).wrapping_sub(self.pc.get())
    }

    /// Returns the addresses in the symbol table of the segment's part before `end`.
    pub fn code_before(&self, end: u64) -> (u64, u64) {
        (self.pc.get().wrapping_add(self.shift()), end.wrapping_add(self.shift()))
    }

    #[inline(always)]
    pub fn move_to(&self, pc: u64) {
        self.end.set(self.end.get().wrapping_sub(self.pc.replace(pc)).wrapping_add(pc));
    }

    pub fn left(&self) -> u64 {
        self.left + u64::from(self.doubtful.is_some_and(|last| last.count.get() > 0))
    }

    /// Returns the places at which the guest may continue if an interrupt follows the first `count` instructions.
    /// QEMU does not say where the last instruction has jumped to.
    pub fn continuation(&self, count: usize) -> Continuation {
        if count < self.sizes.len() {
            return Continuation::at([self.address_after(count); 2]);
        }
        let reach = if matches!(self.exit, Exit::Call | Exit::Return) { u64::MAX } else { BRANCH_BYTES };
        Continuation {
            addresses: [self.end.get(), self.target.get()],
            reach,
            may_call: self.exit == Exit::Call,
        }
    }

    /// Returns whether the last instruction is a direct jump, branch or call to `pc`. The segment must not be empty.
    pub fn branches_to(&self, pc: u64, set: InstructionSet) -> bool {
        self.direct_targets(set).any(|target| target == pc)
    }

    /// Returns the addresses to which the last instruction may lead directly. The segment must not be empty.
    pub fn direct_targets(&self, set: InstructionSet) -> impl Iterator<Item = u64> {
        let last = self.address_after(self.sizes.len() - 1);
        set.jump_distances(&self.last).map(move |distance| last.wrapping_add_signed(distance))
    }

    /// Returns the [addresses](heddle_observe::entries::Resumption) at which the guest may continue if a trap follows the
    /// first `count` instructions. Returns `None` for an empty segment.
    pub fn resumption(&self, count: usize, is_exception: bool, set: InstructionSet) -> Option<[u64; 2]> {
        let last = self.sizes.len().checked_sub(1)?;
        let start = self.function.wrapping_sub(self.shift());
        let target = self.target.get();
        let leads_to = |pc: u64| self.branches_to(pc, set);
        let first = match count > last {
            false => self.address_after(count),
            // QEMU counts some instructions that fault, such as the first one that uses the FPU.
            true if is_exception && self.exit == Exit::Jump => self.address_after(last),
            true if leads_to(start) || (target == start && self.exit == Exit::Jump) => start,
            true if leads_to(target) => target,
            // An indirect call may have another target than last time.
            true => return Some([0; 2]),
        };
        Some([first, self.address_after(count + 1)].map(|pc| pc.wrapping_add(self.shift())))
    }

    /// Returns the address after the first `count` instructions.
    pub fn address_after(&self, count: usize) -> u64 {
        self.sizes
            .iter()
            .take(count)
            .fold(self.pc.get(), |address, size| address.wrapping_add(u64::from(*size)))
    }
}
