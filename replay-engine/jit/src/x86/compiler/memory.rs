//! Compiles loads, stores and atomic operations.
//!
//! Every address in guest RAM that native code uses comes from [`Compiler::look_up`], which checks that all accessed
//! bytes lie in a page that the TLB holds, or for a load from a flat address that they lie in RAM.

use super::{Cold, Compiler};
use crate::frame::NO_RESERVATION;
use crate::groups::Group;
use crate::ir::Size::{Double, Word};
use crate::ir::{Atomic, Location, Register, Size, Width};
use crate::tlb::{Entry, TABLE_BYTES, WATCHED};
use crate::x86::assembler::{Alu, Cc, Label, Mem, Operand, Reg, Shift};
use crate::x86::registers::*;
use crate::{Access, PAGE, RAM_BASE, TLB_ENTRIES};
use std::mem::offset_of;
use std::ops::Range;

/// A lookup that has failed, but can still succeed in a watched page.
pub(super) struct WatchedPage {
    group: Group,
    watched_offsets: Range<u16>,
    hit: Label,
    miss: Label,
}

impl Compiler<'_> {
    pub(super) fn load(&mut self, rd: Register, from: Location, is_signed: bool) {
        let address = self.address(from, Access::Load);
        let result = self.allocation.result_register(rd);
        self.asm.extend(from.size, is_signed, result, address);
        self.set(rd, result);
    }

    pub(super) fn store(&mut self, value: Operand, to: Location) {
        let address = self.address(to, Access::Store);
        self.mark_written(address, to.size);
        let value = match value {
            Operand::Mem(_) => self.in_register(value, RCX).into(),
            _ => value,
        };
        self.asm.mov(to.size, address, value);
    }

    pub(super) fn atomic(
        &mut self,
        operation: Atomic,
        width: Width,
        rd: Register,
        base: Register,
        value: Operand,
    ) {
        let size = Size::from(width);
        let access = if operation == Atomic::LoadReserved { Access::Load } else { Access::Store };
        let pointer = self.in_register(self.allocation.place(base), RAX);
        self.asm.test(Word, pointer, size as i32 - 1);
        self.exit_if(Cc::NOT_EQUAL);
        let address = self.single_address(Location { base, offset: 0, size }, access);
        self.asm.lea(Double, RAX, address);
        if access == Access::Store {
            self.mark_written(RAX.at(0), size);
        }
        self.asm.extend(size, true, RCX, RAX.at(0));
        self.asm.mov(Double, RDX, value);
        let mut keep_old_if = |condition: Cc| {
            self.asm.alu(Alu::Cmp, size, RCX, RDX);
            self.asm.cmov(condition, size, RDX, RCX);
        };
        match operation {
            Atomic::Min => keep_old_if(Cc::LESS),
            Atomic::Max => keep_old_if(Cc::GREATER),
            Atomic::MinUnsigned => keep_old_if(Cc::BELOW),
            Atomic::MaxUnsigned => keep_old_if(Cc::ABOVE),
            Atomic::Swap => {}
            Atomic::Add => self.asm.alu(Alu::Add, size, RDX, RCX),
            Atomic::And => self.asm.alu(Alu::And, size, RDX, RCX),
            Atomic::Or => self.asm.alu(Alu::Or, size, RDX, RCX),
            Atomic::Xor => self.asm.alu(Alu::Xor, size, RDX, RCX),
            Atomic::LoadReserved => {
                self.asm.mov(Double, field!(reserved_address), RAX);
                self.asm.mov(Double, field!(reserved_value), RCX);
                return self.set(rd, RCX);
            }
            // The interpreter handles a conditional store that fails.
            Atomic::StoreConditional => {
                for (found, reserved) in [(RAX, field!(reserved_address)), (RCX, field!(reserved_value))] {
                    self.asm.alu(Alu::Cmp, Double, found, reserved);
                    self.exit_if(Cc::NOT_EQUAL);
                }
                self.asm.mov(Double, field!(reserved_address), NO_RESERVATION as i32);
                self.asm.mov(Word, RCX, 0);
            }
        }
        self.asm.mov(size, RAX.at(0), RDX);
        self.set(rd, RCX);
    }

    /// Returns the host address for the current instruction's access. The result does not use rcx.
    pub(super) fn address(&mut self, at: Location, access: Access) -> Mem {
        let is_in_group = self.group.as_ref().is_some_and(|(group, first)| self.index < first + group.length);
        if !is_in_group {
            self.start_group();
        }
        match &self.group {
            Some((group, _)) if group.base == at.base => {
                let start = i32::from(at.offset);
                let bytes = &group.bytes;
                assert!(
                    bytes.start <= start && start + at.size as i32 <= bytes.end,
                    "{at:?} is not in {group:?}"
                );
                self.host_address(RDX, at)
            }
            _ => self.single_address(at, access),
        }
    }

    /// Looks up the group that starts at the current instruction, if it has several members.
    fn start_group(&mut self) {
        self.group = None;
        let instructions = self.remaining_instructions();
        let Some(fallbacks) = &mut self.group_fallbacks else { return };
        let Some(group) = Group::longest(instructions).filter(|group| group.length > 1) else { return };
        // The lookup also fails if the group crosses a page boundary, which a hot block may do every time.
        let fallback = self.asm.new_label();
        fallbacks.push((self.index, fallback));
        self.look_up(&group, RDX, fallback);
        self.group = Some((group, self.index));
    }

    fn single_address(&mut self, at: Location, access: Access) -> Mem {
        let exit = self.exit_label();
        self.look_up(&Group::single(at, access), RAX, exit);
        self.host_address(RAX, at)
    }

    /// Jumps to `miss` unless all bytes of `group` lie in one page that the TLB holds. Otherwise sets `result` to the
    /// value that [`Compiler::host_address`] expects. Overwrites rax and rcx.
    fn look_up(&mut self, group: &Group, result: Reg, miss: Label) {
        if let Some(ram_bytes) = self.runtime.flat_bytes {
            return self.look_up_flat(group, result, ram_bytes, miss);
        }
        let base = self.in_register(self.allocation.place(group.base), RAX);
        self.asm.lea(Word, RCX, base.at(group.bytes.start));
        self.tlb_slot();
        // The first byte selects the entry and the last byte must match its tag, so both are in the same page.
        self.add_constant(RAX, base.into(), group.bytes.end - 1);
        self.asm.alu(Alu::And, Double, RAX, -(PAGE as i32));
        self.asm.alu(Alu::Cmp, Double, RAX, entry_field(group.access, offset_of!(Entry, tag)));
        if let Some(watched_offsets) = self.runtime.instrumentation.watched_offsets.clone() {
            let hit = self.asm.new_label();
            let check = WatchedPage { group: group.clone(), watched_offsets, hit, miss };
            let check = self.defer(Cold::WatchedPage(check));
            self.asm.jump_if(Cc::NOT_EQUAL, check);
            self.asm.bind(hit);
        } else {
            self.asm.jump_if(Cc::NOT_EQUAL, miss);
        }
        self.asm.mov(Double, result, entry_field(group.access, offset_of!(Entry, addend)));
        if let base @ Operand::Mem(_) = self.allocation.place(group.base) {
            self.asm.alu(Alu::Add, Double, result, base);
        }
    }

    /// Does the work of [`Compiler::look_up`] without loading an addend, so that the access need not wait for the check.
    fn look_up_flat(&mut self, group: &Group, result: Reg, ram_bytes: i32, miss: Label) {
        const _: () = assert!(RAM_BASE == i32::MIN.unsigned_abs() as u64);
        let place = self.allocation.place(group.base);
        let Range { start, end } = group.bytes;
        let base = self.in_register(place, result);
        if group.access == Access::Load {
            self.asm.lea(Double, RCX, base.at(i32::MIN + start.max(0)));
            if start < 0 {
                self.asm.alu(Alu::Add, Double, RCX, start);
            }
            self.asm.alu(Alu::Cmp, Double, RCX, ram_bytes - (end - start));
            return self.asm.jump_if(Cc::ABOVE, miss);
        }
        self.asm.lea(Word, RCX, base.at(start));
        self.tlb_slot();
        self.asm.alu(Alu::Add, Double, RCX, field!(load_tlb));
        self.asm.lea(Double, RAX, base.at(end - 1));
        self.asm.alu(Alu::And, Double, RAX, -(PAGE as i32));
        self.asm.alu(Alu::Cmp, Double, RAX, RCX.at(table_offset(Access::Store, offset_of!(Entry, tag))));
        self.asm.jump_if(Cc::NOT_EQUAL, miss);
        if result == RAX {
            self.in_register(place, RAX);
        }
    }

    /// Returns the operand for an access after its lookup. `result` already includes a base register that is in memory.
    fn host_address(&self, result: Reg, at: Location) -> Mem {
        let address = match (self.allocation.place(at.base), self.runtime.flat_bytes) {
            (Operand::Reg(base), Some(_)) => MEMORY.indexed(base, 0),
            (_, Some(_)) => MEMORY.indexed(result, 0),
            (Operand::Reg(base), None) => result.indexed(base, 0),
            (_, None) => result.at(0),
        };
        address.plus(at.offset.into())
    }

    /// Continues a failed lookup. It succeeds if the TLB holds the page as a watched one, and the group avoids the
    /// watched offsets. Expects the page's address in rax, and preserves the entry's offset in rcx.
    pub(super) fn check_watched_page(&mut self, check: WatchedPage) {
        let WatchedPage { group, watched_offsets, hit, miss } = check;
        self.asm.alu(Alu::Or, Double, RAX, WATCHED as i32);
        self.asm.alu(Alu::Cmp, Double, RAX, entry_field(group.access, offset_of!(Entry, tag)));
        self.asm.jump_if(Cc::NOT_EQUAL, miss);
        self.add_constant(RAX, self.allocation.place(group.base), group.bytes.start);
        self.asm.alu(Alu::And, Word, RAX, PAGE as i32 - 1);
        // The group overlaps the watched offsets if it starts in `lowest..watched_offsets.end`.
        let lowest = i32::from(watched_offsets.start) - (group.bytes.end - group.bytes.start - 1);
        self.asm.alu(Alu::Sub, Word, RAX, lowest);
        self.asm.alu(Alu::Cmp, Word, RAX, i32::from(watched_offsets.end) - lowest);
        self.asm.jump_if(Cc::BELOW, miss);
        self.asm.jump(hit);
    }

    /// Replaces the virtual address in ecx with the offset of its entry in a set of the TLB.
    pub(super) fn tlb_slot(&mut self) {
        self.asm.shift(Shift::Shr, Word, RCX, Some((PAGE / size_of::<Entry>()).ilog2() as u8));
        self.asm.alu(Alu::And, Word, RCX, ((TLB_ENTRIES - 1) * size_of::<Entry>()) as i32);
    }
}

/// Returns a field of the TLB entry whose offset is in rcx.
fn entry_field(access: Access, field: usize) -> Mem {
    MEMORY.indexed(RCX, 0).plus(table_offset(access, field))
}

/// Returns the distance from an entry for loads to a field of the corresponding entry for `access`.
fn table_offset(access: Access, field: usize) -> i32 {
    (access as usize * TABLE_BYTES + field) as i32
}
