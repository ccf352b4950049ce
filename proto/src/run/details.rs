//! The parts of a run's result that were added after release 0.5.0.
//!
//! A coordinator decodes each result and encodes it again, which drops the keys that it does not know. The details
//! therefore travel at the end of [`Recorded::console`], as a record separator followed by JSON.

use super::Recorded;
use serde::{Deserialize, Serialize};

/// Separates the console output from the details. JSON never contains this character unescaped.
const SEPARATOR: char = '\u{1e}';

/// The reason why a run failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FailureKind {
    /// The guest's exit code does not mean success.
    ExitCode,
    /// The console printed a failure message.
    Message,
    /// The guest ended without printing the expected text.
    MissingText,
    /// The guest reached a limit on its time, its silence or its instructions.
    Limit,
    /// The guest can never make progress again, for example because it traps for ever.
    Stuck,
    /// The console output of a rerun differs from that of the original run.
    ConsoleChanged,
    /// The run is inconclusive, because the guest reset the machine.
    Reset,
    /// The rerun is inconclusive, because only its console could show success, and no user has accepted that output.
    Unaccepted,
    /// A user or the cluster stopped the run.
    Interrupted,
    /// A reason that a newer release reported.
    #[serde(other)]
    Other,
}

/// The result of comparing the console output of a rerun with that of the original run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "kebab-case")]
pub enum ConsoleComparison {
    /// The output is the same, apart from masked text.
    Same,
    /// The output has changed.
    Changed(ChangedLines),
    /// The output differs although the files are identical, so the guest's output varies from run to run.
    Varies(ChangedLines),
    /// Neither run printed anything.
    Empty,
    /// The output could not be compared.
    NotCompared {
        /// An explanation for the user.
        reason: String,
    },
}

/// The lines in which two console outputs differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangedLines {
    /// The number of lines that only the original run printed.
    pub removed: usize,
    /// The number of lines that only the rerun printed.
    pub added: usize,
    /// The first of those lines, each prefixed with `- ` or `+ `.
    pub first: Vec<String>,
}

/// Further facts about a finished run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunDetails {
    /// The kind of `failure`.
    ///
    /// See [`Recorded::failure`].
    pub failure_kind: Option<FailureKind>,
    /// Whether the run has no outcome, because a reset ended it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub lacks_result: bool,
    /// The seed with which `--chaos` repeats this run's schedule.
    pub chaos_seed: Option<u64>,
    /// A fingerprint of the execution. Two runs with different fingerprints executed differently.
    pub execution: Option<String>,
    /// For a rerun, the comparison of its console output. Its `result` is `same`, `changed`, `varies`, `empty` or
    /// `not-compared`. For a difference, `first` holds the first changed lines.
    pub console_comparison: Option<ConsoleComparison>,
    /// For a rerun that needs notably more instructions than the original run, the ratio of the two counts.
    pub slowdown: Option<f64>,
    /// Assumptions behind the result that the user should know about.
    pub notes: Vec<String>,
}

impl RunDetails {
    /// Attaches the details to a result.
    pub fn attach_to(&self, recorded: &mut Recorded) {
        recorded.console.push(SEPARATOR);
        recorded.console += &serde_json::to_string(self).expect("the details have string keys");
    }

    /// Removes the details from a result. Returns `None` if an older node made the result.
    pub fn take_from(recorded: &mut Recorded) -> Option<RunDetails> {
        let (console, json) = recorded.console.rsplit_once(SEPARATOR)?;
        let length = console.len();
        let details = serde_json::from_str(json).ok()?;
        recorded.console.truncate(length);
        Some(details)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn details_do_not_disturb_the_console() {
        let mut recorded = Recorded { console: "a\u{1e}b".into(), ..Recorded::default() };
        assert_eq!(RunDetails::take_from(&mut recorded), None);
        let details = RunDetails { notes: vec!["\u{1e}".into()], ..RunDetails::default() };
        details.attach_to(&mut recorded);
        assert_eq!(RunDetails::take_from(&mut recorded), Some(details));
        assert_eq!(recorded.console, "a\u{1e}b");
    }
}
