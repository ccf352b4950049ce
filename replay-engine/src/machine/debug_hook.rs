//! The debug hook, which checks breakpoints and watchpoints before every instruction.
//!
//! The hook runs after any pending interrupt has been taken. It can stop the run, but it never modifies the
//! machine and is not stored in snapshots.

use super::hart::Hart;

/// The kind of memory access that triggers a watchpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessKind {
    /// Loads only.
    Read,
    /// Stores only.
    Write,
    /// Both loads and stores.
    Any,
}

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

    /// Returns whether the hook stopped the run before the instruction at pc.
    pub(crate) fn has_stopped(&self) -> bool {
        self.has_stopped
    }

    /// Returns the icount at which the debugger should stop, and the breakpoint or watchpoint that was hit.
    /// Forward execution stops before the instruction that caused the hit. For a watchpoint, reverse
    /// execution stops after that instruction, because it arrives there from later icounts.
    pub(crate) fn hit(&self) -> Option<(u64, Hit)> {
        self.hit
    }

    /// Returns whether the hook needs each instruction's encoding, which only watchpoints require.
    pub(super) fn needs_instruction_bits(&self) -> bool {
        !self.watchpoints.is_empty()
    }

    /// Checks the instruction that hart `number` is about to execute. Returns whether to stop before it.
    pub(super) fn before_instruction(
        &mut self,
        icount: u64,
        number: usize,
        hart: &Hart,
        bits: Option<u32>,
    ) -> bool {
        let is_selected = self.only_hart.is_none_or(|only_hart| only_hart == number);
        let is_breakpoint = is_selected && self.breakpoints.binary_search(&hart.pc).is_ok();
        let access = bits.filter(|_| is_selected).and_then(|bits| Access::decode(bits, &hart.x[..]));
        let watched = access.and_then(|access| self.watchpoints.iter().find(|w| access.triggers(w)));
        match self.search {
            Search::Immediate => self.has_stopped = true,
            Search::First(from) if is_breakpoint && icount > from => {
                self.hit = Some((icount, Hit::Breakpoint));
                self.has_stopped = true;
            }
            Search::First(_) => {
                if let Some(watchpoint) = watched {
                    self.hit = Some((icount, Hit::Watchpoint(*watchpoint)));
                    self.has_stopped = true;
                }
            }
            Search::Last => {
                if is_breakpoint {
                    self.hit = Some((icount, Hit::Breakpoint));
                }
                if let Some(watchpoint) = watched {
                    self.hit = Some((icount + 1, Hit::Watchpoint(*watchpoint)));
                }
            }
        }
        self.has_stopped
    }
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
    /// registers `x`. This function reads the raw encoding instead of the decoded operation, so it reports
    /// floating-point loads and stores even if the machine cannot execute them.
    fn decode(bits: u32, x: &[u64]) -> Option<Access> {
        if bits & 3 == 3 { Access::decode_32(bits, x) } else { Access::decode_compressed(bits, x) }
    }

    fn decode_32(bits: u32, x: &[u64]) -> Option<Access> {
        let base = x[(bits >> 15 & 31) as usize];
        let bytes = 1 << (bits >> 12 & 3);
        let load_offset = (bits as i32 >> 20) as i64 as u64;
        let store_offset = ((bits as i32 >> 25 << 5) | (bits >> 7 & 31) as i32) as i64 as u64;
        let (offset, kind) = match bits & 0x7f {
            0x03 | 0x07 => (load_offset, AccessKind::Read),
            0x23 | 0x27 => (store_offset, AccessKind::Write),
            0x2f => match bits >> 27 {
                0x02 => (0, AccessKind::Read),
                0x03 => (0, AccessKind::Write),
                _ => (0, AccessKind::Any),
            },
            _ => return None,
        };
        Some(Access { address: base.wrapping_add(offset), bytes, kind })
    }

    fn decode_compressed(bits: u32, x: &[u64]) -> Option<Access> {
        // Extracts `count` instruction bits starting at bit `from`, and moves them to bit `to` of the offset.
        let field = |from: u32, count: u32, to: u32| u64::from(bits >> from & ((1 << count) - 1)) << to;
        let (is_stack, function) = (bits & 3 == 2, bits >> 13 & 7);
        if bits & 3 == 1 {
            return None;
        }
        let (offset, bytes) = match (is_stack, function) {
            (false, 2 | 6) => (field(10, 3, 3) | field(6, 1, 2) | field(5, 1, 6), 4),
            (false, 1 | 3 | 5 | 7) => (field(10, 3, 3) | field(5, 2, 6), 8),
            (true, 2) => (field(12, 1, 5) | field(4, 3, 2) | field(2, 2, 6), 4),
            (true, 1 | 3) => (field(12, 1, 5) | field(5, 2, 3) | field(2, 3, 6), 8),
            (true, 6) => (field(9, 4, 2) | field(7, 2, 6), 4),
            (true, 5 | 7) => (field(10, 3, 3) | field(7, 3, 6), 8),
            _ => return None,
        };
        let base = if is_stack { x[2] } else { x[8 + (bits >> 7 & 7) as usize] };
        let kind = if function < 4 { AccessKind::Read } else { AccessKind::Write };
        Some(Access { address: base.wrapping_add(offset), bytes, kind })
    }

    fn triggers(&self, watchpoint: &Watchpoint) -> bool {
        let overlaps = watchpoint.address.wrapping_sub(self.address) < self.bytes
            || self.address.wrapping_sub(watchpoint.address) < watchpoint.bytes;
        let kind_matches = self.kind == watchpoint.kind
            || self.kind == AccessKind::Any
            || watchpoint.kind == AccessKind::Any;
        overlaps && kind_matches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
