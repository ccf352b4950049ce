//! Decides which recordings a retention rule archives, and which recordings an audit checks.

use crate::cost::{Cost, count_fitting};
use crate::format::is_current;
use anyhow::Result;
use heddle_coordinator_client::Recording;
use heddle_proto::policy::Sample;
use heddle_store::StoreClient;
use std::time::Duration;

fn is_older(recording: &Recording, age: Option<Duration>, now_unix_ms: u64) -> bool {
    let actual = Duration::from_millis(now_unix_ms.saturating_sub(recording.manifest.created_unix_ms));
    age.is_some_and(|age| actual > age)
}

/// The conditions under which recordings move to the archive.
#[derive(Clone, Copy, Debug)]
pub struct ArchiveRule {
    /// The age at which a recording moves.
    pub after: Option<Duration>,
    /// The disk space per replica that the recordings may use. The oldest ones move until the rest fit.
    pub max_local_bytes: Option<u64>,
}

impl ArchiveRule {
    /// Returns those of `recordings` that must be pushed. Both lists have the oldest recording first.
    pub async fn choose(
        self,
        store: &StoreClient,
        mut recordings: Vec<Recording>,
        now_unix_ms: u64,
    ) -> Result<Vec<Recording>> {
        recordings.retain(|Recording { row, .. }| {
            !row.archived.as_ref().is_some_and(|archived| archived.shelved && is_current(row))
        });
        let is_recent = |recording: &&Recording| !is_older(recording, self.after, now_unix_ms);
        let mut kept_local = recordings.iter().filter(is_recent).count();
        if let Some(capacity) = self.max_local_bytes {
            let mut newest_first: Vec<&Recording> = recordings.iter().rev().collect();
            newest_first.truncate(kept_local);
            let costs = Cost::measure_each(store, newest_first).await?;
            kept_local = count_fitting(costs.iter().map(|cost| cost.local), capacity);
        }
        recordings.truncate(recordings.len() - kept_local);
        Ok(recordings)
    }
}

/// Returns the recordings that have gone longest without a check. Each candidate comes with the time of its last
/// matching replay or audit. A failed audit must count too, or every audit would choose the same broken recordings.
pub fn audit_sample<R>(mut candidates: Vec<(u64, R)>, sample: Sample) -> Vec<R> {
    candidates.sort_by_key(|(checked, _)| *checked);
    candidates.truncate(sample.size(candidates.len()));
    candidates.into_iter().map(|(_, recording)| recording).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_prefers_the_least_recently_checked() {
        let candidates = vec![(5, "b"), (0, "never"), (9, "c"), (2, "a")];
        assert_eq!(audit_sample(candidates, Sample::Percent(50.0)), ["never", "a"]);
        assert_eq!(audit_sample::<&str>(vec![], Sample::Count(3)), [""; 0]);
    }
}
