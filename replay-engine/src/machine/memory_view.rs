//! Read-only access to guest memory through a hart's page table, for the MMU and for debuggers.
//!
//! These functions have no side effects on the TLB, the page tables or devices.

use super::cpu::page_table::{self, Access, AccessRules, Leaf, PPN, pte};
use super::cpu::privilege::Privilege;
use super::hart::{Hart, Trap};
use super::isa::decode;
use super::isa::disasm;
use super::pmp::Regions;
use super::{Machine, RAM_BASE};

/// A read-only view of memory that uses one hart's page table and PMP settings.
#[derive(Clone, Copy)]
pub struct MemoryView<'a> {
    machine: &'a Machine,
    hart: &'a Hart,
    regions: &'a Regions,
}

impl Machine {
    /// Returns the memory view of the currently scheduled hart.
    pub fn view(&self) -> MemoryView<'_> {
        MemoryView { machine: self, hart: &self.hart, regions: &self.exec.regions }
    }

    /// Returns the memory view of the hart with the given number, if it exists.
    pub fn hart_view(&self, number: usize) -> Option<MemoryView<'_>> {
        let (hart, regions) = self.hart_and_regions(number)?;
        Some(MemoryView { machine: self, hart, regions })
    }

    /// Disassembles the instruction at `pc` for the current hart, without side effects.
    pub fn instruction_at(&self, pc: u64) -> String {
        self.view().instruction(pc)
    }

    /// Returns the encoding of the instruction at the current hart's pc. The upper half of a compressed one is undefined.
    #[inline]
    pub fn current_instruction(&self) -> Option<u32> {
        let pc = self.hart.pc;
        let page = self.hart.fetch_page.filter(|(vpn, _)| *vpn == pc >> 12 && pc % 4096 <= 4092);
        let in_ram =
            page.and_then(|(_, ppn)| self.ram.load::<4>((ppn << 12 | pc & 4095).wrapping_sub(RAM_BASE)));
        in_ram.map(|bits| bits as u32).or_else(|| self.view().instruction_bits(pc))
    }

    /// Reads the current hart's virtual memory into `out`, without side effects. Returns the number of bytes
    /// read.
    pub fn peek(&self, va: u64, out: &mut [u8]) -> usize {
        self.view().read(va, out)
    }
}

impl<'a> MemoryView<'a> {
    /// Returns the hart that this view belongs to.
    pub fn hart(&self) -> &'a Hart {
        self.hart
    }

    /// Translates a virtual address to a physical address.
    ///
    /// Any page that S-mode or U-mode can read or execute is accepted, because a debugger is not limited to
    /// the hart's current privilege mode. This always walks the page table, even if the TLB holds an older
    /// translation.
    pub fn translate(&self, va: u64) -> Option<u64> {
        if self.hart.is_bare(self.hart.data_mode().min(self.hart.mode)) {
            return Some(va);
        }
        self.translate_as_supervisor(va)
    }

    /// Translates like [`MemoryView::translate`], but uses the page table even while the hart is in M-mode.
    pub fn translate_as_supervisor(&self, va: u64) -> Option<u64> {
        if self.hart.is_bare(Privilege::Supervisor) {
            return Some(va);
        }
        let attempts = [
            (Access::Load, Privilege::Supervisor),
            (Access::Load, Privilege::User),
            (Access::Fetch, Privilege::Supervisor),
            (Access::Fetch, Privilege::User),
        ];
        let leaf = attempts.into_iter().find_map(|(access, mode)| self.find_leaf(va, access, mode).ok())?;
        Some(leaf.address(va))
    }

    /// Reads RAM or ROM at a virtual address, and returns the number of bytes read. Stops at device memory,
    /// because reading a device register can have side effects.
    pub fn read(&self, va: u64, out: &mut [u8]) -> usize {
        let ram = &self.machine.ram;
        let mut done = 0;
        while done < out.len() {
            let at = va.wrapping_add(done as u64);
            let len = (out.len() - done).min(4096 - (at as usize & 0xfff));
            let Some(pa) = self.translate(at) else { break };
            let out = &mut out[done..done + len];
            match ram.slice(pa.wrapping_sub(RAM_BASE), len) {
                Some(bytes) => out.copy_from_slice(bytes),
                None if self.machine.rom.read(pa, out) => {}
                None => break,
            }
            done += len;
        }
        done
    }

    /// Disassembles the instruction at `pc`. Returns `(not mapped)` if the instruction cannot be fetched.
    pub fn instruction(&self, pc: u64) -> String {
        match self.instruction_bits(pc) {
            Some(bits) => disasm::disassemble(&decode::decode(bits), pc),
            None => "(not mapped)".into(),
        }
    }

    /// Returns the encoding of the instruction at `pc`, or `None` if it cannot be fetched.
    pub(super) fn instruction_bits(&self, pc: u64) -> Option<u32> {
        let mode = self.hart.mode;
        let half = |va: u64| {
            let pa = if self.hart.is_bare(mode) {
                va
            } else {
                self.find_leaf(va, Access::Fetch, mode).ok()?.address(va)
            };
            self.machine.read_halfword(pa)
        };
        let low = half(pc)?;
        if low & 3 != 3 {
            return Some(low);
        }
        Some(low | half(pc.wrapping_add(2))? << 16)
    }

    /// Walks the page table and returns the leaf entry that maps `va`, or the trap that the access would
    /// raise.
    pub(super) fn find_leaf(&self, va: u64, access: Access, mode: Privilege) -> Result<Leaf, Trap> {
        let fault = access.page_fault(va);
        let levels = page_table::levels(self.hart.satp);
        let unused = 64 - (12 + 9 * levels);
        if (va as i64) << unused >> unused != va as i64 {
            return Err(fault);
        }
        let mut table = (self.hart.satp & PPN) << 12;
        for level in (0..levels).rev() {
            let index = va >> (12 + 9 * level) & 511;
            let at = table.wrapping_add(index * 8).wrapping_sub(RAM_BASE);
            let entry = self.check_pte_access(at, Access::Load).and_then(|()| self.machine.ram.load::<8>(at));
            let entry = entry.ok_or(access.access_fault(va))?;
            let is_pointer = entry & (pte::R | pte::W | pte::X) == 0;
            let is_invalid =
                entry & pte::V == 0 || entry & (pte::R | pte::W) == pte::W || entry & pte::RESERVED != 0;
            if is_invalid || (is_pointer && entry & (pte::U | pte::A | pte::D) != 0) {
                return Err(fault);
            }
            if is_pointer {
                table = (entry >> 10 & PPN) << 12;
                continue;
            }
            let low = (1u64 << (9 * level)) - 1;
            if entry >> 10 & low != 0 || !self.hart.allows(entry, access, mode) {
                return Err(fault);
            }
            return Ok(Leaf { at, entry, low, level: level as u8 });
        }
        Err(fault)
    }

    /// Checks that PMP allows access to the page-table entry at RAM offset `at`. Page-table walks use S-mode
    /// permissions.
    pub(super) fn check_pte_access(&self, at: u64, access: Access) -> Option<()> {
        let from = at.wrapping_add(RAM_BASE);
        let permissions = self.regions.permissions(from, from.saturating_add(7), Privilege::Supervisor)?;
        (u64::from(permissions) & access.permission() != 0).then_some(())
    }
}

