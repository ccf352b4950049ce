//! The views of a recording, and the keys that a selector can test on a recording.

use crate::event::KIND_NAMES;
use crate::query::SymbolFile;
use crate::report::LastReplay;
use crate::run::{RunFailure, RunOptions, RunOutcome};
use crate::selectable::{View, age_seconds};
use crate::selector::Selector;
use crate::trash::TrashMark;
use crate::verification::{VerificationNote, VerificationState};
use crate::wire::JobOutcome;
use crate::{EmulatorSpec, Manifest, RecordingId, v1};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;

/// The minimum number of hexadecimal digits that count as a prefix of a recording's id.
const ID_PREFIX_MIN: usize = 4;

/// A recording, as `heddle get recordings` lists it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecordingView {
    /// The recording's name, which need not be unique.
    pub name: String,
    /// The recording's unique id.
    pub id: RecordingId,
    /// `recording` (in progress), `sealed` (complete) or `cut` (truncated).
    ///
    /// This is the name of a [`RecordingState`](crate::wire::RecordingState).
    pub state: String,
    /// The number of guest instructions that the committed log covers.
    pub committed_icount: u64,
    /// The number of events in the committed log.
    pub committed_events: u64,
    /// The number of chunks in the log.
    pub chunks: u64,
    /// The compressed size of the log.
    pub bytes_stored: u64,
    /// The uncompressed size of the log.
    pub bytes_raw: u64,
    /// The number of snapshots, or their positions in the details of a recording.
    pub snapshots: Snapshots,
    /// The epoch of the recording's writer, which fences off earlier writers.
    pub epoch: u64,
    /// The emulator build that made the recording.
    pub build: String,
    /// The number of harts (CPUs), or `None` for a QEMU recording with one.
    pub harts: Option<u32>,
    /// The recording's labels.
    ///
    /// They include [`RunOutcome::LABEL`], which JSON has as a key of its own.
    #[serde(flatten, with = "crate::run::beside_labels")]
    pub labels: BTreeMap<String, String>,
    /// The creation time in milliseconds since the Unix epoch.
    pub created_unix_ms: u64,
    /// The recording's copy in the archive, if it has one.
    pub archived: Option<ArchivedView>,
    /// The result of the most recent replay.
    ///
    /// [`RecordingView::set_replay_results`] sets this field and the following ones.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub result: Option<JobOutcome>,
    /// The emulator build of the most recent matching replay.
    #[serde(rename = "proved_by", skip_serializing_if = "Option::is_none")]
    pub verified_by: Option<String>,
    /// The time of the most recent matching replay in milliseconds since the Unix epoch.
    #[serde(rename = "proved_unix_ms", skip_serializing_if = "Option::is_none")]
    pub verified_unix_ms: Option<u64>,
    /// The duration of the most recent matching replay.
    #[serde(rename = "proved_seconds", skip_serializing_if = "Option::is_none")]
    pub verified_seconds: Option<f64>,
    /// Whether the recording's own emulator replays it: `yes`, `no` or `unreplayable`.
    ///
    /// It is `None` if the replay results were not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub verified: Option<VerificationState>,
    /// The reason why the recording is unreplayable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreplayable_reason: Option<String>,
    /// The damage to the archived copy that the last verification could not repair.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive_damage: Option<String>,
}

impl RecordingView {
    /// The selector key for the outcome of the most recent replay.
    pub const RESULT: &str = "result";

    /// The selector key for the recording's [`VerificationState`].
    pub const VERIFIED: &str = "verified";

    /// The selector keys that refer to a field if the object has no label with that key. The list includes
    /// the keys of jobs and replicas as well as those of recordings.
    ///
    /// Do not send selector terms with these keys to the store, because the store can filter only by labels.
    pub const FIELDS: [&str; 17] = [
        Self::RESULT,
        Self::VERIFIED,
        "name",
        "id",
        "state",
        "emulator",
        "build",
        "age",
        "size",
        "instructions",
        "kind",
        "recording",
        "outcome",
        "against",
        "batch",
        "role",
        "wish",
    ];

