//! Describes the result of one run of a guest: `rerun`, or `record --repeat` on a cluster.

use crate::exit::{INCOMPATIBLE, coded};
use crate::output::{counted, plain};
use crate::work::series;
use anyhow::Result;
use heddle_node::guest::candidate_note;
use heddle_proto::report::Judgement;
use heddle_proto::run::{ChangedLines, ConsoleComparison, FailureKind, Recorded, RunDetails};
use serde::Serialize;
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
    pub(super) details: Option<RunDetails>,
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

    /// Fails unless the node has confirmed that it ran the guest on the build `against`.
    pub fn ensure_ran_on(&self, against: &str) -> Result<()> {
        match self.details.iter().any(|details| details.notes.contains(&candidate_note(against))) {
            true => Ok(()),
            false => Err(coded(
                INCOMPATIBLE,
                "the guest ran on a node before release 0.8.0, which ignores --against; upgrade that node",
            )),
        }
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
        lines.extend(details.slowdown.map(|ratio| {
            format!("executed {ratio:.2} times as many instructions as before, apart from waits for input")
        }));
        lines.extend(details.notes.iter().map(|note| plain(note)));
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
            (_, Some(ConsoleComparison::Changed(changed))) if kind == Some(FailureKind::Unaccepted) => {
                Some(changed_problem(changed))
            }
            (Some(reason), _) if self.inconclusive().is_some() => {
                Some((reason.clone(), "inconclusive".into()))
            }
            (Some(reason), _) if kind != Some(FailureKind::ConsoleChanged) => {
                Some((reason.clone(), reason.clone()))
            }
            (_, Some(ConsoleComparison::Changed(changed))) => Some(changed_problem(changed)),
            _ => None,
        }
    }

    pub(super) fn console_comparison(&self) -> Option<&ConsoleComparison> {
        self.details.as_ref()?.console_comparison.as_ref()
    }
}

fn changed_problem(changed: &ChangedLines) -> (String, String) {
    let reason = format!("the console output has changed: {}", changed.first.join(" "));
    (reason.clone(), reason)
}

fn describe(headline: &str, changed: &ChangedLines) -> String {
    let mut text =
        format!("{headline} ({} removed, {} added)", counted(changed.removed, "line"), changed.added);
    for line in &changed.first {
        let _ = write!(text, "\n    {}", plain(line));
    }
    text
}
