//! Replays a span with an observer on behalf of a query.

use crate::board::SYMBOLS_REMEDY;
use crate::error::BrokenSnapshot;
use crate::error::QueryError;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::probe::Probe;
use crate::replayer::Observed;
use anyhow::{Result, bail};
use heddle_observe::hits::Window;
use heddle_observe::job::{Goal, Job, Variables};
use heddle_observe::ranges::{PAGE, Ranges, WORD};
use heddle_proto::v1;
use std::ops::Range;
use std::sync::Arc;

/// The maximum number of pages with variables that a summary covers (64 MiB).
const VARIABLE_PAGES_MAX: usize = 16 << 10;
/// The number of bytes at the start of each variable that a summary covers, and of which it keeps the last stores.
const COVERED_BYTES_MAX: u64 = 64 << 10;
const LISTED_BYTES_MAX: u64 = 64;

/// Returns the job that collects the data of `goal` within `window`.
pub(crate) fn job(goal: Goal, window: Window, symbols: &GuestSymbols) -> Job {
    let functions = match goal {
        Goal::Accesses(_)
        | Goal::Points(_)
        | Goal::Traps
        | Goal::Exceptions
        | Goal::Handlers
        | Goal::Trace { .. } => vec![],
        Goal::Calls(_) | Goal::Loads | Goal::Races => functions(symbols),
    };
    Job {
        functions,
        has_processes: symbols.table.has_running_linux(),
        programs: symbols.table.programs.pages.clone(),
        ..Job::new(goal, window)
    }
}

/// Makes a job count the instructions within `window` too.
pub(crate) fn with_profile(job: Job, window: Window, symbols: &GuestSymbols) -> Job {
    Job { functions: functions(symbols), is_profiled: true, window, ..job }
}

/// Makes a job summarize its span too.
pub(crate) fn with_summary(job: Job, symbols: &GuestSymbols) -> Job {
    let mut variables = Vec::from_iter(symbols.table.variable_ranges());
    variables.sort_unstable_by_key(|range| range.start);
    let starts = |bytes_max: u64, unit: u64| {
        let start = |range: &Range<u64>| {
            let end = range.end.min(range.start.saturating_add(bytes_max));
            range.start / unit * unit..end.div_ceil(unit).saturating_mul(unit)
        };
        Ranges::from_iter(variables.iter().map(start))
    };
    let pages = starts(COVERED_BYTES_MAX, PAGE);
    let pages = pages.step_by(PAGE).take(VARIABLE_PAGES_MAX).map(|page| page..page.saturating_add(PAGE));
    let variables = Variables { pages: pages.collect(), words: starts(LISTED_BYTES_MAX, WORD) };
    Job { functions: functions(symbols), summarized: Some(variables), ..job }
}

fn functions(symbols: &GuestSymbols) -> Vec<[u64; 2]> {
    symbols.table.function_ranges().map(|range| [range.start, range.end]).collect()
}

/// Returns the note for an observation that [lacks QEMU's internals](heddle_observe::counts::SpanCounts::lacks_internals).
pub(crate) fn note_without_symbols(loss: &str) -> String {
    format!("this QEMU has no symbols, so {loss}; {SYMBOLS_REMEDY}")
}

/// Replays a span with an observer. Fails if the replay diverges, because the results would then be wrong.
pub(crate) async fn observe(execution: &Execution, bounds: v1::SpanBounds, job: Job) -> Result<Observed> {
    Ok(probe(execution, bounds, job, None).await?.0)
}

/// Like [`observe`], but a probe gets the hits, and is returned.
pub(crate) async fn probe(
    execution: &Execution,
    bounds: v1::SpanBounds,
    job: Job,
    probe: Option<Probe>,
) -> Result<(Observed, Option<Probe>)> {
    let observed = execution.replayer.observe(bounds, Arc::new(job), probe).await;
    let reason = match observed {
        Err(error) if error.is::<BrokenSnapshot>() => format!("the replay from a snapshot failed: {error:#}"),
        Ok((observed, probe)) => match observed.verdict.divergence() {
            Some(divergence) => format!("the replay diverged: {divergence}"),
            None => return Ok((observed, probe)),
        },
        Err(error) => return Err(error),
    };
    bail!(QueryError::Diverged(reason))
}
