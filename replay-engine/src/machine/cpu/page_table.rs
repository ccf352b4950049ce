//! Page-table entries for Sv39, Sv48 and Sv57, and the permission that each kind of access requires.

use crate::machine::hart::Trap;
pub(in crate::machine) use heddle_jit::Access;

/// A sentinel that differs from every page number, because page numbers have at most 52 bits.
pub(in crate::machine) const NO_PAGE: u64 = u64::MAX;

/// The bits of a page-table entry (PTE).
pub(in crate::machine) mod pte {
    pub const V: u64 = 1;
    pub const R: u64 = 2;
    pub const W: u64 = 4;
    pub const X: u64 = 8;
    pub const U: u64 = 16;
    pub const A: u64 = 64;
    pub const D: u64 = 128;
    /// Bits that must be zero, because the machine implements neither Svnapot nor Svpbmt.
    pub const RESERVED: u64 = 0x3ff << 54;
}

/// The value of `satp.MODE` that selects Sv39.
pub(in crate::machine) const SV39: u64 = 8;
pub(in crate::machine) const SV48: u64 = 9;
pub(in crate::machine) const SV57: u64 = 10;

/// Returns the number of page-table levels for the translation mode in `satp`.
pub(in crate::machine) fn levels(satp: u64) -> u32 {
    match satp >> 60 {
        SV57 => 5,
        SV48 => 4,
        _ => 3,
    }
}

/// The permission that a kind of memory access requires, and the traps that it can raise.
pub(in crate::machine) trait AccessRules {
    /// Returns the PTE permission bit that this access requires. Decoded PMP regions use the same bits.
    fn permission(self) -> u64;
    fn page_fault(self, va: u64) -> Trap;
    fn access_fault(self, va: u64) -> Trap;
    fn misaligned(self, va: u64) -> Trap;
}

impl AccessRules for Access {
    fn page_fault(self, va: u64) -> Trap {
        Trap { cause: [13, 15, 12][self as usize], tval: va }
    }
    #[inline(always)]
    fn permission(self) -> u64 {
        match self {
            Access::Fetch => pte::X,
            Access::Load => pte::R,
            Access::Store => pte::W,
        }
    }
    fn access_fault(self, va: u64) -> Trap {
        Trap { cause: [5, 7, 1][self as usize], tval: va }
    }
    fn misaligned(self, va: u64) -> Trap {
        Trap { cause: [4, 6, 0][self as usize], tval: va }
    }
}

/// The mask for a 44-bit physical page number.
pub(in crate::machine) const PPN: u64 = 0xfff_ffff_ffff;

/// A leaf page-table entry found by a page-table walk.
pub(in crate::machine) struct Leaf {
    /// The offset of the entry in RAM.
    pub(in crate::machine) at: u64,
    pub(in crate::machine) entry: u64,
    /// A mask of the low bits of the physical page number that are copied from the virtual page number. It is
    /// nonzero only for superpages.
    pub(in crate::machine) low: u64,
    pub(in crate::machine) level: u8,
}

impl Leaf {
    /// Returns the physical address to which this entry maps `va`.
    pub(in crate::machine) fn address(&self, va: u64) -> u64 {
        (self.entry >> 10 & PPN | va >> 12 & self.low) << 12 | va & 0xfff
    }
}
