//! Restores many recordings from an archive or a backup, and counts the outcomes.

use anyhow::{Context, Result};
use heddle_archive::format::{Entry, ManifestSummary};
use heddle_archive::history::History;
use heddle_archive::names::EntryName;
use heddle_archive::{Bucket, Warn};
use heddle_proto::RecordingId;
use heddle_proto::finding::escape_controls;

/// The outcome of restoring one recording.
pub enum EntryResult {
    /// The recording has been restored.
    Restored,
    /// The recording was in the trash, and has been restored to the trash.
    Trashed,
    /// The cluster already has the recording.
    Present,
    /// The recording was skipped because a user or a rule deleted it.
    Deleted,
}

/// The number of recordings with each outcome.
#[derive(Default)]
pub struct Counts {
    /// The recordings that have been restored.
    pub restored: u64,
    /// The number of restored recordings that are in the trash.
    pub trashed: u64,
    /// The recordings that the cluster already had.
    pub present: u64,
    /// The recordings that a user or a rule had deleted.
    pub deleted: u64,
    /// The recordings that could not be restored.
    pub failed: u64,
    /// Whether labels, results or findings may have been lost.
    pub is_incomplete: bool,
}

impl Counts {
    pub(super) fn add(&mut self, name: &str, outcome: Result<EntryResult>, warn: Warn) {
        match outcome {
            Ok(EntryResult::Restored) => self.restored += 1,
            Ok(EntryResult::Trashed) => {
                self.restored += 1;
                self.trashed += 1;
            }
            Ok(EntryResult::Present) => self.present += 1,
            Ok(EntryResult::Deleted) => self.deleted += 1,
            Err(error) => {
                self.failed += 1;
                warn(&format!("{name} is not restored: {error:#}"));
            }
        }
    }
}

/// Calls `restore` for each recording in `names`. The arguments are the history of the recording's archive
/// entries, the name of its current entry, and that entry. `progress` gets the numbers of finished recordings and of all,
/// and is dropped before the failures are reported.
pub async fn restore_each(
    bucket: &Bucket,
    names: &[EntryName],
    warn: Warn,
    mut progress: impl FnMut(u64, u64),
    mut restore: impl AsyncFnMut(&History, &EntryName, &Entry) -> Result<EntryResult>,
) -> Counts {
    let total = names.len() as u64;
    let mut counts = Counts::default();
    let mut failures = vec![];
    let mut is_incomplete = false;
    // Returns a description of the recording for messages, and the outcome.
    let mut restore = async |id: RecordingId| {
        let mut description = id.short();
        let outcome = async {
            let history = History::read(bucket, id).await?;
            let damage = history.damage().unwrap_or("its entry is missing");
            let (name, entry) = history.current().with_context(|| damage.to_string())?;
            description = format!("{} ({description})", escape_controls(&ManifestSummary::from_manifest(entry.manifest.as_bytes()).name));
            let outcome = restore(&history, name, entry).await?;
            if history.damage().is_some() && matches!(outcome, EntryResult::Restored | EntryResult::Trashed) {
                is_incomplete = true;
                warn(&format!("{description} was restored from an older entry (an earlier version of its metadata), so check its labels and legal hold: {damage}"));
            }
            anyhow::Ok(outcome)
        }
        .await;
        (description, outcome)
    };
    progress(0, total);
    for (number, name) in (1..).zip(names) {
        match restore(name.recording).await {
            (description, Err(error)) => failures.push((name.recording, description, error, counts.restored)),
            (description, outcome) => counts.add(&description, outcome, warn),
        }
        progress(number, total);
    }
    drop(progress);
    let restored = counts.restored;
    for (id, description, error, restored_before) in failures {
        // Retry a failed recording if other recordings were restored after it failed. Recordings can share
        // data, so one of the others may have supplied an intact copy of the data that the failed recording
        // needs.
        counts.add(
            &description,
            if restored_before < restored { restore(id).await.1 } else { Err(error) },
            warn,
        );
    }
    Counts { is_incomplete, ..counts }
}
