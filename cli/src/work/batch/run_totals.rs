//! Summarizes a batch that runs guests: `rerun`, or `record --repeat` on a cluster.

use super::result::{FinishedJob, JobOutput};
use super::runs::{OLD_NODE, RunResult};
use crate::args::Format;
use crate::cluster::Cluster;
use crate::exit::{INCOMPATIBLE, OK};
use crate::work::series::{self, RunVerification};
use heddle_proto::run::{ConsoleComparison, RunDetails, RunPlan};
use heddle_proto::v1;
use heddle_proto::wire::JobKind;
use serde::Serialize;
use std::collections::HashSet;

/// The keys that a batch of runs adds to its summary.
#[derive(Default, Serialize)]
pub struct RunTotals {
    /// For `--repeat`, the number of runs that differ from each other.
    #[serde(skip_serializing_if = "Option::is_none")]
    distinct_executions: Option<usize>,
    /// For `--repeat`, the chaos seed of the first run.
    chaos_seed: Option<u64>,
    /// For `rerun --repeat` without a failure, the lowest failure rate that the passes rule out at 95 % confidence.
    #[serde(skip_serializing_if = "Option::is_none")]
    excluded_failure_rate: Option<f64>,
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
            if !plan.guest.is_template && passed == results.len() && executions.len() > 1 {
                let rate = series::excluded_failure_rate(executions.len());
                totals.excluded_failure_rate = Some(rate);
                totals.text += &format!(
                    "\nthese passes rule out a failure rate of {:.2} % or more, at 95 % confidence",
                    rate * 100.0
                );
            }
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
        let next = next_command(results, plan.guest.is_repeated);
        totals.text += &next.map_or_else(String::new, |next| format!("\nnext: {next}"));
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

/// Returns the `heddle diff` command that compares a failed run with two passing runs, if all runs have the same guest.
/// A series with fewer passing runs gets the query for races instead.
fn next_command(results: &[FinishedJob], is_series: bool) -> Option<String> {
    if results.iter().any(|other| other.id != results[0].id) {
        return None;
    }
    let kept = |has_failed: bool| {
        let runs = runs(results).map(|run| &run.recorded);
        runs.filter(move |run| run.is_kept && run.failure.is_some() == has_failed)
            .map(|run| run.recording.short())
    };
    let mut good = kept(false);
    let bad = kept(true).next()?;
    match good.next().zip(good.next()) {
        Some((a, b)) => Some(format!("heddle diff {a} {b} {bad}")),
        None => is_series.then(|| format!("heddle query {bad} races")),
    }
}
