//! The four verdicts of a replay, and their encoding in the messages of release 0.5.0.
//!
//! The gRPC messages cannot gain fields, so a verdict travels in one of two ways:
//!
//! - A task or job that fails starts its error with the verdict, as in `inconclusive: REASON`.
//! - A job that is done has the extra key `judgement` in the JSON of its first replay verdict. An ordinary match
//!   omits the key.

use super::JobResult;
use crate::v1;
use crate::verdict::{Comparison, NOT_COMPARED, ROLES_ONLY_CHECKED, Verdict, not_compared_in};
use crate::wire::{JobKind, JobOutcome};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt;

/// The start of the reason of a replay that is inconclusive because no node has a suitable emulator.
const MISSING_EMULATOR: &str = "missing emulator: ";
/// The start of the reason why a span cannot replay on another release of QEMU.
const UNADAPTABLE: &str = "cannot adapt the recording to this release of QEMU: ";
/// The start of the reason why a candidate emulator that did not diverge has not matched either.
const UNCOMPARED: &str = "the candidate was not fully checked";
/// The start of the remark on a divergence that another span has a different judgement.
const OTHER_SPAN: &str = "another span is ";
/// The start of the remark on a divergence that the replay would not have matched without it.
const OTHERWISE: &str = "apart from the divergence, the replay is ";

/// The verdict on a replay or hunt. It is finer than the [`JobOutcome`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Conclusion {
    /// Every event, thread role, output byte, exit code and digest agreed with the recording. The reason names whatever
    /// was not compared.
    Match,
    /// The difference is reproducible. If a candidate emulator shows it, the recording's own emulator does not.
    Diverged,
    /// The emulator that made the recording cannot replay it, so the recording is at fault.
    Unreplayable,
    /// A timeout, an overloaded host, a missing emulator or contradictory replays prevented a verdict.
    Inconclusive,
}

impl fmt::Display for Conclusion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Conclusion::Match => "match",
            Conclusion::Diverged => "diverged",
            Conclusion::Unreplayable => "unreplayable",
            Conclusion::Inconclusive => "inconclusive",
        })
    }
}

/// A [`Conclusion`] and its explanation. It is displayed as `CONCLUSION: REASON`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Judgement {
    /// The verdict.
    pub conclusion: Conclusion,
    /// The explanation. A match or a divergence has one only if something was unusual, such as a divergence that did
    /// not repeat, or if something was not compared or enforced.
    pub reason: Option<String>,
}

impl Judgement {
    /// Creates a judgement with a reason.
    pub fn new(conclusion: Conclusion, reason: impl Into<String>) -> Judgement {
        Judgement { conclusion, reason: Some(reason.into()) }
    }

    /// Creates the judgement on a replay that lacks a suitable emulator.
    pub fn missing_emulator(reason: &str) -> Judgement {
        Judgement::new(Conclusion::Inconclusive, format!("{MISSING_EMULATOR}{reason}"))
    }

    /// Creates the judgement on a span that Heddle cannot adapt to another release of QEMU.
    pub fn unadaptable(reason: &str) -> Judgement {
        Judgement::new(Conclusion::Inconclusive, format!("{UNADAPTABLE}{reason}"))
    }

    /// Creates the judgement on a candidate emulator for which the comparisons `missing` were impossible.
    pub fn uncompared(missing: &[Comparison]) -> Judgement {
        let items = Vec::from_iter(missing.iter().map(|comparison| comparison.item())).join(", ");
        let names = Vec::from_iter(missing.iter().map(|comparison| comparison.name())).join(",");
        let reason = format!(
            "{UNCOMPARED}; {NOT_COMPARED}{items}; either a QEMU lacks symbols or the tap, or the recording is from \
             release 0.8.0 or earlier and its own QEMU is missing or cannot replay it; install the recording's own QEMU, \
             use a QEMU with symbols, or record again; to pass without comparing, add --waive {names}"
        );
        Judgement::new(Conclusion::Inconclusive, reason)
    }

    /// Appends `remark` to the reason.
    pub fn with_remark(self, remark: &str) -> Judgement {
        let reason = self.reason.map_or_else(|| remark.into(), |reason| format!("{reason}; {remark}"));
        Judgement::new(self.conclusion, reason)
    }

