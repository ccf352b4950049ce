//! The F and D extensions: IEEE 754-2008 arithmetic and the instructions that use it.
//!
//! Operands and results are bit patterns in the low bits of a `u64`. Each operation computes its result
//! either exactly or with a sticky bit, which records whether any discarded bit was set. `number.rs` then
//! rounds that result once.
//!
//! Exception flags and NaN payloads differ between hosts. `host.rs` therefore uses the host's floating-point
//! unit only if the result is bit-identical to the software result and the operation cannot change any flag.

pub mod arithmetic;
pub mod compare;
pub mod convert;
mod execute;
mod host;
mod number;

/// An IEEE 754 binary interchange format.
pub trait Format {
    /// The number of significand bits, including the implicit leading bit.
    const PRECISION: u32;
    /// The total number of bits.
    const WIDTH: u32;
    /// The Rust floating-point type with the same format.
    type Host: host::Float;

    /// The number of stored significand bits.
    const FRACTION: u32 = Self::PRECISION - 1;
    /// The exponent bias, which is also the largest exponent.
    const BIAS: i32 = (1 << (Self::WIDTH - Self::PRECISION - 1)) - 1;
    /// The sign bit.
    const SIGN: u64 = 1 << (Self::WIDTH - 1);
    /// The smallest normal number.
    const SMALLEST_NORMAL: u64 = 1 << Self::FRACTION;
    /// The bit pattern of positive infinity.
    const INFINITY: u64 = Self::SIGN - (1 << Self::FRACTION);
    /// The bit that makes a NaN quiet.
    const QUIET: u64 = 1 << (Self::FRACTION - 1);
    /// The canonical NaN. Every operation that produces a NaN returns this value.
    const NAN: u64 = Self::INFINITY | Self::QUIET;
}

/// The single-precision format, binary32.
pub enum Single {}

impl Format for Single {
    const PRECISION: u32 = 24;
    const WIDTH: u32 = 32;
    type Host = f32;
}

/// The double-precision format, binary64.
pub enum Double {}

impl Format for Double {
    const PRECISION: u32 = 53;
    const WIDTH: u32 = 64;
    type Host = f64;
}

/// An IEEE 754 rounding mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rounding {
    /// Round to nearest, ties to even (RNE).
    NearestEven,
    /// Round towards zero (RTZ).
    TowardZero,
    /// Round towards negative infinity (RDN).
    Down,
    /// Round towards positive infinity (RUP).
    Up,
    /// Round to nearest, ties away from zero (RMM).
    NearestAway,
}

impl Rounding {
    /// All rounding modes, indexed by their encoding.
    pub const ALL: [Rounding; 5] =
        [Rounding::NearestEven, Rounding::TowardZero, Rounding::Down, Rounding::Up, Rounding::NearestAway];

    /// Decodes an instruction's `rm` field or the `frm` register. Returns `None` for encodings above 4.
    pub fn from_bits(bits: u8) -> Option<Rounding> {
        Rounding::ALL.get(usize::from(bits)).copied()
    }
}

/// The floating-point exception flags in `fflags`.
pub mod flag {
    /// The result is inexact.
    pub const NX: u8 = 1;
    /// The result underflowed: it is inexact and tiny after rounding.
    pub const UF: u8 = 2;
    /// The result overflowed.
    pub const OF: u8 = 4;
    /// A finite number was divided by zero.
    pub const DZ: u8 = 8;
    /// The operation is invalid, such as zero divided by zero.
    pub const NV: u8 = 16;
}

/// The rounding mode for an operation and the exception flags that it raises.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Environment {
    /// The rounding mode to apply to results.
    pub rounding: Rounding,
    /// The exception flags raised so far (see [`flag`]). If `is_inexact` is set, an operation need not raise
    /// the inexact flag (NX) here, because the guest's `fflags` already has it.
    pub flags: u8,
    /// Whether NX is already set in `fflags`, so that operations need not detect inexact results.
    pub is_inexact: bool,
}

impl Environment {
    /// Creates an environment with no exception flags raised.
    pub fn new(rounding: Rounding) -> Environment {
        Environment { rounding, flags: 0, is_inexact: false }
    }

    pub(crate) fn raise(&mut self, flags: u8) {
        self.flags |= flags;
    }

    /// Raises the invalid-operation flag and returns the canonical NaN.
    pub(crate) fn invalid<F: Format>(&mut self) -> u64 {
        self.raise(flag::NV);
        F::NAN
    }
}
