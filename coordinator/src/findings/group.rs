//! Merges divergences that have the same cause into one finding.

use super::{Baseline, Case, Replay};
use heddle_proto::finding::{Cause, Classification, Finding};
use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};

/// Groups `cases`, which must be sorted by the length of their recordings. The largest group comes first. Accepted and
/// new divergences never share a group.
pub(super) fn by_cause(cases: &[Case], replays: &[Replay], baseline: &Baseline) -> Vec<Finding> {
    let mut groups: BTreeMap<(Classification, &Cause, bool), Vec<&Case>> = BTreeMap::new();
    for case in cases {
        let is_accepted = baseline.covers(&case.cause, &case.occurrence);
        groups.entry((case.classification, &case.cause, is_accepted)).or_default().push(case);
    }
    let mut findings: Vec<Finding> = groups.values().map(|group| finding(group, replays)).collect();
    findings.sort_by_key(|finding| Reverse(finding.recordings.len()));
    findings
}

fn finding(group: &[&Case], replays: &[Replay]) -> Finding {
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
        icount: shortest.icount,
        against: replay.candidate(),
        next: None,
        occurrences: group.iter().map(|case| case.occurrence.clone()).collect(),
    };
    // A hunt from the start would end at the recording's first divergence.
    if replay.divergences.first().is_some_and(|(from, _)| *from < shortest.from_icount) {
        finding.next = Some(format!("{} --from {}", finding.next_step(), shortest.from_icount));
    }
    finding
}
