//! Groups the divergences of a batch by cause. This module does no I/O and imports no other module of this crate.
//!
//! The caller creates an [`Analysis`] from the batch's replays and the accepted findings, runs the hunts that
//! [`Analysis::hunts`] selects, and passes each result to [`Analysis::apply_hunt`]. The findings depend only on those
//! inputs, and not on the order in which the replays or the hunts ended.

mod baseline;
mod cause;
mod group;

pub use baseline::Baseline;

use heddle_proto::finding::{Cause, Classification, Finding, Occurrence};
use heddle_proto::qemu::is_other_release;
use heddle_proto::report::{HuntResult, Interval, ReplayReport};
use heddle_proto::wire::JobOutcome;
use heddle_proto::{Divergence, DivergenceKind, Hash, RecordingId};
use std::collections::BTreeMap;

/// The maximum number of hunts that one batch runs concurrently.
pub const CONCURRENT_HUNTS: usize = 8;
/// The minimum number of replays that must diverge near the start of the log before two emulator builds count
/// as incompatible.
const INCOMPATIBLE_REPLAYS_MIN: usize = 3;
/// A divergence within this many events of the start of the log counts as early.
const EARLY_EVENTS: u64 = 1000;

/// A replay of a batch that reached a verdict.
#[derive(Clone, Debug, Default)]
pub struct Replay {
    /// The id of the replay's job.
    pub job: String,
    /// The recording.
    pub recording: RecordingId,
    /// The recording's name.
    pub name: String,
    /// The recording's length in instructions.
    pub instructions: u64,
    /// The build that made the recording.
    pub build: String,
    /// The build that replayed the recording.
    pub against: String,
    /// One item for each span that diverged, in order: the instruction count at which the span starts, and
    /// its divergence. Empty if the replay matched.
    pub divergences: Vec<(u64, Divergence)>,
    /// The digest of the machine state in which a span diverged, by the instruction count at which the span starts.
    pub digests: BTreeMap<u64, Hash>,
}

impl Replay {
    /// Extracts the value of [`Replay::divergences`] from a report.
    pub fn divergences_in(report: &ReplayReport) -> Vec<(u64, Divergence)> {
        report.spans.iter().filter_map(|span| Some((span.from, span.divergence.clone()?))).collect()
    }

    /// Extracts the value of [`Replay::digests`] from a report.
    pub fn digests_in(report: &ReplayReport) -> BTreeMap<u64, Hash> {
        let diverged = report.spans.iter().filter(|span| span.divergence.is_some());
        diverged.filter_map(|span| Some((span.from, span.digest?))).collect()
    }

    /// Returns the build that replayed the recording, unless that build also made the recording.
    fn candidate(&self) -> Option<String> {
        (self.against != self.build).then(|| self.against.clone())
    }

    /// Returns whether the replay diverged near the start of the log, on an event with the wrong kind,
    /// instruction count or thread role.
    fn fails_early(&self) -> bool {
        use DivergenceKind::{WrongIcount, WrongKind, WrongRole};
        self.divergences.first().is_some_and(|(_, first)| {
            matches!(first.kind, WrongKind | WrongIcount | WrongRole)
                && first.position.event < EARLY_EVENTS
                && !first.is_crash()
        })
    }
}

/// A hunt (a search for the exact instruction of a divergence) that an [`Analysis`] needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hunt {
    /// The id of the replay job that diverged.
    pub replay_job: String,
    /// The recording.
    pub recording: RecordingId,
    /// The emulator build to compare with, or `None` if the replay used the build that made the recording.
    pub against: Option<String>,
    /// The instruction count at which the diverging span starts.
    pub from_icount: u64,
    /// The index of the divergence in the analysis.
    case: usize,
}

/// One divergence of one replay.
#[derive(Clone, Debug)]
struct Case {
    /// The index of the replay in the analysis.
    replay: usize,
    occurrence: Occurrence,
    /// The instruction count at which the diverging span starts.
    from_icount: u64,
    /// The best known instruction count of the divergence. It is exact only after a hunt has located the
    /// divergence.
    icount: u64,
    cause: Cause,
    classification: Classification,
    need: Need,
}

/// The reason to hunt a divergence, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// The cause is unknown.
    Locate,
    /// The divergence looks like an accepted one, but another emulator build showed it, so the cause may differ.
    Recheck,
    /// A hunt would add nothing.
    Nothing,
}

impl Case {
    /// Assumes the cause of an accepted divergence that looks the same, if there is one.
    fn adopt_precedent(&mut self, baseline: &Baseline) {
        let Some((cause, accepted)) = baseline.precedent(&self.occurrence) else { return };
        self.cause = cause.clone();
        self.need = Need::Nothing;
        if let (Some(accepted), Some(evidence)) = (accepted, &mut self.occurrence.evidence) {
            evidence.origin.clone_from(&accepted.origin);
            if accepted.origin.is_some() && accepted.emulator != evidence.emulator {
                self.need = Need::Recheck;
            }
        }
    }
}

/// The divergences of one batch, with everything that is known about their causes.
#[derive(Debug)]
pub struct Analysis {
    /// The replays that diverged, shortest recording first.
    replays: Vec<Replay>,
    cases: Vec<Case>,
    baseline: Baseline,
}

