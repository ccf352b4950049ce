//! Describes the recordings that a policy keeps from being deleted by other policies.
//!
//! A recording that several deleting policies select is kept for the longest of their ages. A new policy with a wide
//! selector can therefore never shorten the life that another policy promises.

use super::Record;
use heddle_proto::selector::Selector;

/// The recordings that a policy selects for deletion, and the time for which it keeps them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Retention {
    /// The policy's name.
    pub policy: String,
    /// The policy's selector.
    pub selector: Selector,
    /// The age at which the policy deletes a recording, or `None` if it is unknown and may be any age.
    pub seconds: Option<u64>,
}

impl Retention {
    /// Returns the retention of a policy that deletes, even if it is paused. An unreadable policy may be meant to keep any
    /// recording, so it keeps all of them.
    pub fn of(record: &Record) -> Option<Retention> {
        let (policy, seconds) = (&record.policy, record.policy.delete_after_seconds);
        (record.is_unreadable || seconds.is_some()).then(|| Retention {
            policy: policy.name.clone(),
            selector: policy.parse_selector().unwrap_or_default(),
            seconds,
        })
    }

    /// Returns whether the policy still keeps a selected recording of this age.
    pub fn keeps(&self, age_ms: u64) -> bool {
        self.seconds.is_none_or(|seconds| age_ms <= seconds.saturating_mul(1000))
    }
}
