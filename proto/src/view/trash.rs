//! The view of a recording in the trash.

use super::{RecordingView, View};
use crate::selector::Selector;
use crate::trash::TrashMark;
use serde::Serialize;

/// A recording in the trash, as `heddle get recordings --deleted` lists it.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct TrashedView {
    /// The recording.
    #[serde(flatten)]
    pub recording: RecordingView,
    /// The deletion.
    #[serde(flatten)]
    pub mark: TrashMark,
    /// The time for which the cluster must still run before it purges the recording, or `None` if that is unknown.
    pub grace_left_seconds: Option<u64>,
}

impl TrashedView {
    /// Creates the view, without the rest of the grace period.
    pub fn new(recording: RecordingView, mark: TrashMark) -> TrashedView {
        TrashedView { recording, mark, grace_left_seconds: None }
    }
}

impl View for TrashedView {
    fn is_named(&self, name: &str) -> bool {
        self.recording.is_named(name)
    }

    fn created_unix_ms(&self) -> Option<u64> {
        Some(self.recording.created_unix_ms)
    }

    fn matches(&self, selector: &Selector, now_unix_ms: u64) -> bool {
        self.recording.matches_values(selector, |key| self.value_of(key, now_unix_ms))
    }

    fn value_of(&self, key: &str, now_unix_ms: u64) -> Option<String> {
        self.recording.value_of(key, now_unix_ms).or_else(|| match key {
            "deleted_by" => Some(self.mark.deleted_by.clone()),
            "deleted_unix_ms" => Some(self.mark.deleted_unix_ms.to_string()),
            "grace_seconds" => Some(self.mark.grace_seconds.to_string()),
            _ => None,
        })
    }
}
