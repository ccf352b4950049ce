//! The values of a paused little-endian guest, and the reasons why one may be missing.

use crate::architecture::Architecture;
use crate::types::Type;
use std::fmt;
use std::sync::Arc;

/// The maximum size of a string, or of a value that is not in memory.
pub(crate) const VALUE_BYTES_MAX: u64 = 4096;

/// A paused CPU and its memory. Reading has no effect on the guest.
pub trait Guest {
    /// Returns the number of the CPU.
    fn cpu(&self) -> u8;

    /// Returns the lowest 64 bits of a register, for code of this architecture.
    fn register(&mut self, architecture: Architecture, register: Register) -> Option<u64>;

    /// Fills `out` with the bytes at a virtual address. Returns `None` if they are not all in RAM or ROM.
    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()>;

    /// Reads an aligned number of up to 8 bytes at a physical address.
    fn physical(&mut self, _address: u64, _bytes: u64) -> Option<u64> {
        None
    }

    /// Converts an address in the symbol table to one in the guest. Returns `None` if it belongs to a program that the
    /// current process has not loaded.
    fn loaded_address(&mut self, address: u64) -> Option<u64> {
        Some(address)
    }
}

/// A register of a CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Register {
    /// The register with this DWARF number.
    Dwarf(u16),
    /// A system register, by the name that QEMU gives it for gdb.
    System(&'static str),
}

/// A guest of which nothing can be read.
pub struct NoGuest;

impl Guest for NoGuest {
    fn cpu(&self) -> u8 {
        u8::MAX
    }

    fn register(&mut self, _: Architecture, _: Register) -> Option<u64> {
        None
    }

    fn read(&mut self, _: u64, _: &mut [u8]) -> Option<()> {
        None
    }
}

/// The reason why there is no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Missing {
    /// No RAM or ROM is at the address.
    Unmapped,
    /// Like `Unmapped`, for a string that an operating system may yet page in.
    NotPagedIn,
    /// The compiler has not kept the value.
    OptimizedOut,
    /// The value may exist, but Heddle cannot find or interpret it.
    Unavailable,
    /// The call does not return before the recording ends.
    NoReturn,
    /// The expression divides by zero, shifts too far, or exceeds an array of Rust.
    Undefined,
}

impl fmt::Display for Missing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Missing::Unmapped | Missing::NotPagedIn => "<unmapped>",
            Missing::OptimizedOut => "<optimized out>",
            Missing::Unavailable => "<unavailable>",
            Missing::NoReturn => "<no return>",
            Missing::Undefined => "<undefined>",
        })
    }
}

/// A value without its type.
#[derive(Clone, PartialEq)]
pub(crate) enum Value {
    /// The value is at this address, and has not been read.
    Memory(u64),
    /// The bytes of the value. A compiler may keep only some fields of a structure.
    Bytes(Vec<Result<u8, Missing>>),
}

/// Finds a variable in a paused guest.
pub(crate) type Location = Arc<dyn Fn(&mut dyn Guest) -> Result<Value, Missing> + Send + Sync>;

/// Returns a location that does not depend on the guest.
pub(crate) fn fixed(value: Result<Value, Missing>) -> Location {
    Arc::new(move |_| value.clone())
}

/// Reads the register with this DWARF number.
pub(crate) fn read_register(
    guest: &mut dyn Guest,
    architecture: Architecture,
    number: u16,
) -> Result<u64, Missing> {
    guest.register(architecture, Register::Dwarf(number)).ok_or(Missing::Unavailable)
}

/// Keeps the lowest bits of a number, and extends them with zeros or with their sign.
pub(crate) fn truncate(number: i128, bits: u64, is_signed: bool) -> i128 {
    let unused = 128 - bits.clamp(1, 128);
    if is_signed { number << unused >> unused } else { ((number as u128) << unused >> unused) as i128 }
}

impl Value {
    pub fn of_bytes(bytes: &[u8]) -> Value {
        Value::Bytes(bytes.iter().copied().map(Ok).collect())
    }

