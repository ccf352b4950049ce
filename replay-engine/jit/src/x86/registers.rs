//! The use of host registers in native code.
//!
//! Nine guest registers live in host registers, and the others in memory. Outside loops, these are always the nine
//! that compilers use most, so a jump between blocks saves and loads nothing. rax, rcx, rdx, xmm0 and xmm1 are scratch
//! registers, but rdx also holds the address of the current group of memory accesses. rsp points to a copy of the
//! [`Frame`](crate::frame::Frame).

use super::assembler::{Assembler, Operand, Reg};
use crate::ir::{Register, Size, Source};
use crate::loops::Loop;
use crate::register_hash::LANES;

pub(super) const RAX: Reg = Reg(0);
pub(super) const RCX: Reg = Reg(1);
pub(super) const RDX: Reg = Reg(2);
pub(super) const RSP: Reg = Reg(4);
/// Points to guest register x16, so that an offset of one byte reaches all guest registers.
pub(super) const GUEST_REGISTERS: Reg = Reg(5);
pub(super) const GUEST_REGISTERS_BIAS: i32 = 128;
/// Holds [`Frame::memory`](crate::frame::Frame::memory).
pub(super) const MEMORY: Reg = Reg(14);
pub(super) const BUDGET: Reg = Reg(15);
pub(super) const XMM0: Reg = Reg(0);
pub(super) const XMM1: Reg = Reg(1);
/// The SSE register that holds the next value for the hash of the registers.
pub(super) const HASHED_VALUE: Reg = Reg(2);

/// The registers that the System V calling convention requires a function to preserve.
pub(super) const CALLEE_SAVED: [Reg; 6] = [Reg(3), Reg(5), Reg(12), Reg(13), Reg(14), Reg(15)];

/// The guest registers that live in host registers outside loops: sp, s0, s1 and a0 to a5.
pub(super) const MAPPED: [(u8, Reg); 9] = [
    (2, Reg(8)),
    (8, Reg(9)),
    (9, Reg(13)),
    (10, Reg(10)),
    (11, Reg(11)),
    (12, Reg(12)),
    (13, Reg(3)),
    (14, Reg(6)),
    (15, Reg(7)),
];

/// Returns the memory operand for a field of the frame.
macro_rules! field {
    ($name:ident) => {
        $crate::x86::registers::RSP.at(std::mem::offset_of!($crate::frame::Frame, $name) as i32)
    };
}
pub(super) use field;

/// Returns the place in memory of an integer register. It may be out of date while a host register has the value.
pub(super) const fn in_memory(number: u8) -> Operand {
    Operand::Mem(GUEST_REGISTERS.at(8 * number as i32 - GUEST_REGISTERS_BIAS))
}

/// The least by which a loop must gain from exchanging a register, in the units of [`Loop::costs`].
const GAIN_MIN: u32 = 3;

/// The guest registers that live in host registers during a block.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Allocation {
    /// The guest register in each host register of [`MAPPED`].
    guests: [u8; MAPPED.len()],
    /// A bit for each guest register whose place in memory may be out of date while it is in a host register.
    written: u32,
}

impl Allocation {
    /// The allocation outside loops, and on each entry to a page.
    pub(super) const DEFAULT: Allocation = {
        let mut guests = [0; MAPPED.len()];
        let mut at = 0;
        while at < MAPPED.len() {
            guests[at] = MAPPED[at].0;
            at += 1;
        }
        Allocation { guests, written: u32::MAX }
    };

    /// Replaces the registers that a loop needs least with those that it needs most.
    pub(super) fn for_loop(found: &Loop) -> Allocation {
        let cost = |number: u8| found.costs[usize::from(number)];
        let mut guests = Allocation::DEFAULT.guests;
        let mut others = Vec::from_iter((1..32).filter(|number| !guests.contains(number)));
        others.sort_by_key(|number| cost(*number));
        while let Some(best) = others.pop()
            && let Some(worst) = guests.iter_mut().min_by_key(|number| cost(**number))
            && cost(best) >= cost(*worst) + GAIN_MIN
        {
            *worst = best;
        }
        match guests == Allocation::DEFAULT.guests {
            true => Allocation::DEFAULT,
            false => Allocation { guests, written: found.written | Allocation::default_guests() },
        }
    }

    fn default_guests() -> u32 {
        MAPPED.iter().map(|(number, _)| 1 << number).sum()
    }

    /// Emits code that changes to the allocation `next`. It preserves the flags and the scratch registers.
    pub(super) fn change_to(self, next: Allocation, asm: &mut Assembler) {
        // A register that both have must be saved if only this allocation knows that it has changed.
        let slots = || MAPPED.iter().zip(self.guests).zip(next.guests);
        for (((_, host), old), new) in slots() {
            if self.written >> old & 1 != 0 && (old != new || next.written >> old & 1 == 0) {
                asm.mov(Size::Double, in_memory(old), *host);
            }
        }
        for (((_, host), _), new) in slots().filter(|((_, old), new)| old != new) {
            asm.mov(Size::Double, *host, in_memory(new));
        }
    }

    /// Returns the place that holds the current value of an integer register.
    pub(super) fn place(&self, register: Register) -> Operand {
        match self.guests.iter().position(|number| *number == register.number()) {
            Some(at) => Operand::Reg(MAPPED[at].1),
            None if register == Register::ZERO => Operand::Imm(0),
            None => in_memory(register.number()),
        }
    }

    pub(super) fn source(&self, source: Source) -> Operand {
        match source {
            Source::Register(register) => self.place(register),
            Source::Immediate(value) => Operand::Imm(value),
        }
    }

    /// Returns the host register in which to compute the new value of `rd`.
    pub(super) fn result_register(&self, rd: Register) -> Reg {
        match self.place(rd) {
            Operand::Reg(reg) => reg,
            _ => RAX,
        }
    }
}

/// Returns the SSE register that holds the lane of the hash for a guest register's number.
pub(super) fn hash_lane(number: u8) -> Reg {
    Reg(4 + number % LANES)
}
