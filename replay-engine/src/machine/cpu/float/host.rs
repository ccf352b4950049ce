//! A fast path that uses the host's floating-point unit when no exception flag can change.
//!
//! The inexact flag (NX) stays set until software clears it. While it is set, an operation does not need to
//! know whether its result is exact. The host is used if NX is set and all of these conditions hold:
//!
//! - The rounding mode is round to nearest, ties to even, which is the only mode that Rust supports.
//! - Every operand is normal or zero. This excludes infinities, host-specific NaN payloads, and subnormals,
//!   which are slow on many hosts.
//! - The result is finite and larger than the smallest normal number, or is a zero caused by a zero operand.
//!   Such a result cannot raise NV, DZ, OF or UF.
//!
//! Otherwise these functions return `None`, and the caller uses the software implementation. Both paths give
//! identical bits on every host. IEEE 754 allows only one result for addition, multiplication, division,
//! square root and fused multiply-add, and Rust follows it on x86-64 (which uses SSE2, never the x87) and on
//! aarch64. `mul_add` always rounds once, whether it compiles to an instruction or to a call of the C
//! library's `fma`.

use super::{Environment, Format, Rounding};
use std::ops::{Add, Div, Mul};

/// A native floating-point type of the host.
///
/// The trait is sealed by its private module, so a [`Format`] can use only `f32` or `f64`.
pub trait Float: Copy + Add<Output = Self> + Mul<Output = Self> + Div<Output = Self> {
    /// Reinterprets the low bits of `bits` as a floating-point number.
    fn from_raw(bits: u64) -> Self;
    /// Returns the bit pattern of the number.
    fn bits(self) -> u64;
    /// Returns the square root.
    fn square_root(self) -> Self;
    /// Returns `self * b + c`, rounded once.
    fn multiply_add(self, b: Self, c: Self) -> Self;
}

impl Float for f32 {
    fn from_raw(bits: u64) -> f32 {
        f32::from_bits(bits as u32)
    }
    fn bits(self) -> u64 {
        u64::from(self.to_bits())
    }
    fn square_root(self) -> f32 {
        self.sqrt()
    }
    fn multiply_add(self, b: f32, c: f32) -> f32 {
        self.mul_add(b, c)
    }
}

impl Float for f64 {
    fn from_raw(bits: u64) -> f64 {
        f64::from_bits(bits)
    }
    fn bits(self) -> u64 {
        self.to_bits()
    }
    fn square_root(self) -> f64 {
        self.sqrt()
    }
    fn multiply_add(self, b: f64, c: f64) -> f64 {
        self.mul_add(b, c)
    }
}

/// Returns `a + b` if the host can compute it.
pub(super) fn add<F: Format>(a: u64, b: u64, env: &Environment) -> Option<u64> {
    try_on_host::<F, 2>([a, b], env, |[a, b]| a + b)
}

/// Returns `a * b` if the host can compute it.
pub(super) fn multiply<F: Format>(a: u64, b: u64, env: &Environment) -> Option<u64> {
    try_on_host::<F, 2>([a, b], env, |[a, b]| a * b)
}

/// Returns `a * b + c`, rounded once, if the host can compute it.
pub(super) fn multiply_add<F: Format>(a: u64, b: u64, c: u64, env: &Environment) -> Option<u64> {
    try_on_host::<F, 3>([a, b, c], env, |[a, b, c]| a.multiply_add(b, c))
}

/// Returns `a / b` if the host can compute it.
pub(super) fn divide<F: Format>(a: u64, b: u64, env: &Environment) -> Option<u64> {
    try_on_host::<F, 2>([a, b], env, |[a, b]| a / b)
}

/// Returns the square root of `a` if the host can compute it.
pub(super) fn square_root<F: Format>(a: u64, env: &Environment) -> Option<u64> {
    try_on_host::<F, 1>([a], env, |[a]| a.square_root())
}

/// Runs `compute` on the host. Returns `None` unless the inexact flag (NX) is already set and the operation
/// cannot raise any other flag.
fn try_on_host<F: Format, const N: usize>(
    operands: [u64; N],
    env: &Environment,
    compute: impl FnOnce([F::Host; N]) -> F::Host,
) -> Option<u64> {
    let is_eligible = env.is_inexact && env.rounding == Rounding::NearestEven;
    if !is_eligible || !operands.iter().all(|bits| is_normal_or_zero::<F>(*bits)) {
        return None;
    }
    let result = compute(operands.map(F::Host::from_raw)).bits();
    let size = magnitude::<F>(result);
    let flags_unchanged = if size == 0 {
        // A zero result is exact if `a` or `b` is zero. Otherwise it may be a product or quotient that
        // underflowed to zero. In a fused multiply-add, `a * b` can underflow even if `c` is zero, so check
        // only the first two operands.
        operands.iter().take(2).any(|bits| magnitude::<F>(*bits) == 0)
    } else {
        // Exclude the smallest normal number, because it may be an underflowed result that was rounded up.
        size > F::SMALLEST_NORMAL && size < F::INFINITY
    };
    flags_unchanged.then_some(result)
}

fn is_normal_or_zero<F: Format>(bits: u64) -> bool {
    let size = magnitude::<F>(bits);
    size == 0 || (F::SMALLEST_NORMAL..F::INFINITY).contains(&size)
}

fn magnitude<F: Format>(bits: u64) -> u64 {
    bits & (F::SIGN - 1)
}
