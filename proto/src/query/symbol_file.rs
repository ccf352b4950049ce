//! The symbol files that a user has attached to a recording.

use crate::manifest::Image;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// A stored ELF file that describes some of a guest's code.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SymbolFile {
    /// The file.
    pub image: Image,
    /// The address at which the file's first segment runs, if that differs from the address in the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<u64>,
}

impl SymbolFile {
    /// The label that lists a recording's symbol files as JSON. Labels are the only part of a manifest that can change.
    pub const LABEL: &str = "heddle.symbols";
    /// The maximum number of symbol files that a recording or a query can have.
    pub const COUNT_MAX: usize = 64;

    /// Returns the symbol files that a recording's labels list.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Vec<SymbolFile> {
        labels.get(Self::LABEL).and_then(|json| serde_json::from_str(json).ok()).unwrap_or_default()
    }

    /// Returns the value of the label that lists `files`.
    pub fn to_label(files: &[SymbolFile]) -> String {
        serde_json::to_string(files).expect("a symbol file has only string keys")
    }
}
