//! Decides whether a run on a node has passed, and builds the details of its result and its labels.

use super::evidence::{Evidence, NO_HOST_ACCESS, RerunEnd};
use super::original::Original;
use super::run::{FinishedRun, Runner};
use super::transcript::Transcript;
use super::{Failure, Masks, compare, fingerprint};
use crate::control::console::GuestEnd;
use anyhow::Result;
use heddle_proto::run::{
    CHANGED_FROM, CONSOLE_CHANGE, ConsoleComparison, FailureKind, RunDetails, RunFailure, RunOptions,
    RunOutcome, failure_in,
};
use heddle_proto::{Hash, Manifest, v1};
use heddle_qemu::semihosting;

/// The longest line that a failed rerun passes on to the next one.
const EXPECTED_LINE_BYTES_MAX: usize = 1024;

/// The result of a run on a node.
pub struct Concluded {
    /// The reason why the run has not passed.
    pub failure: Option<Failure>,
    pub details: RunDetails,
    /// Identifies the original run together with the way in which the console differs from it.
    change: String,
}

/// Judges a run. An error only leaves out details, because a failed run may be impossible to record again.
pub async fn conclude(runner: &Runner<'_>, masks: &Masks, run: &mut FinishedRun) -> Concluded {
    let mut details = RunDetails { chaos_seed: runner.options.chaos_seed, ..RunDetails::default() };
    let mut change = String::new();
    if runner.is_cancelled() {
        return Concluded { failure: run.supervised.failure.clone(), details, change };
    }
    let mut weak_evidence = None;
    if let Some(original) = runner.original {
        let evidence = weigh_evidence(runner, original, masks, run, &mut details.notes).await;
        weak_evidence =
            evidence.as_ref().ok().copied().filter(|evidence| evidence.needs_console(&runner.options));
        run.supervised.failure = evidence.err();
    }
    let mut failure = run.supervised.failure.clone();
    details.notes.extend(run.recorded.disk_writes.warnings.clone());
    details.lacks_result = runner.original.is_none() && run.supervised.lacks_result;
    let needs_console = weak_evidence.is_some();
    let is_repeated = runner.plan.guest.is_repeated;
    if is_repeated {
        details.execution =
            fingerprint(&runner.source.context.store, &run.recorded, &run.supervised).await.ok();
    }
    // The console of a series differs with the schedule, so it is compared only if nothing else can judge the run.
    if let Some(original) = runner.original.filter(|_| needs_console || !is_repeated) {
        let difference =
            compare::compare(runner, original, masks, run, &mut details).await.unwrap_or_else(|error| {
                details.console_comparison =
                    Some(ConsoleComparison::NotCompared { reason: format!("of an error: {error:#}") });
                None
            });
        let subject = format!("{} {}", runner.source.manifest.id, difference.unwrap_or_default());
        change = Hash::of(subject.as_bytes()).to_string();
        if failure.is_none() && (needs_console || runner.plan.fail_on_diff) {
            failure = console_failure(runner, original, weak_evidence, &details);
        }
    }
    if failure.as_ref().is_some_and(can_be_accepted) {
        match find_acceptance(runner, &change).await {
            Ok(Some(accepted)) => {
                details.notes.push(format!("this output was accepted in recording {accepted}"));
                failure = None;
            }
            found => {
                details
                    .notes
                    .extend(found.err().map(|error| format!("cannot look for accepted output: {error:#}")));
                let id = run.recorded.id.short();
                details.notes.push(format!(
                    "if the output is right, accept it with: heddle label {id} {CHANGED_FROM}-"
                ));
            }
        }
    }
    details.failure_kind = failure.as_ref().map(|failure| failure.kind);
    Concluded { failure, details, change }
}

