//! Maps the verdicts of replays and hunts to errors, exit codes, JSON and JUnit.

use super::junit::Outcome;
use crate::exit::{INCOMPATIBLE, TIMEOUT, exit_code};
use heddle_coordinator_client::Error as ClientError;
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

/// Returns the judgement that the error of a replay or hunt implies, or `None` for an error such as a corrupt block.
pub fn from_error(error: &anyhow::Error) -> Option<Judgement> {
    match error.downcast_ref() {
        Some(ClientError::JobFailed { message, is_incompatible, .. }) => {
            Judgement::from_error(message, *is_incompatible)
        }
        _ => {
            let message = format!("{error:#}");
            let code = exit_code(error);
            let timed_out = || (code == TIMEOUT).then(|| Judgement::new(Conclusion::Inconclusive, &*message));
            Judgement::from_error(&message, code == INCOMPATIBLE).or_else(timed_out)
        }
    }
}

/// Returns the exit code of a replay that is inconclusive, or unreplayable on a candidate.
pub fn error_code(judgement: &Judgement) -> u8 {
    match judgement.conclusion {
        Conclusion::Inconclusive if !judgement.is_missing_emulator() => TIMEOUT,
        _ => INCOMPATIBLE,
    }
}

/// Returns the JUnit outcome of a replay or hunt that ended with an error.
pub fn error_outcome(error: &anyhow::Error, judgement: Option<&Judgement>) -> Outcome {
    match judgement {
        Some(judgement) if judgement.conclusion == Conclusion::Unreplayable => {
            Outcome::Skipped(Some(judgement.to_string()))
        }
        Some(judgement) => Outcome::Error(judgement.to_string()),
        None => Outcome::Error(format!("{error:#}")),
    }
}

/// Returns the JUnit outcome of a replay that ran to its end. `next` is the command that investigates a divergence.
pub fn replay_outcome(divergence: Option<&Divergence>, judgement: Option<&Judgement>, next: &str) -> Outcome {
    let remark = judgement.filter(|judgement| judgement.reason.is_some());
    let Some(divergence) = divergence else {
        return remark.map_or(Outcome::Passed, |remark| Outcome::PassedWithRemark(remark.to_string()));
    };
    let Divergence { position, expected, found, last_good, .. } = divergence;
    let details = format!("at {position}\nexpected {expected}\nfound {found}\nlast good {last_good}\n{next}");
    match remark {
        Some(remark) if remark.conclusion == Conclusion::Unreplayable => {
            Outcome::Failed(remark.to_string(), details)
        }
        Some(remark) => Outcome::Failed(divergence.to_string(), format!("{remark}\n{details}")),
        None => Outcome::Failed(divergence.to_string(), details),
    }
}
