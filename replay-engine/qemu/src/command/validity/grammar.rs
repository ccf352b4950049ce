//! Checks the properties of an option against tables of keys and values.

use crate::command::boolean::boolean;
use crate::command::pairs;

/// A table of properties. Each row has one or more keys, separated by spaces, and the values that they take.
pub(super) type Keys = &'static [(&'static str, Value)];

/// A set of values that QEMU accepts for a property.
#[derive(Clone, Copy)]
pub(super) enum Value {
    Boolean,
    /// A decimal number without a sign.
    Number,
    /// A number of bytes with an optional unit, such as `1.5G`.
    Size,
    /// A letter, followed by letters, digits, `-`, `.` and `_`.
    Id,
    OneOf(&'static [&'static str]),
    Text,
}

impl Value {
    fn contains(self, text: &str) -> bool {
        match self {
            Value::Boolean => boolean(text).is_some(),
            Value::Number => text.parse::<u32>().is_ok(),
            Value::Size => {
                let number = text.strip_suffix(|unit| "bBkKmMgGtT".contains(unit)).unwrap_or(text);
                let is_hexadecimal =
                    text.strip_prefix("0x").is_some_and(|digits| u64::from_str_radix(digits, 16).is_ok());
                is_hexadecimal || number.splitn(2, '.').all(|digits| digits.parse::<u64>().is_ok())
            }
            Value::Id => {
                text.starts_with(|c: char| c.is_ascii_alphabetic())
                    && text.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
            }
            Value::OneOf(words) => words.contains(&text),
            Value::Text => true,
        }
    }
}

/// The reason why QEMU may reject an option.
#[derive(Debug, thiserror::Error)]
pub(super) enum Doubt {
    #[error("heddle does not know the property {0}")]
    Key(String),
    #[error("heddle does not know the value {1:?} for {0}")]
    Value(String, String),
    #[error("QEMU requires the property {0}")]
    Missing(&'static str),
    #[error("{0}")]
    Rule(&'static str),
}

/// Fails with the text of `rule` unless it holds.
pub(super) fn require(holds: bool, rule: &'static str) -> Result<(), Doubt> {
    if holds { Ok(()) } else { Err(Doubt::Rule(rule)) }
}

/// The keys and values of one option.
pub(super) struct Properties(pub(super) Vec<(String, String)>);

impl Properties {
    pub(super) fn new(value: &str) -> Properties {
        Properties(pairs(value).into_iter().filter(|(key, _)| !key.is_empty()).collect())
    }

    /// Parses an option whose first value may omit its `key`.
    pub(super) fn with_first(value: &str, key: &str) -> Properties {
        let has_key = value.split(',').next().is_some_and(|first| first.contains('='));
        if has_key { Properties::new(value) } else { Properties::new(&format!("{key}={value}")) }
    }

    /// Returns the last value of `key`, which is the one that QEMU uses.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.iter().rfind(|(found, _)| found == key).map(|(_, value)| value.as_str())
    }

    /// Checks that each property is in one of the tables.
    pub(super) fn check(&self, tables: &[Keys]) -> Result<(), Doubt> {
        self.0.iter().try_for_each(|(key, _)| {
            let mut rows = tables.iter().copied().flatten();
            let row = rows.find(|(keys, _)| keys.split(' ').any(|known| known == key));
            self.check_key(key, row.ok_or_else(|| Doubt::Key(key.clone()))?.1)
        })
    }

    /// Checks the value of `key`, if it is present.
    pub(super) fn check_key(&self, key: &str, allowed: Value) -> Result<(), Doubt> {
        match self.0.iter().find(|(found, value)| found == key && !allowed.contains(value)) {
            Some((key, value)) => Err(Doubt::Value(key.clone(), value.clone())),
            None => Ok(()),
        }
    }

    pub(super) fn require_key(&self, key: &'static str) -> Result<(), Doubt> {
        self.get(key).map(drop).ok_or(Doubt::Missing(key))
    }
}
