//! Walks the page tables of x86-64, aarch64 and RISC-V. A walk ignores permissions, and sets no bits.

use crate::architecture::Architecture::{self, *};
use crate::value::{Guest, Register};
use heddle_observe::code_pages::is_user_address;
use std::collections::HashSet;

/// Returns the page table entry with this physical address and size.
pub type ReadEntry<'a> = &'a mut dyn FnMut(u64, u64) -> Option<u64>;

/// The way in which a CPU translates one half of its addresses.
#[derive(Clone, Copy)]
pub enum Translation {
    /// Virtual addresses are physical ones.
    Identity,
    /// The CPU uses this table.
    Table(PageTable),
}

/// A page table.
#[derive(Clone, Copy)]
pub struct PageTable {
    architecture: Architecture,
    root: u64,
    page_bits: u64,
    /// The number of bits of a virtual address that the table translates.
    address_bits: u64,
}

/// A Linux guest that shows the memory of a chosen process, whether or not that is running.
pub struct InProcess<'a> {
    /// The guest.
    pub guest: &'a mut dyn Guest,
    /// The page table of the process. Without one, only the kernel's memory is visible.
    pub table: Option<PageTable>,
}

/// A range of virtual memory that is contiguous in physical memory too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mapping {
    pub address: u64,
    pub physical: u64,
    pub bytes: u64,
}

/// The physical address in a valid entry.
enum Entry {
    Table(u64),
    Page(u64),
}

impl Translation {
    /// Returns the translation of the upper or the lower half of the addresses, or `None` if it is not a supported one.
    /// `register` reads a system register.
    pub fn of_cpu(
        architecture: Architecture,
        is_upper: bool,
        register: &mut dyn FnMut(&'static str) -> Option<u64>,
    ) -> Option<Translation> {
        const MACHINE_MODE: u64 = 3;
        let table = |root, levels| Some(Translation::Table(PageTable::new(architecture, root, levels)));
        match architecture {
            Arm if register("xpsr").is_some() || register("SCTLR")? & 1 == 0 => Some(Translation::Identity),
            X86 | X86_64 if register("cr0")? >> 31 == 0 => Some(Translation::Identity),
            X86_64 if register("efer")? >> 10 & 1 == 1 => {
                table(low_bits(register("cr3")?, 52) & !0xfff, 4 + (register("cr4")? >> 12 & 1))
            }
            Aarch64 => aarch64(is_upper, register),
            Riscv32 | Riscv64 if register("priv")? == MACHINE_MODE => Some(Translation::Identity),
            Riscv32 | Riscv64 => match (architecture, register("satp").unwrap_or(0)) {
                (Riscv32, satp) if satp >> 31 == 1 => table(low_bits(satp, 22) << 12, 2),
                (_, satp) if satp >> 60 == 0 => Some(Translation::Identity),
                (_, satp) if matches!(satp >> 60, 8..=10) => {
                    table(low_bits(satp, 44) << 12, (satp >> 60) - 5)
                }
                _ => None,
            },
            Arm | X86 | X86_64 => None,
        }
    }
}

/// Supports an operating system at EL1 without a second stage, and one at EL2 that uses the host extensions.
fn aarch64(is_upper: bool, register: &mut dyn FnMut(&'static str) -> Option<u64>) -> Option<Translation> {
    const HCR_VM: u64 = 1;
    const HCR_TGE: u64 = 1 << 27;
    const HCR_E2H: u64 = 1 << 34;
    let level = register("cpsr")? >> 2 & 3;
    let hypervisor = register("HCR_EL2").unwrap_or(0);
    let is_host = hypervisor & HCR_E2H != 0 && (level == 2 || (level == 0 && hypervisor & HCR_TGE != 0));
    let system_control = match level {
        3 => register("SCTLR_EL3"),
        _ if is_host || level == 2 => register("SCTLR_EL2"),
        _ if hypervisor & HCR_VM != 0 => return None,
        _ => register("SCTLR").or_else(|| register("SCTLR_EL1")),
    };
    if system_control.is_some_and(|control| control & 1 == 0) {
        return Some(Translation::Identity);
    }
    let [control, lower, upper] = match level {
        _ if is_host => ["TCR_EL2", "TTBR0_EL2", "TTBR1_EL2"],
        0 | 1 => ["TCR_EL1", "TTBR0_EL1", "TTBR1_EL1"],
        _ => return None,
    };
    let control = register(control)? >> if is_upper { 16 } else { 0 };
    let granules = if is_upper { [12, 14, 12, 16] } else { [12, 16, 14, 12] };
    Some(Translation::Table(PageTable {
        architecture: Aarch64,
        root: low_bits(register(if is_upper { upper } else { lower })?, 48) & !15,
        page_bits: granules[(control >> 14 & 3) as usize],
        address_bits: Some(64 - (control & 63)).filter(|bits| (25..=52).contains(bits))?,
    }))
}

impl Guest for InProcess<'_> {
    fn cpu(&self) -> u8 {
        self.guest.cpu()
    }

    fn register(&mut self, _: Architecture, _: Register) -> Option<u64> {
        None
    }

    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        const PAGE_BYTES_MIN: u64 = 4096;
        if !is_user_address(address) {
            return self.guest.read(address, out);
        }
        let mut page = 0;
        for (byte, at) in out.iter_mut().zip(address..) {
            let offset = at % PAGE_BYTES_MIN;
            if at == address || offset == 0 {
                page = self
                    .table?
                    .translate(at - offset, &mut |entry, bytes| self.guest.physical(entry, bytes))?;
            }
            *byte = self.guest.physical(page + offset, 1)? as u8;
        }
        Some(())
    }
}

