//! Lists the findings of a batch, and compares them with the accepted ones.

use super::ResultPages;
use crate::findings::Baseline;
use crate::service::stored::batch_row;
use crate::work::summary::{Summary, Verdict};
use heddle_link::caller::Caller;
use heddle_proto::RecordingId;
use heddle_proto::finding::{Classification, Finding};
use heddle_proto::query::Hex;
use heddle_proto::view::BatchView;
use heddle_proto::wire::{BatchState, JobKind};
use serde::Serialize;
use std::collections::{HashMap, HashSet};
use tonic::Status;

/// The maximum number of findings that a batch's page lists.
const FINDINGS_MAX: usize = 200;
/// The number of recordings that a summary names.
const EXAMPLES: usize = 3;

/// How a finding relates to the accepted findings, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Standing {
    New,
    Flaky,
    Known,
    /// The finding was accepted, and its recordings match in this batch.
    Fixed,
    /// Like `Fixed`, but this batch does not test the kind of emulator that had the fault. For example, a candidate had it,
    /// and this batch replays on the recordings' own emulator.
    Absent,
}

/// A [`Finding`] without its long lists.
#[derive(Serialize)]
pub struct FindingSummary {
    /// The batch that has the finding. For a fixed finding, this is the batch that was accepted.
    batch: String,
    pub(super) standing: Standing,
    kind: String,
    instruction: Option<String>,
    /// The instruction without its operands, by which a page groups findings.
    operation: Option<String>,
    differs: Vec<String>,
    device: Option<String>,
    pc: Option<Hex>,
    /// The number of affected recordings. For a fixed finding, it is the number of those that match now.
    recordings: usize,
    examples: Vec<String>,
    /// The shortest affected recording, and the position of its divergence.
    first: Option<(RecordingId, u64)>,
}

impl FindingSummary {
    pub(super) fn new(batch: &str, finding: &Finding) -> FindingSummary {
        FindingSummary {
            batch: batch.into(),
            standing: match finding.classification {
                _ if finding.is_known => Standing::Known,
                Classification::Defect => Standing::New,
                Classification::Flaky => Standing::Flaky,
            },
            kind: finding.cause.kind.clone(),
            instruction: finding.cause.instruction.clone(),
            operation: finding.cause.operation(),
            differs: finding.cause.distinct_differs().into_iter().map(String::from).collect(),
            device: finding.cause.device.clone(),
            pc: finding.cause.pc.map(Hex),
            recordings: finding.recordings.len(),
            examples: finding.recordings.iter().take(EXAMPLES).cloned().collect(),
            first: finding.occurrences.first().map(|first| (first.id, first.position())),
        }
    }
}

/// The findings of one batch.
#[derive(Default, Serialize)]
pub struct BatchFindings {
    findings: Vec<FindingSummary>,
    /// The number of further findings.
    omitted: usize,
    /// The number of recordings that have only known findings, but do not pass, because too little of them was compared.
    uncompared: usize,
    /// Whether the batch has ended, so that its findings will not change.
    is_final: bool,
    /// Whether a user has accepted the findings of this batch.
    is_accepted: bool,
    /// Whether the accepted findings were ignored, because the caller has a label scope.
    ignores_accepted: bool,
}

impl ResultPages {
    /// Returns the new, known and fixed findings of a batch.
    pub async fn batch_findings(&self, caller: &Caller, id: &str) -> Result<BatchFindings, Status> {
        let batch = BatchView::from(self.visible_batch(caller, id).await?);
        let is_final = batch.state != BatchState::Running;
        if batch.kind != JobKind::Replay {
            return Ok(BatchFindings { is_final, ..BatchFindings::default() });
        }
        let ignores_accepted = caller.only().is_some();
        let accepted = if ignores_accepted { vec![] } else { self.findings.accepted_findings().await? };
        let mut found =
            if batch.diverged > 0 { self.findings.findings_for(caller, id).await?.0 } else { vec![] };
        Baseline::new(accepted.iter().flat_map(|(_, findings)| findings.clone())).mark_known(&mut found);
        let mut findings: Vec<_> = found.iter().map(|finding| FindingSummary::new(id, finding)).collect();
        let uncompared = known_recordings(&found).values().filter(|passes| !**passes).count();
        let is_accepted = accepted.iter().any(|(batch, _)| batch == id);
        let mut earlier = vec![];
        for (name, findings) in accepted.into_iter().filter(|_| is_final) {
            if batch_row(&self.store, &name)
                .await?
                .is_none_or(|other| other.created_unix_ms < batch.created_unix_ms)
            {
                earlier.push((name, findings));
            }
        }
        if !earlier.is_empty() {
            findings.extend(fixed(&earlier, &found, &self.jobs.index(&batch).await?));
        }
        findings.sort_by_key(|finding| finding.standing);
        let omitted = findings.len().saturating_sub(FINDINGS_MAX);
        findings.truncate(FINDINGS_MAX);
        Ok(BatchFindings { findings, omitted, uncompared, is_final, is_accepted, ignores_accepted })
    }
}

