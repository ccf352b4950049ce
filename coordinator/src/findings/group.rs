//! Merges divergences that have the same cause into one finding.

use super::{Baseline, Case, Replay};
use heddle_proto::finding::{Cause, Classification, Coverage, Finding, Occurrence};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

/// Groups `cases`, which must be sorted by the length of their recordings. The largest group comes first. Accepted and
/// new divergences never share a group. `coverages` has an item for each replay.
pub(super) fn by_cause(
    cases: &[&Case],
    replays: &[Replay],
    coverages: &[Coverage],
    baseline: &Baseline,
) -> Vec<Finding> {
    let mut groups: BTreeMap<(Classification, &Cause, bool), Vec<&Case>> = BTreeMap::new();
    for case in cases {
        let is_accepted = baseline.covers(&case.cause, &case.occurrence);
        groups.entry((case.classification, &case.cause, is_accepted)).or_default().push(case);
    }
    let mut findings: Vec<Finding> =
        groups.values().map(|group| finding(group, replays, coverages)).collect();
    findings.sort_by_key(|finding| Reverse(finding.recordings.len()));
    findings
}

fn finding(group: &[&Case], replays: &[Replay], coverages: &[Coverage]) -> Finding {
    let shortest = group[0];
    // One cause can occur in several spans of the same recording.
    let mut seen = HashSet::new();
    let distinct = group.iter().filter(|case| seen.insert(case.occurrence.id));
    let replay = &replays[shortest.replay];
    let mut finding = Finding {
        cause: shortest.cause.clone(),
        classification: shortest.classification,
        is_known: false,
        recordings: distinct.map(|case| replays[case.replay].name.clone()).collect(),
        icount: shortest.occurrence.position(),
        against: replay.candidate(),
        next: None,
        occurrences: group
            .iter()
            .map(|case| Occurrence { coverage: Some(coverages[case.replay]), ..case.occurrence.clone() })
            .collect(),
    };
    // A hunt from the start would end at the recording's first divergence.
    let start = shortest.diverged.span.start;
    if replay.diverged.first().is_some_and(|first| first.span.start < start) {
        finding.next = Some(format!("{} --from {start}", finding.next_step()));
    }
    finding
}
