//! Evaluates the DWARF expressions that say where a variable is.

use super::Entry;
use crate::architecture::Architecture;
use crate::discarded::Section;
use crate::value::{Guest, Location, Missing, VALUE_BYTES_MAX, Value, fixed, read_register};
use gimli::{
    AttributeValue, DwAt, EvaluationResult, Operation, Piece, RawLocListEntry, Reader, UnitOffset, ValueType,
};
use std::sync::Arc;

/// The maximum number of operations that one expression executes.
const OPERATIONS_MAX: u32 = 1000;

/// The instruction before which variables are read.
#[derive(Clone)]
pub(crate) struct CodePoint {
    pub architecture: Architecture,
    /// The address in the file.
    pub address: u64,
    /// The distance from an address in the file to its address in the guest.
    pub bias: u64,
    /// The function, which is not an inlined one.
    pub function: Option<Entry>,
    /// The register and the offset that give the canonical frame address.
    pub frame: Option<(u16, i64)>,
    /// Whether this is the function's first instruction.
    pub is_entry: bool,
}

/// An expression that is bound to an instruction.
struct Program {
    owner: Entry,
    code: gimli::Expression<Section>,
    point: CodePoint,
    frame_base: Option<Box<Program>>,
}

impl From<gimli::Error> for Missing {
    fn from(_: gimli::Error) -> Missing {
        Missing::Unavailable
    }
}

impl Entry {
    /// Returns the location of a variable.
    pub fn location(&self, point: &CodePoint) -> Location {
        if let Some(owner) = self.owner_of(gimli::DW_AT_const_value) {
            let value = match owner.raw.attr_value(gimli::DW_AT_const_value) {
                Some(AttributeValue::Block(bytes)) => constant(&bytes),
                _ => {
                    owner.number(gimli::DW_AT_const_value).map(Value::of_integer).ok_or(Missing::Unavailable)
                }
            };
            return fixed(value);
        }
        let owner = self.owner_of(gimli::DW_AT_location).ok_or(Missing::OptimizedOut);
        match owner.and_then(|owner| owner.program(gimli::DW_AT_location, point)) {
            Ok(mut program) => {
                let frame_base =
                    point.function.as_ref().map(|function| function.program(gimli::DW_AT_frame_base, point));
                program.frame_base = frame_base.and_then(Result::ok).map(Box::new);
                Arc::new(move |guest| program.run(guest))
            }
            Err(missing) => fixed(Err(missing)),
        }
    }

    /// Returns whether a parameter's location applies only after the function's prologue has moved the argument there.
    pub fn needs_prologue(&self, point: &CodePoint) -> bool {
        let frame_base =
            point.function.as_ref().and_then(|function| function.only_operation(gimli::DW_AT_frame_base));
        match self.only_operation(gimli::DW_AT_location) {
            Some(Operation::Register { register }) => {
                point.architecture.is_preserved(register.0) || self.is_optimized_by_gcc() == Some(false)
            }
            // This part of the stack is the caller's.
            Some(Operation::FrameOffset { offset: 0.. }) => {
                !matches!(frame_base, Some(Operation::CallFrameCFA))
            }
            _ => self
                .raw
                .attr_value(gimli::DW_AT_location)
                .and_then(|value| value.exprloc_value())
                .is_some_and(|code| {
                    let first = code.operations(self.unit.encoding()).next();
                    matches!(
                        first,
                        Ok(Some(Operation::FrameOffset { .. } | Operation::RegisterOffset { .. }))
                    )
                }),
        }
    }

    fn program(&self, name: DwAt, point: &CodePoint) -> Result<Program, Missing> {
        let value = self.raw.attr_value(name).ok_or(Missing::Unavailable)?;
        let code = match self.unit().attr_locations(value.clone())? {
            None => value.exprloc_value().ok_or(Missing::Unavailable)?,
            Some(mut list) => loop {
                let mut raw = list.next_raw()?.ok_or(Missing::OptimizedOut)?;
                // GCC gives an argument an empty range if the first statement changes it without an instruction.
                if point.is_entry {
                    widen_empty(&mut raw);
                }
                if let Some(item) = list.convert_raw(raw)?
                    && (item.range.begin..item.range.end).contains(&point.address)
                {
                    break item.data;
                }
            },
        };
        match (Program { owner: self.clone(), code, point: point.clone(), frame_base: None }) {
            program if program.code.0.is_empty() => Err(Missing::OptimizedOut),
            program if program.mixes_signed_and_float() => Err(Missing::Unavailable),
            program => Ok(program),
        }
    }
}

fn widen_empty(item: &mut RawLocListEntry<Section>) {
    use RawLocListEntry::*;
    match item {
        AddressOrOffsetPair { begin, end, .. }
        | OffsetPair { begin, end, .. }
        | StartEnd { begin, end, .. }
            if begin == end =>
        {
            *end = end.saturating_add(1);
        }
        StartLength { length: length @ 0, .. } | StartxLength { length: length @ 0, .. } => *length = 1,
        _ => {}
    }
}

fn constant(bytes: &Section) -> Result<Value, Missing> {
    let bytes = bytes.to_slice()?;
    Ok(Value::of_bytes(&bytes[..bytes.len().min(VALUE_BYTES_MAX as usize)]))
}

impl Program {
    fn run(&self, guest: &mut dyn Guest) -> Result<Value, Missing> {
        let pieces = self.evaluate(guest)?;
        if let [whole @ Piece { size_in_bits: None, .. }] = &pieces[..] {
            return self.piece(whole, guest);
        }
        let mut bytes = vec![];
        for piece in &pieces {
            let bits = piece.size_in_bits.filter(|bits| bits % 8 == 0 && piece.bit_offset.unwrap_or(0) == 0);
            let count = (bits.ok_or(Missing::Unavailable)? / 8).min(VALUE_BYTES_MAX - bytes.len() as u64);
            let value = self.piece(piece, guest);
            bytes.extend(
                (0..count).map(|offset| value.as_ref().map_err(|missing| *missing)?.byte(offset, guest)),
            );
        }
        Ok(Value::Bytes(bytes))
    }

