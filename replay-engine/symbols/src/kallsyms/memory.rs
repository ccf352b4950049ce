//! Reads a guest's memory through page tables that are found by searching, because no register is known to hold the
//! kernel's table at the moment of a snapshot.

use crate::architecture::Architecture;
use crate::paging::PageTable;

const PAGE: usize = 4096;

/// The RAM of a guest.
pub struct PhysicalMemory<'a> {
    /// The architecture, which determines the format of page tables.
    pub architecture: Architecture,
    /// The physical address and the contents of each range of RAM.
    pub regions: Vec<(u64, &'a [u8])>,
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
    ) -> Option<PageTable> {
        let pages =
            self.regions.iter().flat_map(|(base, ram)| (*base..base + ram.len() as u64).step_by(PAGE));
        // The highest level comes first, because its lower tables look like the roots of smaller address spaces.
        let mut spaces = [5, 4, 3].into_iter().flat_map(|levels| {
            pages.clone().map(move |root| PageTable::new(self.architecture, root, levels))
        });
        spaces.find(|space| self.translate(*space, address).is_some_and(&is_expected))
    }

    pub(super) fn translate(&self, space: PageTable, address: u64) -> Option<u64> {
        let mut entries = 0;
        let physical = space.translate(address, &mut |entry, bytes| {
            entries += 1;
            self.number(entry, bytes)
        });
        // No kernel maps its code or its modules with pages of more than 1 GiB.
        physical.filter(|_| entries + 2 >= space.levels())
    }

    /// Reads a little-endian number of at most 8 bytes.
    pub(crate) fn number(&self, address: u64, bytes: u64) -> Option<u64> {
        let bytes = self.starting_at(address)?.get(..bytes as usize)?;
        Some(bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Reads up to `bytes` bytes at a virtual address, and stops at the first page that is not mapped.
    pub(super) fn read(&self, space: PageTable, address: u64, bytes: usize) -> Vec<u8> {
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