    /// The selector keys of the fields that come from the coordinator: `archive_damage`, and those that
    /// [`RecordingView::set_replay_results`] sets.
    pub const RESULT_FIELDS: [&str; 7] = [
        Self::RESULT,
        Self::VERIFIED,
        "unreplayable_reason",
        "archive_damage",
        "proved_by",
        "proved_unix_ms",
        "proved_seconds",
    ];

    /// Returns whether `selector` uses one of [`RecordingView::RESULT_FIELDS`].
    pub fn needs_replay_results(selector: &Selector) -> bool {
        Self::RESULT_FIELDS.iter().any(|key| selector.is_about(key))
    }

    /// Creates the view from a recording's row and decoded manifest, without replay results.
    ///
    /// `is_archive_current` is true if the archived copy has the recording's current labels and snapshots. No
    /// selector key depends on this argument.
    pub fn new(row: &v1::RecordingRow, manifest: &Manifest, is_archive_current: bool) -> RecordingView {
        RecordingView {
            name: manifest.name.clone(),
            id: manifest.id,
            state: row.state.clone(),
            committed_icount: row.committed_icount,
            committed_events: row.committed_events,
            chunks: row.chunks,
            bytes_stored: row.bytes_stored,
            bytes_raw: row.bytes_raw,
            snapshots: Snapshots::Count(row.snapshots.len()),
            epoch: row.epoch,
            build: manifest.build.clone(),
            harts: Some(manifest.cpus()).filter(|cpus| *cpus > 1 || manifest.builtin().is_some()),
            labels: Self::visible_labels(&manifest.labels),
            created_unix_ms: manifest.created_unix_ms,
            archived: row.archived.as_ref().map(|archived| ArchivedView {
                generation: archived.generation,
                bytes: archived.bytes,
                unix_ms: archived.unix_ms,
                is_current: is_archive_current,
                is_local: !archived.shelved,
            }),
            result: None,
            verified_by: None,
            verified_unix_ms: None,
            verified_seconds: None,
            verified: None,
            unreplayable_reason: None,
            archive_damage: None,
        }
    }

    /// Returns the labels that listings and selectors see, which excludes those that Heddle itself uses.
    fn visible_labels(labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let hidden = [
            RunOptions::LABEL,
            RunFailure::LABEL,
            SymbolFile::LABEL,
            TrashMark::LABEL,
            crate::run::CONSOLE_CHANGE,
        ];
        let visible = labels.iter().filter(|(key, _)| !hidden.contains(&key.as_str()));
        visible.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    /// Like [`View::matches`], but takes the values of the selector's keys from `value`.
    pub(crate) fn matches_values(&self, selector: &Selector, value: impl Fn(&str) -> Option<String>) -> bool {
        if selector.is_about(Self::VERIFIED) && !self.labels.contains_key(Self::VERIFIED) {
            return selector.with_flag(Self::VERIFIED).selects(value);
        }
        selector.selects(value)
    }

    /// Adds the most recent replay, the most recent matching replay and the verification, which the coordinator stores
    /// in the notes `judged/ID`, `proved/ID` and `verified/ID`. Older coordinators store no verification, so without
    /// one the recording counts as verified if its last match was on its own emulator.
    pub fn set_replay_results(
        &mut self,
        last_replay: Option<&LastReplay>,
        last_match: Option<&LastReplay>,
        note: Option<&VerificationNote>,
    ) {
        self.result = last_replay.map(|replay| replay.outcome);
        self.verified_by = last_match.map(|replay| replay.emulator.clone());
        self.verified_unix_ms = last_match.map(|replay| replay.at_unix_ms);
        self.verified_seconds = last_match.map(|replay| replay.seconds);
        self.verified = Some(match note {
            Some(note) => note.state,
            None if self.verified_by.as_ref() == Some(&self.build) => VerificationState::Yes,
            None => VerificationState::No,
        });
        self.unreplayable_reason = note.and_then(|note| note.reason.clone());
    }
}

impl View for RecordingView {
    fn is_named(&self, name: &str) -> bool {
        self.name == name || (name.len() >= ID_PREFIX_MIN && self.id.to_string().starts_with(name))
    }

