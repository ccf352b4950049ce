//! Compiles floating-point instructions.
//!
//! IEEE 754 allows only one result for each operation, so the host's result is right unless it is a NaN. Native code
//! does not track exception flags. It rounds only while the guest's inexact flag is already set, and leaves an
//! instruction to the interpreter if the result shows that it may have raised another flag:
//!
//! | flag | result |
//! |---|---|
//! | invalid operation | a NaN |
//! | overflow, division by zero | an infinity |
//! | underflow | at most the smallest normal number, but never from a sum, or from a factor that is zero |
//!
//! The floating-point registers stay in memory, and rcx points to them during each instruction.

use super::{Cold, Compiler};
use crate::ir::Size::{Double, Word};
use crate::ir::{Float, Location, Register, Size, Width};
use crate::x86::assembler::{Alu, Bit, Cc, Conversion, Label, Mem, Packed, Scalar, Shift, Single};
use crate::x86::registers::*;
use crate::{Access, FloatMode};

/// The check of a result whose exponent is outside the safe range. The result is used only if it is finite and a
/// factor is zero, which makes it exact.
pub(super) struct TinyResult {
    size: Size,
    factors: [Register; 2],
    factor_size: Size,
    accept: Label,
    exit: Label,
}

impl Compiler<'_> {
    pub(super) fn float_load(&mut self, rd: Register, from: Location) {
        self.require(FloatMode::Exact);
        let address = self.address(from, Access::Load);
        self.asm.mov(from.size, RAX, address);
        self.asm.mov(Double, RCX, field!(f));
        self.set_bits(rd, from.size);
    }

    pub(super) fn float_store(&mut self, value: Register, to: Location) {
        self.require(FloatMode::Exact);
        let address = self.address(to, Access::Store);
        self.mark_written(address, to.size);
        self.asm.mov(Double, RCX, field!(f));
        self.asm.mov(to.size, RCX, slot(value));
        self.asm.mov(to.size, address, RCX);
    }

    pub(super) fn float(&mut self, operation: Float, width: Width, rd: Register, [a, b]: [Register; 2]) {
        use Float::*;
        let size = Size::from(width);
        self.require(match operation {
            Add | Sub | Mul | Div | SquareRoot | MulAdd { .. } => FloatMode::Inexact,
            Convert | FromInteger { .. } | ToInteger { .. } => FloatMode::Inexact,
            Min | Max | CopySign | CopyOppositeSign | XorSign => FloatMode::Exact,
            FromBits | ToBits | Equal | Less | LessEqual => FloatMode::Exact,
        });
        self.asm.mov(Double, RCX, field!(f));
        match operation {
            Add | Sub => {
                self.arithmetic(if operation == Add { Scalar::Add } else { Scalar::Sub }, size, a, b);
                self.load_exponent(size);
                self.asm.alu(Alu::Cmp, Word, RAX, exponent_max(size));
                self.exit_if(Cc::EQUAL);
            }
            Mul | Div => {
                self.arithmetic(if operation == Mul { Scalar::Mul } else { Scalar::Div }, size, a, b);
                self.check_range(size, [a, b], size);
            }
            SquareRoot => {
                self.load_number(size, a);
                self.asm.scalar(Scalar::Sqrt, size, XMM0, XMM0);
                self.check_range(size, [a, a], size);
            }
            MulAdd { .. } if !self.runtime.has_fma => return self.exit_always(),
            MulAdd { c, negates_product, negates_addend } => {
                let [factor, other_factor] = [a, b].map(|register| self.operand(size, register));
                self.load_number(size, c);
                self.asm.scalar(Scalar::Load, size, XMM1, factor);
                self.asm.multiply_add(size, [negates_product, negates_addend], XMM0, XMM1, other_factor);
                self.check_range(size, [a, b], size);
            }
            Min | Max => self.select(operation == Min, size, a, b),
            Convert => {
                let from = if size == Double { Word } else { Double };
                self.load_number(from, a);
                self.asm.scalar(Scalar::Convert, from, XMM0, XMM0);
                self.check_range(size, [a, a], from);
            }
            FromInteger { integer, is_signed } => self.convert_integer(size, a, integer, is_signed),
            CopySign | CopyOppositeSign | XorSign => {
                self.inject_sign(operation, size, a, b);
                return self.set_bits(rd, size);
            }
            FromBits => {
                self.asm.mov(Double, RAX, self.allocation.place(a));
                return self.set_bits(rd, size);
            }
            ToBits => return self.set_extended(rd, size, true, slot(a).into()),
            ToInteger { integer, is_signed, truncates } => {
                self.round_to_integer(size, a, integer, is_signed, truncates);
                return self.set_extended(rd, integer.into(), true, RAX.into());
            }
            Equal | Less | LessEqual => {
                self.asm.alu(Alu::Xor, Word, RAX, RAX);
                self.compare_numbers(size, a, b);
                let condition = match operation {
                    Equal => Cc::EQUAL,
                    Less => Cc::BELOW,
                    _ => Cc::BELOW_EQUAL,
                };
                self.asm.set(condition, RAX);
                return self.set(rd, RAX);
            }
        }
        self.asm.scalar(Scalar::Store, size, XMM0, slot(rd));
        self.box_result(rd, size);
    }

    /// Leaves the instruction to the interpreter unless the hart's mode is at least `mode`.
    fn require(&mut self, mode: FloatMode) {
        if self.float_mode < mode {
            self.float_mode = mode;
            self.asm.alu(Alu::Cmp, Word, field!(float_mode), mode as i32);
            self.exit_if(Cc::BELOW);
        }
    }

    /// Returns the place of an operand, after checking that a single-precision value is NaN-boxed.
    fn operand(&mut self, size: Size, register: Register) -> Mem {
        if size == Word {
            self.asm.alu(Alu::Cmp, Word, slot(register).plus(4), -1);
            self.exit_if(Cc::NOT_EQUAL);
        }
        slot(register)
    }

    fn load_number(&mut self, size: Size, register: Register) {
        let number = self.operand(size, register);
        self.asm.scalar(Scalar::Load, size, XMM0, number);
    }

    /// Writes the bits in rax to `rd`.
    fn set_bits(&mut self, rd: Register, size: Size) {
        self.asm.mov(size, slot(rd), RAX);
        self.box_result(rd, size);
    }

    fn box_result(&mut self, rd: Register, size: Size) {
        if size == Word {
            self.asm.mov(Word, slot(rd).plus(4), -1);
        }
    }

    fn arithmetic(&mut self, operation: Scalar, size: Size, a: Register, b: Register) {
        self.load_number(size, a);
        let b = self.operand(size, b);
        self.asm.scalar(operation, size, XMM0, b);
    }

    /// Loads `a` into xmm0 and compares it with `b`. The interpreter handles NaNs.
    fn compare_numbers(&mut self, size: Size, a: Register, b: Register) {
        self.load_number(size, a);
        let b = self.operand(size, b);
        self.asm.compare_floats(size, XMM0, b);
        self.exit_if(Cc::PARITY);
    }

    /// Puts the minimum or maximum into xmm0. Of two zeros, the host returns the second operand regardless of the
    /// signs. This code therefore computes both orders, and combines their sign bits.
    fn select(&mut self, is_minimum: bool, size: Size, a: Register, b: Register) {
        let (operation, combine) =
            if is_minimum { (Scalar::Min, Packed::Or) } else { (Scalar::Max, Packed::And) };
        self.compare_numbers(size, a, b);
        self.asm.scalar(Scalar::Load, size, XMM1, slot(b));
        self.asm.scalar(operation, size, XMM0, slot(b));
        self.asm.scalar(operation, size, XMM1, slot(a));
        self.asm.packed(combine, XMM0, XMM1);
    }

    /// Puts `a` with a new sign into rax.
    fn inject_sign(&mut self, operation: Float, size: Size, a: Register, b: Register) {
        let sign = 8 * size as u8 - 1;
        let is_move = a == b && operation == Float::CopySign;
        let [a, b] = [a, b].map(|register| self.operand(size, register));
        self.asm.mov(size, RAX, b);
        if is_move {
            return;
        }
        if operation != Float::XorSign {
            self.asm.alu(Alu::Xor, size, RAX, a);
        }
        if operation == Float::CopyOppositeSign {
            self.asm.single(Single::Not, size, RAX);
        }
        // The sign bit of rax now says whether the sign of `a` must change.
        self.asm.shift(Shift::Shr, size, RAX, Some(sign));
        self.asm.shift(Shift::Shl, size, RAX, Some(sign));
        self.asm.alu(Alu::Xor, size, RAX, a);
    }

    /// Converts the integer register `a`, and puts the result into xmm0.
    fn convert_integer(&mut self, size: Size, a: Register, integer: Width, is_signed: bool) {
        let value = self.in_register(self.allocation.place(a), RAX);
        self.asm.extend(integer.into(), is_signed, RAX, value);
        if integer == Width::Double && !is_signed {
            self.asm.test(Double, RAX, RAX);
            self.exit_if(Cc::SIGN);
        }
        // The conversion keeps the upper bits of xmm0, and would otherwise wait for them.
        self.asm.packed(Packed::Xor, XMM0, XMM0);
        self.asm.convert(Conversion::FromInteger, size, Double, XMM0, RAX);
    }

    /// Converts `a` to an integer in rax. The interpreter handles a value that is out of range.
    fn round_to_integer(
        &mut self,
        size: Size,
        a: Register,
        integer: Width,
        is_signed: bool,
        truncates: bool,
    ) {
        let number = self.operand(size, a);
        let conversion = if truncates { Conversion::Truncate } else { Conversion::Round };
        let integer = Size::from(integer);
        self.asm.convert(conversion, size, if is_signed { integer } else { Double }, RAX, number);
        // The host returns the most negative integer for a value that is out of range.
        if is_signed {
            self.asm.alu(Alu::Cmp, integer, RAX, 1);
            self.exit_if(Cc::OVERFLOW);
        } else if integer == Word {
            self.asm.mov(Word, RCX, RAX);
            self.asm.alu(Alu::Cmp, Double, RCX, RAX);
            self.exit_if(Cc::NOT_EQUAL);
        } else {
            self.asm.bit(Bit::Test, Double, RAX, 63);
            self.exit_if(Cc::BELOW);
        }
    }

    /// Puts the biased exponent of the number in xmm0 into eax.
    fn load_exponent(&mut self, size: Size) {
        self.asm.copy_from_xmm(size, RAX, XMM0);
        self.asm.alu(Alu::Add, size, RAX, RAX);
        self.asm.shift(Shift::Shr, size, RAX, Some(8 * size as u8 - exponent_max(size).count_ones() as u8));
    }

    /// Checks that the result in xmm0 is finite and at least twice the smallest normal number, or exact.
    fn check_range(&mut self, size: Size, factors: [Register; 2], factor_size: Size) {
        let accept = self.asm.new_label();
        let exit = self.exit_label();
        let tiny = self.defer(Cold::TinyResult(TinyResult { size, factors, factor_size, accept, exit }));
        self.load_exponent(size);
        self.asm.alu(Alu::Sub, Word, RAX, 2);
        self.asm.alu(Alu::Cmp, Word, RAX, exponent_max(size) - 2);
        self.asm.jump_if(Cc::ABOVE_EQUAL, tiny);
        self.asm.bind(accept);
    }

    pub(super) fn check_tiny_result(&mut self, check: TinyResult) {
        self.asm.alu(Alu::Cmp, Word, RAX, exponent_max(check.size) - 2);
        self.asm.jump_if(Cc::EQUAL, check.exit);
        for factor in check.factors {
            // Doubling the bits discards the sign.
            self.asm.mov(check.factor_size, RAX, slot(factor));
            self.asm.alu(Alu::Add, check.factor_size, RAX, RAX);
            self.asm.jump_if(Cc::EQUAL, check.accept);
        }
        self.asm.jump(check.exit);
    }
}

fn slot(register: Register) -> Mem {
    RCX.at(8 * i32::from(register.number()))
}

/// Returns the biased exponent of infinities and NaNs.
fn exponent_max(size: Size) -> i32 {
    if size == Double { 0x7ff } else { 0xff }
}
