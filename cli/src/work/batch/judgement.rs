//! Maps the verdicts of replays and hunts to JSON and JUnit.

use super::junit::CaseOutcome;
use crate::exit::exit_code;
use heddle_proto::Divergence;
use heddle_proto::report::{Conclusion, Judgement};
use heddle_proto::wire::JobOutcome;
use serde::Serialize;

/// The JSON form of a job that ended with an error.
#[derive(Serialize)]
pub struct ErrorView {
    /// Always null, because the job neither matched nor diverged.
    verdict: (),
    outcome: JobOutcome,
    error: String,
    exit_code: u8,
    seconds: f64,
}

impl ErrorView {
    /// Creates the view of a job that failed after `seconds`.
    pub fn new(error: &anyhow::Error, seconds: f64) -> ErrorView {
        let exit_code = exit_code(error);
        let error = format!("{error:#}");
        ErrorView { verdict: (), outcome: JobOutcome::Error, error, exit_code, seconds }
    }
}

/// Returns the JUnit outcome of a replay or hunt that ended with an error.
pub fn error_outcome(error: &anyhow::Error, judgement: Option<&Judgement>) -> CaseOutcome {
    match judgement {
        Some(judgement) if judgement.conclusion == Conclusion::Unreplayable => {
            CaseOutcome::Skipped(Some(judgement.to_string()))
        }
        Some(judgement) => CaseOutcome::Error(judgement.to_string()),
        None => CaseOutcome::Error(format!("{error:#}")),
    }
}

/// Returns the JUnit outcome of a replay that ran to its end. `next` is the command that investigates a divergence.
pub fn replay_outcome(
    divergence: Option<&Divergence>,
    judgement: Option<&Judgement>,
    next: &str,
) -> CaseOutcome {
    let remark = judgement.filter(|judgement| judgement.reason.is_some());
    let Some(divergence) = divergence else {
        return remark
            .map_or(CaseOutcome::Passed, |remark| CaseOutcome::PassedWithRemark(remark.to_string()));
    };
    let Divergence { position, expected, found, last_good, .. } = divergence;
    let details = format!("at {position}\nexpected {expected}\nfound {found}\nlast good {last_good}\n{next}");
    match remark {
        Some(remark) if remark.conclusion == Conclusion::Unreplayable => {
            CaseOutcome::Failed(remark.to_string(), details)
        }
        Some(remark) => CaseOutcome::Failed(divergence.to_string(), format!("{remark}\n{details}")),
        None => CaseOutcome::Failed(divergence.to_string(), details),
    }
}
