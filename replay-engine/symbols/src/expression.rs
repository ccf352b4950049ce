//! Evaluates expressions of C, C++ and Rust in a paused guest. An expression is checked when it is parsed, has no side
//! effects and no loops, and can only fail for lack of a value.

mod enumerations;
mod format;
mod notes;
pub(crate) mod parse;
mod rust;
mod tokens;
mod typing;

pub use notes::Notes;
pub use tokens::split_list;

use crate::types::{PointerKind, Style, Type};
use crate::value::{Guest, Location, Missing, NoGuest, Value};
use std::cmp::Ordering;
use std::sync::Arc;

/// The reason why an expression is invalid.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ExpressionError {
    /// The expression names an argument that only other system calls have.
    #[error(
        "no selected system call has all of these arguments; list the calls without expressions to see the names"
    )]
    OtherArgument,
    /// The expression needs the current process.
    #[error(
        "processes are known only for a 64-bit Linux that has BTF or whose vmlinux is given with --symbols, and for \
         FreeRTOS and Zephyr with debug information"
    )]
    NoProcesses,
    /// The expression has any other mistake.
    #[error("{0}")]
    Invalid(String),
}

/// Fails with an [`ExpressionError`].
pub(crate) fn invalid<T>(reason: impl Into<String>) -> Result<T, ExpressionError> {
    Err(ExpressionError::Invalid(reason.into()))
}

/// An expression whose names and types have been resolved.
#[derive(Clone)]
pub struct Expression {
    pub(crate) ty: Type,
    pub(crate) operator: Operator,
    pub(crate) operands: Vec<Expression>,
}

#[derive(Clone)]
pub(crate) enum Operator {
    Known(Result<Value, Missing>),
    Variable(Location),
    /// A function's result, which is in this location or else at the address that the operand gives.
    Result(Option<Location>),
    Dereference,
    /// The target of a C++ reference.
    Referent,
    AddressOf,
    Field {
        offset_bits: u64,
        bits: Option<u64>,
    },
    /// An element of an array, which need not be in memory, or of a slice. An index must be below any `count`.
    Element {
        bytes: u64,
        count: Option<u64>,
    },
    Convert,
    /// Like `Convert`, but undefined if it would change the number.
    Promote,
    /// One of two [readings](enumerations) of a text.
    Readings(Arc<enumerations::Doubt>),
    /// The `!` of Rust, which inverts the bits of an integer.
    Complement,
    /// Reads a string from the first operand, whose length the second one gives or limits.
    Text {
        is_terminated: bool,
    },
    Contains,
    /// `||` if `decisive` is true, and otherwise `&&`.
    Logical {
        decisive: bool,
    },
    /// A comparison of two operands of the same type.
    Compare(fn(Option<Ordering>) -> bool),
    /// An arithmetic operator, by its first character.
    Arithmetic(u8),
}

impl Expression {
    /// Returns an expression that never has a value.
    pub fn missing(reason: Missing) -> Expression {
        Expression::new(Type::INT, Operator::Known(Err(reason)), [])
    }

    /// Returns whether the expression needs the result of a call.
    pub fn uses_result(&self) -> bool {
        matches!(self.operator, Operator::Result(_)) || self.operands.iter().any(Expression::uses_result)
    }

    /// Evaluates the parts that do not depend on the result of a call, and returns the rest. A string that is not paged
    /// in remains to be read too.
    pub fn capture(&self, guest: &mut dyn Guest) -> Expression {
        let known = |value| Expression::new(self.ty.clone(), Operator::Known(value), []);
        if !self.uses_result() {
            let value = if self.ty.is_scalar() {
                self.integer(guest).map(Value::of_integer)
            } else {
                self.evaluate(guest)
            };
            if !matches!(value, Err(Missing::NotPagedIn)) {
                return known(value);
            }
        }
        let operands = self.operands.iter().map(|operand| operand.capture(guest));
        Expression::new(self.ty.clone(), self.operator.clone(), operands)
    }

    /// Returns the value that a captured condition has whatever the call returns.
    pub fn early_truth(&self) -> Result<bool, Missing> {
        self.without_result(Missing::NoReturn).is_true(&mut NoGuest)
    }

