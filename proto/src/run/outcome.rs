//! Marks a recording with the outcome of its run, so that selectors can find the failures.

use std::collections::BTreeMap;

/// Whether a recorded run passed. A recording has no outcome if nothing has judged its run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RunOutcome {
    /// The run passed.
    Passed,
    /// The run failed, or may have made its harness fail.
    Failed,
}

impl RunOutcome {
    /// The label that holds the outcome.
    pub const LABEL: &str = "heddle.outcome";
    /// The key of the outcome in selectors and in JSON.
    pub const FIELD: &str = "outcome";

    /// Returns the word for the outcome.
    pub fn as_str(self) -> &'static str {
        match self {
            RunOutcome::Passed => "passed",
            RunOutcome::Failed => "failed",
        }
    }

    /// Returns the key and the value of the label.
    pub fn to_label(self) -> (String, String) {
        (Self::LABEL.into(), self.as_str().into())
    }
}

/// Serializes a recording's labels as the two keys `labels` and `outcome`, so that `labels` has only those of the user.
pub(crate) mod beside_labels {
    use super::*;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[derive(Serialize, Deserialize)]
    struct Keys {
        labels: BTreeMap<String, String>,
        #[serde(skip_serializing_if = "Option::is_none")]
        outcome: Option<String>,
    }

    pub fn serialize<S: Serializer>(
        labels: &BTreeMap<String, String>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let mut labels = labels.clone();
        Keys { outcome: labels.remove(RunOutcome::LABEL), labels }.serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<String, String>, D::Error> {
        let Keys { mut labels, outcome } = Keys::deserialize(deserializer)?;
        labels.extend(outcome.map(|outcome| (RunOutcome::LABEL.into(), outcome)));
        Ok(labels)
    }
}
