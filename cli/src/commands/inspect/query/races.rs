//! Prints races.

use super::hit::{self, HitView};
use crate::args::Format;
use crate::catalog::recordings::Recording;
use crate::output::divergence::debug_command;
use crate::output::source::backtrace_lines;
use crate::output::{self, grouped, plain};
use anyhow::Result;
use heddle_proto::RecordingId;
use heddle_proto::query::Frame;
use heddle_proto::query::race::{Race, RaceKind};
use serde::Serialize;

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

/// Prints the races of a recording. With `shows_recording`, each starts with the recording's name.
pub(super) fn print(
    races: &[Race],
    recording: &Recording,
    shows_recording: bool,
    format: Format,
) -> Result<()> {
    let name = &recording.manifest.name;
    let prefix = if shows_recording { format!("{}  ", plain(name)) } else { String::new() };
    for race in races {
        output::line(match format {
            Format::Json | Format::Yaml => serde_json::to_string(&view(race, recording.id(), name))?,
            Format::Name => format!("{prefix}{}", race.icount()),
            Format::Table | Format::Wide => format!("{prefix}{}", text(race, recording.id())),
        })?;
    }
    Ok(())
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
