//! Completes the hits of a search with values: waits for the calls that return in later spans, and reads the results.

use crate::bounds::growing_spans_after;
use crate::describe::Describer;
use crate::execution::Execution;
use crate::observation::probe;
use crate::probe::Probe;
use anyhow::{Context, Result};
use heddle_observe::hits::Window;
use heddle_observe::job::Job;
use heddle_proto::query::HITS_PER_ANSWER;
use heddle_proto::question::{Answer, Match};
use heddle_proto::{Verdict, v1};

/// Replays the spans after `bounds` until the wanted calls have returned. Adds their verdicts to `verdicts`.
pub(super) async fn await_results(
    execution: &Execution,
    bounds: &v1::SpanBounds,
    job: Job,
    mut state: Probe,
    verdicts: &mut Vec<Verdict>,
) -> Result<Probe> {
    state.end_window();
    if !state.needs_next_span() {
        return Ok(state);
    }
    for bounds in growing_spans_after(&execution.replayer.current_row().await?, bounds) {
        if !state.needs_next_span() {
            break;
        }
        let (observed, continued) = probe(execution, bounds, job.clone(), Some(state)).await?;
        verdicts.push(observed.verdict);
        state = continued.context("the emulator returned no values")?;
    }
    Ok(state)
}

/// Returns the notes and the hits of a probe. The hits include their values only if `has_values` is set.
pub(super) fn answers(
    probe: Probe,
    window: Window,
    mut describer: Describer,
    has_values: bool,
) -> Result<impl Iterator<Item = Result<Answer>>> {
    let (store, notes) = probe.finish()?;
    let mut hits = store
        .into_hits(window)
        .map(move |stored| {
            let (raw, values) = stored?;
            Ok(Match { hit: describer.describe(raw), values: has_values.then_some(values) })
        })
        .peekable();
    let batches = std::iter::from_fn(move || {
        hits.peek()?;
        Some(hits.by_ref().take(HITS_PER_ANSWER).collect::<Result<_>>().map(Answer::Hits))
    });
    Ok(notes.into_iter().map(Answer::Note).map(Ok).chain(batches))
}
