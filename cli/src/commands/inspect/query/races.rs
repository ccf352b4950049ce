//! Joins and prints the races that the spans of a recording report.

use super::hit::{self, HitView};
use crate::args::Format;
use crate::catalog::recordings::Recording;
use crate::output::divergence::debug_command;
use crate::output::source::backtrace_lines;
use crate::output::{self, grouped, plain};
use anyhow::{Context, Result};
use heddle_proto::RecordingId;
use heddle_proto::query::Frame;
use heddle_proto::query::race::{Race, RaceKind, RaceSearch};
use serde::Serialize;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

/// The maximum number of an access's callers in the text output.
const CALLERS_SHOWN: usize = 8;

/// One line of the JSON output.
#[derive(Serialize)]
pub struct RaceView<'a> {
    /// `lost-update`, `check-then-act`, `overwritten`, `intermediate-value`, `torn-read`, `torn-write` or `interrupt`.
    kind: RaceKind,
    /// The number of occurrences with the same instructions.
    count: u64,
    /// The events of one occurrence, in order.
    steps: Vec<StepView<'a>>,
}

#[derive(Serialize)]
struct StepView<'a> {
    #[serde(flatten)]
    hit: HitView<'a>,
    /// Whether the access is that of the other CPU, thread or handler.
    intruder: bool,
    /// The variable at the address, with an offset unless that is 0.
    variable: Option<&'a str>,
    /// The frames of the stack, the innermost first. It is empty for `diff`, and if the stack has not been unwound.
    backtrace: &'a [Frame],
}

/// The races of one recording so far, by their instructions.
#[derive(Default)]
pub(super) struct Races(HashMap<Vec<(bool, u64)>, Race>);

impl Races {
    /// Adds the answer of the next span.
    pub(super) fn add(&mut self, json: &[u8], search: &RaceSearch) -> Result<()> {
        for race in
            serde_json::from_slice::<Vec<Race>>(json).context("cannot parse a node's list of races")?
        {
            match self.0.entry(race.instructions()) {
                Entry::Vacant(entry) => drop(entry.insert(race)),
                Entry::Occupied(mut known) if search.is_backward => {
                    let count = known.get().count + race.count;
                    known.insert(Race { count, ..race });
                }
                Entry::Occupied(mut known) => known.get_mut().count += race.count,
            }
        }
        Ok(())
    }

    /// Prints the races, and returns their number. With `shows_recording`, each starts with the recording's name.
    pub(super) fn print(
        self,
        search: &RaceSearch,
        recording: &Recording,
        shows_recording: bool,
        format: Format,
    ) -> Result<usize> {
        let mut races = Vec::from_iter(self.0.into_values());
        races.sort_by_cached_key(|race| (race.icount(), race.instructions()));
        if search.is_backward {
            races.reverse();
        }
        races.truncate(search.limit.map_or(usize::MAX, |limit| limit as usize));
        let name = &recording.manifest.name;
        let prefix = if shows_recording { format!("{}  ", plain(name)) } else { String::new() };
        for race in &races {
            output::line(match format {
                Format::Json | Format::Yaml => serde_json::to_string(&view(race, recording.id(), name))?,
                Format::Name => format!("{prefix}{}", race.icount()),
                Format::Table | Format::Wide => format!("{prefix}{}", text(race, recording.id())),
            })?;
        }
        Ok(races.len())
    }
}

/// Returns the JSON form of a race.
pub fn view<'a>(race: &'a Race, id: RecordingId, recording: &'a str) -> RaceView<'a> {
    let steps = race.steps.iter().map(|step| StepView {
        hit: hit::view(&step.hit, id, recording),
        intruder: step.is_intruder,
        variable: step.variable.as_deref(),
        backtrace: &step.backtrace,
    });
    RaceView { kind: race.kind, count: race.count, steps: steps.collect() }
}

/// Formats a race as a heading and one line for each step, which is followed by its callers.
pub fn text(race: &Race, id: RecordingId) -> String {
    let mut variables: Vec<&str> = vec![];
    for variable in race.steps.iter().filter_map(|step| step.variable.as_deref()) {
        variables.extend((!variables.contains(&variable)).then_some(variable));
    }
    let mut text = race.kind.name().to_string();
    if !variables.is_empty() {
        text += &format!(" on {}", plain(&variables.join(" and ")));
    }
    if race.count > 1 {
        text += &format!(", {} times", grouped(race.count));
    }
    text += &format!("  [{}]", debug_command(id, race.steps.first().map_or(0, |step| step.hit.icount)));
    let width = grouped(race.icount()).len();
    for step in &race.steps {
        let mark = if step.is_intruder { '>' } else { ' ' };
        text += &format!("\n {mark} {:>width$}  {}", grouped(step.hit.icount), hit::text(&step.hit));
        for caller in backtrace_lines(&step.backtrace).iter().skip(1).take(CALLERS_SHOWN) {
            text += &format!("\n   {:width$}    {caller}", "");
        }
    }
    text
}
