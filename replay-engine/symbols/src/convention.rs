//! The standard calling conventions, which say where a function finds its arguments and leaves its result.
//!
//! Registers have their DWARF numbers. A value that needs a rule which is not implemented here has no location, and
//! neither have the arguments after it.

use crate::architecture::Architecture::{self, *};
use crate::types::{Signature, Type};
use crate::value::{Guest, Location, Missing, Value, read_register};
use std::sync::Arc;

/// The maximum size of a structure that is passed by value, and the maximum number of its nested fields.
const STRUCT_BYTES_MAX: u64 = 1024;

/// A calling convention.
#[derive(Clone, Copy)]
pub(crate) struct Convention {
    pub architecture: Architecture,
    /// The size of the largest number that is passed in a floating-point register.
    pub float_bytes: u64,
    /// Whether structures follow the rules of C.
    pub is_c: bool,
}

/// The place of a function's result.
pub(crate) enum ResultLocation {
    /// The result is in registers when the function returns.
    Registers(Location),
    /// The caller passes the address of the result in this location.
    Pointer(Location),
}

/// The locations of a function's first arguments, and of its result.
#[derive(Default)]
pub(crate) struct Assignment {
    pub arguments: Vec<Location>,
    pub result: Option<ResultLocation>,
}

/// The state in which a CPU has returned from a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReturnPoint {
    /// The return address.
    pub pc: u64,
    /// The stack pointer.
    pub sp: u64,
}

enum Class {
    Float { bytes: u64 },
    Words { count: usize, is_pair_aligned: bool },
}

/// Hands out registers and stack slots.
struct Allocator {
    architecture: Architecture,
    /// The unused integer registers.
    integers: &'static [u16],
    /// A bit for each floating-point register in use.
    floats: u32,
    stack_words: usize,
}

impl ReturnPoint {
    /// Returns the point at which a function will return, given a CPU before its first instruction.
    pub fn of_call(guest: &mut dyn Guest, architecture: Architecture) -> Option<ReturnPoint> {
        let [sp, _, link] = architecture.special_registers().map(|number| number as u16);
        let sp = read_register(guest, architecture, sp).ok()?;
        let word = architecture.word_bytes();
        Some(match architecture {
            X86 | X86_64 => ReturnPoint {
                pc: Value::Memory(sp).unsigned(word, guest).ok()? as u64,
                sp: sp.wrapping_add(word),
            },
            _ => match read_register(guest, architecture, link).ok()? {
                // A handler on a Cortex-M returns to no address.
                0xffff_ff00.. if architecture == Arm => return None,
                address => ReturnPoint { pc: address & !1, sp },
            },
        })
    }
}

impl Convention {
    /// Returns the registers that pass integers and pointers.
    pub fn argument_registers(self) -> &'static [u16] {
        match self.architecture {
            X86 => &[],
            X86_64 => &[5, 4, 1, 2, 8, 9],
            Arm => &[0, 1, 2, 3],
            Aarch64 => &[0, 1, 2, 3, 4, 5, 6, 7],
            Riscv32 | Riscv64 => &[10, 11, 12, 13, 14, 15, 16, 17],
        }
    }

    pub fn assign(mut self, signature: &Signature) -> Assignment {
        let architecture = self.architecture;
        if architecture == Arm && signature.is_variadic {
            self.float_bytes = 0;
        }
        let allocator = |integers| Allocator { architecture, integers, floats: 0, stack_words: 0 };
        let mut arguments = allocator(self.argument_registers());
        let mut results = allocator(match architecture {
            X86 => &[0, 2],
            X86_64 | Arm | Aarch64 => &[0, 1],
            Riscv32 | Riscv64 => &[10, 11],
        });
        let words_max = if architecture == Arm && !signature.result.is_scalar() { 1 } else { 2 };
        let result = match self.classify(&signature.result) {
            // Only AArch64 has a separate register for the address of a result.
            None if matches!(signature.result, Type::Void) || architecture == Aarch64 => None,
            None => return Assignment::default(),
            Some(Class::Words { count, .. }) if count > words_max => {
                Some(ResultLocation::Pointer(match architecture {
                    Aarch64 => allocator(&[8]).words(1, false),
                    _ => arguments.words(1, false),
                }))
            }
            Some(class) => results.place(class).map(ResultLocation::Registers),
        };
        let place = |(_, ty): &(String, Type)| match ty.is_slice() && architecture != X86 {
            true => Some(arguments.pair()),
            false => arguments.place(self.classify(ty)?),
        };
        let arguments = signature.parameters.iter().map_while(place);
        Assignment { arguments: arguments.collect(), result }
    }

    fn classify(self, ty: &Type) -> Option<Class> {
        let bytes = ty.bytes().filter(|bytes| (1..=STRUCT_BYTES_MAX).contains(bytes))?;
        let alignment = match ty {
            Type::Float { .. } if bytes <= self.float_bytes => return Some(Class::Float { bytes }),
            Type::Struct(_) if self.is_c && self.architecture != X86 => {
                self.alignment(ty, 0, &mut { STRUCT_BYTES_MAX })?
            }
            _ => ty.is_scalar().then_some(bytes)?,
        };
        let word = self.architecture.word_bytes();
        (bytes % alignment == 0).then_some(Class::Words {
            count: bytes.div_ceil(word) as usize,
            is_pair_aligned: alignment > word,
        })
    }

    /// Returns the alignment of a part of a structure, unless it is packed, is aligned or may use floating-point registers.
    fn alignment(self, ty: &Type, offset: u64, fields_left: &mut u64) -> Option<u64> {
        *fields_left = fields_left.checked_sub(1)?;
        match ty {
            Type::Float { .. } if self.float_bytes > 0 => None,
            Type::Array { element, .. } => self.alignment(element, offset, fields_left),
            Type::Struct(structure) => {
                structure.layout.as_ref().filter(|layout| !layout.is_aligned)?.fields.iter().try_fold(
                    1,
                    |largest, field| {
                        let offset =
                            if field.bits.is_some() { 0 } else { offset.wrapping_add(field.offset_bits / 8) };
                        Some(self.alignment(&field.ty, offset, fields_left)?.max(largest))
                    },
                )
            }
            scalar => scalar.bytes().filter(|bytes| offset.checked_rem(*bytes) == Some(0)),
        }
    }
}

