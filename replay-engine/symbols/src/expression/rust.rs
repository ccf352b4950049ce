//! The rules in which an expression of Rust differs from one of C.

use super::{Expression, ExpressionError, Operator, invalid, tokens};
use crate::types::{Style, Type};
use crate::value::{Missing, NoGuest, Value};

/// The binary operators, from the lowest precedence to the highest.
pub(super) const LEVELS: [&str; 9] = ["||", "&&", "== != < <= > >=", "|", "^", "&", "<< >>", "+ -", "* / %"];

type Result = std::result::Result<Expression, ExpressionError>;

/// Decodes a number. The type of an integer depends on the other operand, so it gets 64 bits for now.
pub(super) fn number(token: &str, word: u64) -> Result {
    let plain = token.replace('_', "");
    if let Some((digits, ty)) = split_suffix(&plain, word) {
        let literal = with_type(&number(digits, word)?, &ty);
        return literal.map_or_else(|| invalid(format!("{token} does not fit its type")), Ok);
    }
    let zeros = plain
        .bytes()
        .zip(plain.bytes().skip(1))
        .take_while(|(one, next)| *one == b'0' && next.is_ascii_digit());
    let literal = tokens::number(&plain[zeros.count()..].replace("0o", "0"), word)?;
    Ok(match literal.ty {
        // A suffix of C, such as `ull`, names the type.
        Type::Integer { bytes, is_signed, .. } if plain.ends_with(|c: char| c.is_ascii_hexdigit()) => {
            Expression { ty: Type::integer(8, is_signed || bytes < 8, Style::Literal), ..literal }
        }
        _ => literal,
    })
}

/// Splits a type such as `u8` off the end of a number.
fn split_suffix(token: &str, word: u64) -> Option<(&str, Type)> {
    let (digits, suffix) = token.split_at(token.find(['u', 'i'])?);
    let ty = match suffix {
        "usize" | "isize" => Type::integer(word, suffix == "isize", Style::Decimal),
        _ => tokens::sized_integer(suffix)?,
    };
    Some((digits, ty))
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
    let [left, right] = match [&left, &right].map(|side| with_type(side, &Type::INT)) {
        [Some(left), Some(right)] => [left, right],
        _ => [left, right],
    };
    let is_bool = is_bitwise && !has_bits(&left) && !has_bits(&right);
    let result = left.binary(operator, right, word)?;
    Ok(if is_bool { result.convert(Type::integer(1, false, Style::Bool)) } else { result })
}

/// Makes literals an `i32` if they fit, because nothing else has given them a type.
pub(super) fn with_default_type(value: Expression) -> Expression {
    with_type(&value, &Type::INT).unwrap_or(value)
}

/// Returns whether [`negate`] applies to a value.
pub(super) fn is_negatable(value: &Expression) -> bool {
    is_literal(value) || (is_integer(value) && value.ty.is_signed())
}

/// Negates an integer. A negative literal stays a literal, because `-128` fits an `i8` but `128` does not.
pub(super) fn negate(value: Expression) -> Expression {
    if let (Operator::Known(_), true, Ok(number)) =
        (&value.operator, is_literal(&value), value.integer(&mut NoGuest))
    {
        return Expression::constant(Type::integer(8, true, Style::Literal), Value::of_integer(-number));
    }
    let ty = value.ty.clone();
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
    let mut operands = value.operands.clone();
    // The distance of a shift has a type of its own.
    let count = if matches!(value.operator, Operator::Arithmetic(b'<' | b'>')) { 1 } else { operands.len() };
    for operand in &mut operands[..count] {
        *operand = with_type(operand, ty)?;
    }
    let typed = Expression::new(ty.clone(), value.operator.clone(), operands);
    let in_type = |bytes, is_signed| {
        Expression { ty: Type::integer(bytes, is_signed, Style::Decimal), ..typed.clone() }
            .integer(&mut NoGuest)
    };
    let bytes = ty.bytes()?;
    let exact = in_type(16, true);
    let fits = match value.operator {
        Operator::Complement | Operator::Arithmetic(b'<') => {
            typed.integer(&mut NoGuest) != Err(Missing::Undefined)
        }
        // As in C, -1 equals the largest `u32`.
        Operator::Known(_) if bytes >= 4 && in_type(bytes, true) == exact => true,
        _ => typed.integer(&mut NoGuest) == exact,
    };
    fits.then_some(typed)
}