    /// Replaces the result of the call by the reason why there is none.
    pub fn without_result(&self, reason: Missing) -> Expression {
        let operator = match &self.operator {
            Operator::Result(_) => Operator::Known(Err(reason)),
            other => other.clone(),
        };
        Expression::new(
            self.ty.clone(),
            operator,
            self.operands.iter().map(|operand| operand.without_result(reason)),
        )
    }

    /// Evaluates a condition.
    pub fn is_true(&self, guest: &mut dyn Guest) -> Result<bool, Missing> {
        Ok(self.float(guest)? != 0.0)
    }

    /// Evaluates an integer or a pointer.
    pub fn integer(&self, guest: &mut dyn Guest) -> Result<i128, Missing> {
        self.evaluate(guest)?.integer(&self.ty, guest)
    }

    /// Returns whether the expression selects a bit field.
    pub fn is_bit_field(&self) -> bool {
        matches!(self.operator, Operator::Field { bits: Some(_), .. })
    }

    /// Returns the address and the size of the memory that the expression names, if they do not depend on the guest.
    /// For a bit field, these are the bytes that contain it.
    pub fn fixed_range(&self) -> Option<(u64, Option<u64>)> {
        if let Operator::Field { offset_bits, bits: Some(bits) } = self.operator {
            let (address, _) = self.operands[0].fixed_range()?;
            return Some((
                address.wrapping_add(offset_bits / 8),
                Some(bits.saturating_add(offset_bits % 8).div_ceil(8)),
            ));
        }
        match self.evaluate(&mut NoGuest).ok()? {
            _ if matches!(self.operator, Operator::Readings(..)) => None,
            Value::Memory(address) => Some((address, self.ty.bytes())),
            Value::Bytes(_) => None,
        }
    }

    pub(crate) fn new(
        ty: Type,
        operator: Operator,
        operands: impl IntoIterator<Item = Expression>,
    ) -> Expression {
        let operands = operands.into_iter().collect();
        match ty {
            Type::Pointer { bytes, target, kind: PointerKind::Reference } => {
                let pointer = Expression { ty: (*target).clone().pointer(bytes), operator, operands };
                Expression { ty: (*target).clone(), operator: Operator::Referent, operands: vec![pointer] }
            }
            ty => Expression { ty, operator, operands },
        }
    }

    pub(crate) fn variable(ty: Type, location: Location) -> Expression {
        Expression::new(ty, Operator::Variable(location), [])
    }

    pub(crate) fn constant(ty: Type, value: Value) -> Expression {
        Expression::new(ty, Operator::Known(Ok(value)), [])
    }

    fn float(&self, guest: &mut dyn Guest) -> Result<f64, Missing> {
        self.evaluate(guest)?.float(&self.ty, guest)
    }

    /// Evaluates the expression, and drops the bytes of a number that its type does not have.
    fn comparable(&self, guest: &mut dyn Guest) -> Result<Value, Missing> {
        match self.evaluate(guest)? {
            value @ Value::Bytes(_) if self.ty.is_scalar() => {
                value.integer(&self.ty, guest).map(Value::of_integer)
            }
            value => Ok(value),
        }
    }

    /// Returns the start of an array, or the start and the length of a slice.
    fn elements(&self, guest: &mut dyn Guest) -> Result<(Value, Option<u64>), Missing> {
        let value = self.evaluate(guest)?;
        if !self.ty.is_slice() {
            return Ok((value, None));
        }
        let fields = self.ty.fields();
        let mut read =
            |index: usize| value.skip(fields[index].offset_bits / 8).integer(&fields[index].ty, guest);
        Ok((Value::Memory(read(0)? as u64), Some(read(1)? as u64)))
    }

