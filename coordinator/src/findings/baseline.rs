//! The findings that users have accepted.

use heddle_proto::finding::{Cause, Finding, Occurrence};
use std::collections::{BTreeSet, HashMap};

/// The accepted findings of all batches. A batch fails only for findings that are not in the baseline.
#[derive(Debug, Default)]
pub struct Baseline {
    causes: BTreeSet<Cause>,
    by_occurrence: HashMap<Occurrence, Cause>,
}

impl Baseline {
    /// Creates a baseline from the accepted findings. If several findings list a divergence at the same
    /// instruction count of the same recording, the baseline keeps the cause of the last such finding.
    pub fn new(accepted: impl IntoIterator<Item = Finding>) -> Baseline {
        let mut baseline = Baseline::default();
        for Finding { cause, occurrences, .. } in accepted {
            baseline
                .by_occurrence
                .extend(occurrences.into_iter().map(|occurrence| (occurrence, cause.clone())));
            baseline.causes.insert(cause);
        }
        baseline
    }

    /// Returns whether no finding has been accepted.
    pub fn is_empty(&self) -> bool {
        self.causes.is_empty()
    }

    /// Sets `is_known` on each finding according to whether its cause has been accepted.
    pub fn mark_known(&self, findings: &mut [Finding]) {
        for finding in findings {
            finding.is_known = self.causes.contains(&finding.cause);
        }
    }

    /// Returns the accepted cause of an earlier divergence at the same point of the same recording.
    pub(super) fn cause_at(&self, occurrence: Occurrence) -> Option<&Cause> {
        self.by_occurrence.get(&occurrence)
    }
}
