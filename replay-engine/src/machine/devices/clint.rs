//! The core-local interruptor (CLINT), which provides software interrupts and machine timers.
//!
//! ```text
//! 0x0    + 4 * hart   msip
//! 0x4000 + 8 * hart   mtimecmp
//! 0xbff8              mtime, which advances once per 100 ns of virtual time
//! ```
//! The registers of nonexistent harts read as zero and ignore writes.

use crate::machine::hart::irq;
use crate::stored::stored;
use serde::Serialize;

/// The length of an `mtime` tick in nanoseconds. This is the 10 MHz timebase of QEMU's `virt` board.
pub const TICK_NS: i64 = 100;

/// The CLINT registers of one hart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
struct Registers {
    /// The software interrupt register. Bit 0 drives MSIP.
    msip: u32,
    /// The value of `mtime` at which MTIP is raised.
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    mtimecmp: u64,
    /// The current level of MTIP.
    timer_line: bool,
}

stored!(Registers { msip, mtimecmp, timer_line });

/// The state of the CLINT.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Clint {
    /// The registers of each hart, indexed by hart number.
    harts: Vec<Registers>,
    /// The offset of `mtime` from virtual time, in ticks, with wrapping arithmetic.
    ahead: u64,
}

stored!(Clint { harts, ahead });

/// The effect of a write to a CLINT register, which the machine must act on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClintWrite {
    /// This hart's `mtimecmp` changed, so its timer and MTIP must be updated.
    Compare(usize),
    /// `mtime` changed, so the timers and interrupt lines of all harts must be updated.
    Time,
    /// A hart's `msip` register was written.
    Software,
    /// The write had no effect.
    Ignored,
}

impl Clint {
    /// Creates a CLINT for one hart in its reset state. As in QEMU, `mtimecmp` is 0, so MTIP starts high.
    pub fn new() -> Clint {
        let mut clint = Clint { harts: vec![], ahead: 0 };
        clint.add_hart();
        clint
    }

    /// Adds the registers for another hart, in their reset state.
    pub fn add_hart(&mut self) {
        self.harts.push(Registers { msip: 0, mtimecmp: 0, timer_line: true });
    }

    /// Returns whether the CLINT has registers for exactly `harts` harts. Used to validate snapshots.
    pub fn is_valid(&self, harts: usize) -> bool {
        self.harts.len() == harts
    }

    /// Returns the MSIP and MTIP bits that the CLINT drives for a hart.
    pub fn lines(&self, hart: usize) -> u64 {
        let Some(registers) = self.harts.get(hart) else { return 0 };
        let software = if registers.msip != 0 { irq::MSI } else { 0 };
        let timer = if registers.timer_line { irq::MTI } else { 0 };
        software | timer
    }

    /// Returns the value of `mtime` after `ticks` ticks of virtual time.
    pub fn mtime(&self, ticks: u64) -> u64 {
        ticks.wrapping_add(self.ahead)
    }

    /// Returns a hart's `mtimecmp`, or `u64::MAX` if the hart does not exist.
    pub fn compare(&self, hart: usize) -> u64 {
        self.harts.get(hart).map_or(u64::MAX, |registers| registers.mtimecmp)
    }

    /// Sets the level of a hart's MTIP line.
    pub fn set_timer_line(&mut self, hart: usize, has_expired: bool) {
        if let Some(registers) = self.harts.get_mut(hart) {
            registers.timer_line = has_expired;
        }
    }

    /// Reads `size` bytes at `offset`, given the current `mtime`. Returns `None` for an invalid access.
    pub fn load(&self, offset: u64, size: usize, mtime: u64) -> Option<u64> {
        let part = |value: u64| match (size, offset % 8) {
            (8, 0) => Some(value),
            (4, 0) => Some(value & 0xffff_ffff),
            (4, 4) => Some(value >> 32),
            _ => None,
        };
        match offset {
            0..=0x3fff => match self.harts.get(offset as usize / 4) {
                Some(registers) => (size == 4 && offset % 4 == 0).then_some(u64::from(registers.msip)),
                None => Some(0),
            },
            0x4000..=0xbff7 => match self.harts.get((offset as usize - 0x4000) / 8) {
                Some(registers) => part(registers.mtimecmp),
                None => Some(0),
            },
            0xbff8..=0xbfff => part(mtime),
            _ => None,
        }
    }