    fn evaluate(&self, guest: &mut dyn Guest) -> Result<Value, Missing> {
        let left = || &self.operands[0];
        let right = || &self.operands[1];
        Ok(match self.operator {
            Operator::Known(ref value) => value.clone()?,
            Operator::Variable(ref location) | Operator::Result(Some(ref location)) => location(guest)?,
            Operator::Dereference | Operator::Referent | Operator::Result(None) => {
                Value::Memory(left().integer(guest)? as u64)
            }
            Operator::AddressOf => match left().evaluate(guest)? {
                Value::Memory(address) => Value::of_integer(address),
                Value::Bytes(_) => return Err(Missing::Unavailable),
            },
            Operator::Field { offset_bits, bits } => {
                left().evaluate(guest)?.field(offset_bits, bits, &self.ty, guest)?
            }
            Operator::Element { bytes, count } => {
                let (first, length) = left().elements(guest)?;
                let index = right().integer(guest)?;
                if length.or(count).is_some_and(|count| !(0..count.into()).contains(&index)) {
                    return Err(Missing::Undefined);
                }
                first.skip(bytes.wrapping_mul(index as u64))
            }
            Operator::Promote => {
                let number = left().integer(guest)?;
                let value = Value::of_integer(number);
                (value.integer(&self.ty, guest)? == number).then_some(value).ok_or(Missing::Undefined)?
            }
            Operator::Readings(ref doubt) => {
                doubt.choose(left().comparable(guest), right().comparable(guest))?
            }
            Operator::Complement => Value::of_integer(!left().integer(guest)?),
            Operator::Convert => match (&left().ty, &self.ty) {
                (_, Type::Float { bytes }) => Value::of_float(left().float(guest)?, *bytes),
                (_, Type::Integer { style: Style::Bool, .. }) => Value::of_integer(left().is_true(guest)?),
                (Type::Float { .. }, _) => Value::of_integer(left().float(guest)? as i128),
                _ => Value::of_integer(left().integer(guest)?),
            },
            Operator::Text { is_terminated } => {
                let length = right().integer(guest)?.max(0) as u64;
                let (start, limit) = left().elements(guest)?;
                let length = length.min(limit.unwrap_or(u64::MAX));
                Value::of_bytes(&start.string(length, is_terminated, guest)?)
            }
            Operator::Contains => {
                let text = left().evaluate(guest)?.into_text();
                Value::of_integer(
                    memchr::memmem::find(&text, &right().evaluate(guest)?.into_text()).is_some(),
                )
            }
            // Either operand can decide, even if the other is missing.
            Operator::Logical { decisive } => Value::of_integer(match left().is_true(guest) {
                Ok(first) if first == decisive => decisive,
                first => match right().is_true(guest) {
                    Ok(second) if second == decisive => decisive,
                    second @ Err(Missing::NotPagedIn) => second?,
                    second => first.and(second)?,
                },
            }),
            Operator::Compare(holds) => Value::of_integer(holds(match left().ty {
                Type::Text => {
                    left().evaluate(guest)?.into_text().partial_cmp(&right().evaluate(guest)?.into_text())
                }
                Type::Float { .. } => left().float(guest)?.partial_cmp(&right().float(guest)?),
                _ => left().integer(guest)?.partial_cmp(&right().integer(guest)?),
            })),
            Operator::Arithmetic(operator) => match self.ty {
                Type::Float { bytes } => {
                    Value::of_float(on_floats(operator, left().float(guest)?, right().float(guest)?), bytes)
                }
                _ => {
                    let bits = 8 * self.ty.bytes().unwrap_or(0);
                    Value::of_integer(on_integers(
                        operator,
                        left().integer(guest)?,
                        right().integer(guest)?,
                        bits,
                    )?)
                }
            },
        })
    }
}

fn on_floats(operator: u8, left: f64, right: f64) -> f64 {
    match operator {
        b'+' => left + right,
        b'-' => left - right,
        b'*' => left * right,
        _ => left / right,
    }
}

fn on_integers(operator: u8, left: i128, right: i128, bits: u64) -> Result<i128, Missing> {
    let shift = u64::try_from(right).ok().filter(|shift| *shift < bits).ok_or(Missing::Undefined);
    Ok(match operator {
        b'+' => left.wrapping_add(right),
        b'-' => left.wrapping_sub(right),
        b'*' => left.wrapping_mul(right),
        b'/' => left.checked_div(right).ok_or(Missing::Undefined)?,
        b'%' => left.checked_rem(right).ok_or(Missing::Undefined)?,
        b'<' => left << shift?,
        b'>' => left >> shift?,
        b'&' => left & right,
        b'|' => left | right,
        _ => left ^ right,
    })
}
