//! Applies C's rules for the types of operators. In all functions, `word` is the size of a pointer.

use super::{Expression, ExpressionError, Operator, invalid};
use crate::types::{EnumRules, PointerKind, Style, Type};
use crate::value::{NoGuest, Value};
use std::cmp::Ordering;

/// The maximum number of fields that an error suggests.
const SUGGESTIONS_MAX: usize = 8;
/// The maximum number of references of Rust that one operator follows.
const REFERENCES_MAX: usize = 3;
const LONG_LONG: Type = Type::Integer { bytes: 8, is_signed: true, style: Style::Decimal };

type Result<T = Expression> = std::result::Result<T, ExpressionError>;

impl Expression {
    /// Returns the expression as a number or a pointer. An array or a function becomes its address.
    pub(crate) fn scalar(self, word: u64) -> Result {
        match &self.ty {
            Type::Array { element, .. } => Ok(Expression { ty: (**element).clone(), ..self }.address(word)),
            Type::Function => Ok(self.address(word)),
            Type::Unknown => invalid(
                "the type of a variable is unknown; add its ELF file with --symbols, or cast it, as in (long)jiffies or \
                 (struct task_struct)init_task",
            ),
            ty if ty.is_scalar() => Ok(self),
            ty => invalid(format!("expected a number or a pointer, but found {}", ty.noun())),
        }
    }

    /// Selects a field of a structure, or of the structure to which a pointer points.
    pub(crate) fn field(self, name: &str, word: u64) -> Result {
        let base = self.target();
        let base = if matches!(base.ty, Type::Struct(_)) { base } else { base.dereference(word)? };
        let Type::Struct(structure) = &base.ty else {
            return invalid(format!("{} has no field {name}", base.ty.noun()));
        };
        if base.ty.hides(name) {
            return invalid(format!(
                "{name} is static or in several bases; write a static member alone, or with the class that declares it"
            ));
        }
        let mut fields = base.ty.fields();
        if let Some(field) = fields.iter().find(|field| field.name == name) {
            let operator = Operator::Field { offset_bits: field.offset_bits, bits: field.bits };
            return Ok(Expression::new(field.ty.clone(), operator, [base]));
        }
        fields.sort_by_cached_key(|field| {
            (!field.name.contains(name), strsim::osa_distance(&field.name, name))
        });
        let similar = Vec::from_iter(fields.iter().take(SUGGESTIONS_MAX).map(|field| field.name.as_str()));
        let owner = if structure.name.is_empty() { "the structure" } else { &structure.name };
        invalid(match similar.join(", ").as_str() {
            "" => format!("the debug information lists no fields of {owner}"),
            similar => format!("{owner} has no field {name}; the most similar are {similar}"),
        })
    }

    /// Follows the references of Rust.
    pub(super) fn target(mut self) -> Expression {
        for _ in 0..REFERENCES_MAX {
            let Type::Pointer { target, kind: PointerKind::RustReference, .. } = &self.ty else { break };
            self = Expression::new((**target).clone(), Operator::Dereference, [self]);
        }
        self
    }

    /// Returns the expression as a condition. Rust has no integers there, so `!` keeps the meaning that it has in C.
    pub(crate) fn truth(mut self, word: u64) -> Result {
        match self.operator {
            Operator::Complement => self.operands.remove(0).truth(word)?.binary("==", long_long(0), word),
            _ => self.operand().scalar(word),
        }
    }

    /// Follows the references of Rust that lead to a number or a string.
    pub(super) fn operand(self) -> Expression {
        if !self.ty.is_rust_reference() {
            return self;
        }
        let target = self.clone().target();
        if target.ty.is_scalar() || target.ty.is_str() { target } else { self }
    }

    pub(super) fn address(self, word: u64) -> Expression {
        Expression::new(self.ty.clone().pointer(word), Operator::AddressOf, [self])
    }

    pub(super) fn dereference(self, word: u64) -> Result {
        let pointer = self.scalar(word)?;
        match &pointer.ty {
            Type::Pointer { target, .. } if !matches!(**target, Type::Void) => {
                Ok(Expression::new((**target).clone(), Operator::Dereference, [pointer]))
            }
            Type::Pointer { .. } => invalid("cannot follow a void pointer; cast it, as in *(int *)data"),
            ty => invalid(format!(
                "{} is neither a pointer nor a structure; cast it, as in *(int *)arg0",
                ty.noun()
            )),
        }
    }

