//! Decides whether a rerun has ended in a way that is known to mean success. This module does no I/O.
//!
//! The [judge](super::judge) fails a guest that visibly fails. The absence of a failure is not a pass, though. A rerun
//! needs one of these as evidence:
//!
//! - The guest printed the text of `--until`.
//! - The guest exited with a code that means success.
//! - The guest powered off, or repeated the last line of a run that had no exit code, and its console is that of a good run.

use super::judge::Failure;
use super::last_line::{is_repeated, last_line, split_at_cue};
use super::masks::Masks;
use crate::control::console::{CRASHED, GuestEnd};
use heddle_proto::run::{FailureKind, RunFailure, RunOptions};
use std::time::Duration;

/// A guest that was silent for this long had finished printing, and was not merely stopped between two lines.
const FINISHED_SILENCE: Duration = Duration::from_millis(500);
const USE_UNTIL: &str = "use --until to name the text that means success";
const DEFINE_SUCCESS: &str = "use --until, --fail-on or --success-code to say what success is";
/// Explains the requests that a rerun's guest was refused.
pub const NO_HOST_ACCESS: &str = "the guest asked for a host file or command by semihosting, which Heddle refuses on a \
    node (EPERM)";

/// The facts about the original run that give meaning to the end of a rerun.
#[derive(Clone, Debug, Default)]
pub struct Expectation {
    /// The reason why the original run did not pass, if one is known.
    pub failure: Option<RunFailure>,
    /// The reason why the original's console is not known to be good, although no failure is known either.
    pub doubt: Option<String>,
    /// Whether the original guest ended with an exit code other than 0, so that 0 is a result too.
    pub uses_exit_codes: bool,
    /// The last line of a good run, if that run had no exit code.
    pub last_line: Option<String>,
    /// The time for which that run printed nothing more.
    pub final_silence: Duration,
    /// Whether the original guest powered off or exited.
    pub has_exited: bool,
    /// Whether the original run was stopped from outside and did not pass, so that no good end is known.
    pub is_unfinished: bool,
    /// Whether a harness ran the original guest, so that its end was not an arbitrary point that a user chose.
    pub is_from_harness: bool,
    /// Whether the original guest used the host's files or commands.
    pub has_used_host: bool,
}

/// The end of a rerun.
#[derive(Clone, Copy)]
pub struct RerunEnd<'a> {
    /// The options of the rerun.
    pub options: &'a RunOptions,
    /// The failure that the judge found.
    pub failure: Option<&'a Failure>,
    /// The way in which the guest ended.
    pub end: GuestEnd,
    /// Whether the guest reported an exit code, and did not merely power off.
    pub has_own_code: bool,
    /// Whether the guest has crashed into a reset.
    pub has_crashed: bool,
    /// The console output.
    pub console: &'a [u8],
    /// Whether the guest was refused a host file or command.
    pub was_refused: bool,
}

/// The reason why a rerun has passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evidence {
    UntilText,
    ExitCode,
    PowerOff,
    LastLine,
}

impl Evidence {
    /// Returns whether a failed guest could show this evidence too, so that its console must be that of a good run.
    pub fn needs_console(self, options: &RunOptions) -> bool {
        match self {
            Evidence::UntilText | Evidence::ExitCode => false,
            Evidence::PowerOff => !has_criteria(options),
            Evidence::LastLine => true,
        }
    }

    /// Returns the options with which the user can make the console irrelevant.
    pub fn advice(self) -> &'static str {
        if self == Evidence::LastLine { USE_UNTIL } else { DEFINE_SUCCESS }
    }
}

/// Returns whether the user has defined success or failure.
fn has_criteria(options: &RunOptions) -> bool {
    options.defines_success() || !options.fail_on.is_empty()
}

