//! Replays a span with an observer on behalf of a query.

use crate::backend::Recording;
use crate::control::Control;
use crate::error::BrokenSnapshot;
use crate::error::QueryError;
use crate::guest_symbols::GuestSymbols;
use crate::observe::Observed;
use crate::probe::Probe;
use crate::qemu::process::device_log::SYMBOLS_REMEDY;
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
pub(super) fn job(goal: Goal, window: Window, symbols: &GuestSymbols) -> Job {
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
pub(super) fn with_profile(job: Job, window: Window, symbols: &GuestSymbols) -> Job {
    Job { functions: functions(symbols), is_profiled: true, window, ..job }
}

/// Makes a job summarize its span too.
pub(super) fn with_summary(job: Job, symbols: &GuestSymbols) -> Job {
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
pub(super) fn note_without_symbols(loss: &str) -> String {
    format!("this QEMU has no symbols, so {loss}; {SYMBOLS_REMEDY}")
}

/// Replays a span with an observer. Fails if the replay diverges, because the results would then be wrong.
pub(super) async fn observe(
    recording: &Recording,
    bounds: v1::SpanBounds,
    job: Job,
    control: Control,
) -> Result<Observed> {
    Ok(probe(recording, bounds, job, None, control).await?.0)
}

/// Like [`observe`], but a probe gets the hits, and is returned.
pub(super) async fn probe(
    recording: &Recording,
    bounds: v1::SpanBounds,
    job: Job,
    probe: Option<Probe>,
    control: Control,
) -> Result<(Observed, Option<Probe>)> {
    let observed = recording.backend().observe(recording, bounds, Arc::new(job), probe, control).await;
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
