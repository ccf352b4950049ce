//! `heddle diff GOOD GOOD BAD`: shows what distinguishes a bad run from two good runs.

use crate::args::{ExtraSymbols, Format};
use crate::catalog::recordings;
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, INCOMPATIBLE, OK, exit_code};
use crate::output::divergence::debug_command;
use crate::output::source::Source;
use crate::output::{self, grouped, plain};
use crate::work::local_replay;
use anyhow::{Context, Result};
use heddle_node::backend::Recording;
use heddle_node::control::Control;
use heddle_node::query::run_diff::{self, Line, ObservedRun, RunDiff, Suspect};
use heddle_node::query::{profile, span, symbols};
use heddle_proto::query::Coverage;
use serde::Serialize;

/// The maximum number of functions in the text output.
const FUNCTIONS_SHOWN: usize = 20;
/// The maximum number of ranked functions in the text output.
const SUSPECTS_SHOWN: usize = 15;

/// The JSON and YAML output of the command.
#[derive(Serialize)]
struct DiffView<'a> {
    #[serde(flatten)]
    diff: &'a RunDiff,
    /// The first code that only the bad run executes.
    #[serde(flatten)]
    source: &'a Source,
    /// The command that opens gdb there.
    next: Option<&'a str>,
}

/// Replays and compares the three recordings. The exit code is 0 if nothing distinguishes the bad run, and 3 otherwise.
pub async fn run(cluster: &Cluster, names: [&str; 3], symbols: &ExtraSymbols, format: Format) -> Result<u8> {
    let mut opened = vec![];
    for name in names {
        let recording = recordings::find(&cluster.store, name)
            .await
            .with_context(|| format!("cannot replay {}", plain(name)))?;
        opened.push(local_replay::open_with_symbols(cluster, &recording, &[], symbols).await?);
    }
    let (a, b, bad) = tokio::join!(
        observe(&opened[0], names[0]),
        observe(&opened[1], names[1]),
        observe(&opened[2], names[2])
    );
    let (a, a_has_symbols) = a?;
    let (b, b_has_symbols) = b?;
    let (mut bad, has_symbols) = bad?;
    // All code would count as unique to the bad run if the good runs had no names for it.
    if has_symbols && !(a_has_symbols && b_has_symbols) {
        output::eprint_line(
            "heddle: note: the code is not compared, because a good run has no symbols; add them with --symbols",
        );
        bad.forget_code();
    }
    let diff = run_diff::diff([&a, &b], &bad, &symbols::load(&opened[2], &Control::default()).await?.table);
    let pc = diff.source_lines.first().map(|line| line.pc.0);
    let located =
        span::locate(&opened[2], pc, diff.first_icount, Control::default()).await.unwrap_or_default();
    let source = Source::new(located.at, located.backtrace);
    let next = diff.first_icount.map(|icount| debug_command(opened[2].manifest.id, icount));
    match format {
        Format::Json | Format::Yaml => {
            output::value(format, &DiffView { diff: &diff, source: &source, next: next.as_deref() })?
        }
        _ => print(&diff, &plain(names[2]), &source, next.as_deref())?,
    }
    Ok(if diff.equal { OK } else { DIVERGED })
}

/// Returns the behaviour of a run, and whether that includes its code.
async fn observe(recording: &Recording, name: &str) -> Result<(ObservedRun, bool)> {
    let run = async {
        let has_symbols = !symbols::load(recording, &Control::default()).await?.table.is_empty();
        let profile = match has_symbols {
            true => match profile::whole(recording, Coverage::Executed, Control::default()).await {
                // The consoles can still be compared on a QEMU without plugins.
                Err(error) if exit_code(&error) == INCOMPATIBLE => {
                    output::eprint_line(format_args!(
                        "heddle: note: cannot profile {}: {error:#}",
                        plain(name)
                    ));
                    None
                }
                profile => Some(profile?),
            },
            false => None,
        };
        let is_profiled = profile.is_some();
        anyhow::Ok((ObservedRun::observe(recording, profile.unwrap_or_default()).await?, is_profiled))
    };
    run.await.with_context(|| format!("cannot replay {}", plain(name)))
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
        output::eprint_line("heddle: note: the run that failed must be the last of the three");
    }
    let [a, b] = diff.instructions.good.map(grouped);
    output::line(format!("instructions: {a} and {b}; {bad}: {}", grouped(diff.instructions.bad)))
}