    /// Selects an element. The index of a slice is always checked, and that of an array if `is_checked` is set.
    pub(super) fn element(self, index: Expression, is_checked: bool, word: u64) -> Result {
        let (array, index) = (self.target(), index.operand());
        let (element, count) = match &array.ty {
            Type::Array { element, count } => ((**element).clone(), is_checked.then_some(*count)),
            ty if ty.is_slice() && !ty.is_str() => {
                (array.clone().field("data_ptr", word)?.dereference(word)?.ty, None)
            }
            Type::Struct(structure) => {
                return invalid(format!(
                    "cannot call the operator [] of {}; index one of its fields",
                    structure.name
                ));
            }
            _ => return array.binary("+", index, word)?.dereference(word),
        };
        let operator = Operator::Element { bytes: stride(&element)?, count };
        Ok(Expression::new(element, operator, [array, index.cast(LONG_LONG, word)?]))
    }

    pub(super) fn cast(self, ty: Type, word: u64) -> Result {
        check_conversion(&self.ty, &ty)?;
        match (&self.ty, ty.is_scalar()) {
            (Type::Unknown, _) => Ok(Expression { ty, ..self }),
            (_, true) => Ok(self.scalar(word)?.convert(ty)),
            (_, false) => invalid(format!("cannot cast to {}; cast to a pointer instead", ty.noun())),
        }
    }

    /// Reads the string in an array or at an address. Without a length, it ends at a zero byte.
    pub(super) fn text(self, length: Option<Expression>, word: u64) -> Result {
        let target = self.clone().target();
        let start = match self.ty {
            _ if target.ty.is_slice() => {
                let length = length.unwrap_or_else(|| long_long(u32::MAX.into())).cast(LONG_LONG, word)?;
                return Ok(Expression::new(
                    Type::Text,
                    Operator::Text { is_terminated: false },
                    [target, length],
                ));
            }
            Type::Text if length.is_none() => return Ok(self),
            Type::Array { .. } => self,
            _ => Expression::new(Type::Unknown, Operator::Dereference, [self.scalar(word)?]),
        };
        let limit = start.ty.bytes().filter(|bytes| *bytes > 0).unwrap_or(u32::MAX.into());
        let operator = Operator::Text { is_terminated: length.is_none() };
        let length = length.unwrap_or_else(|| long_long(limit)).cast(LONG_LONG, word)?;
        Ok(Expression::new(Type::Text, operator, [start, length]))
    }

    pub(super) fn binary(self, operator: &str, right: Expression, word: u64) -> Result {
        let (left, right) = (self.operand(), right.operand());
        if left.ty.is_rust_reference() && right.ty.is_rust_reference() && comparison(operator).is_some() {
            return invalid(
                "cannot compare the targets of these references; compare their fields, or cast them to u64",
            );
        }
        if !matches!(operator, "&&" | "||") {
            check_conversion(&left.ty, &right.ty)?;
        }
        let comparison = comparison(operator);
        let is_text = |ty: &Type| matches!(ty, Type::Text) || ty.is_str();
        if let Some(holds) = comparison.filter(|_| is_text(&left.ty) || is_text(&right.ty)) {
            if [&left, &right].iter().any(|side| matches!(side.ty, Type::Integer { .. } | Type::Float { .. }))
            {
                return invalid("cannot compare a string with a number; str(ADDRESS) reads a string");
            }
            return Ok(Expression::new(
                Type::INT,
                Operator::Compare(holds),
                [left.text(None, word)?, right.text(None, word)?],
            ));
        }
        let left = left.scalar(word)?.promote();
        let right = right.scalar(word)?.promote();
        let arithmetic = Operator::Arithmetic(operator.as_bytes()[0]);
        let common =
            common_type(&left.ty, if matches!(operator, "<<" | ">>") { &Type::INT } else { &right.ty });
        match (operator, left.ty.clone(), &right.ty) {
            ("&&" | "||", ..) => Ok(Expression::new(
                Type::INT,
                Operator::Logical { decisive: operator == "||" },
                [left, right],
            )),
            _ if common.bytes() > Some(8) => {
                invalid("cannot compute with 128-bit integers; cast them to a smaller type")
            }
            ("<", Type::Pointer { .. } | Type::Integer { is_signed: false, .. }, Type::Integer { .. })
                if right.integer(&mut NoGuest) == Ok(0) =>
            {
                invalid("a pointer or an unsigned value is never negative; cast it to int or long")
            }
            _ if let Some(holds) = comparison => Ok(Expression::new(
                Type::INT,
                Operator::Compare(holds),
                [left, right].map(|side| side.convert(common.clone())),
            )),
            ("-", Type::Pointer { target, .. }, Type::Pointer { .. }) => Expression::new(
                LONG_LONG,
                arithmetic,
                [left, right],
            )
            .binary("/", long_long(stride(&target)?), word),
            ("+" | "-", Type::Pointer { target, .. }, Type::Integer { .. }) => {
                let distance = right.binary("*", long_long(stride(&target)?), word)?;
                Ok(Expression::new(left.ty.clone(), arithmetic, [left, distance]))
            }
            ("+", Type::Integer { .. }, Type::Pointer { .. }) => right.binary("+", left, word),
            _ if matches!(common, Type::Float { .. }) && !"+-*/".contains(operator) => {
                invalid(format!("{operator} needs integers"))
            }
            _ => Ok(Expression::new(
                common.clone(),
                arithmetic,
                [left, right].map(|side| side.convert(common.clone())),
            )),
        }
    }