#[cfg(test)]
mod tests {
    use super::super::ram::Ram;
    use super::*;

    const ROOT: u64 = 0x4000;
    /// The virtual address of a 1 GiB page that maps the start of RAM.
    const VA: u64 = 0x4000_0000;
    const ENTRY: u64 = RAM_BASE >> 12 << 10 | 0xcf;
    /// The encoding of `ebreak`.
    const EBREAK: u32 = 0x0010_0073;

    fn hart(satp: u64, may_walk: bool) -> Hart {
        let mut hart = Hart::new(RAM_BASE);
        if may_walk {
            hart.pmp.set_address(15, u64::MAX);
            hart.pmp.set_configs(8, 0x1f << 56);
        }
        hart.mode = Privilege::Supervisor;
        hart.satp = satp;
        hart
    }

    #[test]
    fn each_hart_uses_its_own_page_table_and_pmp() {
        let mut ram = Ram::new(1 << 20);
        ram.write(ROOT + 8, &ENTRY.to_le_bytes()).unwrap();
        ram.write(0x124, &EBREAK.to_le_bytes()).unwrap();
        let satp: u64 = 8 << 60 | (RAM_BASE + ROOT) >> 12;
        let mut machine = Machine::new(ram, hart(0, true), 0, vec![]);
        machine.add_hart(hart(satp, true));
        machine.add_hart(hart(satp, false));
        let addresses = |va: u64| [0, 1, 2].map(|number| machine.hart_view(number).unwrap().translate(va));
        assert_eq!(addresses(VA + 0x124), [Some(VA + 0x124), Some(RAM_BASE + 0x124), None]);
        assert_eq!(addresses(RAM_BASE), [Some(RAM_BASE), None, None]);
        let read = |number: usize, va: u64| {
            let mut bytes = [0; 4];
            let done = machine.hart_view(number).unwrap().read(va, &mut bytes);
            (done, u32::from_le_bytes(bytes))
        };
        assert_eq!(read(1, VA + 0x124), (4, EBREAK));
        assert_eq!((read(0, VA + 0x124), read(0, RAM_BASE + 0x124)), ((0, 0), (4, EBREAK)));
        let mut bytes = [0; 4];
        assert_eq!((machine.peek(VA, &mut bytes), machine.peek(RAM_BASE, &mut bytes)), (0, 4));
        let is_mapped = |number: usize| {
            let text = machine.hart_view(number).unwrap().instruction(VA + 0x124);
            text != "(not mapped)"
        };
        assert_eq!([0, 1, 2].map(is_mapped), [false, true, false]);
        assert_eq!(machine.hart_view(1).unwrap().hart().satp, satp);
        assert!(machine.hart_view(3).is_none());
    }
}