    /// Appends the judgement on another span of the same replay to the reason.
    pub fn with_other_span(self, other: &Judgement) -> Judgement {
        self.with_remark(&format!("{OTHER_SPAN}{other}"))
    }

    /// Appends the judgement that the replay would have without its divergence to the reason.
    pub fn with_otherwise(self, otherwise: &Judgement) -> Judgement {
        self.with_remark(&format!("{OTHERWISE}{otherwise}"))
    }

    /// Returns the judgement that remains if the divergence is accepted, followed by any later remarks. That is the one
    /// which [`Judgement::with_other_span`] or else [`Judgement::with_otherwise`] has appended.
    pub fn without_divergence(&self) -> Option<Judgement> {
        let reason = self.reason.as_ref()?;
        let (_, rest) = reason.split_once(OTHER_SPAN).or_else(|| reason.split_once(OTHERWISE))?;
        Judgement::from_error(rest, false)
    }

    /// Ends the reason with what one of `verdicts` did not enforce, and for a match with what one did not compare.
    pub fn with_caveats(self, verdicts: &[Verdict]) -> Judgement {
        let is_match = self.conclusion == Conclusion::Match;
        let mut parts = Vec::from_iter(self.reason);
        if verdicts.iter().any(Verdict::are_roles_only_checked) {
            match verdicts.iter().map(|verdict| verdict.role_mismatches).fold(0, u64::saturating_add) {
                0 => parts.extend(is_match.then(|| ROLES_ONLY_CHECKED.into())),
                // These events may also be the cause of a divergence.
                count => parts.push(format!("{ROLES_ONLY_CHECKED} ({count} on the wrong thread)")),
            }
        }
        let items = BTreeSet::from_iter(verdicts.iter().flat_map(Verdict::not_compared));
        if is_match && !items.is_empty() {
            parts.push(NOT_COMPARED.to_string() + &Vec::from_iter(items).join(", "));
        }
        Judgement { reason: (!parts.is_empty()).then(|| parts.join("; ")), ..self }
    }

    /// Returns what a match did not compare, or the missing comparisons that keep a candidate from matching.
    pub fn not_compared(&self) -> Vec<&str> {
        self.reason.iter().flat_map(|reason| not_compared_in(reason)).collect()
    }

    /// Returns whether the reason says more than what a match did not compare or enforce.
    pub fn is_unusual(&self) -> bool {
        let is_caveat =
            |reason: &str| [NOT_COMPARED, ROLES_ONLY_CHECKED].iter().any(|start| reason.starts_with(start));
        self.reason.as_ref().is_some_and(|reason| self.conclusion != Conclusion::Match || !is_caveat(reason))
    }

    /// Returns whether the replay is inconclusive because it lacks a suitable emulator.
    pub fn is_missing_emulator(&self) -> bool {
        self.conclusion == Conclusion::Inconclusive
            && self.reason.as_ref().is_some_and(|reason| reason.starts_with(MISSING_EMULATOR))
    }

    /// Returns whether the replay is inconclusive because a span is [unadaptable](Judgement::unadaptable).
    pub fn is_unadaptable(&self) -> bool {
        self.conclusion == Conclusion::Inconclusive
            && self.reason.as_ref().is_some_and(|reason| reason.contains(UNADAPTABLE))
    }

    /// Returns whether the replay is inconclusive only because a [comparison was impossible](Judgement::uncompared).
    pub fn is_uncompared(&self) -> bool {
        self.conclusion == Conclusion::Inconclusive
            && self.reason.as_ref().is_some_and(|reason| reason.starts_with(UNCOMPARED))
    }

    /// Returns whether only another emulator could give a verdict, so that it is useless to try again.
    pub fn needs_other_emulator(&self) -> bool {
        match self.conclusion {
            Conclusion::Unreplayable => true,
            Conclusion::Inconclusive => {
                self.is_missing_emulator() || self.is_unadaptable() || self.is_uncompared()
            }
            Conclusion::Match | Conclusion::Diverged => false,
        }
    }

