//! Tells whether the cluster remembers writing an entry of a backup.
//!
//! The store's rows do not refer to a backup's entries. Each backup run therefore notes in the cluster the period in
//! which it wrote entries. A cluster that was restored from an older copy lacks the later notes, so an entry outside
//! all periods may have labels that the cluster has lost. A period is never forgotten, because its entries may be
//! on a disk that is not mounted. Instead, old periods are merged to limit the number of notes.

use crate::catalog::Catalog;
use crate::format::{Entry, labels_of};
use anyhow::Result;
use heddle_link::clock::unix_ms;
use heddle_proto::manifest::HOLD;
use heddle_proto::recovery::{INCOMPLETE, Recovery};
use heddle_proto::trash::TrashMark;
use heddle_proto::{RecordingId, v1};
use heddle_store::placement::placement;
use serde::{Deserialize, Serialize};
use std::time::Instant;

/// The key prefix of the coordinator notes that hold a [`Period`].
const RUN_NOTES: &str = "archive/backup-run/";
/// The number of periods above which a run merges old ones.
const PERIODS_MAX: usize = 1000;

/// The times of the entries that one run wrote. Both ends are inclusive.
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Period {
    from_unix_ms: u64,
    to_unix_ms: u64,
}

impl Period {
    fn contains(self, unix_ms: u64) -> bool {
        (self.from_unix_ms..=self.to_unix_ms).contains(&unix_ms)
    }

    fn key(self) -> String {
        format!("{RUN_NOTES}{}", self.from_unix_ms)
    }
}

/// The backup runs that the cluster remembers.
pub(crate) struct Runs {
    earlier: Vec<Period>,
    started_unix_ms: u64,
    /// The current run's period, and the moment just before it was last sent to the cluster.
    current: tokio::sync::Mutex<Option<(Period, Instant)>>,
    recovery: Option<Recovery>,
}

impl Runs {
    pub(crate) async fn read(catalog: &Catalog) -> Result<Runs> {
        let notes = catalog.notes(RUN_NOTES).await?;
        let earlier = notes.iter().filter_map(|note| serde_json::from_slice(&note.value).ok()).collect();
        Ok(Runs {
            earlier,
            started_unix_ms: unix_ms(),
            current: Default::default(),
            recovery: catalog.recovery().await?,
        })
    }

    /// Like [`Runs::read`], but for a run that starts. The cluster's first run is noted even if it writes no entry.
    pub(crate) async fn start(catalog: &Catalog) -> Result<Runs> {
        let mut runs = Runs::read(catalog).await?;
        if runs.earlier.is_empty() {
            runs.extend(catalog, unix_ms()).await;
            runs.earlier.extend(runs.current.get_mut().map(|(period, _)| period));
        }
        if let Err(error) = runs.merge_old_notes(catalog).await {
            tracing::debug!("cannot merge the cluster's notes of old backups: {error:#}");
        }
        Ok(runs)
    }

    async fn merge_old_notes(&mut self, catalog: &Catalog) -> Result<()> {
        while let Some((merged, absorbed)) = merge_closest(&mut self.earlier, PERIODS_MAX) {
            // In this order, an interruption forgets no period.
            catalog.set_note(&merged.key(), &merged).await?;
            catalog.delete_note(&absorbed.key()).await?;
        }
        Ok(())
    }

    /// Notes that the current run is about to write an entry with this time. Concurrent calls share one write.
    pub(crate) async fn extend(&self, catalog: &Catalog, at_unix_ms: u64) {
        let called = Instant::now();
        let mut current = self.current.lock().await;
        // The note must be newer than the labels that the caller has read, so that a rollback loses it with them.
        if current.is_some_and(|(period, sent)| sent > called && period.contains(at_unix_ms)) {
            return;
        }
        let sent = Instant::now();
        let to_unix_ms = unix_ms().max(at_unix_ms);
        let first = Period { from_unix_ms: self.started_unix_ms, to_unix_ms: self.started_unix_ms };
        let last = current.map_or(first, |(period, _)| period);
        let is_clock_set_back = at_unix_ms < last.from_unix_ms || to_unix_ms < last.to_unix_ms;
        let period = Period {
            from_unix_ms: if is_clock_set_back { at_unix_ms } else { last.from_unix_ms },
            to_unix_ms,
        };
        *current = Some((period, sent));
        // A backup must work while the store is full. The next run writes the entry again.
        if let Err(error) = catalog.set_note(&period.key(), &period).await {
            tracing::debug!("cannot record the backup's progress in the cluster: {error:#}");
        }
    }

