//! `heddle diff GOOD GOOD BAD`: shows what distinguishes a bad run from two good runs.

use crate::args::{Diff, Format};
use crate::catalog::import::find_or_import;
use crate::catalog::run_ending::has_failed;
use crate::cluster::Cluster;
use crate::commands::inspect::query::races::{self, RaceView};
use crate::exit::{DIVERGED, OK};
use crate::output::divergence::debug_command;
use crate::output::source::Source;
use crate::output::{self, grouped, plain};
use crate::work::local_replay;
use crate::work::queries::print_note;
use anyhow::{Context, Result};
use heddle_inspect::diff::Comparison;
use heddle_inspect::span;
use heddle_node::control::Control;
use heddle_proto::RecordingId;
use heddle_proto::query::race::Race;
use heddle_proto::question::run_diff::{Line, RunDiff, Suspect};
use serde::Serialize;

/// The maximum number of functions in the text output.
const FUNCTIONS_SHOWN: usize = 20;
/// The maximum number of ranked functions in the text output.
const SUSPECTS_SHOWN: usize = 15;
/// The maximum number of interleavings in the text output.
const INTERLEAVINGS_SHOWN: usize = 5;
/// The length from which a search for races takes long enough to be announced.
const LONG_RUN_INSTRUCTIONS: u64 = 200_000_000;

/// The JSON and YAML output of the command.
#[derive(Serialize)]
struct DiffView<'a> {
    /// The races and interrupted places that only the bad run has, the most suspicious first.
    interleavings: Vec<RaceView<'a>>,
    #[serde(flatten)]
    diff: &'a RunDiff,
    /// The first code that only the bad run executes.
    #[serde(flatten)]
    source: &'a Source,
    /// The command that opens gdb there.
    next: Option<&'a str>,
}

/// Replays and compares the three recordings. The exit code is 0 if nothing distinguishes the bad run, and 3 otherwise.
pub async fn run(cluster: &Cluster, names: [&str; 3], command: &Diff, format: Format) -> Result<u8> {
    let mut opened = vec![];
    for name in names {
        let recording = find_or_import(cluster, name, false)
            .await
            .with_context(|| format!("cannot replay {}", plain(name)))?;
        opened.push(
            local_replay::open_with_symbols(cluster, &recording, &[], &command.symbols)
                .await?
                .inspect(Control::default()),
        );
    }
    let comparison = Comparison { good: [&opened[0], &opened[1]], bad: &opened[2], is_parallel: true };
    let (diff, notes) = comparison.console_and_code().await?;
    notes.into_iter().for_each(print_note);
    let pc = diff.source_lines.first().map(|line| line.pc.0);
    let located = span::locate(&opened[2], pc, diff.first_icount).await.unwrap_or_default();
    let source = Source::new(located.at, located.backtrace);
    let next = diff.first_icount.map(|icount| debug_command(opened[2].manifest.id, icount));
    let id = opened[2].manifest.id;
    let unique = if command.no_races {
        Ok(vec![])
    } else {
        unique_interleavings(comparison, diff.failure_icount).await
    };
    let unique = unique.unwrap_or_else(|error| {
        output::eprint_line(format_args!("heddle: note: the races are not compared: {error:#}"));
        vec![]
    });
    if let Format::Json | Format::Yaml = format {
        let interleavings =
            unique.iter().map(|race| races::view(race, id, &opened[2].manifest.name)).collect();
        output::value(
            format,
            &DiffView { interleavings, diff: &diff, source: &source, next: next.as_deref() },
        )?;
    } else {
        print_interleavings(&unique, &plain(names[2]), id)?;
        print(&diff, &plain(names[2]), &source, next.as_deref())?;
    }
    let [a_failed, b_failed, bad_failed] = [0, 1, 2].map(|index| has_failed(&opened[index].manifest));
    if !bad_failed && (a_failed || b_failed || (diff.equal && unique.is_empty())) {
        output::eprint_line("heddle: note: the run that failed must be the last of the three");
    }
    Ok(if diff.equal { OK } else { DIVERGED })
}

/// Returns the races and interrupted places that only the bad run has.
async fn unique_interleavings(comparison: Comparison<'_>, failure_icount: u64) -> Result<Vec<Race>> {
    let mut runs = comparison.good.into_iter().chain([comparison.bad]);
    if runs.any(|run| run.row.committed_icount > LONG_RUN_INSTRUCTIONS) {
        output::eprint_line("heddle: comparing the races, which may take minutes; --no-races skips this");
    }
    let (unique, note) = comparison.interleavings(failure_icount).await?;
    note.into_iter().for_each(print_note);
    Ok(unique)
}

fn print_interleavings(unique: &[Race], bad: &str, id: RecordingId) -> Result<()> {
    if unique.is_empty() {
        return Ok(());
    }
    output::line(format!("the interleavings that only {bad} has, the most suspicious first:"))?;
    for race in unique.iter().take(INTERLEAVINGS_SHOWN) {
        output::line(format!("   {}", races::text(race, id).replace('\n', "\n   ")))?;
    }
    Ok(())
}

fn print(diff: &RunDiff, bad: &str, source: &Source, next: Option<&str>) -> Result<()> {
    if let Some(Line { line, text }) = &diff.only_bad {
        output::line(format!("only {bad} prints, in line {line}: {}", plain(text)))?;
    }
    let later = Vec::from_iter(diff.last_lines.iter().filter(|line| Some(*line) != diff.only_bad.as_ref()));
    if !later.is_empty() {
        output::line(format!("the last lines that only {bad} prints:"))?;
    }
    for Line { line, text } in later {
        output::line(format!("{line:>6}  {}", plain(text)))?;
    }
    if let Some(Line { text, .. }) = &diff.only_good {
        output::line(format!("{bad} never prints: {}", plain(text)))?;
    }
    if !diff.functions.is_empty() {
        let (shown, hidden) = diff.functions.split_at(diff.functions.len().min(FUNCTIONS_SHOWN));
        let more = if hidden.is_empty() { String::new() } else { format!(" and {} more", hidden.len()) };
        output::line(format!("only {bad} runs: {}{more}", plain(&shown.join(" "))))?;
    }
    if !diff.nearest.is_empty() {
        let failure = grouped(diff.failure_icount);
        output::line(format!(
            "the code that only {bad} runs, by distance from its failure at icount {failure}:"
        ))?;
    }
    for Suspect { function, file, line, icount } in diff.nearest.iter().take(SUSPECTS_SHOWN) {
        let place =
            file.as_ref().zip(*line).map_or_else(String::new, |(file, line)| format!(" at {file}:{line}"));
        let place = plain(&format!("{}{place}", function.as_deref().unwrap_or("[unknown]")));
        output::line(format!("   {place}, first at icount {}", grouped(*icount)))?;
    }
    if let Some(next) = next {
        output::line(format!("the first code that only {bad} runs:{}\n   debug     {next}", source.text()))?;
    }
    if diff.equal {
        output::line(format!("no console line or function distinguishes {bad} from the good runs"))?;
    }
    let [a, b] = diff.instructions.good.map(grouped);
    output::line(format!("instructions: {a} and {b}; {bad}: {}", grouped(diff.instructions.bad)))
}