    fn piece(&self, piece: &Piece<Section>, guest: &mut dyn Guest) -> Result<Value, Missing> {
        let number = match &piece.location {
            gimli::Location::Empty | gimli::Location::ImplicitPointer { .. } => {
                return Err(Missing::OptimizedOut);
            }
            gimli::Location::Address { address } => return Ok(Value::Memory(*address)),
            gimli::Location::Bytes { value } => return constant(value),
            gimli::Location::Register { register } => {
                read_register(guest, self.point.architecture, register.0)?
            }
            gimli::Location::Value { value: gimli::Value::F32(number) } => number.to_bits().into(),
            gimli::Location::Value { value: gimli::Value::F64(number) } => number.to_bits(),
            gimli::Location::Value { value } => {
                value.to_u64(u64::MAX >> (64 - 8 * self.point.architecture.word_bytes()))?
            }
        };
        Ok(Value::of_bytes(&number.to_le_bytes()))
    }

    fn evaluate(&self, guest: &mut dyn Guest) -> Result<Vec<Piece<Section>>, Missing> {
        let CodePoint { architecture, bias, frame, is_entry, .. } = self.point;
        let loaded = |address: u64, guest: &mut dyn Guest| {
            guest.loaded_address(address.wrapping_add(bias)).ok_or(Missing::Unmapped)
        };
        let encoding = self.owner.unit.encoding();
        let mut evaluation = self.code.clone().evaluation(encoding);
        evaluation.set_max_iterations(OPERATIONS_MAX);
        let mut state = evaluation.evaluate()?;
        loop {
            state = match state {
                EvaluationResult::Complete => return Ok(evaluation.result()),
                EvaluationResult::RequiresMemory { address, size, base_type, .. } => {
                    let bits = Value::Memory(address).unsigned(size.into(), guest)?;
                    evaluation.resume_with_memory(self.typed(bits as u64, base_type)?)
                }
                EvaluationResult::RequiresRegister { register, base_type } => evaluation
                    .resume_with_register(
                        self.typed(read_register(guest, architecture, register.0)?, base_type)?,
                    ),
                EvaluationResult::RequiresFrameBase => evaluation.resume_with_frame_base(
                    match self.frame_base.as_ref().ok_or(Missing::Unavailable)?.run(guest)? {
                        Value::Memory(address) => address,
                        register => register.unsigned(8, guest)? as u64,
                    },
                ),
                EvaluationResult::RequiresCallFrameCfa => {
                    let (register, offset) = frame.ok_or(Missing::Unavailable)?;
                    evaluation.resume_with_call_frame_cfa(
                        read_register(guest, architecture, register)?.wrapping_add_signed(offset),
                    )
                }
                // The linker has discarded the variable.
                EvaluationResult::RequiresRelocatedAddress(0 | u64::MAX) => {
                    return Err(Missing::OptimizedOut);
                }
                EvaluationResult::RequiresRelocatedAddress(address) => {
                    evaluation.resume_with_relocated_address(loaded(address, guest)?)
                }
                EvaluationResult::RequiresIndexedAddress { index, relocate } => {
                    let address = self.owner.unit().address(index)?;
                    evaluation.resume_with_indexed_address(if relocate {
                        loaded(address, guest)?
                    } else {
                        address
                    })
                }
                EvaluationResult::RequiresBaseType(offset) => {
                    evaluation.resume_with_base_type(self.value_type(offset)?)
                }
                EvaluationResult::RequiresEntryValue(code) => match code.operations(encoding).next()? {
                    Some(Operation::Register { register }) if is_entry => evaluation.resume_with_entry_value(
                        gimli::Value::Generic(read_register(guest, architecture, register.0)?),
                    ),
                    _ => return Err(Missing::OptimizedOut),
                },
                EvaluationResult::RequiresParameterRef(_) => return Err(Missing::OptimizedOut),
                _ => return Err(Missing::Unavailable),
            }?;
        }
    }

    /// Returns whether the expression may convert between signed and floating-point numbers, where gimli loses the sign.
    fn mixes_signed_and_float(&self) -> bool {
        use {Operation::*, ValueType::*};
        let mut operations = self.code.clone().operations(self.owner.unit.encoding());
        let types = Vec::from_iter(std::iter::from_fn(|| operations.next().ok()?).filter_map(|operation| {
            match operation {
                Convert { base_type }
                | Reinterpret { base_type }
                | RegisterOffset { base_type, .. }
                | Deref { base_type, .. }
                | TypedLiteral { base_type, .. } => self.value_type(base_type).ok(),
                _ => None,
            }
        }));
        types.iter().any(|ty| matches!(ty, F32 | F64))
            && types.iter().any(|ty| matches!(ty, I8 | I16 | I32 | I64))
    }

    fn value_type(&self, offset: UnitOffset) -> Result<ValueType, Missing> {
        if offset.0 == 0 {
            return Ok(ValueType::Generic);
        }
        ValueType::from_entry(&self.owner.unit.entry(offset)?)?.ok_or(Missing::Unavailable)
    }

    fn typed(&self, bits: u64, base_type: UnitOffset) -> Result<gimli::Value, Missing> {
        Ok(match self.value_type(base_type)? {
            ValueType::F32 => gimli::Value::F32(f32::from_bits(bits as u32)),
            ValueType::F64 => gimli::Value::F64(f64::from_bits(bits)),
            integer => gimli::Value::from_u64(integer, bits)?,
        })
    }
}
