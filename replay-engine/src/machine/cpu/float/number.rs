//! Unpacks and packs floating-point values. All software rounding happens in this module.

use super::{Environment, Format, Rounding, flag};

/// A finite nonzero number, `significand * 2^exponent`.
///
/// If the significand is inexact, its lowest bit is a sticky bit that stands for all discarded bits. The
/// significand then has enough extra precision that the sticky bit affects only rounding.
#[derive(Clone, Copy, Debug)]
pub(super) struct Number {
    pub(super) negative: bool,
    pub(super) exponent: i32,
    pub(super) significand: u128,
}

/// An unpacked floating-point value. Callers must handle NaNs first, with [`has_nan`].
#[derive(Clone, Copy, Debug)]
pub(super) enum Value {
    /// Zero. The field is `true` for negative zero.
    Zero(bool),
    /// Infinity. The field is `true` for negative infinity.
    Infinity(bool),
    /// A normal or subnormal number.
    Finite(Number),
}

impl Value {
    pub(super) fn unpack<F: Format>(bits: u64) -> Value {
        let negative = bits & F::SIGN != 0;
        let fraction = bits & ((1 << F::FRACTION) - 1);
        let magnitude = bits & (F::SIGN - 1);
        if magnitude >= F::INFINITY {
            return Value::Infinity(negative);
        }
        if magnitude == 0 {
            return Value::Zero(negative);
        }
        let field = (magnitude >> F::FRACTION) as i32;
        let hidden = if field == 0 { 0 } else { 1 << F::FRACTION };
        Value::Finite(Number {
            negative,
            exponent: field.max(1) - F::BIAS - F::FRACTION as i32,
            significand: u128::from(fraction | hidden),
        })
    }

    pub(super) fn pack<F: Format>(self, env: &mut Environment) -> u64 {
        match self {
            Value::Zero(negative) => sign::<F>(negative),
            Value::Infinity(negative) => sign::<F>(negative) | F::INFINITY,
            Value::Finite(number) => number.round::<F>(env),
        }
    }

    pub(super) fn is_negative(self) -> bool {
        match self {
            Value::Zero(negative) | Value::Infinity(negative) => negative,
            Value::Finite(number) => number.negative,
        }
    }
}

impl Number {
    /// Shifts the significand left until its leading one is at position `bit`, and adjusts the exponent to
    /// keep the value. The leading one must not already be above `bit`.
    pub(super) fn normalize_to(self, bit: u32) -> Number {
        let up = bit - self.leading_bit();
        Number { significand: self.significand << up, exponent: self.exponent - up as i32, ..self }
    }

    fn leading_bit(self) -> u32 {
        assert!(self.significand != 0, "the significand of a `Number` is zero");
        127 - self.significand.leading_zeros()
    }

    /// Rounds the number to format `F`, raising NX, UF and OF as needed.
    pub(super) fn round<F: Format>(self, env: &mut Environment) -> u64 {
        // Compute the exponent of the leading one, and left-align the significand.
        let exponent = self.exponent + self.leading_bit() as i32;
        let significand = self.significand << self.significand.leading_zeros();
        if exponent > F::BIAS {
            return self.overflow::<F>(env);
        }
        // The number of bits of precision that the result loses by being subnormal, or 0 for a normal result.
        let missing = (1 - F::BIAS - exponent).max(0) as u32;
        let extra_bits = 128 - F::PRECISION;
        let (kept, is_inexact) = env.rounding.shift(self.negative, significand, extra_bits + missing);
        if is_inexact {
            env.raise(flag::NX);
            // RISC-V detects tininess after rounding: a result underflows only if it would still be below the
            // normal range when rounded with an unbounded exponent.
            let reaches_normal = missing == 1
                && env.rounding.shift(self.negative, significand, extra_bits).0 == 1 << F::PRECISION;
            if missing > 0 && !reaches_normal {
                env.raise(flag::UF);
            }
        }
        // Put the biased exponent minus one in the exponent field. Adding `kept` then increments the field,
        // because the implicit leading bit of `kept` lies on the field's lowest bit. The addition also gives
        // the right exponent if rounding turns a subnormal into a normal number, or reaches the next power of
        // two.
        let field = (exponent + F::BIAS - 1).max(0) as u64;
        let magnitude = (field << F::FRACTION) + kept as u64;
        if magnitude >= F::INFINITY {
            return self.overflow::<F>(env);
        }
        sign::<F>(self.negative) | magnitude
    }

    fn overflow<F: Format>(self, env: &mut Environment) -> u64 {
        env.raise(flag::OF | flag::NX);
        let stays_finite = match env.rounding {
            Rounding::NearestEven | Rounding::NearestAway => false,
            Rounding::TowardZero => true,
            Rounding::Down => !self.negative,
            Rounding::Up => self.negative,
        };
        sign::<F>(self.negative) | (F::INFINITY - u64::from(stays_finite))
    }

    /// Rounds the magnitude to an integer. Returns that integer and whether it is inexact. If the exponent
    /// exceeds 64, the value cannot fit in a 64-bit register, and the returned integer is `u128::MAX`.
    pub(super) fn integer(self, rounding: Rounding) -> (u128, bool) {
        match self.exponent {
            65.. => (u128::MAX, false),
            0..65 => (self.significand << self.exponent, false),
            _ => rounding.shift(self.negative, self.significand, self.exponent.unsigned_abs()),
        }
    }
}

impl Rounding {
    /// Rounds `significand / 2^dropped` to an integer, and returns it with a flag for an inexact result.
    /// `dropped` and `significand` must be nonzero.
    fn shift(self, negative: bool, significand: u128, dropped: u32) -> (u128, bool) {
        let kept = significand.checked_shr(dropped).unwrap_or(0);
        // Shift the discarded bits to the top of a `u128`. If more than 128 bits are dropped, the discarded
        // value is less than half a unit in the last place. Use 1 in that case, because all nonzero values
        // below that half round the same way.
        let rest = if dropped <= 128 { significand << (128 - dropped) } else { 1 };
        let half = 1u128 << 127;
        let rounds_up = match self {
            Rounding::NearestEven => rest > half || (rest == half && kept & 1 == 1),
            Rounding::TowardZero => false,
            Rounding::Down => negative && rest != 0,
            Rounding::Up => !negative && rest != 0,
            Rounding::NearestAway => rest >= half,
        };
        (kept + u128::from(rounds_up), rest != 0)
    }
}

/// Returns whether any operand is a NaN. Raises NV if any operand is a signaling NaN.
pub(super) fn has_nan<F: Format>(operands: &[u64], env: &mut Environment) -> bool {
    if operands.iter().any(|bits| is_signaling::<F>(*bits)) {
        env.raise(flag::NV);
    }
    operands.iter().any(|bits| is_nan::<F>(*bits))
}

pub(super) fn is_nan<F: Format>(bits: u64) -> bool {
    bits & (F::SIGN - 1) > F::INFINITY
}

pub(super) fn is_signaling<F: Format>(bits: u64) -> bool {
    is_nan::<F>(bits) && bits & F::QUIET == 0
}

pub(super) fn sign<F: Format>(negative: bool) -> u64 {
    if negative { F::SIGN } else { 0 }
}

/// Shifts `significand` right by `right` bits, and sets the lowest bit if any discarded bit was set.
pub(super) fn shift_right_sticky(significand: u128, right: u32) -> u128 {
    let kept = significand.checked_shr(right).unwrap_or(0);
    let lost = if right < 128 { kept << right != significand } else { significand != 0 };
    kept | u128::from(lost)
}
