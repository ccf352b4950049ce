//! The debug hook, which checks breakpoints and watchpoints before every instruction.
//!
//! The hook runs after any pending interrupt has been taken. It can stop the run, but it never modifies the
//! machine and is not stored in snapshots. It needs the interpreter, so a long search first runs a [`HitFilter`].

use super::Machine;
use super::cpu::page_table;
use super::hart::{Privilege, TLB_ENTRIES, Trap};
use super::isa::decode::decode;
pub use super::isa::op::AccessKind;
use super::isa::op::Code;
use super::observe::{ExecutedBlock, Interest, MemoryAccess, Observer, Watch};

/// A watched range of virtual addresses. An access that faults still triggers the watchpoint, but a write by
/// a device does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watchpoint {
    /// The first virtual address of the range.
    pub address: u64,
    /// The length of the range in bytes.
    pub bytes: u64,
    /// The kind of access that triggers the watchpoint.
    pub kind: AccessKind,
}

/// A breakpoint or watchpoint that was hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hit {
    /// The next instruction is at a breakpoint.
    Breakpoint,
    /// An instruction accesses the range of this watchpoint.
    Watchpoint(Watchpoint),
}

/// Selects when the debug hook stops the run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Search {
    /// Stop at the first hit. Breakpoints at or before the given icount are ignored, so that a run can resume
    /// from a breakpoint. Watchpoints are never ignored.
    First(u64),
    /// Never stop, but remember the last hit. Reverse execution uses this mode.
    Last,
    /// Stop before the next instruction, even if no breakpoint or watchpoint is hit.
    Immediate,
}

/// The breakpoints and watchpoints for one debugger run, and the hit found so far.
#[derive(Clone, Debug)]
pub(crate) struct DebugHook {
    search: Search,
    /// Breakpoint addresses in ascending order.
    breakpoints: Vec<u64>,
    watchpoints: Vec<Watchpoint>,
    /// If set, only the hart with this number can hit breakpoints and watchpoints.
    only_hart: Option<usize>,
    has_stopped: bool,
    hit: Option<(u64, Hit)>,
}

impl DebugHook {
    pub(crate) fn new(
        search: Search,
        breakpoints: Vec<u64>,
        watchpoints: Vec<Watchpoint>,
        only_hart: Option<usize>,
    ) -> DebugHook {
        DebugHook { search, breakpoints, watchpoints, only_hart, has_stopped: false, hit: None }
    }

    /// Returns the icount at which the debugger should stop, and the breakpoint or watchpoint that was hit.
    /// Forward execution stops before the instruction that caused the hit. For a watchpoint, reverse
    /// execution stops after that instruction, because it arrives there from later icounts.
    pub(crate) fn hit(&self) -> Option<(u64, Hit)> {
        self.hit
    }

    fn is_selected(&self, machine: &Machine) -> bool {
        self.only_hart.is_none_or(|only_hart| only_hart == machine.current_hart())
    }

    /// Returns the watchpoint that the next instruction triggers.
    fn watchpoint(&self, machine: &Machine) -> Option<Watchpoint> {
        if self.watchpoints.is_empty() || !self.is_selected(machine) {
            return None;
        }
        let bits = next_instruction_bits(machine)?;
        let access = Access::decode(bits, &machine.hart().x[..])?;
        let watchpoint = self.watchpoints.iter().find(|watchpoint| access.triggers(watchpoint))?;
        let is_conditional = matches!(decode(bits).code, Code::ScW | Code::ScD);
        (!is_conditional || holds_reservation(machine, access)).then_some(*watchpoint)
    }
}

/// Notices whether a [`DebugHook`] may have had a hit. It misses none, and lets native code run.
pub(crate) struct HitFilter {
    hook: DebugHook,
    has_passed: bool,
}

impl HitFilter {
    pub(crate) fn new(hook: DebugHook) -> HitFilter {
        HitFilter { hook, has_passed: false }
    }

    /// Returns whether the run may have passed a hit since the last reset.
    pub(crate) fn has_passed(&self) -> bool {
        self.has_passed
    }

    /// Forgets the instructions so far, and returns whether they may have contained a hit.
    pub(crate) fn reset(&mut self) -> bool {
        std::mem::take(&mut self.has_passed)
    }
}

impl Observer for HitFilter {
    fn interest(&self) -> Interest {
        let watch = |&Watchpoint { address, bytes, kind }| Watch { address, bytes, is_physical: false, kind };
        Interest {
            blocks: !self.hook.breakpoints.is_empty(),
            watches: self.hook.watchpoints.iter().map(watch).collect(),
            ..Interest::default()
        }
    }