impl Allocator {
    fn place(&mut self, class: Class) -> Option<Location> {
        match class {
            Class::Float { bytes } => self.float(bytes),
            Class::Words { count: 3.., .. } if matches!(self.architecture, Aarch64 | Riscv32 | Riscv64) => {
                let pointer = self.words(1, false);
                let word = self.architecture.word_bytes();
                Some(Arc::new(move |guest| Ok(Value::Memory(pointer(guest)?.unsigned(word, guest)? as u64))))
            }
            Class::Words { count, is_pair_aligned } => Some(self.words(count, is_pair_aligned)),
        }
    }

    /// Places a slice, whose two words Rust passes as separate arguments.
    fn pair(&mut self) -> Location {
        let [pointer, length] = [self.words(1, false), self.words(1, false)];
        Arc::new(move |guest| match [pointer(guest)?, length(guest)?] {
            [Value::Bytes(first), Value::Bytes(second)] => Ok(Value::Bytes([first, second].concat())),
            _ => Err(Missing::Unavailable),
        })
    }

    fn float(&mut self, bytes: u64) -> Option<Location> {
        let architecture = self.architecture;
        // Each of Arm's double registers consists of two single ones, and a later argument may fill a gap.
        let (first, count, width) = match architecture {
            X86 => return None,
            X86_64 => (17, 8, 1),
            Arm if bytes == 8 => (256, 8, 2),
            Arm => (64, 16, 1),
            Aarch64 => (64, 8, 1),
            Riscv32 | Riscv64 => (42, 8, 1),
        };
        let mask = |index: u16| ((1 << width) - 1) << (width * index);
        let index = (0..count).find(|index| self.floats & mask(*index) == 0)?;
        self.floats |= mask(index);
        Some(Arc::new(move |guest| read_register(guest, architecture, first + index).map(Value::of_integer)))
    }

    fn words(&mut self, count: usize, is_pair_aligned: bool) -> Location {
        let architecture = self.architecture;
        if is_pair_aligned && matches!(architecture, Arm | Aarch64) {
            self.integers = &self.integers[self.integers.len() % 2..];
        }
        if architecture == Aarch64 && count > self.integers.len() {
            self.integers = &[];
        }
        let is_on_stack = architecture == X86_64 && count > self.integers.len().min(2);
        let (registers, unused) =
            self.integers.split_at(if is_on_stack { 0 } else { count.min(self.integers.len()) });
        self.integers = unused;
        if is_pair_aligned && registers.is_empty() {
            self.stack_words = self.stack_words.next_multiple_of(2);
        }
        let word = architecture.word_bytes();
        let start = (self.stack_words as u64 + u64::from(matches!(architecture, X86 | X86_64))) * word;
        let on_stack = start..start + (count - registers.len()) as u64 * word;
        self.stack_words += count - registers.len();
        Arc::new(move |guest| {
            let mut bytes = vec![];
            for register in registers {
                bytes.extend(
                    &read_register(guest, architecture, *register)?.to_le_bytes().map(Ok)[..word as usize],
                );
            }
            if !on_stack.is_empty() {
                let stack = Value::Memory(read_register(guest, architecture, architecture.stack_pointer())?);
                bytes.extend(on_stack.clone().map(|offset| stack.byte(offset, guest)));
            }
            Ok(Value::Bytes(bytes))
        })
    }
}
