//! The four verdicts of a replay, and their encoding in the messages of release 0.5.0.
//!
//! The gRPC messages cannot gain fields, so a verdict travels in one of two ways:
//!
//! - A task or job that fails starts its error with the verdict, as in `inconclusive: REASON`.
//! - A job that is done has the extra key `judgement` in the JSON of its first replay verdict. An ordinary match
//!   omits the key.

use super::JobResult;
use crate::v1;
use crate::verdict::{NOT_COMPARED, Verdict, not_compared_in};
use crate::wire::{JobKind, JobOutcome};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt;

/// The start of the reason of a replay that is inconclusive because no node has a suitable emulator.
const MISSING_EMULATOR: &str = "missing emulator: ";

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
    /// not repeat, or if something was not compared.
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

    /// If this is a match, ends its reason with everything that one of `verdicts` did not compare.
    pub fn with_not_compared<'a>(self, verdicts: impl IntoIterator<Item = &'a Verdict>) -> Judgement {
        let items = BTreeSet::from_iter(verdicts.into_iter().flat_map(Verdict::not_compared));
        if self.conclusion != Conclusion::Match || items.is_empty() {
            return self;
        }
        let before = self.reason.map(|reason| reason + "; ").unwrap_or_default();
        Judgement::new(self.conclusion, before + NOT_COMPARED + &Vec::from_iter(items).join(", "))
    }

    /// Returns what a match did not compare.
    pub fn not_compared(&self) -> Vec<&str> {
        self.reason.iter().flat_map(|reason| not_compared_in(reason)).collect()
    }

    /// Returns whether the reason says more than what was not compared.
    pub fn is_unusual(&self) -> bool {
        self.reason.as_ref().is_some_and(|reason| !reason.starts_with(NOT_COMPARED))
    }

    /// Returns whether the replay is inconclusive because it lacks a suitable emulator.
    pub fn is_missing_emulator(&self) -> bool {
        self.conclusion == Conclusion::Inconclusive
            && self.reason.as_ref().is_some_and(|reason| reason.starts_with(MISSING_EMULATOR))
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
