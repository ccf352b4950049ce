//! The rules in which an expression of Rust differs from one of C.

use super::{Expression, ExpressionError, Operator, tokens};
use crate::types::{Style, Type};
use crate::value::NoGuest;

/// The binary operators, from the lowest precedence to the highest.
pub(super) const LEVELS: [&str; 9] = ["||", "&&", "== != < <= > >=", "|", "^", "&", "<< >>", "+ -", "* / %"];

type Result = std::result::Result<Expression, ExpressionError>;

/// Decodes a number. Its type depends on the other operand, so an integer gets 64 bits for now.
pub(super) fn number(token: &str, word: u64) -> Result {
    let plain = token.replace('_', "");
    let zeros = plain
        .bytes()
        .zip(plain.bytes().skip(1))
        .take_while(|(one, next)| *one == b'0' && next.is_ascii_digit());
    let literal = tokens::number(&plain[zeros.count()..].replace("0o", "0"), word)?;
    Ok(match literal.ty {
        Type::Integer { bytes: ..8, .. } => literal.convert(Type::integer(8, true, Style::Decimal)),
        _ => literal,
    })
}

/// Returns whether Rust takes a value for an integer, rather than for a `bool`.
pub(super) fn has_bits(value: &Expression) -> bool {
    matches!(&value.ty, Type::Integer { style, .. } if *style != Style::Bool)
        && !matches!(value.operator, Operator::Compare(_) | Operator::Logical { .. } | Operator::Contains)
}

/// Applies a binary operator. A constant takes the type of the other operand, and the bits of a small integer are not widened.
pub(super) fn binary(left: Expression, operator: &str, right: Expression, word: u64) -> Result {
    if matches!(operator, "<<" | ">>") {
        let ty = has_bits(&left).then(|| left.ty.clone());
        return Ok(with_type(left.binary(operator, right, word)?, ty));
    }
    let left = adapt(left, &right);
    let right = adapt(right, &left);
    let ty = match (operator, has_bits(&left), has_bits(&right)) {
        ("&" | "|" | "^", false, false) => Some(Type::integer(1, false, Style::Bool)),
        ("&" | "|" | "^", true, true) if left.ty.bytes() == right.ty.bytes() => Some(left.ty.clone()),
        _ => None,
    };
    Ok(with_type(left.binary(operator, right, word)?, ty))
}

fn with_type(value: Expression, ty: Option<Type>) -> Expression {
    match ty {
        Some(ty) => value.convert(ty),
        None => value,
    }
}

/// Gives a constant the type of the other operand, if the compiler would.
fn adapt(value: Expression, other: &Expression) -> Expression {
    let (Ok(number), Err(_)) = (value.integer(&mut NoGuest), other.integer(&mut NoGuest)) else {
        return value;
    };
    let converted = value.clone().convert(other.ty.clone());
    let fits = match (&value.ty, &other.ty) {
        (Type::Float { .. }, Type::Float { .. }) => true,
        _ if !has_bits(&value) || !has_bits(other) => false,
        _ => matches!(value.operator, Operator::Complement) || converted.integer(&mut NoGuest) == Ok(number),
    };
    if fits { converted } else { value }
}
