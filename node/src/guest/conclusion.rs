//! Decides whether a run on a node has passed, and builds the details of its result and its labels.

use super::evidence::{Evidence, NO_HOST_ACCESS, RerunEnd};
use super::original::Original;
use super::run::{FinishedRun, Runner};
use super::transcript::Transcript;
use super::{Failure, Masks, compare, fingerprint};
use crate::backend::CHANGED_FROM;
use heddle_proto::run::{ConsoleComparison, FailureKind, RunDetails, RunFailure, RunOptions, RunOutcome};
use heddle_qemu::semihosting;

/// The note on a run of a series that has passed only because nothing failed.
pub const NO_EXIT_CODE: &str = "the run ended without an exit code";
/// The longest line that a failed rerun passes on to the next one.
const EXPECTED_LINE_BYTES_MAX: usize = 1024;

/// Returns the reason why a run failed, if it did, and the details of its result. An error only leaves out details,
/// because a failed run may be impossible to record again.
pub async fn conclude(
    runner: &Runner<'_>,
    masks: &Masks,
    run: &mut FinishedRun,
) -> (Option<Failure>, RunDetails) {
    let mut details = RunDetails { chaos_seed: runner.options.chaos_seed, ..RunDetails::default() };
    if let Some(original) = runner.original.filter(|_| !runner.is_cancelled()) {
        run.supervised.failure = weigh_evidence(runner, original, masks, run, &mut details.notes).await.err();
    }
    let mut failure = run.supervised.failure.clone();
    if runner.is_cancelled() || runner.plan.options.is_none() {
        return (failure, details);
    }
    details.notes.extend(run.recorded.disk_writes.warnings.clone());
    if runner.plan.guest.is_repeated {
        details.notes.extend(run.supervised.lacks_exit_code.then(|| NO_EXIT_CODE.into()));
        details.execution =
            fingerprint(&runner.source.context.store, &run.recorded, &run.supervised).await.ok();
    }
    // The console of a series differs with the schedule, and each difference would cost control runs.
    if let Some(original) = runner.original.filter(|_| !runner.plan.guest.is_repeated) {
        if let Err(error) = compare::compare(runner, original, masks, run, &mut details).await {
            details.console_comparison =
                Some(ConsoleComparison::NotCompared { reason: format!("of an error: {error:#}") });
        }
        if runner.plan.fail_on_diff {
            failure = failure.or_else(|| console_failure(runner, original, &details));
        }
    }
    details.failure_kind = failure.as_ref().map(|failure| failure.kind);
    (failure, details)
}

/// Fails unless a rerun has ended in a way that means success. Adds the assumptions behind a pass to `notes`.
async fn weigh_evidence(
    runner: &Runner<'_>,
    original: &Original,
    masks: &Masks,
    run: &FinishedRun,
    notes: &mut Vec<String>,
) -> Result<(), Failure> {
    let options = &runner.options;
    let expectation = &original.expectation;
    let has_semihosting =
        runner.source.manifest.qemu().is_some_and(|spec| semihosting::is_enabled(&spec.arguments));
    let was_refused = has_semihosting
        && Transcript::read(&runner.source.context.store, run.recorded.id)
            .await
            .is_ok_and(|log| log.was_refused);
    let end = RerunEnd {
        options,
        failure: run.supervised.failure.as_ref(),
        end: run.recorded.guest_end,
        console: &run.supervised.console,
        was_refused,
    };
    let evidence = expectation.judge(end, masks);
    if was_refused && (evidence.is_ok() || !expectation.has_used_host) {
        notes.push(NO_HOST_ACCESS.into());
    }
    match evidence? {
        Evidence::LastLine => notes.push(format!(
            "the original run had no exit code, so the rerun passes because it repeated the last line, {:?}",
            expectation.last_line.as_deref().unwrap_or_default().trim()
        )),
        Evidence::ExitCode if options.success_codes.is_empty() && options.original_code.is_some() => notes.push(format!(
            "exit code {} counts as success, because the original run ended with it and isa-debug-exit cannot report 0; \
             use --success-code to name the right code",
            run.recorded.exit_code
        )),
        Evidence::ExitCode if options.stop_at.is_some() => notes.push(
            "the guest did not print the line at which the original run was stopped, but went on to exit with success".into(),
        ),
        Evidence::ExitCode | Evidence::UntilText => {}
    }
    Ok(())
}

/// Applies `--fail-on-diff` to a rerun that has passed otherwise.
fn console_failure(runner: &Runner<'_>, original: &Original, details: &RunDetails) -> Option<Failure> {
    if matches!(details.console_comparison, Some(ConsoleComparison::Changed(_))) {
        return Some(Failure {
            kind: FailureKind::ConsoleChanged,
            reason: "the console output has changed".into(),
        });
    }
    // The user vouches for the original run by naming a text that it printed, or the exit code that it lacked.
    let given = runner.plan.overrides();
    let is_vouched_for =
        given.until.is_some_and(|text| original.transcript.console.ends_with(text.as_bytes()))
            || (!given.success_codes.is_empty()
                && RunOptions::from_labels(&runner.source.manifest.labels).success_codes.is_empty());
    let RunFailure { reason, .. } = original.expectation.failure.as_ref().filter(|_| !is_vouched_for)?;
    Some(Failure::inconclusive(format!(
        "--fail-on-diff found the console of a run that did not pass ({reason}); rerun a good recording instead of {}",
        runner.source.manifest.id.short()
    )))
}

/// Returns the labels that say how a run has ended.
pub fn end_labels(runner: &Runner<'_>, failure: Option<&Failure>) -> Vec<(String, String)> {
    let Some(failure) = failure else { return vec![RunOutcome::Passed.to_label()] };
    let Some(label) = failure_label(runner, failure) else { return vec![] };
    [label].into_iter().chain((!failure.is_inconclusive()).then(|| RunOutcome::Failed.to_label())).collect()
}

/// Returns the label that keeps a later rerun from taking a failed run for a good one.
fn failure_label(runner: &Runner<'_>, failure: &Failure) -> Option<(String, String)> {
    let expectation = runner.original.map(|original| &original.expectation);
    match failure.kind {
        FailureKind::ConsoleChanged => Some((CHANGED_FROM.into(), runner.source.manifest.id.short())),
        // Only the user's command knows why it stopped the guest.
        FailureKind::Interrupted if runner.plan.guest.is_watched => None,
        _ => {
            let mut mark = RunFailure::new(&failure.reason);
            if let Some(known) = expectation {
                // An inconclusive rerun is in doubt for the same reason as its original.
                if let Some(original) = known.failure.as_ref().filter(|_| failure.is_inconclusive()) {
                    mark.reason.clone_from(&original.reason);
                }
                mark.has_unreliable_exit_code = known.distrusts_exit_code(&runner.options);
                mark.expected_line =
                    known.last_line.clone().filter(|line| line.len() <= EXPECTED_LINE_BYTES_MAX);
                mark.expected_silence_ms = known.final_silence.as_millis() as u64;
            }
            Some(mark.to_label())
        }
    }
}
