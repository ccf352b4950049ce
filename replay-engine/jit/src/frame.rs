//! The state that the machine passes to native code, and its layout in memory.

use crate::{RegisterHash, Tlb};
use std::ops::Range;

/// The way in which native code finds the RAM for a load or a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Addressing {
    /// Every access looks its page up in the TLB.
    Translated,
    /// Addresses are physical, and all of RAM may be read without the TLB. The code runs only while
    /// [`MmuIndex::Bare`](crate::MmuIndex::Bare) is selected.
    Flat,
}

/// The work that native code does for observers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Instrumentation {
    /// Whether native code keeps the list for [`Jit::executed_blocks`](crate::Jit::executed_blocks).
    pub lists_blocks: bool,
    /// The offsets within a watched page at which native code leaves each access to the interpreter. With `None`, it
    /// does so at all offsets.
    pub watched_offsets: Option<Range<u16>>,
    /// Whether native code updates [`Guest::register_hash`].
    pub hashes_registers: bool,
    /// Whether native code updates [`Guest::written_words`].
    pub marks_stores: bool,
}

/// The floating-point instructions that native code may execute. It never changes `fcsr` or `mstatus.FS`, so it
/// executes only those that would not change them either.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FloatMode {
    /// None, because `mstatus.FS` is not dirty.
    Off,
    /// Those that never round, such as loads and comparisons.
    Exact,
    /// Also those that round, because the inexact flag is already set and the rounding mode is to nearest.
    Inexact,
}

/// Consecutive instructions that a hart has executed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C)]
pub struct ExecutedBlock {
    /// The virtual address of the first instruction.
    pub pc: u64,
    /// The size of the instructions in bytes.
    pub bytes: u16,
    /// The number of instructions.
    pub instructions: u8,
    /// The kind of the last instruction.
    pub exit: BlockExit,
}

/// The effect of a block's last instruction on the call stack, according to the calling convention.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum BlockExit {
    /// The instruction has no such effect, or it has trapped.
    #[default]
    Other,
    /// A call.
    Call,
    /// A return from a function.
    Return,
    /// A return from a trap handler.
    TrapReturn,
}

impl ExecutedBlock {
    /// Returns the fields after `pc`, as they are stored on a little-endian host.
    #[inline(always)]
    pub fn shape(&self) -> u32 {
        u32::from(self.bytes) | u32::from(self.instructions) << 16 | (self.exit as u32) << 24
    }
}

/// The part of a machine that native code reads and changes.
pub struct Guest<'a> {
    /// The integer registers.
    pub x: &'a mut [u64; 32],
    /// The floating-point registers.
    pub f: &'a mut [u64; 32],
    /// All of RAM.
    pub ram: &'a mut [u8],
    /// The hart's fast TLB, which must have been created for `ram`.
    pub tlb: &'a Tlb,
    /// The virtual address of the page that instructions are being fetched from.
    pub code_address: u64,
    /// The number of that page in RAM.
    pub code_page: u32,
    /// The number of instructions that may still run. A block starts only if all of its instructions may run.
    pub budget: u64,
    /// The RAM offset and the value of the LR/SC reservation.
    pub reservation: &'a mut Option<(u64, u64)>,
    /// The value of `mstatus`.
    pub status: u64,
    /// The privilege level, from 0 for user mode to 3 for machine mode.
    pub privilege: u8,
    /// Whether enabling interrupts could make the hart take one.
    pub has_pending_interrupt: bool,
    /// The floating-point instructions that native code may execute.
    pub float_mode: FloatMode,
    /// The hash that gets the old value of each overwritten register, and the address after each jump or branch.
    pub register_hash: Option<&'a mut RegisterHash>,
    /// One byte for each [`WORD`](crate::WORD) of RAM and one more. A store sets it to 255, but is left to
    /// the interpreter if it is from 1 to 127.
    pub written_words: Option<&'a mut [u8]>,
}

/// The form of [`Guest`] that native code uses. Pointers are stored as host addresses.
#[repr(C)]
pub(crate) struct Frame {
    pub(crate) code_address: u64,
    /// The host address of the code page minus `code_address`.
    pub(crate) code_addend: u64,
    /// The host address of the reservation, or [`NO_RESERVATION`].
    pub(crate) reserved_address: u64,
    pub(crate) reserved_value: u64,
    pub(crate) status: u64,
    /// The next free element of the list of executed blocks.
    pub(crate) next_block: u64,
    /// Native code may change this field and those above it.
    pub(crate) budget: u64,

    pub(crate) x: u64,
    pub(crate) f: u64,
    pub(crate) load_tlb: u64,
    pub(crate) fetch_tlb: u64,
    /// The table of entry points, offset so that twice the host address of an instruction indexes it.
    pub(crate) entry_points: u64,
    pub(crate) code_buffer: u64,
    pub(crate) privilege: u64,
    pub(crate) has_pending_interrupt: u64,
    pub(crate) float_mode: u64,
    pub(crate) register_hash: u64,
    /// The marks of written words, offset so that a quarter of a host address in RAM indexes them.
    pub(crate) written_words: u64,

    /// The address of the first block, and later the address at which native code returned.
    pub(crate) exit_pc: u64,
    /// An encoded [`ExitPoint`].
    pub(crate) exit_point: u64,
    /// `load_tlb`, or with [`Addressing::Flat`] the host address of RAM minus its physical address.
    pub(crate) memory: u64,
}

pub(crate) const NO_RESERVATION: u64 = 0;

/// The place at which native code returned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExitPoint {
    /// The offset of the block in its page.
    pub(crate) start: u16,
    /// The number of the block's instructions that have run.
    pub(crate) executed: u8,
    /// The number of instructions that were subtracted from the budget but have not run. It is 0 if the block
    /// has no native code.
    pub(crate) unexecuted: u8,
}

impl ExitPoint {
    pub(crate) fn encode(self) -> u32 {
        u32::from(self.start) | u32::from(self.executed) << 16 | u32::from(self.unexecuted) << 24
    }

    #[inline]
    pub(crate) fn decode(bits: u32) -> ExitPoint {
        ExitPoint { start: bits as u16, executed: (bits >> 16) as u8, unexecuted: (bits >> 24) as u8 }
    }
}
