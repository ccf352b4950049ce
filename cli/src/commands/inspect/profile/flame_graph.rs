//! Formats a profile as folded stacks, and draws them as a flame graph.

use crate::output::plain;
use anyhow::{Context, Result};
use heddle_proto::query::profile::Profile;
use inferno::flamegraph::{self, Options};
use std::collections::BTreeMap;

/// Returns one line for each stack: its functions, outermost first, and its instructions in the baseline and in `profile`.
pub(super) fn folded(profile: &Profile, baseline: Option<&Profile>) -> impl Iterator<Item = String> {
    let mut counts: BTreeMap<String, [u64; 2]> = BTreeMap::new();
    for (side, profile) in [baseline, Some(profile)].into_iter().enumerate() {
        let Some(profile) = profile else { continue };
        // A semicolon separates frames, and occurs in Rust's array types.
        let names = Vec::from_iter(
            profile.functions.iter().map(|function| plain(&function.label()).replace(';', ",")),
        );
        for (index, stack) in profile.stacks.iter().enumerate().filter(|(_, stack)| stack.instructions > 0) {
            let mut path =
                Vec::from_iter(profile.path(index).map(|frame| names[frame.function as usize].as_str()));
            path.reverse();
            counts.entry(path.join(";")).or_default()[side] += stack.instructions;
        }
    }
    let has_baseline = baseline.is_some();
    counts.into_iter().map(
        move |(path, [old, new])| {
            if has_baseline { format!("{path} {old} {new}") } else { format!("{path} {new}") }
        },
    )
}

/// Draws a flame graph.
pub(super) fn svg(profile: &Profile, baseline: Option<&Profile>, title: &str) -> Result<Vec<u8>> {
    let mut options = Options::default();
    options.title = title.into();
    options.count_name = "instructions".into();
    options.deterministic = true;
    let lines = Vec::from_iter(folded(profile, baseline));
    let mut svg = vec![];
    flamegraph::from_lines(&mut options, lines.iter().map(String::as_str), &mut svg)
        .context("cannot draw the flame graph")?;
    Ok(svg)
}
