//! Describes the items that a sweep of an archive or a backup did not delete.

use super::SweepReport;
use crate::Warn;
use heddle_proto::finding::escape_controls as plain;
use heddle_proto::units::grouped;
use heddle_proto::view::{KeptView, UnreferencedView};

/// The maximum number of items that a warning lists. `-o json` lists all items.
const NAMED_MAX: usize = 10;

impl SweepReport {
    /// Warns about the items that the sweep did not delete. `restore` is the command that restores unreferenced
    /// recordings, and `repair` is the advice to print for damaged data.
    pub fn warn_about_kept(&self, restore: &str, repair: &str, warn: Warn) {
        if !self.unreferenced_recordings.is_empty() {
            let names = self.unreferenced_recordings.iter().map(|recording| {
                let hold = if recording.is_held { ", under legal hold" } else { "" };
                format!("{} ({}{hold})", plain(&recording.name), recording.id.short())
            });
            warn(&format!(
                "kept {} that this cluster does not have and has no record of deleting: {}. To get them back, run \
             `{restore}`. To delete those that this cluster wrote and that have no legal hold, pass --remove-unreferenced",
                counted(names.len(), "recording"),
                first_few(names)
            ));
        }
        if !self.unreferenced_objects.is_empty() {
            warn(&format!(
                "kept {} ({} bytes) that no entry refers to. An interrupted upload leaves such objects, and so does \
             losing the entry that lists a recording's objects. To delete them, pass --remove-unreferenced",
                counted(self.unreferenced_objects.len(), "object"),
                grouped(self.unreferenced_objects.iter().map(|object| object.bytes).sum())
            ));
        }
        if !self.foreign.is_empty() {
            let count = counted(self.foreign.len(), "item");
            let names = self.foreign.iter().map(|name| plain(name));
            warn(&format!("ignored {count} that Heddle did not write: {}", first_few(names)));
        }
        if let Some(refusal) = &self.refusal {
            warn(&format!("some unneeded objects remain, because deleting was refused: {refusal}"));
        }
        for damage in &self.damage {
            warn(&format!("{damage}; {repair}"));
        }
    }

    /// Returns the items that a sweep did not delete, in the form that `-o json` prints.
    pub fn kept_view(&self) -> KeptView {
        let recordings = self.unreferenced_recordings.iter();
        KeptView {
            unreferenced_recordings: recordings
                .map(|kept| UnreferencedView {
                    id: kept.id,
                    name: kept.name.clone(),
                    legal_hold: kept.is_held,
                })
                .collect(),
            unreferenced_objects: self
                .unreferenced_objects
                .iter()
                .map(|object| object.name.to_string())
                .collect(),
            foreign: self.foreign.clone(),
            deletion_refused: self.refusal.is_some(),
        }
    }
}

/// Joins the first [`NAMED_MAX`] names with commas.
fn first_few(names: impl ExactSizeIterator<Item = String>) -> String {
    let more = if names.len() > NAMED_MAX { ", ..." } else { "" };
    names.take(NAMED_MAX).collect::<Vec<_>>().join(", ") + more
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
