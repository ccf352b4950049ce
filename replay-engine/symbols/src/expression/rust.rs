//! The rules in which an expression of Rust differs from one of C.

use super::{Expression, ExpressionError, Operator, tokens};
use crate::types::{Style, Type};
use crate::value::{NoGuest, Value, truncate};

/// The binary operators, from the lowest precedence to the highest.
pub(super) const LEVELS: [&str; 9] = ["||", "&&", "== != < <= > >=", "|", "^", "&", "<< >>", "+ -", "* / %"];

type Result = std::result::Result<Expression, ExpressionError>;

/// Decodes a number. The type of an integer depends on the other operand, so it gets 64 bits for now.
pub(super) fn number(token: &str, word: u64) -> Result {
    let plain = token.replace('_', "");
    let zeros = plain
        .bytes()
        .zip(plain.bytes().skip(1))
        .take_while(|(one, next)| *one == b'0' && next.is_ascii_digit());
    let literal = tokens::number(&plain[zeros.count()..].replace("0o", "0"), word)?;
    Ok(match literal.ty {
        Type::Integer { bytes, is_signed, .. } => {
            Expression { ty: Type::integer(8, is_signed || bytes < 8, Style::Literal), ..literal }
        }
        _ => literal,
    })
}

/// Returns whether Rust takes a value for an integer, rather than for a `bool`.
pub(super) fn has_bits(value: &Expression) -> bool {
    matches!(&value.ty, Type::Integer { style, .. } if *style != Style::Bool)
        && !matches!(value.operator, Operator::Compare(_) | Operator::Logical { .. } | Operator::Contains)
}

/// Applies a binary operator. Literals take the type of the other operand, and the result wraps around in that type.
/// Operands that Rust would reject follow the rules of C.
pub(super) fn binary(left: Expression, operator: &str, right: Expression, word: u64) -> Result {
    let is_shift = matches!(operator, "<<" | ">>");
    let is_bitwise = matches!(operator, "&" | "|" | "^");
    let left = if is_shift { left } else { adapt(left, &right) };
    let right = if is_shift { right } else { adapt(right, &left) };
    let has_one_type = left.ty.bytes() == right.ty.bytes() && left.ty.is_signed() == right.ty.is_signed();
    let is_arithmetic = is_shift || (has_one_type && (is_bitwise || "+-*/%".contains(operator)));
    if is_arithmetic && is_integer(&left) && is_integer(&right) {
        return Ok(Expression::new(
            left.ty.clone(),
            Operator::Arithmetic(operator.as_bytes()[0]),
            [left, right],
        ));
    }
    let is_bool = is_bitwise && !has_bits(&left) && !has_bits(&right);
    let result = left.binary(operator, right, word)?;
    Ok(if is_bool { result.convert(Type::integer(1, false, Style::Bool)) } else { result })
}

/// Returns whether [`negate`] applies to a value.
pub(super) fn is_signed(value: &Expression) -> bool {
    is_integer(value) && value.ty.is_signed()
}

/// Negates a signed integer. A negative literal stays a literal, because `-128` fits an `i8` but `128` does not.
pub(super) fn negate(value: Expression) -> Expression {
    let ty = value.ty.clone();
    if let (Operator::Known(_), Ok(number)) = (&value.operator, value.integer(&mut NoGuest)) {
        return Expression::constant(ty, Value::of_integer(-number));
    }
    let zero = Expression::constant(ty.clone(), Value::of_integer(0));
    Expression::new(ty, Operator::Arithmetic(b'-'), [zero, value])
}

/// Returns whether a value has one of Rust's integer types of at most 64 bits.
fn is_integer(value: &Expression) -> bool {
    has_bits(value)
        && matches!(
            value.ty,
            Type::Integer { bytes: ..=8, style: Style::Decimal | Style::Hex | Style::Literal, .. }
        )
}

fn is_literal(value: &Expression) -> bool {
    matches!(value.ty, Type::Integer { style: Style::Literal, .. })
}

/// Gives literals the type of the other operand, if the compiler would.
fn adapt(value: Expression, other: &Expression) -> Expression {
    match (&value.ty, &other.ty) {
        (Type::Float { bytes: 8 }, Type::Float { bytes: 4 }) if value.integer(&mut NoGuest).is_ok() => {
            value.convert(other.ty.clone())
        }
        _ if is_integer(other) && !is_literal(other) => with_type(&value, &other.ty).unwrap_or(value),
        _ => value,
    }
}

/// Repeats a computation on literals in the type `ty`. Returns `None` if the compiler would report an overflow.
fn with_type(value: &Expression, ty: &Type) -> Option<Expression> {
    is_literal(value).then_some(())?;
    let bits = 8 * ty.bytes()?;
    let fits = |number: i128| match value.operator {
        // As in C, -1 equals the largest `u32`.
        Operator::Known(_) if number < 0 => {
            (ty.is_signed() || bits >= 32) && truncate(number, bits, true) == number
        }
        Operator::Known(_) | Operator::Arithmetic(b'+' | b'*') => {
            number < 0 || truncate(number, bits, ty.is_signed()) == number
        }
        _ => true,
    };
    value.integer(&mut NoGuest).ok().is_none_or(fits).then_some(())?;
    let mut operands = value.operands.clone();
    // The distance of a shift has a type of its own.
    let count = if matches!(value.operator, Operator::Arithmetic(b'<' | b'>')) { 1 } else { operands.len() };
    for operand in &mut operands[..count] {
        *operand = with_type(operand, ty)?;
    }
    Some(Expression::new(ty.clone(), value.operator.clone(), operands))
}
