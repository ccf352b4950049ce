//! Decides which recordings a retention rule archives, and which recordings an audit checks.

use crate::cost::Costs;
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
    /// Starts a choice among recordings that the caller reads one at a time.
    pub fn start(self, now_unix_ms: u64) -> ArchiveChoice {
        ArchiveChoice { rule: self, now_unix_ms, kept: Costs::default() }
    }

    /// Returns those of `recordings` that must be pushed. Both lists have the oldest recording first.
    pub async fn choose(
        self,
        store: &StoreClient,
        recordings: Vec<Recording>,
        now_unix_ms: u64,
    ) -> Result<Vec<Recording>> {
        let mut choice = self.start(now_unix_ms);
        let mut due = vec![];
        for recording in recordings.into_iter().rev() {
            if choice.is_due(store, &recording).await? {
                due.push(recording);
            }
        }
        due.reverse();
        Ok(due)
    }
}

/// The state of a rule's choice of recordings.
pub struct ArchiveChoice {
    rule: ArchiveRule,
    now_unix_ms: u64,
    /// The newest recordings, up to the first that does not fit on the replicas.
    kept: Costs,
}

impl ArchiveChoice {
    /// Returns whether a recording must be pushed. Call this for the newest recording first.
    pub async fn is_due(&mut self, store: &StoreClient, recording: &Recording) -> Result<bool> {
        let row = &recording.row;
        if row.archived.as_ref().is_some_and(|archived| archived.shelved && is_current(row)) {
            return Ok(false);
        }
        if is_older(recording, self.rule.after, self.now_unix_ms) {
            return Ok(true);
        }
        let Some(capacity) = self.rule.max_local_bytes else { return Ok(false) };
        if self.kept.total.local <= capacity {
            self.kept.add(store, row).await?;
        }
        Ok(self.kept.total.local > capacity)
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