impl Analysis {
    /// Starts to analyze the replays of a batch.
    ///
    /// `replays` must contain every replay that diverged, and at least one match for each pair of builds that has one.
    pub fn new(mut replays: Vec<Replay>, baseline: &Baseline) -> Analysis {
        let incompatible = incompatible_pairs(&replays);
        replays.retain(|replay| !replay.divergences.is_empty());
        replays.sort_by(|a, b| (a.instructions, &a.job).cmp(&(b.instructions, &b.job)));
        // If no finding has been accepted, analyze only the first divergence of each replay. Otherwise
        // analyze every divergence, so that an accepted divergence cannot hide a new one later in the
        // recording. Another release of QEMU is expected to have several changes, which are accepted together.
        let mut cases = vec![];
        for (index, replay) in replays.iter().enumerate() {
            let is_incompatible = incompatible
                .iter()
                .any(|(build, against)| *build == replay.build && *against == replay.against);
            let is_first_enough = baseline.is_empty() && !is_other_release(&replay.build, &replay.against);
            let per_replay = if is_first_enough { 1 } else { usize::MAX };
            for (from_icount, divergence) in replay.divergences.iter().take(per_replay) {
                let icount = divergence.position.icount;
                let evidence = cause::evidence(divergence, replay.digests.get(from_icount), &replay.against);
                let mut case = Case {
                    replay: index,
                    occurrence: Occurrence { id: replay.recording, icount, evidence: Some(evidence) },
                    from_icount: *from_icount,
                    icount,
                    cause: cause::from_divergence(divergence),
                    classification: Classification::Defect,
                    need: Need::Locate,
                };
                if is_incompatible {
                    case.cause = cause::incompatible(&replay.build, &replay.against);
                    case.classification = Classification::Incompatible;
                    case.need = Need::Nothing;
                } else {
                    case.adopt_precedent(baseline);
                }
                cases.push(case);
            }
        }
        Analysis { replays, cases, baseline: baseline.clone() }
    }

    /// Returns up to `limit` hunts, shortest recording first. Divergences whose cause is unknown come before those that
    /// look like accepted ones.
    pub fn hunts(&self, limit: usize) -> Vec<Hunt> {
        let mut wanted: Vec<_> =
            self.cases.iter().enumerate().filter(|(_, case)| case.need != Need::Nothing).collect();
        wanted.sort_by_key(|(_, case)| case.need);
        let hunt = |(index, case): (usize, &Case)| {
            let replay = &self.replays[case.replay];
            Hunt {
                replay_job: replay.job.clone(),
                recording: replay.recording,
                against: replay.candidate(),
                from_icount: case.from_icount,
                case: index,
            }
        };
        wanted.into_iter().take(limit).map(hunt).collect()
    }

    /// Records the result of a hunt that [`Analysis::hunts`] selected. If no hunt locates a divergence, the
    /// analysis identifies its cause by the program counter at which the replay noticed it.
    pub fn apply_hunt(&mut self, hunt: &Hunt, outcome: JobOutcome, hunted: &HuntResult) {
        let case = &mut self.cases[hunt.case];
        if outcome == JobOutcome::Match || hunted.repeated.as_ref().is_some_and(|repeated| !repeated.same) {
            case.classification = Classification::Flaky;
        }
        if let Some(difference) = &hunted.finding {
            case.cause = cause::from_hunt(difference);
            case.icount = difference.icount;
            if let Some(evidence) = &mut case.occurrence.evidence {
                evidence.origin = Some(cause::origin(difference));
            }
        }
    }

    /// Returns the findings. The finding that affects the most recordings comes first.
    pub fn findings(&self) -> Vec<Finding> {
        group::by_cause(&self.cases, &self.replays, &self.baseline)
    }
}

/// Returns the icount just before the first instruction that differs. If the hunt did not find that
/// instruction, returns the icount at which the replay noticed the divergence.
pub fn debug_icount(hunted: &HuntResult) -> Option<u64> {
    let before_instruction = hunted.finding.as_ref().map(|finding| finding.icount.saturating_sub(1));
    before_instruction.or(hunted.interval.as_ref().map(noticed_at))
}

/// Returns the icount at which a replay noticed a divergence. A stalled replay may stop before the icount of
/// the event that it expects.
pub fn noticed_at(interval: &Interval) -> u64 {
    interval.found.icount.min(interval.to.icount)
}

/// Returns each pair of emulator builds (recording build, replaying build) whose replays all diverge near the
/// start of the log.
fn incompatible_pairs(replays: &[Replay]) -> Vec<(String, String)> {
    let mut pairs: BTreeMap<(&str, &str), Vec<&Replay>> = BTreeMap::new();
    for replay in replays.iter().filter(|replay| replay.against != replay.build) {
        pairs.entry((&replay.build, &replay.against)).or_default().push(replay);
    }
    pairs.retain(|_, replays| {
        replays.len() >= INCOMPATIBLE_REPLAYS_MIN && replays.iter().all(|replay| replay.fails_early())
    });
    pairs.into_keys().map(|(build, against)| (build.into(), against.into())).collect()
}

#[cfg(test)]
mod tests;
