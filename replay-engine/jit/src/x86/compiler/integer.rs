//! Compiles integer arithmetic.

use super::{Cold, Compiler};
use crate::ir::Size::{Double, Word};
use crate::ir::{Binary, Register, Size, Unary, Width};
use crate::x86::assembler::{Alu, Bit, Cc, Count, Label, Operand, Packed, Reg, Shift, Single};
use crate::x86::registers::*;

impl Compiler<'_> {
    pub(super) fn binary(&mut self, operation: Binary, width: Width, rd: Register, a: Operand, b: Operand) {
        let size = Size::from(width);
        let (a, b) = match operation {
            Binary::Add | Binary::And | Binary::Or | Binary::Xor | Binary::Mul
                if b == self.allocation.place(rd) || a == Operand::Imm(0) =>
            {
                (b, a)
            }
            _ => (a, b),
        };
        // These operations can update a register that is in memory with a single instruction.
        let in_place = match operation {
            Binary::Add => Some(Alu::Add),
            Binary::Sub => Some(Alu::Sub),
            Binary::And => Some(Alu::And),
            Binary::Or => Some(Alu::Or),
            Binary::Xor => Some(Alu::Xor),
            _ => None,
        };
        match (in_place, a, b) {
            (Some(Alu::Add), Operand::Imm(_), Operand::Imm(0)) => return self.set(rd, a),
            (Some(Alu::Add), _, Operand::Imm(0)) => return self.set_extended(rd, size, true, a),
            (Some(alu), Operand::Mem(_), Operand::Reg(_) | Operand::Imm(_))
                if a == self.allocation.place(rd) && size == Double =>
            {
                return self.asm.alu(alu, size, a, b);
            }
            _ => {}
        }
        // The result must not overwrite `b` before `b` has been read.
        let to = if b == self.allocation.place(rd) { RAX } else { self.allocation.result_register(rd) };
        let result = self.compute(operation, size, to, a, b);
        // A logical shift to the right clears the sign bit, so the result needs no sign extension.
        let is_positive = operation == Binary::ShiftRight && matches!(b, Operand::Imm(1..32));
        self.set_extended(rd, if is_positive { Double } else { size }, true, result.into());
    }

    /// Computes `a OPERATION b`, preferably in `to`, and returns the register that holds the result.
    fn compute(&mut self, operation: Binary, size: Size, to: Reg, a: Operand, b: Operand) -> Reg {
        match operation {
            Binary::Add => match (a, b) {
                (Operand::Reg(a), Operand::Imm(b)) if a != to => self.asm.lea(size, to, a.at(b)),
                (Operand::Reg(a), Operand::Reg(b)) if a != to => self.asm.lea(size, to, a.indexed(b, 0)),
                _ => self.alu(Alu::Add, size, to, a, b),
            },
            Binary::Sub => self.alu(Alu::Sub, size, to, a, b),
            Binary::And => self.alu(Alu::And, size, to, a, b),
            Binary::Or => self.alu(Alu::Or, size, to, a, b),
            Binary::Xor => self.alu(Alu::Xor, size, to, a, b),
            Binary::AndNot => self.alu_with_inverse(Alu::And, size, to, a, b),
            Binary::OrNot => self.alu_with_inverse(Alu::Or, size, to, a, b),
            Binary::XorNot => self.alu_with_inverse(Alu::Xor, size, to, a, b),
            Binary::ShiftLeft => self.shift(Shift::Shl, size, to, a, b),
            Binary::ShiftRight => self.shift(Shift::Shr, size, to, a, b),
            Binary::ShiftRightSigned => self.shift(Shift::Sar, size, to, a, b),
            Binary::RotateLeft => self.shift(Shift::Rol, size, to, a, b),
            Binary::RotateRight => self.shift(Shift::Ror, size, to, a, b),
            Binary::Less | Binary::LessUnsigned => {
                self.asm.alu(Alu::Xor, Word, RAX, RAX);
                let condition =
                    self.compare(if operation == Binary::Less { Cc::LESS } else { Cc::BELOW }, a, b);
                self.asm.set(condition, RAX);
                return RAX;
            }
            Binary::Min => self.replace_if(Cc::GREATER, size, to, a, b),
            Binary::Max => self.replace_if(Cc::LESS, size, to, a, b),
            Binary::MinUnsigned => self.replace_if(Cc::ABOVE, size, to, a, b),
            Binary::MaxUnsigned => self.replace_if(Cc::BELOW, size, to, a, b),
            Binary::Mul => {
                let b = self.without_constant(b);
                self.asm.mov(Double, to, a);
                self.asm.imul(size, to, b);
            }
            Binary::MulHigh | Binary::MulHighUnsigned | Binary::MulHighMixed => {
                return self.multiply_high(operation, size, a, b);
            }
            Binary::Div | Binary::DivUnsigned | Binary::Rem | Binary::RemUnsigned => {
                self.divide(matches!(operation, Binary::Div | Binary::Rem), size, a, b);
                return if matches!(operation, Binary::Div | Binary::DivUnsigned) { RAX } else { RDX };
            }
            Binary::CarrylessMul | Binary::CarrylessMulHigh | Binary::CarrylessMulReversed => {
                self.multiply_carryless(operation, to, a, b);
            }
            Binary::BitSet => self.bit(Bit::Set, size, to, a, b),
            Binary::BitClear => self.bit(Bit::Reset, size, to, a, b),
            Binary::BitInvert => self.bit(Bit::Complement, size, to, a, b),
            Binary::BitExtract => {
                self.shift(Shift::Shr, size, to, a, b);
                self.asm.alu(Alu::And, Word, to, 1);
            }
        }
        to
    }

    pub(super) fn unary(&mut self, operation: Unary, rd: Register, a: Operand) {
        let to = self.allocation.result_register(rd);
        let a = self.without_constant(a);
        match operation {
            Unary::SignExtend(size) => self.asm.extend(size, true, to, a),
            Unary::ZeroExtend(size) => self.asm.extend(size, false, to, a),
            Unary::LeadingZeros(_) | Unary::TrailingZeros(_) | Unary::CountOnes(_)
                if !self.runtime.counts_bits =>
            {
                return self.exit_always();
            }
            Unary::LeadingZeros(width) => self.asm.count(Count::Lzcnt, width.into(), to, a),
            Unary::TrailingZeros(width) => self.asm.count(Count::Tzcnt, width.into(), to, a),
            Unary::CountOnes(width) => self.asm.count(Count::Popcnt, width.into(), to, a),
            Unary::SwapBytes => {
                self.asm.mov(Double, to, a);
                self.asm.bswap(to);
            }
            Unary::FillBytes => {
                let a = self.in_register(a, RAX);
                self.asm.copy_to_xmm(Double, XMM0, a);
                self.asm.packed(Packed::Xor, XMM1, XMM1);
                self.asm.packed(Packed::EqualBytes, XMM0, XMM1);
                self.asm.copy_from_xmm(Double, to, XMM0);
                self.asm.single(Single::Not, Double, to);
            }
        }
        self.set(rd, to);
    }

    pub(super) fn shift_add(&mut self, rd: Register, a: Operand, a_width: Width, shift: u8, b: Operand) {
        let to = self.allocation.result_register(rd);
        if b == Operand::Imm(0) {
            self.asm.mov(a_width.into(), to, a);
            self.asm.shift(Shift::Shl, Double, to, Some(shift));
            return self.set(rd, to);
        }
        let index = match (a, a_width) {
            (Operand::Reg(a), Width::Double) if shift <= 3 => a,
            _ => {
                self.asm.mov(a_width.into(), RCX, a);
                RCX
            }
        };
        // An address can scale its index by at most 8.
        if shift > 3 {
            self.asm.shift(Shift::Shl, Double, index, Some(shift - 3));
        }
        let base = self.in_register(b, RAX);
        self.asm.lea(Double, to, base.indexed(index, shift.min(3)));
        self.set(rd, to);
    }

    /// Extends the low `size` bytes of `value`, which must not be a constant, and writes them to `rd`.
    pub(super) fn set_extended(&mut self, rd: Register, size: Size, is_signed: bool, value: Operand) {
        if size == Double {
            return self.set(rd, value);
        }
        self.asm.extend(size, is_signed, self.allocation.result_register(rd), value);
        self.set(rd, self.allocation.result_register(rd));
    }

    /// Returns an operand with the same value that is not a constant. May overwrite rcx.
    fn without_constant(&mut self, value: Operand) -> Operand {
        match value {
            Operand::Imm(_) => self.in_register(value, RCX).into(),
            _ => value,
        }
    }

    fn alu(&mut self, operation: Alu, size: Size, to: Reg, a: Operand, b: Operand) {
        self.asm.mov(Double, to, a);
        self.asm.alu(operation, size, to, b);
    }

    fn alu_with_inverse(&mut self, operation: Alu, size: Size, to: Reg, a: Operand, b: Operand) {
        self.asm.mov(Double, RCX, b);
        self.asm.single(Single::Not, Double, RCX);
        self.alu(operation, size, to, a, RCX.into());
    }

    /// Shifts `a` by `b` bits. The host reduces the count modulo the width, as RISC-V does.
    fn shift(&mut self, operation: Shift, size: Size, to: Reg, a: Operand, b: Operand) {
        let count = match b {
            Operand::Imm(count) => Some(count as u8),
            _ => {
                self.asm.mov(Word, RCX, b);
                None
            }
        };
        self.asm.mov(Double, to, a);
        self.asm.shift(operation, size, to, count);
    }

    /// Sets `to` to `b` if comparing `a` with `b` satisfies the condition, and otherwise to `a`.
    fn replace_if(&mut self, condition: Cc, size: Size, to: Reg, a: Operand, b: Operand) {
        let b = self.without_constant(b);
        self.alu(Alu::Cmp, size, to, a, b);
        self.asm.cmov(condition, size, to, b);
    }

    fn bit(&mut self, operation: Bit, size: Size, to: Reg, a: Operand, number: Operand) {
        let number = match number {
            Operand::Mem(_) => self.in_register(number, RCX).into(),
            _ => number,
        };
        self.asm.mov(Double, to, a);
        self.asm.bit(operation, size, to, number);
    }

    fn multiply_high(&mut self, operation: Binary, size: Size, a: Operand, b: Operand) -> Reg {
        let b = self.without_constant(b);
        self.asm.mov(Double, RAX, a);
        self.asm.single(if operation == Binary::MulHigh { Single::Imul } else { Single::Mul }, size, b);
        if operation == Binary::MulHighMixed {
            // Reading a negative `a` as unsigned adds `b` to the high half.
            self.shift(Shift::Sar, size, RAX, a, Operand::Imm(63));
            self.asm.alu(Alu::And, size, RAX, b);
            self.asm.alu(Alu::Sub, size, RDX, RAX);
        }
        RDX
    }

    fn multiply_carryless(&mut self, operation: Binary, to: Reg, a: Operand, b: Operand) {
        if !self.runtime.has_pclmulqdq {
            return self.exit_always();
        }
        for (xmm, value) in [(XMM0, a), (XMM1, b)] {
            let value = self.in_register(value, RAX);
            self.asm.copy_to_xmm(Double, xmm, value);
        }
        self.asm.carryless_multiply(XMM0, XMM1);
        self.asm.copy_from_xmm(Double, RCX, XMM0);
        if operation == Binary::CarrylessMul {
            return self.asm.mov(Double, to, RCX);
        }
        self.asm.packed(Packed::UnpackHigh, XMM0, XMM0);
        self.asm.copy_from_xmm(Double, to, XMM0);
        if operation == Binary::CarrylessMulReversed {
            // The result is bits 63 to 126 of the product.
            self.asm.shift(Shift::Shr, Double, RCX, Some(63));
            self.asm.lea(Double, to, RCX.indexed(to, 1));
        }
    }

    /// Puts the quotient into rax and the remainder into rdx.
    fn divide(&mut self, is_signed: bool, size: Size, a: Operand, b: Operand) {
        let divisor = self.in_register(b, RCX);
        let done = self.asm.new_label();
        let special = self.defer(Cold::SpecialDivisor { size, divisor, done });
        self.asm.mov(Double, RAX, a);
        if is_signed {
            self.asm.lea(size, RDX, divisor.at(1));
            self.asm.alu(Alu::Cmp, size, RDX, 1);
            self.asm.jump_if(Cc::BELOW_EQUAL, special);
            self.asm.sign_into_rdx(size);
            self.asm.single(Single::Idiv, size, divisor);
        } else {
            self.asm.test(size, divisor, divisor);
            self.asm.jump_if(Cc::EQUAL, special);
            self.asm.mov(Word, RDX, 0);
            self.asm.single(Single::Div, size, divisor);
        }
        self.asm.bind(done);
    }

    /// Divides rax by 0, or by a signed -1. The host's instructions would trap on the former, and could on the latter.
    pub(super) fn divide_by_special(&mut self, size: Size, divisor: Reg, done: Label) {
        self.asm.mov(Double, RDX, RAX);
        self.asm.mov(Double, RAX, -1);
        self.asm.test(size, divisor, divisor);
        self.asm.jump_if(Cc::EQUAL, done);
        self.asm.mov(Double, RAX, RDX);
        self.asm.single(Single::Neg, size, RAX);
        self.asm.mov(Word, RDX, 0);
        self.asm.jump(done);
    }
}
