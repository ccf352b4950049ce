//! The boot ROM, which holds the reset vector that harts execute before the firmware.
//!
//! Its contents and address are identical to QEMU's (`riscv_setup_rom_reset_vec` in `hw/riscv/boot.c`), so
//! that instruction counts match between the two emulators. The loader can always rebuild the ROM, so
//! snapshots and digests omit it.

/// The physical address of the ROM, where harts start after reset.
pub const ROM: u64 = 0x1000;
/// The size of the ROM's address range in bytes.
const ROM_BYTES: u64 = 0xf000;
/// The offset of OpenSBI's `struct fw_dynamic_info` in the ROM.
const INFO_OFFSET: u32 = 40;
/// The `magic` field of `fw_dynamic_info`, "OSBI". The ROM uses version 2 of that struct.
const FW_DYNAMIC_MAGIC: u64 = 0x4942_534f;
/// The value of `fw_dynamic_info.next_mode` that selects supervisor mode.
const SUPERVISOR: u64 = 1;

/// The contents of the ROM. The rest of its address range reads as zero.
#[derive(Debug, Default)]
pub(in crate::machine) struct Rom(Vec<u8>);

impl Rom {
    /// Builds a ROM that jumps to `entry` with the hart id in `a0` and `fdt_address` in `a1`. Register `a2`
    /// points to the `fw_dynamic_info` struct that passes `kernel_entry` to OpenSBI.
    pub(in crate::machine) fn new(entry: u64, fdt_address: u64, kernel_entry: u64) -> Rom {
        let code: [u32; 6] = [
            0x0000_0297,                     // auipc t0, 0
            0x0002_8613 | INFO_OFFSET << 20, // addi  a2, t0, INFO_OFFSET
            0xf140_2573,                     // csrr  a0, mhartid
            0x0202_b583,                     // ld    a1, 32(t0)
            0x0182_b283,                     // ld    t0, 24(t0)
            0x0002_8067,                     // jr    t0
        ];
        let data = [entry, fdt_address, FW_DYNAMIC_MAGIC, 2, kernel_entry, SUPERVISOR, 0, 0];
        let words = code.iter().flat_map(|word| word.to_le_bytes());
        Rom(words.chain(data.iter().flat_map(|word| word.to_le_bytes())).collect())
    }

    /// Returns whether the physical address is in the ROM. Always returns `false` if the machine has no ROM.
    pub(in crate::machine) fn contains(&self, pa: u64) -> bool {
        !self.0.is_empty() && (ROM..ROM + ROM_BYTES).contains(&pa)
    }

    /// Copies bytes from the ROM into `out`. Returns `false` if any of the bytes is outside the ROM.
    pub(in crate::machine) fn read(&self, pa: u64, out: &mut [u8]) -> bool {
        let byte = |i: u64| self.load(pa.checked_add(i)?, 1);
        out.iter_mut().zip(0..).all(|(out, i)| byte(i).map(|byte| *out = byte as u8).is_some())
    }

    /// Loads up to 8 bytes as a zero-extended value. Returns `None` if any of the bytes is outside the ROM.
    pub(in crate::machine) fn load(&self, pa: u64, len: usize) -> Option<u64> {
        if !self.contains(pa) || !self.contains(pa.checked_add(len as u64 - 1)?) {
            return None;
        }
        let byte = |at: u64| u64::from(self.0.get((at - ROM) as usize).copied().unwrap_or(0));
        Some((0..len as u64).fold(0, |value, i| value | byte(pa + i) << (8 * i)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_reads_outside_the_rom_or_from_an_empty_rom() {
        let rom = Rom::new(0x8000_0000, 1, 2);
        assert_eq!(rom.load(ROM + 24, 8), Some(0x8000_0000));
        assert_eq!(rom.load(ROM + 24, 4), Some(0x8000_0000));
        assert_eq!(rom.load(ROM + ROM_BYTES - 8, 8), Some(0));
        assert_eq!((rom.load(ROM + ROM_BYTES - 7, 8), rom.load(ROM - 1, 2)), (None, None));
        let mut word = [0; 4];
        assert!(rom.read(ROM, &mut word) && word == 0x297u32.to_le_bytes());
        assert!(!rom.read(ROM + ROM_BYTES - 3, &mut word));
        assert!(!rom.read(u64::MAX, &mut word) && !rom.read(u64::MAX, &mut [0]));
        assert_eq!((rom.load(u64::MAX, 8), Rom::default().load(ROM, 1)), (None, None));
    }
}
