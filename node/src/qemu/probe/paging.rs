//! Walks a guest's page tables where QEMU cannot be asked to. On RISC-V, an old QEMU would set bits in them. On both
//! architectures, QEMU applies the CPU's permissions, which can hide a kernel and its programs from each other.

use heddle_symbols::Architecture;

/// The state that a translation depends on.
pub(super) trait Mmu {
    fn system_register(&mut self, name: &'static str) -> Option<u64>;
    /// Reads a page table entry at a physical address.
    fn entry(&mut self, address: u64, bytes: u64) -> Option<u64>;
}

/// Returns the physical address for a virtual one.
pub(super) fn translate(architecture: Architecture, address: u64, mmu: &mut impl Mmu) -> Option<u64> {
    match architecture {
        Architecture::Aarch64 => aarch64(address, mmu),
        Architecture::Riscv32 | Architecture::Riscv64 => riscv(address, architecture.word_bytes(), mmu),
        Architecture::X86 | Architecture::X86_64 | Architecture::Arm => None,
    }
}

fn low_bits(value: u64, count: u64) -> u64 {
    value & ((1 << count) - 1)
}

fn riscv(address: u64, word: u64, mmu: &mut impl Mmu) -> Option<u64> {
    const MACHINE_MODE: u64 = 3;
    let satp = if mmu.system_register("priv")? == MACHINE_MODE {
        0
    } else {
        mmu.system_register("satp").unwrap_or(0)
    };
    let (levels, index_bits, page_bits) = match (word, satp >> if word == 4 { 31 } else { 60 }) {
        (_, 0) => return Some(address),
        (4, _) => (2, 10, 22),
        (_, mode @ 8..=10) if matches!(address as i64 >> (11 + 9 * (mode - 5)), 0 | -1) => (mode - 5, 9, 44),
        _ => return None,
    };
    let mut table = low_bits(satp, page_bits) << 12;
    for shift in (0..levels).rev().map(|level| 12 + index_bits * level) {
        let entry = mmu
            .entry(table + low_bits(address >> shift, index_bits) * word, word)
            .filter(|entry| entry & 1 == 1)?;
        table = low_bits(entry >> 10, page_bits) << 12;
        if entry & 0xe != 0 {
            // The top bit marks one of the entries of a page of 64 KiB.
            let shift = if entry >> 63 == 1 { 16 } else { shift };
            return Some(table >> shift << shift | low_bits(address, shift));
        }
    }
    None
}

/// Walks the tables of EL0 and EL1, unless a hypervisor adds or replaces tables.
fn aarch64(address: u64, mmu: &mut impl Mmu) -> Option<u64> {
    const HCR_VM_OR_E2H: u64 = 1 | 1 << 34;
    if mmu.system_register("cpsr")? >> 2 & 3 > 1
        || mmu.system_register("HCR_EL2").unwrap_or(0) & HCR_VM_OR_E2H != 0
    {
        return None;
    }
    let control = mmu.system_register("TCR_EL1")?;
    let (root, control, granules) = match address >> 55 & 1 {
        0 => ("TTBR0_EL1", control, [12, 16, 14, 12]),
        _ => ("TTBR1_EL1", control >> 16, [12, 14, 12, 16]),
    };
    let page_bits = granules[(control >> 14 & 3) as usize];
    let bits = Some(64 - (control & 63)).filter(|bits| (25..=52).contains(bits))?;
    // The top byte may be a tag.
    matches!((address << 8) as i64 >> (8 + bits), 0 | -1).then_some(())?;
    let index_bits = page_bits - 3;
    let mut table = low_bits(mmu.system_register(root)?, 48) & !15;
    for shift in
        (0..(bits - page_bits).div_ceil(index_bits)).rev().map(|level| page_bits + index_bits * level)
    {
        let index = low_bits(low_bits(address, bits) >> shift, index_bits);
        let entry = mmu.entry(table + 8 * index, 8).filter(|entry| entry & 1 == 1)?;
        table = low_bits(entry, 48) >> page_bits << page_bits;
        if (entry & 2 == 0) != (shift == page_bits) {
            return Some(table >> shift << shift | low_bits(address, shift));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Tables<'a> {
        registers: &'a [(&'a str, u64)],
        entries: &'a [(u64, u64)],
    }

    impl Mmu for Tables<'_> {
        fn system_register(&mut self, name: &'static str) -> Option<u64> {
            self.registers.iter().find(|(other, _)| *other == name).map(|(_, value)| *value)
        }

        fn entry(&mut self, address: u64, _: u64) -> Option<u64> {
            Some(self.entries.iter().find(|(other, _)| *other == address).map_or(0, |(_, entry)| *entry))
        }
    }

    #[test]
    fn walks_pages_and_large_pages_with_39_bit_addresses() {
        let riscv = Tables {
            registers: &[("priv", 1), ("satp", 8 << 60 | 7 << 44 | 1)],
            entries: &[(0x1000, 0x801), (0x2008, 0xc01), (0x3010, 0x241f), (0x1ff8, 0x2000_000f)],
        };
        let aarch64 = Tables {
            registers: &[
                ("cpsr", 5),
                ("TCR_EL1", 2 << 30 | 25 << 16 | 25),
                ("TTBR0_EL1", 7 << 48 | 0x1001),
                ("TTBR1_EL1", 0x4000),
            ],
            entries: &[(0x1000, 0x2003), (0x2008, 0x3003), (0x3010, 1 << 54 | 0x9743), (0x4ff8, 0x8000_0401)],
        };
        for (architecture, mut tables) in [(Architecture::Riscv64, riscv), (Architecture::Aarch64, aarch64)] {
            let addresses = [0x20_2abc, 0xffff_ffff_c012_3456, 0x20_3000, 1 << 40 | 0x20_2abc];
            let found = addresses.map(|address| translate(architecture, address, &mut tables));
            assert_eq!(found, [Some(0x9abc), Some(0x8012_3456), None, None], "{architecture:?}");
        }
    }
}
