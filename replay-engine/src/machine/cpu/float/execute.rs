//! Executes F and D instructions, including NaN boxing and the updates of `fcsr` and `mstatus.FS`.

use super::convert::Integer;
use super::{Double, Environment, Format, Rounding, Single, arithmetic, compare, convert, flag};
use crate::machine::hart::{Trap, status};
use crate::machine::isa::decode::float::DYNAMIC;
use crate::machine::isa::op::{Code, Op};
use crate::machine::{HostInterface, Machine};

/// The upper 32 bits of a register, which are all ones in a NaN-boxed single-precision value.
const NAN_BOX: u64 = 0xffff_ffff << 32;

/// Converts between a format and its representation in a 64-bit floating-point register.
trait Register: Format {
    /// Extracts the number from a register value. A value that is not properly NaN-boxed reads as the
    /// canonical NaN.
    fn unboxed(bits: u64) -> u64;
    /// Returns the register value for a number, NaN-boxed if the format is narrower than 64 bits.
    fn boxed(bits: u64) -> u64;
}

impl Register for Single {
    fn unboxed(bits: u64) -> u64 {
        if bits & NAN_BOX == NAN_BOX { bits & !NAN_BOX } else { Single::NAN }
    }
    fn boxed(bits: u64) -> u64 {
        bits | NAN_BOX
    }
}

impl Register for Double {
    fn unboxed(bits: u64) -> u64 {
        bits
    }
    fn boxed(bits: u64) -> u64 {
        bits
    }
}

impl Machine {
    /// Executes an F or D instruction. It is not inlined into `execute`, to keep the code for integer
    /// instructions small.
    #[inline(never)]
    pub(in crate::machine) fn execute_float(
        &mut self,
        op: Op,
        pc: u64,
        next: u64,
        host: &mut dyn HostInterface,
    ) -> Result<u64, Trap> {
        if self.hart.mstatus & status::FS == 0 {
            return Err(self.illegal(pc));
        }
        let at = self.x(op.rs1).wrapping_add(op.imm as i64 as u64);
        match op.code {
            Code::Flw => {
                let bits = self.load::<4>(at, host)?;
                self.set_f(op.rd, Single::boxed(bits));
            }
            Code::Fld => {
                let bits = self.load::<8>(at, host)?;
                self.set_f(op.rd, bits);
            }
            Code::Fsw => self.store::<4>(at, self.f(op.rs2) & !NAN_BOX, host)?,
            Code::Fsd => self.store::<8>(at, self.f(op.rs2), host)?,
            _ => {
                let Some(rounding) = self.rounding(op) else {
                    return Err(self.illegal(pc));
                };
                let is_inexact = self.hart.fcsr & flag::NX != 0;
                let mut env = Environment { is_inexact, ..Environment::new(rounding) };
                if op.is_double() {
                    self.operate::<Double, Single>(op, &mut env);
                } else {
                    self.operate::<Single, Double>(op, &mut env);
                }
                if env.flags != 0 {
                    self.hart.fcsr |= env.flags;
                    self.hart.mstatus |= status::FS;
                }
            }
        }
        Ok(next)
    }

    fn rounding(&self, op: Op) -> Option<Rounding> {
        match op.rounding() {
            DYNAMIC => Rounding::from_bits(self.hart.fcsr >> 5),
            rm => Rounding::from_bits(rm),
        }
    }

    #[inline]
    fn f(&self, n: u8) -> u64 {
        self.hart.f[n as usize & 31]
    }

    #[inline]
    fn set_f(&mut self, n: u8, value: u64) {
        self.hart.f[n as usize & 31] = value;
        self.hart.mstatus |= status::FS;
    }

    /// Executes a non-memory instruction in format `F`. `G` is the other format, used for conversions.
    #[rustfmt::skip]
    fn operate<F: Register, G: Register>(&mut self, op: Op, env: &mut Environment) {
        use Code::*;
        let raw = self.f(op.rs1);
        let x = self.x(op.rs1);
        let a = F::unboxed(raw);
        let b = F::unboxed(self.f(op.rs2));
        let c = F::unboxed(self.f(op.rs3()));
        // Computes a fused multiply-add. Each argument is a sign mask that can negate the product or the
        // addend.
        let fused = |product: u64, term: u64, env: &mut Environment| {
            arithmetic::multiply_add::<F>(a ^ product, b, c ^ term, env)
        };
        let result = match op.code {
            Fmadd => fused(0, 0, env),
            Fmsub => fused(0, F::SIGN, env),
            Fnmsub => fused(F::SIGN, 0, env),
            Fnmadd => fused(F::SIGN, F::SIGN, env),
            Fadd => arithmetic::add::<F>(a, b, env),
            Fsub => arithmetic::subtract::<F>(a, b, env),
            Fmul => arithmetic::multiply::<F>(a, b, env),
            Fdiv => arithmetic::divide::<F>(a, b, env),
            Fsqrt => arithmetic::square_root::<F>(a, env),
            Fsgnj => a & !F::SIGN | b & F::SIGN,
            Fsgnjn => a & !F::SIGN | !b & F::SIGN,
            Fsgnjx => a ^ b & F::SIGN,
            Fmin => compare::minimum::<F>(a, b, env),
            Fmax => compare::maximum::<F>(a, b, env),
            FcvtFormat => convert::to_format::<G, F>(G::unboxed(raw), env),
            FcvtFromW => convert::from_integer::<F>(x, Integer::WORD, env),
            FcvtFromWu => convert::from_integer::<F>(x, Integer::WORD_UNSIGNED, env),
            FcvtFromL => convert::from_integer::<F>(x, Integer::LONG, env),
            FcvtFromLu => convert::from_integer::<F>(x, Integer::LONG_UNSIGNED, env),
            FmvFromX => x,
            _ => return self.set_x(op.rd, integer::<F>(op.code, raw, b, env)),
        };
        self.set_f(op.rd, F::boxed(result));
    }
}

/// Executes a floating-point instruction whose result goes to an integer register.
#[rustfmt::skip]
fn integer<F: Register>(code: Code, raw: u64, b: u64, env: &mut Environment) -> u64 {
    use Code::*;
    let a = F::unboxed(raw);
    match code {
        FcvtW => convert::to_integer::<F>(a, Integer::WORD, env),
        FcvtWu => convert::to_integer::<F>(a, Integer::WORD_UNSIGNED, env),
        FcvtL => convert::to_integer::<F>(a, Integer::LONG, env),
        FcvtLu => convert::to_integer::<F>(a, Integer::LONG_UNSIGNED, env),
        // `fmv.x.w` copies the raw bits without checking the NaN boxing.
        FmvX if F::WIDTH == 32 => raw as i32 as u64,
        FmvX => raw,
        Feq => u64::from(compare::equal::<F>(a, b, env)),
        Flt => u64::from(compare::less::<F>(a, b, env)),
        Fle => u64::from(compare::less_or_equal::<F>(a, b, env)),
        Fclass => compare::class::<F>(a),
        _ => unreachable!("{code:?} is not a floating-point instruction with an integer result"),
    }
}