    fn created_unix_ms(&self) -> Option<u64> {
        Some(self.created_unix_ms)
    }

    fn matches(&self, selector: &Selector, now_unix_ms: u64) -> bool {
        self.matches_values(selector, |key| self.value_of(key, now_unix_ms))
    }

    /// Returns the label `key` or, if there is no such label, the field `key`.
    ///
    /// This does not serialize the view, because a selector may be evaluated on a million recordings.
    fn value_of(&self, key: &str, now_unix_ms: u64) -> Option<String> {
        if let Some(label) = self.labels.get(key) {
            return Some(label.clone());
        }
        Some(match key {
            "name" => self.name.clone(),
            "id" => self.id.to_string(),
            "state" => self.state.clone(),
            "emulator" => if self.build.starts_with("builtin") { "builtin" } else { "qemu" }.into(),
            "build" => self.build.clone(),
            "age" => age_seconds(self.created_unix_ms, now_unix_ms).to_string(),
            "size" | "bytes_stored" => self.bytes_stored.to_string(),
            "instructions" | "committed_icount" => self.committed_icount.to_string(),
            "committed_events" => self.committed_events.to_string(),
            "chunks" => self.chunks.to_string(),
            "bytes_raw" => self.bytes_raw.to_string(),
            "snapshots" => self.snapshots.count().to_string(),
            "epoch" => self.epoch.to_string(),
            "harts" => self.harts?.to_string(),
            "created_unix_ms" => self.created_unix_ms.to_string(),
            RunOutcome::FIELD => self.labels.get(RunOutcome::LABEL)?.clone(),
            Self::RESULT => self.result?.to_string(),
            Self::VERIFIED => self.verified?.to_string(),
            "unreplayable_reason" => self.unreplayable_reason.clone()?,
            "archive_damage" => self.archive_damage.clone()?,
            "proved_by" => self.verified_by.clone()?,
            "proved_unix_ms" => self.verified_unix_ms?.to_string(),
            "proved_seconds" => Value::from(self.verified_seconds?).to_string(),
            _ => return None,
        })
    }
}

/// A recording's snapshots: a count in a listing, or the positions in a description.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Snapshots {
    /// The number of snapshots.
    Count(usize),
    /// The position of each snapshot.
    List(Vec<SnapshotView>),
}

impl Snapshots {
    /// Returns the number of snapshots.
    pub fn count(&self) -> usize {
        match self {
            Snapshots::Count(count) => *count,
            Snapshots::List(list) => list.len(),
        }
    }
}

/// The position of a snapshot in its recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotView {
    /// The number of instructions executed before the snapshot.
    pub icount: u64,
    /// The index of the first event after the snapshot.
    pub event: u64,
}

/// A recording's copy in the archive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchivedView {
    /// The version number of the recording's archive entry.
    pub generation: u64,
    /// The recording's size in the archive, including data that it shares with other recordings.
    pub bytes: u64,
    /// The time of archiving in milliseconds since the Unix epoch.
    pub unix_ms: u64,
    /// Whether the copy has the recording's current labels and snapshots.
    pub is_current: bool,
    /// Whether the recording's data is also still on the replicas' disks.
    #[serde(rename = "is_here")]
    pub is_local: bool,
}

/// A recording, as `heddle describe` prints it.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RecordingDetails {
    /// The fields of the listing, with the snapshots' positions in place of their count.
    #[serde(flatten)]
    pub summary: RecordingView,
    /// The configuration of the recorded machine.
    pub emulator: EmulatorSpec,
    /// The end conditions and the chaos seed of the run, which a rerun applies again.
    pub run_options: RunOptions,
    /// The number of events of each kind that occurs in the log.
    pub events_by_kind: BTreeMap<&'static str, u32>,
    /// The size of the log and packs on each replica's disk, if the store reported it.
    #[serde(rename = "bytes_here", skip_serializing_if = "Option::is_none")]
    pub bytes_local: Option<u64>,
    /// The size of the data that exists only in the archive, if the store reported it.
    #[serde(rename = "bytes_in_archive_alone", skip_serializing_if = "Option::is_none")]
    pub bytes_archive_only: Option<u64>,
}