    /// Writes `size` bytes at `offset`. `now` is the current `mtime`. Returns `None` for an invalid access.
    pub fn store(&mut self, offset: u64, size: usize, value: u64, now: u64) -> Option<ClintWrite> {
        let part = |old: u64| match (size, offset % 8) {
            (8, _) => value,
            (_, 0) => old & !0xffff_ffff | value & 0xffff_ffff,
            _ => old & 0xffff_ffff | value << 32,
        };
        match (offset, size) {
            (0..=0x3fff, 4) if offset % 4 == 0 => {
                let Some(registers) = self.harts.get_mut(offset as usize / 4) else {
                    return Some(ClintWrite::Ignored);
                };
                registers.msip = value as u32 & 1;
                Some(ClintWrite::Software)
            }
            (0x4000..=0xbff7, 4 | 8) if offset % size as u64 == 0 => {
                let hart = (offset as usize - 0x4000) / 8;
                let Some(registers) = self.harts.get_mut(hart) else { return Some(ClintWrite::Ignored) };
                registers.mtimecmp = part(registers.mtimecmp);
                Some(ClintWrite::Compare(hart))
            }
            (0xbff8..=0xbfff, 4 | 8) if offset % size as u64 == 0 => {
                self.ahead = self.ahead.wrapping_add(part(now).wrapping_sub(now));
                Some(ClintWrite::Time)
            }
            // An existing register must be written whole or as an aligned 32-bit half. For nonexistent harts,
            // any 4-byte or 8-byte write is ignored.
            (0..=0xbff7, 4 | 8) if !self.has_register(offset) => Some(ClintWrite::Ignored),
            _ => None,
        }
    }

    fn has_register(&self, offset: u64) -> bool {
        let hart = if offset < 0x4000 { offset / 4 } else { (offset - 0x4000) / 8 };
        hart < self.harts.len() as u64
    }
}

impl Default for Clint {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_harts(harts: usize) -> Clint {
        let mut clint = Clint::new();
        (1..harts).for_each(|_| clint.add_hart());
        clint
    }

    #[test]
    fn harts_have_separate_registers_and_missing_ones_read_as_zero() {
        let mut clint = with_harts(3);
        for hart in 0..3u64 {
            assert_eq!(clint.store(4 * hart, 4, 3, 0), Some(ClintWrite::Software));
            let compare = clint.store(0x4000 + 8 * hart, 8, 1000 + hart, 0);
            assert_eq!(compare, Some(ClintWrite::Compare(hart as usize)));
            assert_eq!(clint.load(4 * hart, 4, 0), Some(1));
            assert_eq!(clint.load(0x4000 + 8 * hart, 8, 0), Some(1000 + hart));
            assert_eq!(clint.compare(hart as usize), 1000 + hart);
        }
        assert!(clint.is_valid(3) && !clint.is_valid(2));
        for (offset, size) in [(12, 4), (0x4018, 8), (0x4018, 4), (0x3ffc, 4), (0xbff0, 8)] {
            assert_eq!(clint.store(offset, size, u64::MAX, 0), Some(ClintWrite::Ignored), "{offset:#x}");
            assert_eq!(clint.load(offset, size, 0), Some(0), "{offset:#x}");
        }
        assert_eq!((clint.compare(3), clint.lines(3)), (u64::MAX, 0));
    }

    #[test]
    fn halves_of_mtimecmp_and_mtime_are_accessed_separately() {
        let mut clint = with_harts(2);
        clint.store(0x4008, 4, 7, 0);
        clint.store(0x400c, 4, 5, 0);
        assert_eq!(clint.compare(1), 5 << 32 | 7);
        assert_eq!((clint.load(0x4008, 4, 0), clint.load(0x400c, 4, 0)), (Some(7), Some(5)));
        let ticks = 3 << 32 | 9;
        assert_eq!((clint.load(0xbff8, 4, ticks), clint.load(0xbffc, 4, ticks)), (Some(9), Some(3)));
        assert_eq!(clint.load(0xbff8, 8, ticks), Some(ticks));
        for (offset, size) in [(0, 8), (1, 4), (0x4004, 8), (0x4001, 4), (0, 1), (0xc000, 4)] {
            assert_eq!(clint.load(offset, size, 0), None, "{offset:#x}");
        }
        for (offset, size) in [(0, 8), (1, 4), (0x4004, 8), (0x4001, 4), (0, 1), (0xbffc, 8), (0xc000, 4)] {
            assert_eq!(clint.store(offset, size, 1, 0), None, "{offset:#x}");
        }
        // After a write, `mtime` continues counting from the written value.
        assert_eq!(clint.store(0xbff8, 8, 50, 1000), Some(ClintWrite::Time));
        assert_eq!((clint.mtime(1000), clint.mtime(1007)), (50, 57));
        assert_eq!(clint.store(0xbffc, 4, 2, 57), Some(ClintWrite::Time));
        assert_eq!(clint.mtime(1007), 2 << 32 | 57);
    }

    #[test]
    fn interrupt_lines_are_per_hart() {
        let mut clint = with_harts(2);
        clint.store(4, 4, 1, 0);
        (0..2).for_each(|hart| clint.set_timer_line(hart, false));
        clint.set_timer_line(0, true);
        clint.set_timer_line(2, true);
        assert_eq!((clint.lines(0), clint.lines(1)), (irq::MTI, irq::MSI));
        clint.store(4, 4, 2, 0);
        assert_eq!(clint.lines(1), 0);
    }
}
