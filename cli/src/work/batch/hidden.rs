//! Notices the results that a label-scoped user does not get, because their recordings were deleted or relabelled.

use crate::exit::{DIVERGED, UNEXPECTED};
use crate::output::counted;
use heddle_proto::v1;
use heddle_proto::wire::JobOutcome;

/// The numbers of unsuccessful jobs that a command has received, counted as a batch's row counts them.
#[derive(Default)]
pub struct SeenFailures {
    diverged: u32,
    failed: u32,
}

/// The unsuccessful jobs that a command has not received.
pub struct HiddenFailures {
    /// The exit code that they cause.
    pub code: u8,
    /// A message about them.
    pub text: String,
}

impl SeenFailures {
    /// Counts a job that has ended.
    pub fn add(&mut self, job: &v1::JobRow) {
        match job.outcome.parse() {
            Ok(JobOutcome::Match | JobOutcome::Passed) => {}
            Ok(JobOutcome::Diverged | JobOutcome::Failed) => self.diverged += 1,
            _ => self.failed += 1,
        }
    }

    /// Returns the unsuccessful jobs that the batch has in addition to these.
    pub fn hidden_in(&self, batch: &v1::BatchRow) -> Option<HiddenFailures> {
        let diverged = batch.diverged.saturating_sub(self.diverged);
        let all = diverged + batch.failed.saturating_sub(self.failed);
        let jobs = counted(all, "unsuccessful job");
        (all > 0 && !batch.only.is_empty()).then(|| HiddenFailures {
            code: if diverged > 0 { DIVERGED } else { UNEXPECTED },
            text: format!(
                "the batch also has {jobs} on recordings that were deleted or have left your label scope"
            ),
        })
    }
}