impl PageTable {
    /// Returns a table of the same format at another physical address.
    pub(crate) fn with_root(self, root: u64) -> PageTable {
        PageTable { root, ..self }
    }

    /// Describes a table with pages of 4 KiB.
    pub(crate) fn new(architecture: Architecture, root: u64, levels: u64) -> PageTable {
        let table = PageTable { architecture, root, page_bits: 12, address_bits: 0 };
        PageTable { address_bits: 12 + levels * table.index_bits(), ..table }
    }

    /// Returns the physical address for a virtual one.
    pub fn translate(self, address: u64, read: ReadEntry) -> Option<u64> {
        let unused_bits = match self.architecture {
            // The top byte may be a tag.
            Aarch64 => (address << 8) as i64 >> (8 + self.address_bits).min(63),
            Riscv32 => (address >> 32) as i64,
            _ => address as i64 >> (self.address_bits - 1),
        };
        matches!(unused_bits, 0 | -1).then_some(())?;
        let mut table = self.root;
        let mut shift = self.root_shift();
        loop {
            let index = low_bits(low_bits(address, self.address_bits) >> shift, self.index_bits());
            match self.entry(table, index, shift, read)? {
                Entry::Page(page) => return Some(page | low_bits(address, shift)),
                Entry::Table(next) => table = next,
            }
            shift -= self.index_bits();
        }
    }

    /// Returns the table that maps an address of Linux. While a program runs, KPTI replaces that table by a neighbour.
    pub fn of_kernel(self, address: u64, read: ReadEntry) -> PageTable {
        let pages: &[i64] = match self.architecture {
            // A program's table may map the kernel's code too.
            X86_64 if self.root >> 12 & 1 == 1 => &[-1],
            Aarch64 => &[0, 2, 1],
            _ => &[],
        };
        let neighbour =
            |pages: &i64| PageTable { root: self.root.wrapping_add_signed(pages << self.page_bits), ..self };
        pages.iter().map(neighbour).find(|table| table.translate(address, read).is_some()).unwrap_or(self)
    }

