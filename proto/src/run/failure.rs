//! Marks a recording whose run is not known to be good, so that a rerun does not compare itself with it.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The reason why a recorded run, or the harness around it, did not pass.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunFailure {
    /// An explanation for the user.
    pub reason: String,
    /// Whether the guest may give the same exit code when it fails and when it passes.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_unreliable_exit_code: bool,
    /// For a rerun, the last line of the good run that it should have repeated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expected_line: Option<String>,
    /// The time for which that run printed nothing after that line.
    pub expected_silence_ms: u64,
}

impl RunFailure {
    /// The label that holds the failure as JSON.
    pub const LABEL: &str = "heddle.failure";

    /// Creates a failure that has only a reason.
    pub fn new(reason: impl Into<String>) -> RunFailure {
        RunFailure { reason: reason.into(), ..RunFailure::default() }
    }

    /// Reads the failure from a recording's labels. A value that is not JSON is taken as the reason.
    pub fn from_labels(labels: &BTreeMap<String, String>) -> Option<RunFailure> {
        labels
            .get(Self::LABEL)
            .map(|value| serde_json::from_str(value).unwrap_or_else(|_| RunFailure::new(value)))
    }

    /// Returns the key and the value of the label.
    pub fn to_label(&self) -> (String, String) {
        (Self::LABEL.into(), serde_json::to_string(self).expect("the failure has string keys"))
    }
}