/// Returns the recordings that have only known findings, and for each whether enough of it was compared.
pub(super) fn known_recordings(findings: &[Finding]) -> HashMap<RecordingId, bool> {
    let of = |is_known| {
        findings.iter().filter(move |one| one.is_known == is_known).flat_map(|one| &one.occurrences)
    };
    let mut known = HashMap::from_iter(of(true).map(|occurrence| (occurrence.id, occurrence.is_compared())));
    for occurrence in of(false) {
        known.remove(&occurrence.id);
    }
    known
}

/// Returns the accepted findings that a batch no longer has: it has `found` no such fault, and it has replayed some of the
/// finding's recordings, all of which matched. A recording without a verdict is no evidence of a fix, and neither is a
/// match that needed a waiver, or one match after a flaky divergence.
fn fixed(accepted: &[(String, Vec<Finding>)], found: &[Finding], jobs: &[Summary]) -> Vec<FindingSummary> {
    // The jobs are ordered by urgency, so a recording with several jobs gets its worst verdict.
    let jobs: HashMap<RecordingId, &Summary> = jobs.iter().rev().map(|job| (job.recording, job)).collect();
    let mut summaries = vec![];
    let mut listed = Vec::<&Finding>::new();
    for (batch, finding) in accepted.iter().flat_map(|(batch, all)| all.iter().map(move |one| (batch, one))) {
        let mut seen = HashSet::new();
        let affected =
            finding.occurrences.iter().map(|occurrence| occurrence.id).filter(|id| seen.insert(*id));
        let replayed: Vec<(&String, &&Summary)> =
            affected.zip(&finding.recordings).filter_map(|(id, name)| Some((name, jobs.get(&id)?))).collect();
        let is_full_match = |job: &Summary| job.verdict == Verdict::Match && !job.is_waived_match;
        let all_match = !replayed.is_empty() && replayed.iter().all(|(_, job)| is_full_match(job));
        let is_listed = found.iter().chain(listed.iter().copied()).any(|other| other.is_same_fault(finding));
        if !all_match || is_listed || finding.classification == Classification::Flaky {
            continue;
        }
        // A stored finding names its candidate only in this command.
        let was_on_candidate = finding.next_step().contains(" --against ");
        let is_tested = replayed.iter().any(|(_, job)| job.is_on_candidate == was_on_candidate);
        listed.push(finding);
        summaries.push(FindingSummary {
            standing: if is_tested { Standing::Fixed } else { Standing::Absent },
            recordings: replayed.len(),
            examples: replayed.iter().take(EXAMPLES).map(|(name, _)| name.to_string()).collect(),
            ..FindingSummary::new(batch, finding)
        });
    }
    summaries
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn finding(pc: u64, recordings: &[u8]) -> Finding {
        let places =
            Vec::from_iter(recordings.iter().map(|n| json!({ "id": RecordingId([*n; 16]), "icount": 1 })));
        let finding = json!({
            "kind": "state", "differs": [], "pc": pc, "standing": "defect", "known": false, "icount": 1,
            "recordings": Vec::from_iter(recordings.iter().map(u8::to_string)), "places": places,
        });
        serde_json::from_value(finding).unwrap()
    }

    #[test]
    fn finding_is_fixed_only_if_its_recordings_were_replayed_and_match() {
        use Verdict::{Diverged, Inconclusive, Match};
        let accepted = ["monday", "tuesday"].map(|batch| (batch.to_string(), vec![finding(7, &[1, 2])]));
        let names = |jobs: &[(u8, Verdict)], found: &[Finding]| {
            let job = |(n, verdict): &(u8, Verdict)| Summary {
                verdict: *verdict,
                number: 0,
                recording: RecordingId([*n; 16]),
                is_on_candidate: false,
                is_waived_match: false,
            };
            let fixed = fixed(&accepted, found, &Vec::from_iter(jobs.iter().map(job)));
            Vec::from_iter(fixed.into_iter().map(|summary| summary.examples.join(",")))
        };
        assert_eq!(names(&[(1, Match), (2, Match)], &[]), ["1,2"]);
        assert_eq!(names(&[(3, Diverged), (2, Match)], &[finding(8, &[3])]), ["2"]);
        assert!(names(&[(3, Match)], &[]).is_empty(), "no affected recording was replayed");
        assert!(names(&[(2, Inconclusive), (1, Match)], &[]).is_empty());
        assert!(names(&[(3, Diverged), (1, Match)], &[finding(7, &[3])]).is_empty(), "the fault has moved");

        let recording = RecordingId([1; 16]);
        let waived =
            Summary { verdict: Match, number: 0, recording, is_on_candidate: true, is_waived_match: true };
        assert!(fixed(&accepted, &[], &[waived]).is_empty(), "the fault may be in what was not compared");
    }
}
