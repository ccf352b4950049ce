//! The values that a search prints with each hit, and the conditions that select the hits.

use super::{Frame, Hit};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The expressions to evaluate at each hit of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ValueRequest {
    /// Lists of expressions, separated by commas. The default is the arguments or variables of a call or a line.
    pub print: Option<Vec<String>>,
    /// The conditions that must all hold.
    pub conditions: Vec<String>,
    /// The name or the process id of the only tasks whose hits are wanted.
    pub process: Option<String>,
    /// Whether to unwind the stack.
    pub backtrace: bool,
    /// Makes [`Subject::Calls`](super::Subject::Calls) name Linux's system calls, separated by commas. An empty name
    /// selects all of them.
    pub syscalls: bool,
}

impl ValueRequest {
    /// Returns whether a hit may have to wait until its call has returned.
    pub fn may_need_results(&self) -> bool {
        let mut expressions = self.print.iter().flatten().chain(&self.conditions);
        self.print.is_none() || expressions.any(|text| text.contains("retval"))
    }
}

/// The answer to a [`ValueRequest`] for one hit. It travels as JSON in [`Hit::text`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct HitValues {
    /// The text of each expression, and its formatted value.
    pub values: Vec<(String, String)>,
    /// By the text of its expression, the function to which a value points, or the quoted text of a string of Rust.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub details: BTreeMap<String, String>,
    /// The stack, innermost frame first.
    pub backtrace: Vec<Frame>,
    /// The file of a process for whose frames no symbol file matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unmatched: Option<String>,
    /// The next step, if the backtrace has an overwritten return address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub overwritten: Option<Overwritten>,
    /// The name of the system call.
    pub syscall: Option<String>,
    /// The hit's own text.
    text: Option<String>,
}

/// A formatted value with the text of its expression.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedValue {
    /// The expression, or the name of an argument.
    pub name: String,
    /// The value.
    pub text: String,
    /// The function or the variable to which the value points, or the quoted text of a string of Rust.
    pub detail: Option<String>,
}

/// The search whose last hit leads towards the code that has overwritten a return address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overwritten {
    /// Whether to search for a write. Otherwise the place of the address is unknown, and the last read reveals it.
    pub is_write: bool,
    /// The memory, as `ADDRESS:BYTES`.
    pub memory: String,
    /// The process to select.
    pub pid: Option<u32>,
}

impl HitValues {
    /// Returns the values with their details.
    pub fn named(&self) -> Vec<NamedValue> {
        let named = |(name, text): &(String, String)| NamedValue {
            name: name.clone(),
            text: text.clone(),
            detail: self.details.get(name).cloned(),
        };
        self.values.iter().map(named).collect()
    }

    /// Stores the values in a hit.
    pub fn attach(self, hit: &mut Hit) {
        let whole = HitValues { text: hit.text.take(), ..self };
        hit.text = Some(serde_json::to_string(&whole).expect("the values have only string keys"));
    }

    /// Removes the values from a hit of a search with a [`ValueRequest`]. A node of release 0.6.0 sends none.
    pub fn detach(hit: &mut Hit) -> Option<HitValues> {
        let mut values: HitValues = serde_json::from_str(hit.text.as_ref()?).ok()?;
        hit.text = values.text.take();
        Some(values)
    }
}