    /// Returns whether the cluster remembers the run that wrote a recording's entry with the time `at`. Release 0.5.0 noted no runs, so an entry from
    /// before the first noted run counts as known.
    pub(crate) fn knows(&self, recording: RecordingId, at: u64) -> bool {
        // After a recovery, the recording's shard may be further behind than the notes, which are in shard 0.
        if let Some(Recovery { newest_unix_ms: newest, at_unix_ms, .. }) = &self.recovery
            && let Some(from) = newest.get(placement(recording, newest.len().max(1) as u32) as usize - 1)
            && (from..at_unix_ms).contains(&&at)
        {
            return false;
        }
        self.earlier.iter().all(|period| at < period.from_unix_ms)
            || self.earlier.iter().any(|period| period.contains(at))
    }
}

/// Merges two neighbouring periods if there are more than `limit`. Returns the merged period and the one that it absorbed.
///
/// Entries from the gap between the two then count as known. A rollback leaves a longer gap than the schedule does, and
/// a recent one may be unresolved, so this closes the shortest gap among the older half.
fn merge_closest(periods: &mut Vec<Period>, limit: usize) -> Option<(Period, Period)> {
    if periods.len() <= limit {
        return None;
    }
    periods.sort_by_key(|period| period.from_unix_ms);
    let gap_before = |at: &usize| periods[*at].from_unix_ms.saturating_sub(periods[at - 1].to_unix_ms);
    let at = (1..=periods.len() / 2).min_by_key(gap_before)?;
    let absorbed = periods.remove(at);
    let merged = &mut periods[at - 1];
    merged.to_unix_ms = merged.to_unix_ms.max(absorbed.to_unix_ms);
    Some((*merged, absorbed))
}

/// Describes how a backup's entry and the store's row differ in their labels, if they do. The legal hold and the trash
/// are ignored, because [`crate::holds`] handles them.
pub(crate) fn label_difference(entry: &Entry, row: &v1::RecordingRow) -> Option<String> {
    let theirs = labels_of(entry.manifest.as_bytes());
    let ours = labels_of(&row.manifest);
    let key = theirs.keys().chain(ours.keys()).find(|key| {
        ![HOLD, TrashMark::LABEL, INCOMPLETE].contains(&key.as_str()) && theirs.get(*key) != ours.get(*key)
    })?;
    let show = |value: Option<&String>| value.map_or("not set".to_string(), |value| format!("{value:?}"));
    Some(format!(
        "{key:?} is {} in the backup and {} in the cluster",
        show(theirs.get(key)),
        show(ours.get(key))
    ))
}

/// Returns the error for a recording whose labels in the backup at `url` are newer than those in the cluster.
pub(crate) fn lost_labels(url: &str, difference: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "the backup has labels for it that the cluster has lost ({difference}); set them with `heddle label`, or run \
         `heddle backup {url}` to keep the cluster's labels"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_keeps_long_and_recent_gaps() {
        let period = |from_unix_ms| Period { from_unix_ms, to_unix_ms: from_unix_ms + 1 };
        let mut periods = Vec::from([100, 0, 50, 60, 103, 80].map(period));
        let (merged, absorbed) = merge_closest(&mut periods, 5).unwrap();
        assert_eq!([merged.key(), absorbed.key()], ["archive/backup-run/50", "archive/backup-run/60"]);
        let times = Vec::from_iter(periods.iter().map(|period| (period.from_unix_ms, period.to_unix_ms)));
        assert_eq!(times, [(0, 1), (50, 61), (80, 81), (100, 101), (103, 104)]);
        assert!(merge_closest(&mut periods, 5).is_none());
    }
}
