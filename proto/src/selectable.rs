//! The trait through which names and selectors find objects.

use crate::selector::Selector;
use serde::Serialize;
use serde_json::Value;

/// A view that can be listed, looked up by name and filtered with a selector.
pub trait View: Serialize {
    /// Returns whether a user who types `name` means this object.
    fn is_named(&self, name: &str) -> bool;

    /// Returns the object's creation time in milliseconds since the Unix epoch, if the view has one.
    fn created_unix_ms(&self) -> Option<u64> {
        None
    }

    /// Returns the value that a selector sees under `key`.
    ///
    /// By default, the keys are the serialized fields that hold a string, a number or a boolean, and `age`, which is the
    /// number of seconds from the object's creation to `now_unix_ms`.
    fn value_of(&self, key: &str, now_unix_ms: u64) -> Option<String> {
        if key == "age" {
            return self.created_unix_ms().map(|created| age_seconds(created, now_unix_ms).to_string());
        }
        match self.field(key) {
            Value::String(text) => Some(text),
            value @ (Value::Number(_) | Value::Bool(_)) => Some(value.to_string()),
            _ => None,
        }
    }

    /// Returns whether the object satisfies every term of `selector` at the time `now_unix_ms`.
    fn matches(&self, selector: &Selector, now_unix_ms: u64) -> bool {
        selector.selects(|key| self.value_of(key, now_unix_ms))
    }

    /// Returns the value of the field that is serialized as `key`, or `null` if there is no such field.
    fn field(&self, key: &str) -> Value {
        serde_json::to_value(self)
            .ok()
            .and_then(|mut view| view.get_mut(key).map(Value::take))
            .unwrap_or_default()
    }
}

pub(crate) fn age_seconds(created_unix_ms: u64, now_unix_ms: u64) -> u64 {
    now_unix_ms.saturating_sub(created_unix_ms) / 1000
}