    /// Decodes the error of a failed task or job. Returns `None` for an error that implies no verdict, such as a
    /// cancellation or a corrupt block.
    pub fn from_error(error: &str, is_incompatible: bool) -> Option<Judgement> {
        let stated =
            [Conclusion::Unreplayable, Conclusion::Inconclusive].into_iter().find_map(|conclusion| {
                Some(Judgement::new(conclusion, error.strip_prefix(&format!("{conclusion}: "))?))
            });
        stated.or_else(|| is_incompatible.then(|| Judgement::missing_emulator(error)))
    }

    /// Returns the judgement on a replay or hunt that has ended, or `None` if the job has none.
    pub fn from_job(job: &v1::JobRow) -> Option<Judgement> {
        if job.kind != JobKind::Replay && job.kind != JobKind::Hunt {
            return None;
        }
        match job.outcome.parse().ok()? {
            JobOutcome::Match => Some(Judgement::attached_to(job).unwrap_or(Conclusion::Match.into())),
            JobOutcome::Diverged => Judgement::attached_to(job).or_else(|| {
                let reason = "not confirmed, because a coordinator of release 0.5.0 or older ran the job";
                Some(Judgement::new(Conclusion::Diverged, reason))
            }),
            JobOutcome::Error => match serde_json::from_slice(&job.result).ok()? {
                JobResult::Failed { error, incompatible } => Judgement::from_error(&error, incompatible),
                _ => None,
            },
            JobOutcome::Passed | JobOutcome::Failed => None,
        }
    }

    /// Returns the judgement that [`Judgement::attach_to`] added to a job. Older coordinators add none.
    pub fn attached_to(job: &v1::JobRow) -> Option<Judgement> {
        #[derive(Deserialize)]
        struct Replay {
            judgement: Option<Judgement>,
        }
        #[derive(Deserialize)]
        struct TaskResult {
            replay: Replay,
        }
        let mut results = job.tasks.iter().map(|task| serde_json::from_slice::<TaskResult>(&task.verdict));
        results.find_map(Result::ok)?.replay.judgement
    }

    /// Adds the judgement to the row of a job that is done.
    pub fn attach_to(&self, job: &mut v1::JobRow) {
        for task in &mut job.tasks {
            let mut result: Value = serde_json::from_slice(&task.verdict).unwrap_or_default();
            if let Some(Value::Object(verdict)) = result.get_mut("replay") {
                verdict.insert("judgement".into(), json!(self));
                task.verdict = result.to_string().into();
                return;
            }
        }
    }
}

impl From<Conclusion> for Judgement {
    fn from(conclusion: Conclusion) -> Judgement {
        Judgement { conclusion, reason: None }
    }
}

impl fmt::Display for Judgement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.reason {
            Some(reason) => write!(f, "{}: {reason}", self.conclusion),
            None => write!(f, "{}", self.conclusion),
        }
    }
}

/// A report with the keys of its [`Judgement`] added, for JSON output.
#[derive(Debug, Serialize)]
pub struct WithJudgement<'a, R> {
    /// The report.
    #[serde(flatten)]
    pub report: &'a R,
    /// The keys `conclusion` and `reason`. They are omitted if there is no judgement.
    #[serde(flatten)]
    pub judgement: Option<&'a Judgement>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_unenforced_roles_of_any_span() {
        let start = json!({ "icount": 0, "event": 0 });
        let enforced: Verdict = serde_json::from_value(json!({
            "outcome": "match", "from": start, "to": start, "instructions": 0, "events": 9, "role_checked": 9,
            "role_mismatches": 0, "coverage": "events; not compared: output; replayed on the substitute q", "proof": "spans",
        }))
        .unwrap();
        let mut checked = Verdict { role_mismatches: 2, ..enforced.clone() };
        checked.set_roles_only_checked();
        let merged = enforced.clone().behind(&checked);
        assert_eq!(merged.substitute(), Some("q"));

        let spans = [enforced, checked, merged];
        let reason = |conclusion: Conclusion, spans| Judgement::from(conclusion).with_caveats(spans).reason;
        let remark = "thread roles were only checked, not enforced (4 on the wrong thread)";
        assert_eq!(reason(Conclusion::Match, &spans), Some(format!("{remark}; not compared: output")));
        assert_eq!(reason(Conclusion::Diverged, &spans), Some(remark.into()));
        assert_eq!(reason(Conclusion::Match, &spans[..1]), Some("not compared: output".into()));
        assert!(spans[2].are_roles_only_checked());
    }
}
