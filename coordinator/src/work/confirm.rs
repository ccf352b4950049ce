//! Decides what a divergence means, by asking for more replays of the diverging span.
//!
//! ```text
//! a span diverges -> repeat it -> it does not diverge again                   match with a remark, or inconclusive
//!                              -> it diverges again, on its own emulator      unreplayable (QEMU), or diverged
//!                              -> it diverges again, on a candidate
//!                                   -> baseline: the own emulator matches     diverged
//!                                   -> baseline: it diverges, and does again  unreplayable
//! ```
//!
//! The coordinator runs these replays as tasks, and `heddle replay --console` runs them in its own process.

use heddle_proto::report::{Conclusion, Judgement};
use heddle_proto::verdict::{Comparison, Waivers, substitute_remark};
use heddle_proto::{Divergence, DivergenceKind, Verdict};

/// The maximum number of verdicts on one span from one emulator.
const REPLAYS_MAX: usize = 3;
/// The number of times that a replay is retried after it ended without a verdict.
pub const INCONCLUSIVE_RETRIES: u32 = 2;

/// The verdicts so far on a span whose first replay diverged.
#[derive(Debug, Default)]
pub struct Confirmation<'a> {
    /// The verdicts of the emulator under test, starting with the one that diverged.
    pub replays: Vec<&'a Verdict>,
    /// The verdicts of the recording's own emulator, if a candidate is under test.
    pub baselines: Vec<&'a Verdict>,
    /// Whether the emulator under test or its inputs differ from the recorded ones.
    pub has_candidate: bool,
    /// Whether QEMU made the recording.
    pub is_qemu: bool,
    /// Whether the candidate is known to differ from the recording's own emulator, so that no baseline is needed.
    pub skips_baseline: bool,
    /// Whether the span diverged both from its snapshot and from power-on, which rules out a faulty snapshot.
    pub diverged_from_power_on: bool,
}

/// The next step of a [`Confirmation`].
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Replay the span again on the emulator under test.
    Repeat,
    /// Replay the span on the recording's own emulator, with the recorded inputs.
    Baseline,
    /// No more replays are needed.
    Conclude(Judgement),
}

impl Confirmation<'_> {
    /// Returns the next replay to run, or the judgement.
    pub fn next_step(&self) -> Step {
        let total = self.replays.len();
        let diverged = divergences(&self.replays).count();
        let Some(first) = divergences(&self.replays).next() else {
            return Step::Conclude(Conclusion::Match.into());
        };
        let (divergence, remark) = match repeated(&self.replays) {
            Some(divergence) if diverged == total => (divergence, None),
            Some(divergence) => (divergence, Some(format!("only {diverged} of {total} replays diverged"))),
            None if total < REPLAYS_MAX => return Step::Repeat,
            None if diverged == total => {
                (first, Some(format!("{total} replays diverged, each at a different position")))
            }
            None => {
                // An intermittent fault of a candidate must not pass. A stall is the exception, because it says
                // more about the host than about the emulator.
                let is_match = diverged == 1 && (!self.has_candidate || first.kind == DivergenceKind::Stall);
                return Step::Conclude(Judgement::new(
                    if is_match { Conclusion::Match } else { Conclusion::Inconclusive },
                    format!(
                        "a divergence ({}) did not repeat, and {} of {total} replays matched; the emulator is not \
                         deterministic, or a host is faulty or overloaded",
                        summary(first),
                        total - diverged
                    ),
                ));
            }
        };
        let diverged = Step::Conclude(Judgement { conclusion: Conclusion::Diverged, reason: remark });
        match (self.has_candidate, self.is_qemu) {
            (false, true) => unreplayable(divergence),
            (true, _) if !self.skips_baseline => self.check_baseline(divergence).unwrap_or(diverged),
            _ => diverged,
        }
    }

    /// Returns the index of the item of `replays` to report together with `conclusion`.
    pub fn representative(&self, conclusion: Conclusion) -> usize {
        let wanted = match conclusion {
            Conclusion::Match => None,
            _ => repeated(&self.replays).or_else(|| divergences(&self.replays).next()),
        };
        self.replays.iter().position(|verdict| verdict.divergence() == wanted).unwrap_or(0)
    }

    /// Returns the next step for a candidate's reproducible `divergence`, or `None` if the candidate is at fault.
    fn check_baseline(&self, divergence: &Divergence) -> Option<Step> {
        let Some(last) = self.baselines.last() else { return Some(Step::Baseline) };
        // A recording that its own emulator replays past the candidate's divergence does not excuse that divergence.
        if let Some(own) = last.divergence().filter(|own| own.position.event <= divergence.position.event) {
            let is_confirmed = repeated(&self.baselines).is_some() || self.baselines.len() >= REPLAYS_MAX;
            return Some(if is_confirmed { unreplayable(own) } else { Step::Baseline });
        }
        let is_shared = divergences(&self.baselines).any(|own| is_same(own, divergence));
        (is_shared && !self.diverged_from_power_on).then(|| {
            let reason = format!(
                "the recording's own emulator showed the same divergence ({}) once, but then matched; a snapshot may \
                 be incomplete, or the emulator is not deterministic",
                summary(divergence)
            );
            Step::Conclude(Judgement::new(Conclusion::Inconclusive, reason))
        })
    }
}