impl Expectation {
    /// Returns the evidence that the rerun has passed, or else why it has failed or is inconclusive.
    pub fn judge(&self, run: RerunEnd<'_>, masks: &Masks) -> Result<Evidence, Failure> {
        self.find_evidence(run, masks).map_err(|failure| {
            match run.was_refused && self.has_used_host && failure.kind != FailureKind::Interrupted {
                true => Failure::inconclusive(format!("{}, but {NO_HOST_ACCESS}", failure.reason)),
                false => failure,
            }
        })
    }

    /// Returns whether the exit code of a rerun with these options says nothing about its success.
    pub fn distrusts_exit_code(&self, options: &RunOptions) -> bool {
        !has_criteria(options)
            && self.failure.as_ref().is_some_and(|failure| failure.has_unreliable_exit_code)
    }

    fn find_evidence(&self, run: RerunEnd<'_>, masks: &Masks) -> Result<Evidence, Failure> {
        let options = run.options;
        let by_exit =
            if run.has_own_code || self.uses_exit_codes { Evidence::ExitCode } else { Evidence::PowerOff };
        let is_code_unknown = run.end.is_exit() && self.distrusts_exit_code(options);
        match run.failure {
            // A good guest that waits for its harness would reach the limit too.
            Some(failure)
                if failure.kind == FailureKind::Limit && self.is_unfinished && options.until.is_none() =>
            {
                return Err(self.missing(&failure.reason, USE_UNTIL));
            }
            Some(failure)
                if failure.kind == FailureKind::ExitCode
                    && is_code_unknown
                    && options.original_code.is_some() => {}
            Some(failure) => return Err(failure.clone()),
            None if options.until.is_some() => return Ok(Evidence::UntilText),
            None => {}
        }
        let fails_anyway = run.end == GuestEnd::Reset && self.has_exited;
        if run.has_crashed && !run.has_own_code && !fails_anyway && !options.defines_success() {
            return Err(Failure::inconclusive(format!("{CRASHED}; {USE_UNTIL}")));
        }
        if is_code_unknown {
            return Err(self.missing("the guest's exit code is not known to mean success", DEFINE_SUCCESS));
        }
        let Some(expected) = &self.last_line else {
            return match run.end {
                GuestEnd::Exit | GuestEnd::PowerOff => Ok(by_exit),
                GuestEnd::Reset if self.has_exited => Err(Failure {
                    kind: FailureKind::ExitCode,
                    reason: "the guest reset the machine, but the original guest powered off or exited"
                        .into(),
                }),
                _ => Err(self.missing("the guest ended without an exit code", USE_UNTIL)),
            };
        };
        let at_cue =
            options.stop_at.as_ref().and_then(|cue| split_at_cue(run.console, cue, expected.ends_with('\n')));
        if at_cue.is_none() && run.end.is_exit() && !self.is_from_harness {
            return Ok(by_exit);
        }
        if masks.lines(expected.as_bytes()).is_empty() {
            return Err(Failure::inconclusive(format!(
                "--ignore hides the last line of the original run; {USE_UNTIL}"
            )));
        }
        let (printed, rest) =
            at_cue.filter(|_| self.final_silence < FINISHED_SILENCE).unwrap_or((run.console, b""));
        let found = last_line(printed).unwrap_or_default();
        if is_repeated(masks, expected, &found, !rest.trim_ascii().is_empty()) {
            return Ok(Evidence::LastLine);
        }
        let found = found.trim();
        let expected = expected.trim();
        let reason = format!(
            "the guest printed {found:?} where the original run ended with {expected:?}; use --ignore for text that may differ"
        );
        Err(Failure { kind: FailureKind::MissingText, reason })
    }

    /// Describes a rerun that ended as `end` says, and for which the original run offers no evidence.
    fn missing(&self, end: &str, advice: &str) -> Failure {
        Failure::inconclusive(match &self.failure {
            Some(RunFailure { reason, .. }) => {
                format!("{end}, and the original run did not pass ({reason}); {advice}")
            }
            None => format!("{end}, and the last line of a good run is not known; {advice}"),
        })
    }
}