    /// Returns up to `count_max` mappings of one half of the addresses, in ascending order. A table that occurs
    /// repeatedly, as that of KASAN's empty shadow does, counts only once.
    pub(crate) fn mappings(self, is_upper: bool, count_max: usize, read: ReadEntry) -> Vec<Mapping> {
        let entries = 1 << (self.address_bits - self.root_shift());
        let indices = match (self.architecture, is_upper) {
            (Aarch64, _) => 0..entries,
            (_, false) => 0..entries / 2,
            (_, true) => entries / 2..entries,
        };
        let base = if is_upper && self.architecture != Riscv32 { u64::MAX << self.address_bits } else { 0 };
        let mut mappings: Vec<Mapping> = vec![];
        let mut visited = HashSet::from([self.root]);
        let mut path = vec![(self.root, base, self.root_shift(), indices)];
        while let Some((table, base, shift, indices)) = path.last_mut() {
            let Some(index) = indices.next().filter(|_| mappings.len() < count_max) else {
                path.pop();
                continue;
            };
            let shift = *shift;
            let address = *base | index << shift;
            match (self.entry(*table, index, shift, read), mappings.last_mut()) {
                (Some(Entry::Table(next)), _) if read(next, 4).is_some() && visited.insert(next) => {
                    path.push((next, address, shift - self.index_bits(), 0..1 << self.index_bits()));
                }
                (Some(Entry::Page(physical)), Some(last))
                    if last.address + last.bytes == address && last.physical + last.bytes == physical =>
                {
                    last.bytes += 1 << shift;
                }
                (Some(Entry::Page(physical)), _) => {
                    mappings.push(Mapping { address, physical, bytes: 1 << shift })
                }
                _ => {}
            }
        }
        mappings
    }

    pub(crate) fn levels(self) -> u64 {
        (self.address_bits - self.page_bits).div_ceil(self.index_bits())
    }

    fn index_bits(self) -> u64 {
        self.page_bits - u64::from(self.architecture.word_bytes().ilog2())
    }

    /// Returns the number of address bits that one entry of the root covers.
    fn root_shift(self) -> u64 {
        self.page_bits + (self.levels() - 1) * self.index_bits()
    }

    /// Decodes an entry that covers `shift` bits of an address.
    fn entry(self, table: u64, index: u64, shift: u64, read: ReadEntry) -> Option<Entry> {
        let bytes = self.architecture.word_bytes();
        let entry = read(table.wrapping_add(index * bytes), bytes).filter(|entry| entry & 1 == 1)?;
        let is_last = shift == self.page_bits;
        let (address, is_page) = match self.architecture {
            X86_64 => (low_bits(entry, 52), is_last || entry & 0x80 != 0),
            Aarch64 => (low_bits(entry, 48), (entry & 2 == 0) != is_last),
            // The top bit marks one of the entries of a page of 64 KiB.
            _ if entry >> 63 == 1 => ((low_bits(entry >> 10, 44) & !15 | index & 15) << 12, is_last),
            _ => (low_bits(entry >> 10, 44) << 12, entry & 0xe != 0),
        };
        match is_page {
            true => Some(Entry::Page(address >> shift << shift)),
            false => (!is_last).then_some(Entry::Table(address >> self.page_bits << self.page_bits)),
        }
    }
}

fn low_bits(value: u64, count: u64) -> u64 {
    value & ((1 << count) - 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_of_cyclic_tables_agree_with_translations() {
        for (architecture, levels) in
            [(X86_64, 4), (X86_64, 5), (Aarch64, 4), (Aarch64, 5), (Riscv64, 3), (Riscv32, 2)]
        {
            // Each entry is a pseudo-random number that points into the same 256 KiB.
            let mask = if matches!(architecture, Riscv32 | Riscv64) { 0xffff } else { 0x3_ffff };
            let read = &mut |address: u64, _| {
                Some(heddle_observe::code_pages::hash(&address.to_le_bytes(), [[0, 8]; 4]).unwrap() & mask)
            };
            let table = PageTable::new(architecture, 0x1000, levels);
            for is_upper in [false, true] {
                let mappings = table.mappings(is_upper, usize::MAX, read);
                assert!(mappings.len() > 100 && mappings.is_sorted_by_key(|mapping| mapping.address));
                for Mapping { address, physical, bytes } in mappings {
                    assert_eq!(table.translate(address + (bytes - 1), read), Some(physical + bytes - 1));
                }
            }
        }
    }
}
