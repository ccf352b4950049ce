//! The use of host registers in native code.
//!
//! The guest registers that compilers use most always live in the same host registers, so a jump between blocks
//! saves and loads nothing. The others stay in memory. rax, rcx, rdx, xmm0 and xmm1 are scratch registers, but rdx
//! also holds the address of the current group of memory accesses. rsp points to a copy of the
//! [`Frame`](crate::frame::Frame).

use super::assembler::{Operand, Reg};
use crate::ir::{Register, Source};
use crate::register_hash::LANES;

pub(super) const RAX: Reg = Reg(0);
pub(super) const RCX: Reg = Reg(1);
pub(super) const RDX: Reg = Reg(2);
pub(super) const RSP: Reg = Reg(4);
/// Points to guest register x16, so that an offset of one byte reaches all guest registers.
pub(super) const GUEST_REGISTERS: Reg = Reg(5);
pub(super) const GUEST_REGISTERS_BIAS: i32 = 128;
/// Points to the selected set of the TLB for loads.
pub(super) const TLB: Reg = Reg(14);
pub(super) const BUDGET: Reg = Reg(15);
pub(super) const XMM0: Reg = Reg(0);
pub(super) const XMM1: Reg = Reg(1);
/// The SSE register that holds the next value for the hash of the registers.
pub(super) const HASHED_VALUE: Reg = Reg(2);

/// The registers that the System V calling convention requires a function to preserve.
pub(super) const CALLEE_SAVED: [Reg; 6] = [Reg(3), Reg(5), Reg(12), Reg(13), Reg(14), Reg(15)];

/// The guest registers that live in host registers: sp, s0, s1 and a0 to a5.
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

/// Returns the place in memory of an integer register. It is out of date for the [`MAPPED`] registers.
pub(super) const fn in_memory(number: u8) -> Operand {
    Operand::Mem(GUEST_REGISTERS.at(8 * number as i32 - GUEST_REGISTERS_BIAS))
}

/// Returns the place that holds the current value of an integer register.
pub(super) fn place(register: Register) -> Operand {
    static PLACES: [Operand; 32] = {
        let mut places = [Operand::Imm(0); 32];
        let mut at = 1;
        while at < places.len() {
            places[at] = in_memory(at as u8);
            at += 1;
        }
        at = 0;
        while at < MAPPED.len() {
            places[MAPPED[at].0 as usize] = Operand::Reg(MAPPED[at].1);
            at += 1;
        }
        places
    };
    PLACES[usize::from(register.number())]
}

pub(super) fn source(source: Source) -> Operand {
    match source {
        Source::Register(register) => place(register),
        Source::Immediate(value) => Operand::Imm(value),
    }
}

/// Returns the SSE register that holds the lane of the hash for a guest register's number.
pub(super) fn hash_lane(number: u8) -> Reg {
    Reg(4 + number % LANES)
}

/// Returns the host register in which to compute the new value of `rd`.
pub(super) fn result_register(rd: Register) -> Reg {
    match place(rd) {
        Operand::Reg(reg) => reg,
        _ => RAX,
    }
}
