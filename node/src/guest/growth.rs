//! Names the functions that make a rerun slower than the original run.

use crate::backend::Recording;
use crate::control::Control;
use anyhow::Result;
use heddle_inspect::guest_symbols::SymbolCache;
use heddle_inspect::{profile, symbols};
use heddle_proto::RecordingId;
use heddle_proto::query::Coverage;
use heddle_proto::units::grouped;

const FUNCTIONS_NAMED: usize = 3;

/// Profiles both runs, and returns a sentence that lists the functions that grew most. Returns `None` if either run has
/// no symbols.
pub(super) async fn describe(
    original: &Recording,
    rerun: RecordingId,
    control: &Control,
) -> Result<Option<String>> {
    // The task already holds a slot.
    let control = Control { cancel: control.cancel.clone(), ..Control::default() };
    let rerun = Recording::open(&original.context, rerun).await?;
    let mut profiles = vec![];
    for recording in [&rerun, original] {
        let mut execution = recording.inspect(control.clone());
        // A query may be loading the same symbols, and may be waiting for this task's slot.
        execution.symbols = SymbolCache::default();
        if symbols::load(&execution).await?.table.is_empty() {
            return Ok(None);
        }
        profiles.push(profile::whole(&execution, Coverage::None).await?);
    }
    let grown = profiles[0].changes(&profiles[1]).into_iter().filter(|change| change.change > 0);
    let grown =
        grown.map(|change| format!("{} (+{})", change.function, grouped(change.change.unsigned_abs())));
    let grown: Vec<String> = grown.take(FUNCTIONS_NAMED).collect();
    Ok((!grown.is_empty())
        .then(|| format!("the functions whose instructions grew most: {}", grown.join(", "))))
}