/// Returns the evidence that a rerun has ended in a way that means success. Adds the assumptions behind it to `notes`.
async fn weigh_evidence(
    runner: &Runner<'_>,
    original: &Original,
    masks: &Masks,
    run: &FinishedRun,
    notes: &mut Vec<String>,
) -> Result<Evidence, Failure> {
    let options = &runner.options;
    let expectation = &original.expectation;
    let has_semihosting =
        runner.source.manifest.qemu().is_some_and(|spec| semihosting::is_enabled(&spec.arguments));
    // The supervisor has seen only the console.
    let checks_ports =
        runner.source.manifest.qemu().is_some() && !options.fail_on.is_empty() && options.until.is_none();
    let log = match has_semihosting || checks_ports {
        true => Transcript::read(&runner.source.context.store, run.recorded.id)
            .await
            .map_err(|error| Failure::inconclusive(format!("{error:#}"))),
        false => Ok(Transcript::default()),
    };
    let log = log.map_err(|doubt| run.supervised.failure.clone().unwrap_or(doubt))?;
    if checks_ports
        && let Some(text) = failure_in(&String::from_utf8_lossy(&log.all_output()), &options.fail_on)
    {
        return Err(Failure { kind: FailureKind::Message, reason: format!("the guest printed {text:?}") });
    }
    let was_refused = log.was_refused;
    let end = RerunEnd {
        options,
        failure: run.supervised.failure.as_ref(),
        end: run.recorded.guest_end,
        has_crashed: run.recorded.has_crashed,
        // Without semihosting, only a device that powers the board off makes QEMU exit with 0.
        has_own_code: run.recorded.guest_end == GuestEnd::Exit
            && (run.recorded.exit_code != 0
                || (has_semihosting && log.may_end_with_exit_request())
                || runner.source.manifest.builtin().is_some()),
        console: &run.supervised.console,
        was_refused,
    };
    let evidence = expectation.judge(end, masks);
    if was_refused && (evidence.is_ok() || !expectation.has_used_host) {
        notes.push(NO_HOST_ACCESS.into());
    }
    let evidence = evidence?;
    match evidence {
        Evidence::LastLine => notes.push(format!(
            "the original run had no exit code, and the rerun has repeated the last line, {:?}",
            expectation.last_line.as_deref().unwrap_or_default().trim()
        )),
        Evidence::ExitCode if options.success_codes.is_empty() && options.original_code.is_some() => notes.push(format!(
            "exit code {} counts as success, because the original run ended with it and isa-debug-exit cannot report 0; \
             use --success-code to name the right code",
            run.recorded.exit_code
        )),
        Evidence::ExitCode | Evidence::PowerOff if options.stop_at.is_some() => notes.push(
            "the guest did not print the line at which the original run was stopped, but went on to its end".into(),
        ),
        Evidence::ExitCode | Evidence::PowerOff | Evidence::UntilText => {}
    }
    Ok(evidence)
}

/// Judges the console of a rerun that has passed otherwise. Without `weak_evidence`, only `--fail-on-diff` asks for that.
fn console_failure(
    runner: &Runner<'_>,
    original: &Original,
    weak_evidence: Option<Evidence>,
    details: &RunDetails,
) -> Option<Failure> {
    let expectation = &original.expectation;
    let advice = weak_evidence.map(Evidence::advice).unwrap_or_default();
    let unknown = |reason: &str| Failure::inconclusive(format!("{reason}; {advice}"));
    let unaccepted = |reason: &str| Some(unknown(reason).with_kind(FailureKind::Unaccepted));
    match details.console_comparison.as_ref()? {
        ConsoleComparison::Changed(_) if runner.plan.fail_on_diff => {
            let reason = "the console output has changed".into();
            return Some(Failure { kind: FailureKind::ConsoleChanged, reason });
        }
        // The caller turns this into an error.
        ConsoleComparison::NotCompared { .. } if runner.plan.fail_on_diff => return None,
        _ if weak_evidence.is_none() => {}
        ConsoleComparison::Changed(_) | ConsoleComparison::Varies(_) => {
            return unaccepted("the guest gave no result of its own, and its console output differs");
        }
        ConsoleComparison::NotCompared { .. } => {
            return Some(unknown("the guest gave no result of its own, and its console cannot be compared"));
        }
        ConsoleComparison::Empty if expectation.is_from_harness => {
            return Some(unknown(
                "the guest gave no result and printed nothing, so only its harness could judge it",
            ));
        }
        ConsoleComparison::Same | ConsoleComparison::Empty => {
            if let Some(doubt) = expectation.doubt.as_ref().filter(|_| expectation.failure.is_none()) {
                return unaccepted(&format!("the console is unchanged, but {doubt}"));
            }
        }
    }
    // The user vouches for the original run by naming a text that it printed, or the exit code that it lacked.
    let given = runner.plan.overrides();
    let is_vouched_for =
        given.until.is_some_and(|text| original.transcript.console.ends_with(text.as_bytes()))
            || (!given.success_codes.is_empty()
                && RunOptions::from_labels(&runner.source.manifest.labels).success_codes.is_empty());
    let RunFailure { reason, .. } = expectation.failure.as_ref().filter(|_| !is_vouched_for)?;
    Some(Failure::inconclusive(format!(
        "the console is that of a run that did not pass ({reason}); rerun a good recording instead of {}",
        runner.source.manifest.id.short()
    )))
}

