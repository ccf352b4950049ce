//! Derives a rerun's input and end conditions from the original recording.

use super::evidence::Expectation;
use super::judge::{Conditions, DoubtedResets};
use super::last_line::{last_line, split_at_cue};
use super::transcript::{End, Transcript};
use crate::backend::{Recording, shows_serial_file};
use crate::control::input_script::Script;
use crate::control::{Control, Replayed};
use anyhow::{Result, bail};
use heddle_proto::run::{
    CHANGED_FROM, CONSOLE_CHANGE, Cue, EXEC, FAILURES, JOB, RunFailure, RunOptions, RunOutcome, SERIES,
};
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::RecordingState;
use heddle_qemu::command::is_console_on_stdio;
use std::time::Duration;

/// By default, a rerun may execute this many times as many instructions as the original run.
const BUDGET_FACTOR: u64 = 10;
/// That factor if the original run was ended by a timeout, and may have spent most of its instructions in a hang.
const UNFINISHED_BUDGET_FACTOR: u64 = 2;
/// The lower bound of that budget.
const BUDGET_MIN: u64 = 1_000_000_000;
/// An idle rerun gets input without its cue after this time plus the duration of the whole original run.
const CUE_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// By default, an idle rerun fails after this time plus twice the duration of the whole original run.
const IDLE_TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// The longest time for which a rerun is watched after its last line.
const WATCH_MAX: Duration = Duration::from_secs(30);

/// The run that a rerun repeats.
pub struct Original {
    /// The input, output and end of the run.
    pub transcript: Transcript,
    /// The reason why the transcript lacks the console output, if it does.
    pub missing_console: Option<String>,
    /// The facts with which to judge the end of a rerun.
    pub expectation: Expectation,
    is_qemu: bool,
}

impl Original {
    /// Reads the log of a recording, and replays it to obtain its console output. If a user stopped the
    /// run, adds the point at which to stop the rerun to `options`. `stored` holds the options of the original run.
    pub async fn load(
        recording: &Recording,
        stored: &RunOptions,
        options: &mut RunOptions,
        control: &Control,
    ) -> Result<Original> {
        let manifest = &recording.manifest;
        let mut transcript = Transcript::read(&recording.context.store, manifest.id).await?;
        // In QEMU's log, a signal that ended QEMU looks the same as a guest that used an exit device.
        if stored.was_interrupted && transcript.end == End::ByGuest {
            transcript.end = End::Stopped;
        }
        let console = match manifest.is_tail {
            true => Err("the original recording has only the end of its run".into()),
            false => replay_console(recording, control)
                .await
                .map_err(|error| format!("the original recording cannot be replayed: {error:#}")),
        };
        let missing_console = console.as_ref().err().cloned();
        if let Ok(replayed) = console {
            transcript.set_console(replayed.console, replayed.console_icounts);
            if replayed.has_reset {
                transcript.end = End::Reset;
            }
        }
        let failure =
            RunFailure::from_labels(&manifest.labels).or_else(|| logged_failure(stored, &transcript));
        let is_visible = manifest.qemu().is_none_or(|spec| {
            is_console_on_stdio(&spec.arguments) || shows_serial_file(spec) || transcript.has_printed_to_host
        });
        let was_stopped_from_outside =
            transcript.end == End::Stopped && !may_have_failed(recording, stored, &transcript);
        match &options.until {
            Some(text) => transcript.end_at(text),
            None if was_stopped_from_outside && failure.is_none() => {
                let icount_only = Cue { offset: transcript.instructions, ..Cue::default() };
                options.stop_at.get_or_insert(if is_visible { transcript.end_cue() } else { icount_only });
            }
            None => {}
        }
        let is_whole = recording.row.state != RecordingState::Cut && transcript.is_timed();
        let (last_line, final_silence) = match &failure {
            Some(failure) => {
                (failure.expected_line.clone(), Duration::from_millis(failure.expected_silence_ms))
            }
            None => (
                good_last_line(stored, &transcript).filter(|_| is_whole && is_visible),
                transcript.final_silence(),
            ),
        };
        let has_label = |label| manifest.labels.contains_key(label);
        let is_judged = transcript.end == End::ByGuest
            || [RunOutcome::LABEL, EXEC, CONSOLE_CHANGE].into_iter().any(has_label);
        let expectation = Expectation {
            doubt: match manifest.labels.get(CHANGED_FROM) {
                Some(good) => {
                    Some(format!("the original is itself a rerun of {good} whose output was not accepted"))
                }
                None if is_judged => None,
                None => Some("the original run has no result, so it may have hung or crashed".into()),
            },
            uses_exit_codes: transcript.has_nonzero_code,
            last_line,
            final_silence,
            has_exited: transcript.end == End::ByGuest,
            is_unfinished: was_stopped_from_outside && failure.is_some(),
            is_from_harness: has_label(EXEC),
            has_used_host: transcript.has_used_host,
            failure,
        };
        Ok(Original { transcript, missing_console, expectation, is_qemu: manifest.qemu().is_some() })
    }

