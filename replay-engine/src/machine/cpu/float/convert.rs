//! Conversions between integers, single precision and double precision.

use super::number::{Number, Value, has_nan, is_nan};
use super::{Environment, Format, flag};

/// An integer type that `fcvt` converts from or to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Integer {
    /// The width in bits, 32 or 64.
    pub width: u32,
    /// Whether the type is signed.
    pub is_signed: bool,
}

impl Integer {
    /// A signed 32-bit integer (suffix `w`).
    pub const WORD: Integer = Integer { width: 32, is_signed: true };
    /// An unsigned 32-bit integer (suffix `wu`).
    pub const WORD_UNSIGNED: Integer = Integer { width: 32, is_signed: false };
    /// A signed 64-bit integer (suffix `l`).
    pub const LONG: Integer = Integer { width: 64, is_signed: true };
    /// An unsigned 64-bit integer (suffix `lu`).
    pub const LONG_UNSIGNED: Integer = Integer { width: 64, is_signed: false };

    /// Returns the largest magnitude that the type can represent with the given sign.
    fn bound(self, negative: bool) -> u128 {
        match (self.is_signed, negative) {
            (true, true) => 1 << (self.width - 1),
            (true, false) => (1 << (self.width - 1)) - 1,
            (false, true) => 0,
            (false, false) => (1 << self.width) - 1,
        }
    }
}

/// Converts `a` to an integer register value. A 32-bit result is sign-extended even if it is unsigned.
///
/// An out-of-range value raises NV and saturates. A NaN raises NV and gives the largest integer.
pub fn to_integer<F: Format>(a: u64, to: Integer, env: &mut Environment) -> u64 {
    let value = Value::unpack::<F>(a);
    let (magnitude, is_inexact) = match value {
        Value::Zero(_) => (0, false),
        Value::Infinity(_) => (u128::MAX, false),
        Value::Finite(number) => number.integer(env.rounding),
    };
    let negative = value.is_negative() && !is_nan::<F>(a);
    let bound = to.bound(negative);
    if magnitude > bound {
        env.raise(flag::NV);
    } else if is_inexact {
        env.raise(flag::NX);
    }
    let magnitude = magnitude.min(bound) as u64;
    let integer = if negative { magnitude.wrapping_neg() } else { magnitude };
    if to.width == 32 { integer as i32 as u64 } else { integer }
}

/// Converts the integer register value `a` to format `F`.
pub fn from_integer<F: Format>(a: u64, from: Integer, env: &mut Environment) -> u64 {
    let (negative, magnitude) = match from {
        Integer::WORD => ((a as i32) < 0, u64::from((a as i32).unsigned_abs())),
        Integer::WORD_UNSIGNED => (false, u64::from(a as u32)),
        Integer { is_signed: true, .. } => ((a as i64) < 0, (a as i64).unsigned_abs()),
        _ => (false, a),
    };
    if magnitude == 0 {
        return 0;
    }
    Number { negative, exponent: 0, significand: u128::from(magnitude) }.round::<F>(env)
}

/// Converts `a` from format `From` to format `To`.
pub fn to_format<From: Format, To: Format>(a: u64, env: &mut Environment) -> u64 {
    if has_nan::<From>(&[a], env) {
        return To::NAN;
    }
    Value::unpack::<From>(a).pack::<To>(env)
}
