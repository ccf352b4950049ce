//! Describes the results of a batch that runs guests: `rerun`, or `record --repeat` on a cluster.

use super::result::{FinishedJob, JobOutput};
use crate::args::Format;
use crate::cluster::Cluster;
use crate::exit::{INCOMPATIBLE, OK};
use crate::output::{counted, plain};
use crate::work::series::{self, RunVerification};
use heddle_node::guest::NO_EXIT_CODE;
use heddle_proto::report::Judgement;
use heddle_proto::run::{ChangedLines, ConsoleComparison, FailureKind, Recorded, RunDetails, RunPlan};
use heddle_proto::v1;
use heddle_proto::wire::JobKind;
use serde::Serialize;
use std::collections::HashSet;
use std::fmt::Write;

/// The warning for a result that has no details.
pub const OLD_NODE: &str = "the guest ran on a node of release 0.5.0 or older, which does not compare the console, and \
    ignores --chaos, --max-instructions, --success-code, --prompt with --repeat, and the options of an original run; \
    upgrade that node";

/// The result of one run.
#[derive(Serialize)]
pub struct RunResult {
    /// The part of the result that every release reports.
    #[serde(flatten)]
    pub recorded: Recorded,
    /// The rest, or `None` if an older client or node was involved.
    #[serde(flatten)]
    details: Option<RunDetails>,
}

impl RunResult {
    /// Decodes the result of a task.
    pub fn new(mut recorded: Recorded) -> RunResult {
        RunResult { details: RunDetails::take_from(&mut recorded), recorded }
    }

    /// Returns the judgement on a rerun that has neither failed nor shown that it passed.
    pub fn inconclusive(&self) -> Option<Judgement> {
        Judgement::from_error(self.recorded.failure.as_ref()?, false)
    }

    /// Returns everything that is worth reporting about the run, or `None` if it passed without remarks. `next` is
    /// appended to the line about a failure.
    pub fn text(&self, next: &str) -> Option<String> {
        let name = plain(&self.recorded.name);
        let none = RunDetails::default();
        let details = self.details.as_ref().unwrap_or(&none);
        let mut lines = vec![];
        if let Some(reason) = &self.recorded.failure
            && details.failure_kind != Some(FailureKind::ConsoleChanged)
        {
            lines.push(format!("{}{}{next}", plain(reason), series::seed_suffix(details.chaos_seed)));
        }
        lines.extend(match &details.console_comparison {
            Some(ConsoleComparison::Changed(changed)) => {
                Some(describe("the console output has changed", changed))
            }
            Some(ConsoleComparison::Varies(changed)) => Some(describe(
                "the files are unchanged, but the console output varies from run to run",
                changed,
            )),
            Some(ConsoleComparison::NotCompared { reason }) => {
                Some(format!("the console was not compared, because {}", plain(reason)))
            }
            Some(ConsoleComparison::Empty) => {
                Some("the console was not compared, because the guest printed nothing".into())
            }
            Some(ConsoleComparison::Same) | None => None,
        });
        lines.extend(
            details.slowdown.map(|ratio| format!("executed {ratio:.2} times as many instructions as before")),
        );
        lines.extend(details.notes.iter().filter(|note| *note != NO_EXIT_CODE).map(|note| plain(note)));
        let lines: Vec<String> = lines.iter().map(|line| format!("{name}: {line}")).collect();
        (!lines.is_empty()).then(|| lines.join("\n"))
    }

    /// Describes the run's failure or changed console. Also returns a text that identifies the problem across batches.
    pub fn problem(&self) -> Option<(String, String)> {
        let kind = self.details.as_ref().and_then(|details| details.failure_kind);
        match (&self.recorded.failure, self.console_comparison()) {
            // These reasons contain instruction counts and addresses, which change with every build.
            (Some(reason), _) if matches!(kind, Some(FailureKind::Limit | FailureKind::Stuck)) => {
                Some((reason.clone(), "hang".into()))
            }
            (Some(reason), _) if self.inconclusive().is_some() => {
                Some((reason.clone(), "inconclusive".into()))
            }
            (Some(reason), _) if kind != Some(FailureKind::ConsoleChanged) => {
                Some((reason.clone(), reason.clone()))
            }
            (_, Some(ConsoleComparison::Changed(changed))) => {
                let reason = format!("the console output has changed: {}", changed.first.join(" "));
                Some((reason.clone(), reason))
            }
            _ => None,
        }
    }

    fn console_comparison(&self) -> Option<&ConsoleComparison> {
        self.details.as_ref()?.console_comparison.as_ref()
    }
}

fn describe(headline: &str, changed: &ChangedLines) -> String {
    let mut text =
        format!("{headline} ({} removed, {} added)", counted(changed.removed, "line"), changed.added);
    for line in &changed.first {
        let _ = write!(text, "\n    {}", plain(line));
    }
    text
}

