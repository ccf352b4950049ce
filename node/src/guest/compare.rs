//! Compares a rerun with the original run.
//!
//! A difference counts only if good runs do not show it. To find out, the guest runs again with its original files.
//! Those control runs are needed only if there is a difference, and their recordings are deleted.

use super::console_diff::{Difference, Reference};
use super::growth;
use super::masks::Masks;
use super::original::{Original, replay_console};
use super::run::{FinishedRun, Runner};
use super::transcript::{COMPARED_BYTES_MAX, End, Transcript};
use crate::backend::Recording;
use anyhow::{Result, bail};
use heddle_proto::Hash;
use heddle_proto::run::{ConsoleComparison, JOB, RunDetails, slot_of, slots};

/// The maximum number of control runs.
const CONTROL_RUNS_MAX: usize = 3;
/// A rerun is reported as slower if it needs more than this many times the instructions of every good run.
const SLOWDOWN_MAX: f64 = 1.25;

/// Compares the console output and the instruction count of `run` with those of the original run. Returns the
/// fingerprint of the difference in the output, if there is one.
pub async fn compare(
    runner: &Runner<'_>,
    original: &Original,
    masks: &Masks,
    run: &FinishedRun,
    details: &mut RunDetails,
) -> Result<Option<Hash>> {
    if let Some(reason) = &original.missing_console {
        details.console_comparison = Some(ConsoleComparison::NotCompared { reason: reason.clone() });
        return Ok(None);
    }
    let is_stopped = runner.options.stop_at.is_some();
    let has_passed = run.supervised.failure.is_none();
    let transcript = read_transcript(runner, original, run).await?;
    // A guest may report its result on any port. Only on the console is it known where a stopped run ends.
    let has_other_ports = |run: &Transcript| run.all_output_bytes() > run.console.len();
    let is_logged =
        |run: &Transcript| run.final_state.is_some() && run.all_output_bytes() >= run.console.len();
    let compares_ports = original.transcript.end == End::ByGuest
        && runner.options.until.is_none()
        && (has_other_ports(&original.transcript)
            || (is_logged(&original.transcript) && has_other_ports(&transcript)));
    let output = |run: &Transcript| if compares_ports { run.all_output() } else { run.console.clone() };
    let (expected, printed) = (output(&original.transcript), output(&transcript));
    let is_too_long = expected.len().max(printed.len()) >= COMPARED_BYTES_MAX;
    let is_open_ended = (is_stopped && has_passed) || expected.len().min(printed.len()) >= COMPARED_BYTES_MAX;
    let mut reference = Reference::new(masks.lines(&expected), is_open_ended);
    let lines = masks.lines(&printed);
    let has_new_files = has_new_files(runner);
    if !has_new_files && !runner.plan.guest.with.is_empty() {
        let mut note = "the files of --with are identical to the recorded ones".to_string();
        if runner.source.manifest.labels.contains_key(JOB) {
            note += "; if this recording is an earlier rerun, select the original by its id";
        }
        details.notes.push(note);
    }
    let has_changes = has_new_files || runner.against.is_some();
    if lines.is_empty() && !printed.trim_ascii().is_empty() {
        details.notes.push("all of the console output is masked or ignored, so nothing was compared".into());
    }
    // The length of a run that is stopped from outside says nothing about its speed.
    let is_timed = has_changes && has_passed && !is_stopped && !runner.plan.guest.is_repeated;
    let slowdown = |good: u64| {
        let ratio = transcript.busy_instructions() as f64 / good.max(1) as f64;
        (is_timed && ratio > SLOWDOWN_MAX).then_some(ratio)
    };
    let mut slowest_good = original.transcript.busy_instructions();
    let mut changed = reference.compare(&lines);
    // The original files would only run into the same hang again. In a series, they could fail with the same schedule.
    let can_control = has_passed
        && !runner.plan.guest.is_repeated
        && (!original.expectation.is_unfinished || runner.options.until.is_some());
    for _ in 0..CONTROL_RUNS_MAX {
        if !can_control || (changed.is_none() && slowdown(slowest_good).is_none()) {
            break;
        }
        let good = match control_transcript(runner, original).await {
            Ok(good) => good,
            Err(error) => {
                details.notes.push(format!("a control run with the original files failed: {error:#}"));
                break;
            }
        };
        let varies = reference.add_good_run(&masks.lines(&output(&good)));
        slowest_good = slowest_good.max(good.busy_instructions());
        changed = reference.compare(&lines);
        if !varies && good.busy_instructions() == original.transcript.busy_instructions() {
            break;
        }
    }
    details.slowdown = slowdown(slowest_good);
    if details.slowdown.is_some() {
        match growth::describe(runner.source, run.recorded.id, runner.control).await {
            Ok(note) => details.notes.extend(note),
            Err(error) => details.notes.push(format!("cannot tell which functions grew: {error:#}")),
        }
    }
    let fingerprint = changed.as_ref().map(|difference| difference.fingerprint);
    details.console_comparison = Some(match changed.map(|Difference { lines, .. }| lines) {
        None if is_too_long => ConsoleComparison::NotCompared {
            reason: format!("it is longer than {} MiB", COMPARED_BYTES_MAX >> 20),
        },
        None if expected.is_empty() && lines.is_empty() => ConsoleComparison::Empty,
        None => ConsoleComparison::Same,
        Some(lines) if has_changes || !has_passed => ConsoleComparison::Changed(lines),
        Some(lines) => ConsoleComparison::Varies(lines),
    });
    Ok(fingerprint)
}

/// Runs the guest with its original files, and returns the transcript if that run passes.
async fn control_transcript(runner: &Runner<'_>, original: &Original) -> Result<Transcript> {
    let control = runner.control_run().await?;
    let transcript = read_transcript(runner, original, &control).await;
    runner.delete(&control).await?;
    match control.supervised.failure {
        Some(failure) => bail!(failure.reason),
        None => transcript,
    }
}

async fn read_transcript(runner: &Runner<'_>, original: &Original, run: &FinishedRun) -> Result<Transcript> {
    let context = &runner.source.context;
    let mut transcript = Transcript::read(&context.store, run.recorded.id).await?;
    let is_elsewhere = runner.source.manifest.qemu().is_some()
        && run.supervised.console.is_empty()
        && !original.transcript.console.is_empty();
    // If a guest has several outputs, that of its first serial port may be available only from a replay.
    let (console, icounts) = match is_elsewhere {
        true => {
            let replayed =
                replay_console(&Recording::open(context, run.recorded.id).await?, runner.control).await?;
            (replayed.console, replayed.console_icounts)
        }
        false => (run.supervised.console.clone(), run.supervised.output_icounts.clone()),
    };
    transcript.set_console(console, icounts);
    transcript.end_at(runner.options.until.as_deref().unwrap_or_default());
    Ok(transcript)
}

/// Returns whether any replacement differs from the file that it replaces.
fn has_new_files(runner: &Runner<'_>) -> bool {
    let manifest = &runner.source.manifest;
    runner.plan.guest.with.iter().any(|(name, image)| {
        let id = slot_of(manifest, name);
        slots(manifest).iter().any(|slot| Some(&slot.id) == id.as_ref() && slot.image.hash != image.hash)
    })
}
