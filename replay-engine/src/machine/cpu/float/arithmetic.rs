//! Floating-point addition, multiplication, division and square root.
//!
//! Each operation first tries the fast path in `host.rs`, and otherwise computes the result with integers.

use super::number::{Number, Value, has_nan, shift_right_sticky};
use super::{Environment, Format, Rounding, flag, host};

/// The bit position to which [`finite_sum`] normalizes both operands. It leaves one bit for the carry.
const ALIGNED_LEADING_BIT: u32 = 126;

/// Returns `a + b`.
pub fn add<F: Format>(a: u64, b: u64, env: &mut Environment) -> u64 {
    if let Some(sum) = host::add::<F>(a, b, env) {
        return sum;
    }
    if has_nan::<F>(&[a, b], env) {
        return F::NAN;
    }
    rounded_sum::<F>(Value::unpack::<F>(a), Value::unpack::<F>(b), env)
}

/// Returns `a - b`.
pub fn subtract<F: Format>(a: u64, b: u64, env: &mut Environment) -> u64 {
    add::<F>(a, b ^ F::SIGN, env)
}

/// Returns `a * b`.
pub fn multiply<F: Format>(a: u64, b: u64, env: &mut Environment) -> u64 {
    if let Some(product) = host::multiply::<F>(a, b, env) {
        return product;
    }
    if has_nan::<F>(&[a, b], env) {
        return F::NAN;
    }
    match product(Value::unpack::<F>(a), Value::unpack::<F>(b)) {
        Some(product) => product.pack::<F>(env),
        None => env.invalid::<F>(),
    }
}

/// Returns `a * b + c`, rounded once.
pub fn multiply_add<F: Format>(a: u64, b: u64, c: u64, env: &mut Environment) -> u64 {
    if let Some(sum) = host::multiply_add::<F>(a, b, c, env) {
        return sum;
    }
    let is_nan = has_nan::<F>(&[a, b, c], env);
    if has_nan::<F>(&[a, b], env) {
        return F::NAN;
    }
    // Infinity times zero is invalid even if a quiet NaN is added.
    let Some(product) = product(Value::unpack::<F>(a), Value::unpack::<F>(b)) else {
        return env.invalid::<F>();
    };
    if is_nan {
        return F::NAN;
    }
    rounded_sum::<F>(product, Value::unpack::<F>(c), env)
}

/// Returns `a / b`.
pub fn divide<F: Format>(a: u64, b: u64, env: &mut Environment) -> u64 {
    use Value::{Finite, Infinity, Zero};
    if let Some(quotient) = host::divide::<F>(a, b, env) {
        return quotient;
    }
    if has_nan::<F>(&[a, b], env) {
        return F::NAN;
    }
    let a = Value::unpack::<F>(a);
    let b = Value::unpack::<F>(b);
    let negative = a.is_negative() != b.is_negative();
    let quotient = match (a, b) {
        (Infinity(_), Infinity(_)) | (Zero(_), Zero(_)) => return env.invalid::<F>(),
        (Infinity(_), _) => Infinity(negative),
        (Zero(_), _) | (_, Infinity(_)) => Zero(negative),
        (Finite(_), Zero(_)) => {
            env.raise(flag::DZ);
            Infinity(negative)
        }
        (Finite(a), Finite(b)) => {
            // Divide a 128-bit dividend by a 64-bit divisor. The quotient has 64 or 65 bits, and the
            // remainder becomes the sticky bit.
            let a = a.normalize_to(127);
            let b = b.normalize_to(63);
            let quotient = a.significand / b.significand;
            let rest = a.significand % b.significand;
            let significand = quotient | u128::from(rest != 0);
            Finite(Number { negative, exponent: a.exponent - b.exponent, significand })
        }
    };
    quotient.pack::<F>(env)
}

/// Returns the square root of `a`.
pub fn square_root<F: Format>(a: u64, env: &mut Environment) -> u64 {
    if let Some(root) = host::square_root::<F>(a, env) {
        return root;
    }
    if has_nan::<F>(&[a], env) {
        return F::NAN;
    }
    let root = match Value::unpack::<F>(a) {
        Value::Finite(number) if !number.negative => {
            // Normalize so that the exponent is even and the integer square root has 64 bits.
            let high = number.normalize_to(127);
            let even = if high.exponent % 2 == 0 { high } else { number.normalize_to(126) };
            let root = even.significand.isqrt();
            let significand = root | u128::from(root * root != even.significand);
            Value::Finite(Number { negative: false, exponent: even.exponent / 2, significand })
        }
        positive @ (Value::Zero(_) | Value::Infinity(false)) => positive,
        Value::Finite(_) | Value::Infinity(true) => return env.invalid::<F>(),
    };
    root.pack::<F>(env)
}

/// Returns the exact product, or `None` for infinity times zero.
fn product(a: Value, b: Value) -> Option<Value> {
    use Value::{Finite, Infinity, Zero};
    let negative = a.is_negative() != b.is_negative();
    Some(match (a, b) {
        (Infinity(_), Zero(_)) | (Zero(_), Infinity(_)) => return None,
        (Infinity(_), _) | (_, Infinity(_)) => Infinity(negative),
        (Zero(_), _) | (_, Zero(_)) => Zero(negative),
        (Finite(a), Finite(b)) => Finite(Number {
            negative,
            exponent: a.exponent + b.exponent,
            significand: a.significand * b.significand,
        }),
    })
}

/// Adds two exact values and rounds the result.
fn rounded_sum<F: Format>(a: Value, b: Value, env: &mut Environment) -> u64 {
    use Value::{Finite, Infinity, Zero};
    // If the operands cancel exactly, the sum is +0, except that it is -0 when rounding down.
    let exact_zero = Zero(env.rounding == Rounding::Down);
    let sum = match (a, b) {
        (Infinity(a), Infinity(b)) if a != b => return env.invalid::<F>(),
        (Infinity(_), _) => a,
        (_, Infinity(_)) => b,
        (Zero(a), Zero(b)) => {
            if a == b {
                Zero(a)
            } else {
                exact_zero
            }
        }
        (Zero(_), Finite(_)) => b,
        (Finite(_), Zero(_)) => a,
        (Finite(a), Finite(b)) => finite_sum(a, b).map_or(exact_zero, Finite),
    };
    sum.pack::<F>(env)
}

/// Adds two exact numbers, keeping a sticky bit. Returns `None` if the sum is zero.
///
/// The sticky bit is sufficient even if a subtraction cancels many leading bits. That happens only if the
/// exponents differ by at most one, so aligning the operands shifts out at most one bit. This bit is zero,
/// because even a product uses at most 106 of the 127 bits.
fn finite_sum(a: Number, b: Number) -> Option<Number> {
    let a = a.normalize_to(ALIGNED_LEADING_BIT);
    let b = b.normalize_to(ALIGNED_LEADING_BIT);
    let a_is_larger = (a.exponent, a.significand) >= (b.exponent, b.significand);
    let (large, small) = if a_is_larger { (a, b) } else { (b, a) };
    let distance = large.exponent.abs_diff(small.exponent);
    let aligned = shift_right_sticky(small.significand, distance);
    let significand = if large.negative == small.negative {
        large.significand + aligned
    } else {
        large.significand - aligned
    };
    (significand != 0).then_some(Number { significand, ..large })
}
