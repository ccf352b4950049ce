//! Formats the values of expressions and arguments.

use super::plain;
use heddle_proto::query::values::NamedValue;
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;

/// The JSON keys for some values.
#[derive(Default, Serialize)]
pub struct ValuesView {
    /// The value of each expression, argument or variable. A decimal number below 2^53 or a boolean has its JSON type, and a
    /// string has no quotes. Any other value is its printed text.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    values: BTreeMap<String, Value>,
    /// For the keys of `values` that have one, the name of the value's target, or the text of a Rust `&str`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    details: BTreeMap<String, Value>,
}

impl ValuesView {
    /// Converts printed values.
    pub fn new(values: &[NamedValue]) -> ValuesView {
        let detail = |value: &NamedValue| Some((value.name.clone(), json_value(value.detail.as_ref()?)));
        ValuesView {
            values: values.iter().map(|value| (value.name.clone(), json_value(&value.text))).collect(),
            details: values.iter().filter_map(detail).collect(),
        }
    }
}

/// Formats values as in `len = 3, done = 0x8000 <on_done>`.
pub fn values_text(values: &[NamedValue]) -> String {
    let item = |NamedValue { name, text, detail }: &NamedValue| match detail {
        Some(detail) => format!("{name} = {text} <{detail}>"),
        None => format!("{name} = {text}"),
    };
    plain(&Vec::from_iter(values.iter().map(item)).join(", "))
}

fn json_value(text: &str) -> Value {
    let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
    match serde_json::from_str(text) {
        Ok(Value::Number(number))
            if number.as_f64().is_some_and(|number| number.abs() < (1u64 << 53) as f64) =>
        {
            // serde_json may be off by one in the last place of a fraction.
            text.parse::<f64>().ok().filter(|_| number.is_f64()).map_or(Value::Number(number), Value::from)
        }
        Ok(plain @ (Value::String(_) | Value::Bool(_))) => plain,
        _ => unquoted.unwrap_or(text).into(),
    }
}