    pub fn of_integer(number: impl Into<i128>) -> Value {
        Value::of_bytes(&number.into().to_le_bytes())
    }

    pub fn of_float(number: f64, bytes: u64) -> Value {
        Value::of_integer(if bytes == 4 { (number as f32).to_bits().into() } else { number.to_bits() })
    }

    /// Returns the value without its first bytes.
    pub fn skip(&self, bytes: u64) -> Value {
        match self {
            Value::Memory(address) => Value::Memory(address.wrapping_add(bytes)),
            Value::Bytes(all) => Value::Bytes(all.get(bytes as usize..).unwrap_or_default().to_vec()),
        }
    }

    /// Returns a field of a structure. `bits` is the width of a bit field.
    pub fn field(
        &self,
        offset_bits: u64,
        bits: Option<u64>,
        ty: &Type,
        guest: &mut dyn Guest,
    ) -> Result<Value, Missing> {
        let start = self.skip(offset_bits / 8);
        let Some(bits) = bits else { return Ok(start) };
        let unit = start.unsigned(bits.saturating_add(offset_bits % 8).div_ceil(8), guest)?;
        Ok(Value::of_integer(truncate((unit >> (offset_bits % 8)) as i128, bits, ty.is_signed())))
    }

    /// Reads the byte at an offset.
    pub fn byte(&self, offset: u64, guest: &mut dyn Guest) -> Result<u8, Missing> {
        match self {
            Value::Memory(address) => {
                let mut byte = [0];
                guest.read(address.wrapping_add(offset), &mut byte).map(|()| byte[0]).ok_or(Missing::Unmapped)
            }
            Value::Bytes(all) => *all.get(offset as usize).ok_or(Missing::Unavailable)?,
        }
    }

    /// Reads the first bytes as an unsigned number.
    pub fn unsigned(&self, bytes: u64, guest: &mut dyn Guest) -> Result<u128, Missing> {
        if bytes > 16 {
            return Err(Missing::Unavailable);
        }
        (0..bytes).try_rfold(0, |number, offset| Ok(number << 8 | u128::from(self.byte(offset, guest)?)))
    }

    /// Reads an integer or a pointer, or the bits of a floating-point number.
    pub fn integer(&self, ty: &Type, guest: &mut dyn Guest) -> Result<i128, Missing> {
        let bytes = ty.bytes().ok_or(Missing::Unavailable)?;
        Ok(truncate(self.unsigned(bytes, guest)? as i128, 8 * bytes, ty.is_signed()))
    }

    /// Reads a scalar as a floating-point number.
    pub fn float(&self, ty: &Type, guest: &mut dyn Guest) -> Result<f64, Missing> {
        let number = self.integer(ty, guest)?;
        Ok(match ty {
            Type::Float { bytes: 4 } => f32::from_bits(number as u32).into(),
            Type::Float { .. } => f64::from_bits(number as u64),
            _ => number as f64,
        })
    }

    /// Reads a string of `length` bytes, or up to an earlier zero byte if `is_terminated` is set. A string that
    /// exceeds [`VALUE_BYTES_MAX`] is cut one byte after that limit.
    pub fn string(
        &self,
        length: u64,
        is_terminated: bool,
        guest: &mut dyn Guest,
    ) -> Result<Vec<u8>, Missing> {
        let bytes = (0..length.min(VALUE_BYTES_MAX + 1)).map(|offset| self.byte(offset, guest));
        let text: Result<_, _> = bytes.take_while(|byte| !is_terminated || *byte != Ok(0)).collect();
        text.map_err(|missing| match self {
            Value::Memory(4096..0x8000_0000_0000_0000) => Missing::NotPagedIn,
            _ => missing,
        })
    }

    /// Returns the bytes of a [`Type::Text`].
    pub fn into_text(self) -> Vec<u8> {
        match self {
            Value::Bytes(bytes) => bytes.into_iter().flatten().collect(),
            Value::Memory(_) => vec![],
        }
    }
}
