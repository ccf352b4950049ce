//! Checks a selector against the resources that exist, and explains its mistakes. This module does no I/O.
//!
//! The parser cannot find most mistakes, because a label may contain any text: `suite=a team=b` is a valid test for
//! the value `a team=b`. A term is therefore questioned only if no resource has its key or its value.

mod diagnosis;
mod sample;
mod spelling;
mod syntax;

pub use diagnosis::{Diagnosis, Problem, Severity, is_beyond_doubt};
pub use sample::Sample;

use heddle_proto::run::RunOutcome;
use heddle_proto::view::{
    ArchiveView, BatchView, JobView, NodeView, PolicyDetails, RecordingView, ReplicaView, ShardView,
    TrashedView, View,
};
use heddle_proto::wire::{JobOutcome, RecordingState};

/// A type of resource that a selector can choose from.
pub trait Selectable: View + Sized {
    /// The name of one resource in messages.
    const NOUN: &str;

    /// Returns the keys of the resource's labels.
    fn label_keys(&self) -> impl Iterator<Item = &str> {
        std::iter::empty()
    }

    /// Returns whether `key` names a field that may normally be unset in every resource.
    fn is_optional_field(_key: &str) -> bool {
        false
    }

    /// Returns all values that the field `key` can have, or none if they are not a fixed set.
    fn field_values(_key: &str) -> Vec<&'static str> {
        vec![]
    }
}

impl Selectable for RecordingView {
    const NOUN: &str = "recording";

    fn label_keys(&self) -> impl Iterator<Item = &str> {
        self.labels.keys().map(String::as_str)
    }

    fn is_optional_field(key: &str) -> bool {
        key == RunOutcome::FIELD
            || key.parse().is_ok_and(|selector| RecordingView::needs_replay_results(&selector))
    }

    fn field_values(key: &str) -> Vec<&'static str> {
        use RecordingState::{Cut, Recording, Sealed};
        match key {
            "state" => [Recording, Sealed, Cut].map(RecordingState::as_str).into(),
            RunOutcome::FIELD => [RunOutcome::Passed, RunOutcome::Failed].map(RunOutcome::as_str).into(),
            "emulator" => vec!["builtin", "qemu"],
            "verified" => vec!["yes", "no", "unreplayable", "true", "false"],
            RecordingView::RESULT => [JobOutcome::Match, JobOutcome::Diverged].map(JobOutcome::as_str).into(),
            _ => vec![],
        }
    }
}

impl Selectable for TrashedView {
    const NOUN: &str = "recording in the trash";

    fn label_keys(&self) -> impl Iterator<Item = &str> {
        self.recording.label_keys()
    }

    fn is_optional_field(key: &str) -> bool {
        RecordingView::is_optional_field(key)
    }

    fn field_values(key: &str) -> Vec<&'static str> {
        RecordingView::field_values(key)
    }
}

impl Selectable for JobView {
    const NOUN: &str = "job";
}

impl Selectable for BatchView {
    const NOUN: &str = "batch";
}

impl Selectable for NodeView {
    const NOUN: &str = "node";
}

impl Selectable for ReplicaView {
    const NOUN: &str = "replica";
}

impl Selectable for ShardView {
    const NOUN: &str = "shard";
}

impl Selectable for PolicyDetails {
    const NOUN: &str = "policy";
}

impl Selectable for ArchiveView {
    const NOUN: &str = "archive";
}