impl RecordingDetails {
    /// Extends `summary` with the details in the recording's row and manifest. The two sizes are left unset.
    pub fn new(summary: RecordingView, row: &v1::RecordingRow, manifest: &Manifest) -> RecordingDetails {
        let snapshots = row
            .snapshots
            .iter()
            .map(|snapshot| SnapshotView { icount: snapshot.icount, event: snapshot.event });
        let counts = KIND_NAMES.iter().copied().zip(row.counts.iter().copied());
        RecordingDetails {
            summary: RecordingView { snapshots: Snapshots::List(snapshots.collect()), ..summary },
            emulator: manifest.emulator.clone(),
            run_options: RunOptions::from_labels(&manifest.labels),
            events_by_kind: counts.filter(|(_, count)| *count > 0).collect(),
            bytes_local: None,
            bytes_archive_only: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view() -> RecordingView {
        RecordingView {
            name: "boot".into(),
            id: RecordingId::from_slice(&[0xab; 16]).unwrap(),
            state: "sealed".into(),
            committed_icount: 1,
            committed_events: 2,
            chunks: 3,
            bytes_stored: 4,
            bytes_raw: 5,
            snapshots: Snapshots::Count(6),
            epoch: 7,
            build: "builtin-2".into(),
            harts: Some(8),
            labels: BTreeMap::new(),
            created_unix_ms: 9_000,
            archived: None,
            result: Some(JobOutcome::Match),
            verified_by: Some("builtin-1".into()),
            verified_unix_ms: Some(10),
            verified_seconds: Some(11.0),
            verified: Some(VerificationState::Unreplayable),
            unreplayable_reason: Some("stall".into()),
            archive_damage: Some("a pack is missing".into()),
        }
    }

    #[test]
    fn selectors_see_every_scalar_field() {
        let view = view();
        for (key, value) in serde_json::to_value(&view).unwrap().as_object().unwrap() {
            let expected = match value {
                Value::String(text) => Some(text.clone()),
                Value::Number(number) => Some(number.to_string()),
                _ => None,
            };
            assert_eq!(view.value_of(key, 0), expected, "{key}");
        }
    }

    #[test]
    fn selectors_see_derived_fields_and_prefer_labels() {
        let mut view = view();
        let selector = "emulator=builtin,size=4,instructions=1,age=3,state=sealed".parse().unwrap();
        assert!(view.matches(&selector, 12_500));
        view.labels.insert("state".into(), "triaged".into());
        assert!(!view.matches(&selector, 12_500));
    }

    #[test]
    fn verified_is_both_a_flag_and_a_field() {
        use VerificationState::{No, Unreplayable, Yes};
        for (selector, expected) in [
            ("verified", [true, false, false]),
            ("!verified", [false, true, true]),
            ("verified=yes", [true, false, false]),
            ("verified=no", [false, true, false]),
            ("verified=unreplayable", [false, false, true]),
            ("verified!=unreplayable", [true, true, false]),
            ("verified=true", [true, false, false]),
            ("verified=false", [false, true, true]),
        ] {
            let views =
                [Yes, No, Unreplayable].map(|state| RecordingView { verified: Some(state), ..view() });
            assert_eq!(views.map(|view| view.matches(&selector.parse().unwrap(), 0)), expected, "{selector}");
        }
    }

    #[test]
    fn short_id_prefix_is_not_a_name() {
        assert_eq!(
            ["boot", "abab", "aba", "boo"].map(|name| view().is_named(name)),
            [true, true, false, false]
        );
    }
}