/// Returns whether the user can resolve a failure by accepting the rerun's console output.
fn can_be_accepted(failure: &Failure) -> bool {
    matches!(failure.kind, FailureKind::ConsoleChanged | FailureKind::Unaccepted)
}

/// Returns the short id of an earlier rerun with the same `change`, if the user has accepted one.
async fn find_acceptance(runner: &Runner<'_>, change: &str) -> Result<Option<String>> {
    let labels = [(CONSOLE_CHANGE.to_string(), change.to_string())].into();
    let rows = runner.source.context.store.find(v1::ListRequest { labels, ..Default::default() }).await?;
    let is_accepted = |Manifest { labels, .. }: &Manifest| {
        labels.get(CONSOLE_CHANGE).is_some_and(|found| found == change) && !labels.contains_key(CHANGED_FROM)
    };
    let mut manifests = rows.iter().filter_map(|row| Manifest::decode(&row.manifest).ok());
    Ok(manifests.find(is_accepted).map(|manifest| manifest.id.short()))
}

impl Concluded {
    /// Returns the labels that say how the run has ended.
    pub fn labels(&self, runner: &Runner<'_>) -> Vec<(String, String)> {
        let Some(failure) = &self.failure else {
            return Vec::from_iter((!self.details.lacks_result).then(|| RunOutcome::Passed.to_label()));
        };
        let source = &runner.source.manifest;
        let mut labels = match failure.kind {
            _ if can_be_accepted(failure) => {
                let good = source.labels.get(CHANGED_FROM).cloned().unwrap_or_else(|| source.id.short());
                vec![(CHANGED_FROM.into(), good), (CONSOLE_CHANGE.into(), self.change.clone())]
            }
            // Only the user's command knows why it stopped the guest.
            FailureKind::Interrupted if runner.plan.guest.is_watched => return vec![],
            FailureKind::Reset => return vec![],
            _ => vec![failure_label(runner, failure)],
        };
        labels.extend((!failure.is_inconclusive()).then(|| RunOutcome::Failed.to_label()));
        labels
    }
}

/// Returns the label that keeps a later rerun from taking a failed run for a good one.
fn failure_label(runner: &Runner<'_>, failure: &Failure) -> (String, String) {
    let mut mark = RunFailure::new(&failure.reason);
    if let Some(Original { expectation: known, .. }) = runner.original {
        // An inconclusive rerun is in doubt for the same reason as its original.
        if let Some(original) = known.failure.as_ref().filter(|_| failure.is_inconclusive()) {
            mark.reason.clone_from(&original.reason);
        }
        mark.has_unreliable_exit_code = known.distrusts_exit_code(&runner.options);
        mark.expected_line = known.last_line.clone().filter(|line| line.len() <= EXPECTED_LINE_BYTES_MAX);
        mark.expected_silence_ms = known.final_silence.as_millis() as u64;
    }
    mark.to_label()
}