/// Returns the judgement on `divergence` if the replay that `step` asked for failed with `error`.
pub fn unconfirmed(divergence: &Divergence, step: &Step, error: &str, is_incompatible: bool) -> Judgement {
    let missing = match step {
        Step::Baseline => "the baseline was not checked on the recording's own emulator",
        _ => "it could not be repeated",
    };
    let reason = format!("a replay diverged ({}), but {missing}: {error}", summary(divergence));
    match is_incompatible {
        true => Judgement::missing_emulator(&reason),
        false => Judgement::new(Conclusion::Inconclusive, reason),
    }
}

/// Returns what `judgement` means if the QEMU build `substitute` has run in place of `recorded`. A recording is not at fault
/// if another build cannot replay it.
pub fn with_substitute(judgement: Judgement, recorded: &str, substitute: &str) -> Judgement {
    let remark = substitute_remark(recorded, substitute);
    match judgement.conclusion {
        Conclusion::Unreplayable => Judgement::missing_emulator(&format!("{remark}, and diverged")),
        _ => judgement.with_remark(&remark),
    }
}

/// Returns what `judgement` on a candidate emulator means if its `verdicts` lack a comparison that is not `waived`.
///
/// A match becomes inconclusive. A divergence stays one, but accepting it will not make the replay pass.
pub fn require_comparisons(judgement: Judgement, verdicts: &[Verdict], waived: &Waivers) -> Judgement {
    let mut missing = Comparison::missing_from(verdicts);
    missing.retain(|comparison| !waived.contains(*comparison));
    if missing.is_empty() {
        return judgement;
    }
    let uncompared = Judgement::uncompared(&missing);
    match judgement.conclusion {
        Conclusion::Match => judgement.reason.iter().fold(uncompared, |all, remark| all.with_remark(remark)),
        Conclusion::Diverged => judgement.with_otherwise(&uncompared),
        Conclusion::Unreplayable | Conclusion::Inconclusive => judgement,
    }
}

/// Returns whether two replays diverged in the same way at the same event.
pub(crate) fn is_same(a: &Divergence, b: &Divergence) -> bool {
    (a.kind, a.position) == (b.kind, b.position)
}

/// Explains why a recording is unreplayable if its own emulator reproducibly shows `divergence`.
pub fn unreplayable_reason(divergence: &Divergence) -> String {
    format!("the emulator that made the recording cannot replay it ({})", summary(divergence))
}

fn unreplayable(divergence: &Divergence) -> Step {
    Step::Conclude(Judgement::new(Conclusion::Unreplayable, unreplayable_reason(divergence)))
}

fn summary(divergence: &Divergence) -> String {
    format!("{} at {}", divergence.kind, divergence.position)
}

fn divergences<'a>(verdicts: &[&'a Verdict]) -> impl Iterator<Item = &'a Divergence> {
    verdicts.iter().copied().filter_map(Verdict::divergence)
}

/// Returns a divergence that at least two of the verdicts have.
fn repeated<'a>(verdicts: &[&'a Verdict]) -> Option<&'a Divergence> {
    divergences(verdicts).find(|a| divergences(verdicts).filter(|b| is_same(a, b)).count() > 1)
}
