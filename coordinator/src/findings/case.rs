//! One divergence of one replay, and how far the comparison of its span has got.

use super::baseline::Accepted;
use super::{Diverged, Hunted, Replay, cause};
use heddle_proto::finding::{Cause, Classification, Gap, Occurrence};
use std::ops::Range;

/// One divergence of one replay.
#[derive(Clone, Debug)]
pub(super) struct Case {
    /// The index of the replay in the analysis.
    pub(super) replay: usize,
    pub(super) diverged: Diverged,
    pub(super) occurrence: Occurrence,
    pub(super) cause: Cause,
    pub(super) classification: Classification,
    /// The number of accepted differences that precede it in its span.
    pub(super) restarts: u32,
    pub(super) progress: Progress,
}

/// How far the comparison of a diverging span has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// Nothing has compared the states since the start of the span, so the first difference may be anywhere.
    Noticed,
    /// A hunt has compared the states up to the divergence.
    Located,
    /// The divergence is located and accepted, but the comparison has not gone on.
    Stopped(Gap),
    /// The comparison has gone on from this icount. Unless the rest of the span has matched, another case follows.
    Resumed { from: u64, has_matched: bool },
}

impl Case {
    /// Creates the case for a span of `replay`, whose index in the analysis is `index`.
    pub(super) fn new(index: usize, replay: &Replay, diverged: Diverged) -> Case {
        let divergence = &diverged.divergence;
        let occurrence = Occurrence {
            id: replay.recording,
            icount: divergence.position.icount,
            evidence: Some(cause::evidence(&diverged, &replay.against)),
            job: None,
            coverage: None,
        };
        Case {
            replay: index,
            cause: cause::from_divergence(divergence),
            diverged,
            occurrence,
            classification: Classification::Defect,
            restarts: 0,
            progress: Progress::Noticed,
        }
    }

    /// Creates the case for the divergence that `job` has found in the rest of this case's span.
    pub(super) fn followed_by(&self, replay: &Replay, next: &Diverged, job: &str) -> Case {
        let span = next.span.start..self.diverged.span.end;
        let mut case = Case::new(self.replay, replay, Diverged { span, ..next.clone() });
        case.occurrence.job = Some(job.into());
        case.restarts = self.restarts + 1;
        case
    }

    /// Takes over the cause and the origin of an accepted divergence, in place of a hunt.
    pub(super) fn adopt(&mut self, accepted: &Accepted) {
        self.cause = accepted.cause.clone();
        self.occurrence.evidence.clone_from(&accepted.occurrence.evidence);
        self.progress = Progress::Located;
    }

    /// Records the result of the hunt for this divergence.
    pub(super) fn apply_hunt(&mut self, hunted: &Hunted) {
        let found = match hunted {
            Hunted::Failed | Hunted::NoStart => return,
            Hunted::Matched { .. } => {
                self.classification = Classification::Flaky;
                self.progress = Progress::Located;
                return;
            }
            Hunted::Diverged(found) => found,
        };
        let Some(result) = &found.result else { return };
        if result.repeated.as_ref().is_some_and(|repeated| !repeated.same) {
            self.classification = Classification::Flaky;
        }
        // A hunt that had to start at power-on may have stopped at an earlier difference. One that has loaded a snapshot within
        // the span may have missed this difference, and found a later one.
        let noticed = &self.diverged.divergence;
        let icount =
            result.finding.as_ref().map_or(found.diverged.divergence.position.icount, |first| first.icount);
        let last = noticed.position.icount.max(noticed.found.icount).saturating_add(1);
        if !(self.diverged.span.start..=last).contains(&icount) {
            return;
        }
        if let (Some(first), Some(evidence)) = (&result.finding, &mut self.occurrence.evidence) {
            let (cause, origin) =
                cause::from_hunt(first, found.explanation.as_ref(), noticed, &evidence.symptom);
            self.cause = cause;
            evidence.origin = Some(origin);
        }
        self.progress = Progress::Located;
    }

    /// Returns the first icount after the difference, once a hunt has shown that there is no earlier one.
    pub(super) fn resume_icount(&self) -> Option<u64> {
        let Range { start, end } = self.diverged.span;
        (self.progress != Progress::Noticed).then(|| self.occurrence.position().max(start + 1).min(end))
    }

    /// Returns the icounts of the span that were compared, apart from those of the case that follows.
    pub(super) fn compared(&self) -> impl Iterator<Item = Range<u64>> + use<> {
        let Range { start, end } = self.diverged.span;
        let rest = match self.progress {
            Progress::Resumed { from, has_matched: true } => Some(from..end),
            _ => None,
        };
        self.compared_until().map(|until| start..until).into_iter().chain(rest)
    }

    /// Returns the reason why a part of the span was not compared, if there is one.
    pub(super) fn gap(&self, is_accepted: bool) -> Option<Gap> {
        let Some(until) = self.compared_until() else {
            return Some(if is_accepted { Gap::NotLocated } else { Gap::NotAccepted });
        };
        match self.progress {
            Progress::Stopped(gap) => Some(gap),
            Progress::Resumed { from, .. } => (from > until).then_some(Gap::NoSnapshot),
            _ if until == self.diverged.span.end => None,
            _ => Some(if is_accepted { Gap::NoSnapshot } else { Gap::NotAccepted }),
        }
    }

    fn compared_until(&self) -> Option<u64> {
        let noticed = &self.diverged.divergence;
        let resumed = self.resume_icount()?;
        let reached = match self.occurrence.origin() {
            // A replay reports only the first wrong output, and the same instruction may have more.
            _ if cause::is_skipped_output(noticed, resumed) => noticed.position.icount.saturating_sub(1),
            Some(origin) => origin.icount.saturating_sub(origin.is_partial.into()),
            // A stalled replay stops before the event that it expects.
            None => noticed.found.icount,
        };
        Some(resumed.min(reached).max(self.diverged.span.start))
    }
}
