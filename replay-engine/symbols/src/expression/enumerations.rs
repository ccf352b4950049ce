//! Computes with an enumeration of C++ whose debug information does not show whether it is signed as an operand.
//!
//! `enum A { X }` becomes an `int`, and `enum B : unsigned { Y }` an `unsigned`, but compilers describe both alike. An
//! expression is therefore parsed in both ways. It has the value of the first, and gets a note if the other differs.

use super::{Expression, ExpressionError, Notes, Operator};
use crate::types::{EnumRules, Style, Type};
use crate::value::{Missing, Value};

/// The note for an expression whose readings differ.
pub(crate) struct Doubt {
    notes: Notes,
    text: String,
    /// Whether the expression has only one such enumeration, so that the readings cannot be mixed.
    has_one_enum: bool,
}

impl Doubt {
    /// Returns the value of an expression, given those of its readings.
    pub(super) fn choose(
        &self,
        signed: Result<Value, Missing>,
        unsigned: Result<Value, Missing>,
    ) -> Result<Value, Missing> {
        // A number that is too large for the signed type shows that its enumeration is unsigned.
        let is_unsigned = signed == Err(Missing::Undefined) && unsigned.is_ok();
        if signed != unsigned && !(is_unsigned && self.has_one_enum) {
            self.note();
        }
        if is_unsigned { unsigned } else { signed }
    }

    fn note(&self) {
        self.notes.add(format!(
            "`{}` depends on whether an enumeration is declared with `: unsigned`, which the debug information does \
             not show; cast the enumeration to int or unsigned",
            self.text
        ));
    }
}

/// Returns the style of a value's enumeration, if its type as an operand is unknown.
pub(super) fn doubtful_style(value: &Expression) -> Option<&Style> {
    match &value.ty {
        Type::Integer { style: style @ Style::Enum(_, EnumRules::SignedOrUnderlying), .. } => Some(style),
        _ => None,
    }
}

/// Makes such a value signed.
pub(super) fn to_signed(value: Expression) -> Expression {
    Expression::new(
        Type::integer(value.ty.bytes().unwrap_or(0), true, Style::Decimal),
        Operator::Promote,
        [value],
    )
}

/// Joins the readings of `text`, whose doubtful operands have these styles.
pub(super) fn join(
    text: &str,
    styles: &[Style],
    signed: Expression,
    unsigned: Result<Expression, ExpressionError>,
    notes: &Notes,
) -> Expression {
    let has_one_enum = styles.iter().all(|style| *style == styles[0]);
    let doubt = Doubt { notes: notes.clone(), text: text.into(), has_one_enum };
    let Ok(unsigned) = unsigned else {
        doubt.note();
        return signed;
    };
    if signed.fixed_range().is_some_and(|range| unsigned.fixed_range() == Some(range)) {
        return signed;
    }
    let mut readings = [signed, unsigned];
    if readings[0].ty.is_signed() != readings[1].ty.is_signed() {
        readings = readings.map(|one| one.convert(Type::integer(16, true, Style::Decimal)));
    }
    Expression::new(readings[0].ty.clone(), Operator::Readings(doubt.into()), readings)
}