    fn blocks(&mut self, machine: &Machine, _: u64, blocks: &[ExecutedBlock]) {
        // A block whose fetch has failed has no bytes.
        let contains =
            |block: &ExecutedBlock, pc: u64| pc.wrapping_sub(block.pc) < u64::from(block.bytes.max(1));
        // The inner loop has no branch, so that the compiler can vectorize it.
        let has_run = |pc: &u64| blocks.iter().fold(false, |found, block| found | contains(block, *pc));
        self.has_passed =
            self.has_passed || (self.hook.is_selected(machine) && self.hook.breakpoints.iter().any(has_run));
    }

    fn access(&mut self, machine: &Machine, _: &MemoryAccess) {
        self.has_passed |= self.hook.is_selected(machine);
    }

    /// Notices an access that faults.
    fn trap(&mut self, machine: &Machine, _: Trap) {
        self.has_passed |= self.hook.watchpoint(machine).is_some();
    }
}

impl Observer for DebugHook {
    fn interest(&self) -> Interest {
        Interest { instructions: true, ..Interest::default() }
    }

    fn stops_before_instruction(&mut self, machine: &Machine) -> bool {
        let icount = machine.icount();
        let is_breakpoint =
            self.is_selected(machine) && self.breakpoints.binary_search(&machine.hart().pc).is_ok();
        let watched = self.watchpoint(machine);
        match self.search {
            Search::Immediate => self.has_stopped = true,
            Search::First(from) if is_breakpoint && icount > from => {
                self.hit = Some((icount, Hit::Breakpoint));
                self.has_stopped = true;
            }
            Search::First(_) => {
                if let Some(watchpoint) = watched {
                    self.hit = Some((icount, Hit::Watchpoint(watchpoint)));
                    self.has_stopped = true;
                }
            }
            Search::Last => {
                if is_breakpoint {
                    self.hit = Some((icount, Hit::Breakpoint));
                }
                if let Some(watchpoint) = watched {
                    self.hit = Some((icount + 1, Hit::Watchpoint(watchpoint)));
                }
            }
        }
        self.has_stopped
    }
}

impl Machine {
    /// Returns whether the debug hook stopped the run before the instruction at pc.
    pub(crate) fn is_stopped_by_debugger(&self) -> bool {
        self.observer::<DebugHook>().is_some_and(|hook| hook.has_stopped)
    }
}

/// Returns whether the current hart's reservation lets a conditional store succeed. One that fails accesses nothing.
fn holds_reservation(machine: &Machine, access: Access) -> bool {
    machine.hart().reservation.is_some_and(|(at, value)| {
        let bytes = access.bytes as usize;
        (at ^ access.address) & 0xfff == 0
            && machine.ram().slice(at, bytes) == Some(&value.to_le_bytes()[..bytes])
    })
}

/// Returns the encoding that the current hart will fetch at its pc, without side effects.
///
/// This follows `Machine::fetch_bits`: it tries `fetch_page`, then the TLB, and only then the page table. The
/// hart keeps using a cached translation after the guest has changed the page table, until the guest flushes it.
fn next_instruction_bits(machine: &Machine) -> Option<u32> {
    let hart = machine.hart();
    let fetch = page_table::Access::Fetch;
    // The hart replaces a `fetch_page` of any other page before it fetches the upper half.
    let fetch_page = hart.fetch_page.filter(|(vpn, _)| *vpn == hart.pc >> 12);
    let halfword = |va: u64| {
        let vpn = va >> 12;
        let entry = hart.tlb[vpn as usize % TLB_ENTRIES];
        let ppn = match fetch_page {
            Some((page, ppn)) if page == vpn => ppn,
            _ if hart.mode == Privilege::Machine => vpn,
            _ if entry.vpn == vpn && hart.allows(u64::from(entry.permissions), fetch, hart.mode) => entry.ppn,
            _ if hart.is_bare(hart.mode) => vpn,
            _ => machine.view().find_leaf(va, fetch, hart.mode).ok()?.address(va) >> 12,
        };
        machine.read_halfword(ppn << 12 | va & 0xfff)
    };
    let low = halfword(hart.pc)?;
    if low & 3 != 3 {
        return Some(low);
    }
    Some(low | halfword(hart.pc.wrapping_add(2))? << 16)
}

/// The memory access that an instruction is about to make.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Access {
    address: u64,
    bytes: u64,
    kind: AccessKind,
}

