//! Derives the result of each guest of `heddle exec` from the end of its command. This module does no I/O.

use crate::stand_in::report::{End, Report};
use heddle_node::control::console::CRASHED;
use heddle_proto::run::{RunFailure, RunOutcome};
use rustix::process::Signal;
use std::process::ExitStatus;

/// The exit code of `timeout`.
const TIMED_OUT: i32 = 124;

/// The reason for the failure of a guest that has shown it itself.
pub const GUEST_FAILED: &str = "the guest crashed, or its exit code was not 0";

/// The end of the command.
pub struct Verdict {
    pub status: ExitStatus,
    /// The first signal that `heddle exec` itself received. QEMU exits with 0 on a signal, so the status may hide it.
    pub signal: Option<Signal>,
    /// Whether the command is QEMU itself, so that no harness has judged the guest.
    pub is_qemu: bool,
}

/// Returns the mark that a recording has until its command ends. It remains if `heddle exec` is killed.
pub fn pending() -> RunFailure {
    RunFailure {
        has_unreliable_exit_code: true,
        ..RunFailure::new("`heddle exec` was killed, or ended before the guest")
    }
}

impl Verdict {
    /// Returns whether the command ran to its end and passed.
    pub fn has_passed(&self) -> bool {
        self.status.success() && self.signal.is_none()
    }

    /// Describes the end of a command that has not passed, from a guest's point of view.
    pub fn reason(&self) -> String {
        match (self.signal, self.status.code()) {
            (None, Some(code)) => format!("its harness exited with {code}"),
            _ => "its harness was interrupted".into(),
        }
    }

    /// Returns for each guest why its run is not known to be good. A harness does not say which of its guests failed.
    pub fn failures(&self, reports: &[Report]) -> Vec<Option<RunFailure>> {
        // If the harness failed for no visible reason, a guest's exit code 0 may not mean success.
        let is_explained = self.signal.is_some()
            || self.status.code() == Some(TIMED_OUT)
            || reports.iter().any(|report| report.end == End::Failed);
        let failure = |report: &Report| {
            let has_unreliable_exit_code = match report.end {
                End::Failed if self.has_passed() => {
                    return Some(RunFailure::new(GUEST_FAILED));
                }
                End::Crash if self.has_passed() => {
                    return Some(RunFailure::new(CRASHED));
                }
                End::WithoutCode if self.has_passed() && self.is_qemu => {
                    return Some(RunFailure::new("the guest was stopped or reset, and no harness judged it"));
                }
                _ if self.has_passed() => return None,
                End::DebugExit if self.is_qemu => return None,
                End::DebugExit => true,
                End::Exited => !is_explained,
                End::WithoutCode | End::Crash | End::Failed => false,
            };
            Some(RunFailure { has_unreliable_exit_code, ..RunFailure::new(self.reason()) })
        };
        reports.iter().map(failure).collect()
    }

    /// Returns the outcome of a guest, given its entry of [`Verdict::failures`]. If the command failed, only a guest that
    /// exited with 0 while something else explains the failure has passed.
    pub fn outcome(&self, report: &Report, failure: Option<&RunFailure>) -> Option<RunOutcome> {
        match failure {
            None => self.has_passed().then_some(RunOutcome::Passed),
            Some(failure) if report.end == End::Exited && !failure.has_unreliable_exit_code => {
                Some(RunOutcome::Passed)
            }
            Some(_) if report.end != End::Failed && self.has_passed() => None,
            Some(_) => Some(RunOutcome::Failed),
        }
    }
}