/// The keys that a batch of runs adds to its summary.
#[derive(Default, Serialize)]
pub struct RunTotals {
    /// For `--repeat`, the number of runs that differ from each other.
    #[serde(skip_serializing_if = "Option::is_none")]
    distinct_executions: Option<usize>,
    /// For `--repeat`, the chaos seed of the first run.
    chaos_seed: Option<u64>,
    /// For `rerun`, the number of runs whose console output has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    consoles_changed: Option<usize>,
    verifications: Vec<RunVerification>,
    #[serde(skip)]
    text: String,
    /// The exit code if no run and no verification has failed.
    #[serde(skip)]
    code: u8,
}

impl RunTotals {
    /// Summarizes the runs of a batch, and waits for the verification of the kept runs of a series: the failed ones, or
    /// all if `verifies_all` is set. Returns `None` for a batch of another kind.
    pub async fn new(
        cluster: &Cluster,
        batch: &v1::BatchRow,
        results: &[FinishedJob],
        verifies_all: bool,
        format: Format,
    ) -> Option<RunTotals> {
        let plan = batch.plan.as_ref().filter(|plan| plan.kind == JobKind::Record);
        let plan: RunPlan = serde_json::from_slice(&plan?.guest).ok()?;
        let runs: Vec<&RunResult> = runs(results).collect();
        let details: Vec<&RunDetails> = runs.iter().filter_map(|run| run.details.as_ref()).collect();
        let has_old_node = plan.options.is_some() && details.len() < runs.len();
        if has_old_node {
            eprintln!("heddle: {OLD_NODE}");
        }
        // An old node cannot compare consoles.
        let code = if has_old_node && plan.fail_on_diff { INCOMPATIBLE } else { OK };
        let mut totals = RunTotals { code, ..RunTotals::default() };
        if plan.guest.is_repeated {
            let executions: HashSet<&String> =
                details.iter().filter_map(|run| run.execution.as_ref()).collect();
            totals.chaos_seed = plan.overrides().chaos_seed;
            if !executions.is_empty() {
                totals.distinct_executions = Some(executions.len());
                totals.text =
                    format!("\n{}", series::variety(details.len(), executions.len(), totals.chaos_seed));
            }
            let passed = runs.iter().filter(|run| run.recorded.failure.is_none()).count();
            let without_code = details.iter().filter(|run| run.notes.iter().any(|note| note == NO_EXIT_CODE));
            totals.code = series::check_endings(passed, without_code.count());
            let kept = runs.iter().map(|run| &run.recorded).filter(|run| run.is_kept);
            let unverified = kept.filter(|run| verifies_all || run.failure.is_some());
            let unverified = unverified.map(|run| (run.name.clone(), run.recording)).collect();
            totals.verifications = series::verify(cluster, unverified, format).await;
        } else if !plan.guest.is_template {
            let count = |is: fn(&ConsoleComparison) -> bool| {
                runs.iter().filter(|run| run.console_comparison().is_some_and(is)).count()
            };
            let changed = count(|console| matches!(console, ConsoleComparison::Changed(_)));
            let unchanged =
                count(|console| matches!(console, ConsoleComparison::Same | ConsoleComparison::Varies(_)));
            totals.consoles_changed = Some(changed);
            totals.text = format!("\nconsole: {unchanged} as before, {changed} changed");
            if changed + unchanged < runs.len() {
                totals.text += &format!(", {} not compared", runs.len() - changed - unchanged);
            }
        }
        totals.text += &diff_command(results).map_or_else(String::new, |next| format!("\nnext: {next}"));
        Some(totals)
    }

    /// Returns the lines that follow the first line of the batch's summary, each preceded by a line break.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the exit code for a batch in which no run failed.
    pub fn exit_code(&self) -> u8 {
        let unverified = self.verifications.iter().map(RunVerification::exit_code).find(|code| *code != OK);
        unverified.unwrap_or(self.code)
    }
}

fn runs(results: &[FinishedJob]) -> impl Iterator<Item = &RunResult> {
    results.iter().filter_map(|job| match &job.output {
        Ok(JobOutput::Ran(run)) => Some(&**run),
        _ => None,
    })
}

/// Returns the `heddle diff` command that compares a failed run with two passing runs, if all runs have the same guest
/// and three such recordings were kept.
fn diff_command(results: &[FinishedJob]) -> Option<String> {
    if results.iter().any(|other| other.id != results[0].id) {
        return None;
    }
    let kept = |has_failed: bool| {
        let runs = runs(results).map(|run| &run.recorded);
        runs.filter(move |run| run.is_kept && run.failure.is_some() == has_failed)
            .map(|run| run.recording.short())
    };
    let mut good = kept(false);
    Some(format!("heddle diff {} {} {}", good.next()?, good.next()?, kept(true).next()?))
}