impl Access {
    /// Returns the memory access that the instruction with the encoding `bits` makes, given the integer
    /// registers `x`.
    fn decode(bits: u32, x: &[u64]) -> Option<Access> {
        let op = decode(bits);
        let (bytes, kind) = op.memory_access()?;
        Some(Access { address: x[usize::from(op.rs1)].wrapping_add_signed(op.imm.into()), bytes, kind })
    }

    fn triggers(&self, watchpoint: &Watchpoint) -> bool {
        let overlaps = watchpoint.address.wrapping_sub(self.address) < self.bytes
            || self.address.wrapping_sub(watchpoint.address) < watchpoint.bytes;
        overlaps && self.kind.overlaps(watchpoint.kind)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::RAM_BASE;
    use crate::machine::hart::{Hart, TlbEntry};
    use crate::machine::ram::Ram;

    #[test]
    fn decodes_every_kind_of_memory_access() {
        let x: Vec<u64> = (0..64).map(|n| n * 0x1000).collect();
        let cases: [(u32, Option<(u64, u64, AccessKind)>); 14] = [
            (0xff85_3783, Some((0xa000 - 8, 8, AccessKind::Read))), // ld a5, -8(a0)
            (0x0005_4783, Some((0xa000, 1, AccessKind::Read))),     // lbu a5, 0(a0)
            (0xfef5_2e23, Some((0xa000 - 4, 4, AccessKind::Write))), // sw a5, -4(a0)
            (0x0085_3507, Some((0xa008, 8, AccessKind::Read))),     // fld fa0, 8(a0)
            (0x00a5_2827, Some((0xa010, 4, AccessKind::Write))),    // fsw fa0, 16(a0)
            (0x1005_27af, Some((0xa000, 4, AccessKind::Read))),     // lr.w a5, (a0)
            (0x18f5_27af, Some((0xa000, 4, AccessKind::Write))),    // sc.w a5, a5, (a0)
            (0x00f5_37af, Some((0xa000, 8, AccessKind::Any))),      // amoadd.d a5, a5, (a0)
            (0x651c, Some((0xa008, 8, AccessKind::Read))),          // c.ld a5, 8(a0)
            (0xc15c, Some((0xa004, 4, AccessKind::Write))),         // c.sw a5, 4(a0)
            (0x67a2, Some((0x2008, 8, AccessKind::Read))),          // c.ldsp a5, 8(sp)
            (0xe43e, Some((0x2008, 8, AccessKind::Write))),         // c.sdsp a5, 8(sp)
            (0x0505, None),                                         // c.addi a0, 1
            (0x00a5_0533, None),                                    // add a0, a0, a0
        ];
        for (bits, expected) in cases {
            let found = Access::decode(bits, &x).map(|access| (access.address, access.bytes, access.kind));
            assert_eq!(found, expected, "{bits:#x}");
        }
    }

    #[test]
    fn reads_the_instruction_through_the_harts_cached_translations() {
        const ROOT: u64 = 0x4000;
        const VA: u64 = 0x4000_0000;
        let vpn = VA >> 12;
        let first_ppn = RAM_BASE >> 12;
        // Each of the first three pages of RAM starts with a different instruction.
        let code: [u32; 3] = [0x00a5_0533, 0xff85_3783, 0xfef5_2e23];
        let mut ram = Ram::new(1 << 20);
        for (page, bits) in (0u64..).zip(code) {
            ram.write(page << 12, &bits.to_le_bytes()).unwrap();
        }
        // The page table maps `VA` to the start of RAM.
        ram.write(ROOT + 8, &(first_ppn << 10 | 0xcf).to_le_bytes()).unwrap();
        let mut hart = Hart::new(VA);
        hart.pmp.set_address(15, u64::MAX);
        hart.pmp.set_configs(8, 0x1f << 56);
        hart.mode = Privilege::Supervisor;
        hart.satp = 8 << 60 | (RAM_BASE + ROOT) >> 12;
        let mut machine = Machine::new(ram, hart, 0, vec![]);
        assert_eq!(next_instruction_bits(&machine), Some(code[0]));

        let stale = TlbEntry { vpn, ppn: first_ppn + 1, permissions: page_table::pte::X as u8, level: 0 };
        machine.hart.tlb[vpn as usize % TLB_ENTRIES] = stale;
        assert_eq!(next_instruction_bits(&machine), Some(code[1]));
        assert_eq!(machine.fetch_bits(VA), Ok(code[1]));

        machine.hart.fetch_page = Some((vpn, first_ppn + 2));
        assert_eq!(next_instruction_bits(&machine), Some(code[2]));
        assert_eq!(machine.fetch_bits(VA), Ok(code[2]));
    }
}