    /// Returns the end conditions of the rerun, with defaults for the limits that `options` does not set.
    pub fn conditions(&self, mut options: RunOptions) -> Conditions {
        let factor = if self.expectation.is_unfinished { UNFINISHED_BUDGET_FACTOR } else { BUDGET_FACTOR };
        let budget = self.transcript.instructions.saturating_mul(factor).max(BUDGET_MIN);
        options.max_instructions.get_or_insert(budget);
        if options.fail_on.is_empty() {
            // A run that was meant to end at a panic, as a kernel without a root file system does, has not failed.
            let last_line = self.transcript.console.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
            let last_line = String::from_utf8_lossy(last_line);
            let is_expected = |message: &&str| {
                options
                    .until
                    .as_ref()
                    .is_some_and(|text| last_line.ends_with(text) && last_line.contains(message))
            };
            options.fail_on =
                FAILURES.into_iter().filter(|message| !is_expected(message)).map(Into::into).collect();
        } else {
            // A user's own messages add to those of Linux, except for any that a good run prints.
            let console = String::from_utf8_lossy(&self.transcript.console);
            let is_routine = |message: &&str| self.expectation.failure.is_none() && console.contains(message);
            let added = FAILURES.into_iter().filter(|message| !is_routine(message));
            options.fail_on.extend(added.map(String::from));
        }
        let has_time_limit = options.stall_seconds.or(options.timeout_seconds).is_some();
        let idle_timeout = (!has_time_limit).then(|| IDLE_TIMEOUT_MIN + 2 * self.transcript.duration);
        let original_lines = self.transcript.console.iter().filter(|byte| **byte == b'\n').count();
        // The margin keeps a guest that prints at long intervals from reaching its next line.
        let watch_after_cue = self.expectation.final_silence.mul_f64(0.9).min(WATCH_MAX);
        Conditions {
            options,
            idle_timeout,
            original_lines,
            watch_after_cue,
            doubted_resets: DoubtedResets::None,
        }
    }

    /// Returns the script that repeats the original input.
    pub fn script(&self) -> Script {
        let Transcript { inputs, console, icounts, .. } = &self.transcript;
        let console = &console[..icounts.len()];
        match self.is_qemu {
            true => Script::recorded(&self.transcript.input_lines(), console, icounts),
            false => Script::recorded(inputs, console, icounts),
        }
    }

    /// Returns how long an idle rerun waits for the cue of its next input.
    pub fn cue_timeout(&self) -> Duration {
        CUE_TIMEOUT_MIN + self.transcript.duration
    }
}

/// Returns the failure that the log itself shows. Recordings of release 0.6.0 and older have no label for it.
fn logged_failure(options: &RunOptions, transcript: &Transcript) -> Option<RunFailure> {
    match (transcript.end, transcript.exit_code) {
        // The log does not show whether the guest had reached its goal before it ended in this way.
        _ if options.until.is_some() || options.stop_at.is_some() && transcript.exit_code.is_none() => None,
        (End::Failed, _) => Some(RunFailure::new("the guest was stopped because it had failed")),
        (_, Some(code)) if !options.is_success(code) => {
            Some(RunFailure::new(format!("the guest's exit code is {code}")))
        }
        _ => None,
    }
}

/// Returns the line at which a run without a known failure ended, unless it has an exit code. `options` are its own.
fn good_last_line(options: &RunOptions, transcript: &Transcript) -> Option<String> {
    let console = &transcript.console;
    match (&options.stop_at, transcript.end) {
        (_, End::Failed) => None,
        // A rerun prints on for a moment after the line that it had to repeat.
        (Some(cue), _) => last_line(split_at_cue(console, cue, cue.text.ends_with('\n'))?.0),
        (None, End::ByGuest) => None,
        (None, End::Stopped | End::Reset) => last_line(console),
    }
}

/// Returns whether a run that did not end by itself may have been stopped because it had failed. A rerun must then reach
/// an end of its own, instead of passing at the point where the original run failed.
fn may_have_failed(recording: &Recording, options: &RunOptions, transcript: &Transcript) -> bool {
    let has_label = |label| recording.manifest.labels.contains_key(label);
    if recording.row.state == RecordingState::Cut {
        return true;
    }
    if recording.manifest.builtin().is_some() {
        // The `--repeat` of release 0.5.0 stopped a failed run with SIGINT.
        return has_label(SERIES) && transcript.stop_code != Some(0);
    }
    // QEMU's log does not show why its guest was stopped.
    let has_conditions = !options.fail_on.is_empty()
        || options.stall_seconds.or(options.timeout_seconds).is_some()
        || options.max_instructions.is_some();
    !options.was_interrupted && (has_conditions || has_label(JOB) || has_label(SERIES))
}

/// Replays a recording for its console output. The built-in machine also returns the icount of each byte.
pub async fn replay_console(recording: &Recording, control: &Control) -> Result<Replayed> {
    let control =
        Control { cancel: control.cancel.clone(), collect_console_icounts: true, ..Control::default() };
    let replayed = recording.replay(None, control).await?;
    if let TaskResult::Replay(verdict) = &replayed.result
        && let Some(divergence) = verdict.divergence()
    {
        bail!("the replay diverged at instruction {}", divergence.position.icount);
    }
    Ok(replayed)
}
