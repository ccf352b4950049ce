//! Replays a span with an observer on behalf of a query.

use crate::backend::Recording;
use crate::control::Control;
use crate::error::QueryError;
use crate::guest_symbols::GuestSymbols;
use crate::observe::hits::Window;
use crate::observe::job::Goal;
use crate::observe::{Job, Observed};
use crate::qemu::span::BrokenSnapshot;
use anyhow::{Result, bail};
use heddle_proto::v1;
use std::sync::Arc;

/// Replays a span with an observer. Fails if the replay diverges, because the results would then be wrong.
pub(super) async fn observe(
    recording: &Recording,
    bounds: v1::SpanBounds,
    goal: Goal,
    window: Window,
    doubts: Vec<[u64; 2]>,
    symbols: &GuestSymbols,
    control: Control,
) -> Result<Observed> {
    let functions = match goal {
        Goal::Accesses(_) | Goal::Traps | Goal::Exceptions | Goal::Handlers => vec![],
        Goal::Calls(_) | Goal::Profile => {
            symbols.table.function_ranges().map(|range| [range.start, range.end]).collect()
        }
    };
    let observed = recording
        .backend()
        .observe(recording, bounds, Arc::new(Job { goal, window, functions, doubts }), control)
        .await;
    let reason = match observed {
        Err(error) if error.is::<BrokenSnapshot>() => format!("the replay from a snapshot failed: {error:#}"),
        Ok(observed) => match observed.verdict.divergence() {
            Some(divergence) => format!("the replay diverged: {divergence}"),
            None => return Ok(observed),
        },
        Err(error) => return Err(error),
    };
    bail!(QueryError::Diverged(reason))
}
