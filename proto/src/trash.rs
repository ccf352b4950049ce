//! The trash, which holds the recordings that a rule has deleted until their grace period has passed.
//!
//! A recording in the trash is an ordinary recording with the label [`TrashMark::LABEL`]. The store leaves it out of
//! listings, and removes the label with any other change of the labels. Archives and backups keep it like any
//! recording.

use crate::RecordingId;
use crate::manifest::HOLD;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The default time for which a recording stays in the trash.
pub const GRACE_SECONDS: u64 = 14 * 24 * 3600;
/// The key of the coordinator note that holds the trash's clock: the milliseconds for which the cluster has run.
pub const CLOCK_NOTE: &str = "archive/trash-clock";
/// The key prefix of the coordinator notes that hold a [`Deadline`]. The rest of the key is the recording's id.
pub const DEADLINE_NOTES: &str = "archive/trash/";

/// The reason why a recording is in the trash, and the length of its stay.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TrashMark {
    /// The name of the policy that deleted the recording, or the command, such as `archive apply`.
    pub deleted_by: String,
    /// The time of the deletion. It identifies the deletion, and has no effect on the grace period.
    pub deleted_unix_ms: u64,
    /// The length of the grace period.
    pub grace_seconds: u64,
}

impl TrashMark {
    /// The label whose value is the mark as JSON.
    pub const LABEL: &str = "heddle.trash";

    /// Creates a mark.
    pub fn new(deleted_by: &str, deleted_unix_ms: u64, grace_seconds: u64) -> TrashMark {
        TrashMark { deleted_by: deleted_by.into(), deleted_unix_ms, grace_seconds }
    }

    /// Returns the mark of a recording in the trash. A mark that cannot be parsed has the default grace period.
    pub fn of(labels: &BTreeMap<String, String>) -> Option<TrashMark> {
        let json = labels.get(Self::LABEL).filter(|_| is_in_trash(labels))?;
        Some(serde_json::from_str(json).unwrap_or_else(|_| TrashMark::new("", 0, GRACE_SECONDS)))
    }

    /// Returns the value of the label.
    pub fn to_label(&self) -> String {
        serde_json::to_string(self).expect("a mark has only string keys")
    }
}

/// Returns whether a recording with these labels is in the trash. A recording under legal hold never is.
pub fn is_in_trash(labels: &BTreeMap<String, String>) -> bool {
    labels.contains_key(TrashMark::LABEL) && !labels.contains_key(HOLD)
}

/// The end of a recording's grace period. It is not part of the mark, because a mark may be restored into another
/// cluster, whose clock differs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Deadline {
    /// The recording.
    pub recording: RecordingId,
    /// The deletion to which the deadline belongs.
    pub deleted_unix_ms: u64,
    /// The reading of the trash's clock at which the grace period ends.
    pub clock_ms: u64,
}

impl Deadline {
    /// Starts the grace period of a recording when the trash's clock reads `clock_ms`.
    pub fn start(recording: RecordingId, mark: &TrashMark, clock_ms: u64) -> Deadline {
        let clock_ms = clock_ms.saturating_add(mark.grace_seconds.saturating_mul(1000));
        Deadline { recording, deleted_unix_ms: mark.deleted_unix_ms, clock_ms }
    }

    /// Returns whether this deadline was started for `mark`, and not for an earlier deletion of the same recording.
    pub fn is_for(&self, mark: &TrashMark) -> bool {
        self.deleted_unix_ms == mark.deleted_unix_ms
    }
}