    /// Converts a narrow bit field to `int`, even if it is unsigned. In C++, an enumeration's width makes no difference.
    fn promote(self) -> Expression {
        let keeps_type = matches!(
            self.ty,
            Type::Integer {
                style: Style::Enum(_, EnumRules::Underlying | EnumRules::SignedOrUnderlying),
                ..
            }
        );
        if matches!(self.operator, Operator::Field { bits: Some(..32), .. }) && !keeps_type {
            self.convert(Type::INT)
        } else {
            self
        }
    }

    pub(super) fn convert(self, ty: Type) -> Expression {
        Expression::new(ty, Operator::Convert, [self])
    }
}

/// Fails if C++ would adjust a pointer of one type to make it a pointer of the other.
fn check_conversion(from: &Type, to: &Type) -> Result<()> {
    match (from, to) {
        (Type::Pointer { target: a, .. }, Type::Pointer { target: b, .. })
            if a.has_displaced_base(b) || b.has_displaced_base(a) =>
        {
            invalid(
                "cannot convert between these classes, because the base is not at the start; cast to void * for the address",
            )
        }
        _ => Ok(()),
    }
}

fn long_long(value: u64) -> Expression {
    Expression::constant(LONG_LONG, Value::of_integer(value))
}

/// Returns the distance between two elements of this type. As in GNU C, it is 1 for `void`.
fn stride(element: &Type) -> Result<u64> {
    match element.bytes() {
        _ if matches!(element, Type::Void | Type::Function) => Ok(1),
        Some(bytes @ 1..) => Ok(bytes),
        _ => invalid("the size of the elements is unknown; cast the pointer, as in (char *)data"),
    }
}

fn comparison(operator: &str) -> Option<fn(Option<Ordering>) -> bool> {
    Some(match operator {
        "==" => |order| order.is_some_and(Ordering::is_eq),
        "!=" => |order| order.is_none_or(Ordering::is_ne),
        "<" => |order| order.is_some_and(Ordering::is_lt),
        "<=" => |order| order.is_some_and(Ordering::is_le),
        ">" => |order| order.is_some_and(Ordering::is_gt),
        ">=" => |order| order.is_some_and(Ordering::is_ge),
        _ => return None,
    })
}

/// Returns the type to which C converts two scalar operands. A pointer counts as an unsigned integer.
fn common_type(left: &Type, right: &Type) -> Type {
    let floats = [left, right].into_iter().filter(|ty| matches!(ty, Type::Float { .. }));
    if let Some(bytes) = floats.filter_map(Type::bytes).max() {
        return Type::Float { bytes };
    }
    let bytes = left.bytes().max(right.bytes()).unwrap_or(0).max(4);
    let is_signed = [left, right].iter().all(|ty| ty.is_signed() || ty.bytes() < Some(bytes));
    let is_hex = [left, right]
        .iter()
        .any(|ty| matches!(ty, Type::Pointer { .. } | Type::Integer { style: Style::Hex, .. }));
    Type::integer(bytes, is_signed, if is_hex { Style::Hex } else { Style::Decimal })
}
