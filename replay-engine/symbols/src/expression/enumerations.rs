//! Computes with an enumeration of C++ whose debug information does not show whether it is signed as an operand.
//!
//! `enum A { X }` becomes an `int`, and `enum B : unsigned { Y }` an `unsigned`, but compilers describe both alike. An
//! expression is therefore parsed in both ways. It has the value of the first, and gets a note if the other differs.

use super::{Expression, ExpressionError, Notes, Operator};
use crate::types::{EnumRules, Style, Type};

/// Returns whether the type of a value as an operand is unknown.
pub(super) fn may_be_signed(value: &Expression) -> bool {
    matches!(value.ty, Type::Integer { style: Style::Enum(_, EnumRules::SignedOrUnderlying), .. })
}

/// Makes such a value signed. A number that is too large for that shows that the other reading is right.
pub(super) fn to_signed(value: Expression) -> Expression {
    Expression::new(
        Type::integer(value.ty.bytes().unwrap_or(0), true, Style::Decimal),
        Operator::Promote,
        [value],
    )
}

/// Joins the readings of `text`.
pub(super) fn join(
    text: &str,
    signed: Expression,
    unsigned: Result<Expression, ExpressionError>,
    notes: &Notes,
) -> Expression {
    let note = format!(
        "`{text}` takes its enumeration for signed, because the debug information does not show a declared type; if \
         the source has one, such as `: unsigned`, cast the enumeration to it"
    );
    let Ok(unsigned) = unsigned else {
        notes.add(note);
        return signed;
    };
    if signed.fixed_range().is_some_and(|range| unsigned.fixed_range() == Some(range)) {
        return signed;
    }
    let mut readings = [signed, unsigned];
    if readings[0].ty.is_signed() != readings[1].ty.is_signed() {
        readings = readings.map(|one| one.convert(Type::integer(16, true, Style::Decimal)));
    }
    Expression::new(readings[0].ty.clone(), Operator::Readings(notes.clone(), note.into()), readings)
}
