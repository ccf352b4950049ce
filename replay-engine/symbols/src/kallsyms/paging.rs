//! Reads a guest's memory through page tables that are found by searching, because no register is known to hold the
//! kernel's table at the moment of a snapshot.

use super::u64_at;
use crate::architecture::Architecture;

const PAGE: usize = 4096;

/// The RAM of a guest.
pub struct PhysicalMemory<'a> {
    /// The architecture, which determines the format of page tables.
    pub architecture: Architecture,
    /// The physical address and the contents of each range of RAM.
    pub regions: Vec<(u64, &'a [u8])>,
}

/// A page table with pages of 4 KiB.
#[derive(Clone, Copy)]
pub(super) struct AddressSpace {
    root: u64,
    levels: u32,
}

impl PhysicalMemory<'_> {
    /// Returns the memory from `address` to the end of its region.
    pub(super) fn starting_at(&self, address: u64) -> Option<&[u8]> {
        self.regions.iter().find_map(|(base, ram)| {
            let offset = address.checked_sub(*base)? as usize;
            (offset < ram.len()).then(|| &ram[offset..])
        })
    }

    /// Returns a page table that maps `address` to a physical address that `is_expected` accepts.
    pub(super) fn find_address_space(
        &self,
        address: u64,
        is_expected: impl Fn(u64) -> bool,
    ) -> Option<AddressSpace> {
        let pages =
            self.regions.iter().flat_map(|(base, ram)| (*base..base + ram.len() as u64).step_by(PAGE));
        // The highest level comes first, because its lower tables look like the roots of smaller address spaces.
        let mut spaces = [5, 4, 3]
            .into_iter()
            .flat_map(|levels| pages.clone().map(move |root| AddressSpace { root, levels }));
        spaces.find(|space| self.translate(*space, address).is_some_and(&is_expected))
    }

    pub(super) fn translate(&self, space: AddressSpace, address: u64) -> Option<u64> {
        let mut table = space.root;
        for level in (0..space.levels).rev() {
            let shift = 12 + 9 * level;
            let entry = u64_at(self.starting_at(table)?, (address >> shift & 511) as usize * 8)
                .filter(|e| e & 1 != 0)?;
            let (next, is_leaf) = match self.architecture {
                Architecture::X86_64 => (entry & 0x000f_ffff_ffff_f000, entry & 0x80 != 0),
                Architecture::Aarch64 => (entry & 0x0000_ffff_ffff_f000, entry & 2 == 0),
                Architecture::Riscv64 => ((entry >> 10 & 0xfff_ffff_ffff) << 12, entry & 0xe != 0),
                _ => return None,
            };
            if is_leaf || level == 0 {
                // No kernel maps its code or its modules with pages of more than 1 GiB.
                return (level <= 2).then(|| (next >> shift << shift) | (address & ((1 << shift) - 1)));
            }
            table = next;
        }
        None
    }

    /// Reads up to `bytes` bytes at a virtual address, and stops at the first page that is not mapped.
    pub(super) fn read(&self, space: AddressSpace, address: u64, bytes: usize) -> Vec<u8> {
        let mut read = vec![];
        while read.len() < bytes {
            let at = address.wrapping_add(read.len() as u64);
            let length = (bytes - read.len()).min(PAGE - at as usize % PAGE);
            match self.translate(space, at).and_then(|physical| self.starting_at(physical)?.get(..length)) {
                Some(part) => read.extend(part),
                None => break,
            }
        }
        read
    }
}
