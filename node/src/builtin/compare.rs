//! Compares two builds of the built-in machine by running a span on both in lockstep.

use crate::builtin::replay::Span;
use crate::control::Control;
use anyhow::{Result, anyhow};
use heddle_link::boxed;
use heddle_proto::verdict::Finding;
use heddle_replay_engine::Build;
use heddle_replay_engine::builds::UnknownBuild;
use heddle_replay_engine::lockstep::{self, Pair};
use std::sync::atomic::Ordering;

/// Returns the first difference between the recorded build and `candidate`, if any, and the total number of
/// instructions that the two builds executed.
#[boxed]
pub async fn compare(
    span: Span,
    candidate: Build,
    every_instruction: bool,
    control: Control,
) -> Result<(Option<Finding>, u64)> {
    let search = tokio::task::spawn_blocking(move || {
        let recorded: Build = span.build().parse().map_err(|error: UnknownBuild| error.to_string())?;
        let start_pair = || Ok(Pair { a: span.emulator(recorded)?, b: span.emulator(candidate)? });
        let end = if span.bounds.to_icount == 0 { u64::MAX } else { span.bounds.to_icount };
        let is_cancelled = || control.cancel.load(Ordering::Relaxed);
        lockstep::first_difference(start_pair, span.bounds.from_icount, end, every_instruction, &is_cancelled)
    });
    search.await?.map_err(|error| anyhow!(error))
}
