//! Summarizes the notes about single recordings: which are damaged or unreplayable, and when the last audit started.
//!
//! A cluster may have millions of these notes, so a new leader reads them only once. Only the leader writes them, so it
//! can then keep the summary current from its own writes. Clients delete recordings without the coordinator, so the
//! leader must still ask the store whether the recordings with a problem exist.

use super::stored_notes::note_key;
use heddle_proto::archive::{AUDITED_NOTES, AuditAttempt, DAMAGED_NOTES};
use heddle_proto::verification::{VerificationNote, VerificationState};
use heddle_proto::wire::notes::VERIFIED;
use heddle_proto::{RecordingId, v1};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The key prefixes of the notes that a [`NoteSummary`] covers.
pub(super) const PREFIXES: [&str; 3] = [DAMAGED_NOTES, VERIFIED, AUDITED_NOTES];
/// The number of recordings whose existence is checked again in one update of the metrics.
const RECHECKS_MAX: usize = 50;
/// How far a client's clock may be ahead. A later audit time is ignored, because it would hide all real audits.
const CLOCK_SKEW_MAX_MS: u64 = 3600 * 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    Damaged,
    Unreplayable,
}

/// A problem and the recording that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Case {
    problem: Problem,
    pub(super) recording: RecordingId,
}

/// The summary of the notes.
#[derive(Default)]
pub(super) struct NoteSummary {
    /// Whether the recording of each case exists, or `None` before the first check. The case of a deleted recording
    /// stays, because a restore may bring the recording back.
    cases: BTreeMap<Case, Option<bool>>,
    last_rechecked: Option<Case>,
    last_audit_unix_ms: Option<u64>,
    is_loaded: bool,
    /// The cases whose notes were written during loading. A loaded page may hold an older version of these notes.
    overwritten: BTreeSet<Case>,
}

impl NoteSummary {
    /// Applies a write that the store has accepted.
    pub(super) fn apply_write(&mut self, puts: &[v1::MetaRow], deletes: &[String], now: u64) {
        let puts = puts.iter().map(|row| (&row.key, Some(&row.value[..])));
        for (key, value) in puts.chain(deletes.iter().map(|key| (key, None))) {
            self.note_audit(key, value, now);
            let Some((case, has_problem)) = parse_case(key, value) else { continue };
            if has_problem {
                self.cases.entry(case).or_default();
            } else {
                self.cases.remove(&case);
            }
            if !self.is_loaded {
                self.overwritten.insert(case);
            }
        }
    }

    /// Adds rows that were read from the store.
    pub(super) fn load(&mut self, rows: &[v1::MetaRow], now: u64) {
        for row in rows {
            self.note_audit(&row.key, Some(&row.value), now);
            if let Some((case, true)) = parse_case(&row.key, Some(&row.value))
                && !self.overwritten.contains(&case)
            {
                self.cases.entry(case).or_default();
            }
        }
    }

    pub(super) fn finish_loading(&mut self) {
        self.is_loaded = true;
        self.overwritten = BTreeSet::new();
    }

    pub(super) fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Returns the cases whose recordings should be looked up now: all new cases, and the next few of the others.
    pub(super) fn next_checks(&mut self) -> Vec<Case> {
        let start = self.last_rechecked.map_or(Bound::Unbounded, Bound::Excluded);
        let known = self.cases.range((start, Bound::Unbounded)).filter(|(_, exists)| exists.is_some());
        let mut checks: Vec<Case> = known.map(|(case, _)| *case).take(RECHECKS_MAX).collect();
        self.last_rechecked = checks.get(RECHECKS_MAX - 1).copied();
        checks.extend(self.cases.iter().filter(|(_, exists)| exists.is_none()).map(|(case, _)| *case));
        checks
    }

    pub(super) fn set_exists(&mut self, case: Case, exists: bool) {
        self.cases.entry(case).and_modify(|known| *known = Some(exists));
    }

    /// Returns the number of existing recordings that have the problem.
    pub(super) fn count(&self, problem: Problem) -> u64 {
        self.cases.iter().filter(|(case, exists)| case.problem == problem && **exists == Some(true)).count()
            as u64
    }

    pub(super) fn last_audit_unix_ms(&self) -> Option<u64> {
        self.last_audit_unix_ms
    }

    fn note_audit(&mut self, key: &str, value: Option<&[u8]>, now: u64) {
        if note_key(key).is_some_and(|key| key.starts_with(AUDITED_NOTES))
            && let Some(attempt) = value.and_then(|json| serde_json::from_slice::<AuditAttempt>(json).ok())
            && attempt.at_unix_ms <= now + CLOCK_SKEW_MAX_MS
        {
            self.last_audit_unix_ms = self.last_audit_unix_ms.max(Some(attempt.at_unix_ms));
        }
    }
}

/// Returns the case that a row is about, and whether the recording has the problem. A deleted row has no value.
fn parse_case(key: &str, value: Option<&[u8]>) -> Option<(Case, bool)> {
    let key = note_key(key)?;
    if let Some(id) = key.strip_prefix(DAMAGED_NOTES) {
        return Some((Case { problem: Problem::Damaged, recording: id.parse().ok()? }, value.is_some()));
    }
    let case = Case { problem: Problem::Unreplayable, recording: key.strip_prefix(VERIFIED)?.parse().ok()? };
    let note = value.and_then(|json| serde_json::from_slice::<VerificationNote>(json).ok());
    Some((case, note.is_some_and(|note| note.state == VerificationState::Unreplayable)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::stored_notes::row_key;

    fn damaged(number: u8) -> v1::MetaRow {
        let key = row_key(&format!("{DAMAGED_NOTES}{}", RecordingId([number; 16])));
        v1::MetaRow { key, value: "{}".into() }
    }

    #[test]
    fn write_during_loading_wins_over_the_loaded_page() {
        let mut summary = NoteSummary::default();
        summary.apply_write(&[], &[damaged(1).key], 0);
        summary.load(&[damaged(1), damaged(2)], 0);
        assert_eq!(
            summary.next_checks(),
            [Case { problem: Problem::Damaged, recording: RecordingId([2; 16]) }]
        );
    }

    #[test]
    fn rechecks_are_bounded_and_reach_every_case() {
        let mut summary = NoteSummary::default();
        summary.load(&Vec::from_iter((0..120).map(damaged)), 0);
        let mut check = |exists| {
            let checks = summary.next_checks();
            checks.iter().for_each(|case| summary.set_exists(*case, exists));
            (checks.len(), summary.count(Problem::Damaged))
        };
        let rounds = [true, false, false, false, true].map(&mut check);
        assert_eq!(rounds, [(120, 120), (50, 70), (50, 20), (20, 0), (50, 50)]);
    }
}
