//! `heddle profile`: counts every instruction of a recording by function and call stack.

mod flame_graph;
mod lcov;
mod pprof;

use crate::args::{self, Format};
use crate::catalog::import::find_or_import;
use crate::catalog::recordings::Recording;
use crate::catalog::symbols::store_symbol_files;
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, USAGE, coded};
use crate::output::file::{check_directory, write_output_file};
use crate::output::{self, counted, grouped, plain};
use crate::work::queries;
use anyhow::Result;
use heddle_proto::RecordingId;
use heddle_proto::query::Coverage;
use heddle_proto::query::profile::{CostChange, FunctionCost, Profile, TaskCost};
use heddle_proto::question::{Query, Question, TaskFilter};
use serde::Serialize;
use std::path::Path;
use std::time::Duration;

/// The number of functions in a table without `--limit`.
const TABLE_ROWS: u64 = 20;
/// The number of tasks above a table.
const LISTED_TASKS: usize = 8;

/// The totals of one recording.
#[derive(Serialize)]
struct Totals<'a> {
    /// The recording's name.
    recording: &'a str,
    /// The recording's id.
    id: RecordingId,
    /// The number of instructions that were counted.
    instructions: u64,
    /// The guest's time in nanoseconds.
    guest_ns: u64,
    /// The part of that time in which the guest was idle.
    idle_ns: u64,
}

/// The JSON and YAML output of the command.
#[derive(Serialize)]
struct ProfileView<'a> {
    #[serde(flatten)]
    totals: Totals<'a>,
    /// The cost of each function.
    functions: Vec<FunctionCost>,
    /// The `task` and the `instructions` for each name of a Linux thread or an RTOS task.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tasks: Vec<TaskCost>,
    /// With `--against`, the first five keys for the baseline.
    #[serde(skip_serializing_if = "Option::is_none")]
    baseline: Option<Totals<'a>>,
    /// With `--against`, the functions whose cost has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    changes: Option<Vec<CostChange>>,
}

impl Totals<'_> {
    fn new<'a>(recording: &'a Recording, profile: &Profile) -> Totals<'a> {
        let Profile { guest_ns, idle_ns, .. } = *profile;
        Totals {
            recording: &recording.manifest.name,
            id: recording.id(),
            instructions: profile.instructions(),
            guest_ns,
            idle_ns,
        }
    }

    fn text(&self) -> String {
        format!(
            "{}: {} instructions in {:.3?} of guest time; idle for {:.3?} ({})",
            plain(self.recording),
            grouped(self.instructions),
            Duration::from_nanos(self.guest_ns),
            Duration::from_nanos(self.idle_ns),
            percent(self.idle_ns, self.guest_ns),
        )
    }
}

/// Profiles the recording and its baseline, writes the requested files, and prints the most expensive functions.
pub async fn run(cluster: &Cluster, command: args::Profile, format: Format) -> Result<u8> {
    let mut recordings = vec![];
    for name in [&command.recording].into_iter().chain(&command.against) {
        recordings.push(find_or_import(cluster, name, false).await?);
    }
    [&command.flamegraph, &command.folded, &command.pprof, &command.lcov]
        .into_iter()
        .flatten()
        .try_for_each(|path| check_directory(path))?;
    if command
        .flamegraph
        .as_ref()
        .and_then(|path| path.extension())
        .is_some_and(|extension| extension == "png")
    {
        return Err(coded(USAGE, "--flamegraph writes SVG; use a name that ends in .svg"));
    }
    let symbol_files = store_symbol_files(cluster, &command.symbols, &recordings).await?;
    let coverage = if command.lcov.is_some() { Coverage::All } else { Coverage::None };
    let mut profiles = vec![];
    let range = [&command.after, &command.before];
    for recording in &recordings {
        queries::check_names(cluster, recording, None, range, &symbol_files).await?;
    }
    for recording in &recordings {
        let ask = async |indexing: &mut _| {
            *indexing = queries::index_on_first_use(cluster, recording, command.spans, true, format).await;
            let target = queries::target(cluster, recording, range, &symbol_files, command.spans).await?;
            let tasks = Some(TaskFilter { process: command.process.clone() });
            let query =
                Query { question: Question::Profile { coverage, tasks }, symbol_files: symbol_files.clone() };
            queries::profile(cluster, recording, target, query, command.spans, format).await
        };
        let profile = queries::with_indexing(cluster, ask).await?;
        if let Some(process) = command.process.as_ref().filter(|_| profile.instructions() == 0) {
            let name = plain(&recording.manifest.name);
            return Err(coded(
                NOTHING,
                format!(
                    "the profile of {name} has no process or task {process:?}; leave out --process to list them"
                ),
            ));
        }
        if profile.instructions() == 0 && range.iter().any(|position| position.is_some()) {
            let name = plain(&recording.manifest.name);
            let end = grouped(recording.row.committed_icount);
            return Err(coded(
                NOTHING,
                format!("the range has no instructions of {name}, which ends at icount {end}"),
            ));
        }
        profiles.push(profile);
    }
    let profile = &profiles[0];
    let baseline = profiles.get(1);
    let view = ProfileView {
        totals: Totals::new(&recordings[0], profile),
        functions: profile.costs(),
        tasks: profile.task_costs(),
        baseline: baseline.map(|baseline| Totals::new(&recordings[1], baseline)),
        changes: baseline.map(|baseline| profile.changes(baseline)),
    };
    if profile.functions.iter().all(|function| function.name.is_none()) {
        output::eprint_line(
            "heddle: note: the recording has no symbols for its code; add them with --symbols FILE",
        );
    }
    write_files(&command, profile, baseline, &view.totals.text())?;
    print(view, command.limit, format).map(|()| OK)
}

fn write_files(
    command: &args::Profile,
    profile: &Profile,
    baseline: Option<&Profile>,
    title: &str,
) -> Result<()> {
    if let Some(path) = &command.flamegraph {
        write_output_file(path, flame_graph::svg(profile, baseline, title)?)?;
    }
    if let Some(path) = &command.folded {
        write_output_file(
            path,
            String::from_iter(flame_graph::folded(profile, baseline).map(|line| line + "\n")),
        )?;
    }
    if let Some(path) = &command.pprof {
        write_output_file(path, pprof::encode(profile)?)?;
    }
    command.lcov.as_ref().map_or(Ok(()), |path| write_coverage(path, command, profile))
}

fn write_coverage(path: &Path, command: &args::Profile, profile: &Profile) -> Result<()> {
    let Some(example) = profile.lines.keys().next() else {
        return Err(coded(
            USAGE,
            "--lcov needs source lines; build the guest with -g, or add its ELF file with --symbols",
        ));
    };
    let tracefile = lcov::Tracefile::new(profile, &command.lcov_map, &command.lcov_include);
    let count = tracefile.paths().count();
    let absent = Vec::from_iter(tracefile.paths().filter(|path| !path.is_file()));
    if count == 0 {
        return Err(coded(
            USAGE,
            format!("--lcov-include matches no source file; one of them is {}", plain(example)),
        ));
    }
    if profile.lines.values().flatten().all(|(_, line)| line.first_icount.is_none()) {
        output::eprint_line(
            "heddle: note: no source line has run; a symbol file must be the build that the guest ran",
        );
    }
    if let Some(first) = absent.first() {
        output::eprint_line(format_args!(
            "heddle: note: genhtml needs every source file, but {} of {count} are not on this host, such as {}; choose \
             files with --lcov-include, or correct their paths with --lcov-map",
            absent.len(),
            plain(&first.to_string_lossy())
        ));
    }
    write_output_file(path, tracefile.text())
}

fn print(mut view: ProfileView, limit: Option<u64>, format: Format) -> Result<()> {
    let limit = limit.unwrap_or(if output::is_machine_readable(format) { u64::MAX } else { TABLE_ROWS });
    let limit = usize::try_from(limit).unwrap_or(usize::MAX);
    let hidden = view.changes.as_ref().map_or(view.functions.len(), Vec::len).saturating_sub(limit);
    view.functions.truncate(limit);
    view.changes.iter_mut().for_each(|changes| changes.truncate(limit));
    let mut lines = match (format, &view.changes) {
        (Format::Json | Format::Yaml, _) => return output::value(format, &view),
        (Format::Name, Some(changes)) => {
            return changes.iter().try_for_each(|change| output::line(plain(&change.function)));
        }
        (Format::Name, None) => {
            return view.functions.iter().try_for_each(|cost| output::line(plain(&cost.function)));
        }
        (_, Some(changes)) if changes.is_empty() => {
            vec!["every function has the same instructions and calls".into()]
        }
        (_, Some(changes)) => change_table(changes),
        (_, None) => cost_table(&view.functions, view.totals.instructions),
    };
    if hidden > 0 {
        lines.push(format!(
            "and {}; raise --limit to see them",
            counted(grouped(hidden as u64), "more function")
        ));
    }
    let share = |cost: &TaskCost| {
        format!("{} {}", plain(&cost.task), percent(cost.instructions, view.totals.instructions))
    };
    let mut shares = Vec::from_iter(view.tasks.iter().take(LISTED_TASKS).map(share));
    shares.extend(
        (view.tasks.len() > LISTED_TASKS)
            .then(|| format!("and {} more with -o json", view.tasks.len() - LISTED_TASKS)),
    );
    let tasks = (!shares.is_empty()).then(|| format!("tasks: {}", shares.join(", ")));
    let totals = [Some(view.totals.text()), tasks, view.baseline.as_ref().map(Totals::text)];
    output::line(Vec::from_iter(totals.into_iter().flatten().chain(lines)).join("\n"))
}

fn cost_table(costs: &[FunctionCost], all: u64) -> Vec<String> {
    let row = |cost: &FunctionCost| {
        let place = cost
            .file
            .as_ref()
            .zip(cost.line)
            .map_or_else(String::new, |(file, line)| format!("  {file}:{line}"));
        let own = cost.instructions;
        let total = cost.total_instructions;
        [
            grouped(own),
            percent(own, all),
            grouped(total),
            percent(total, all),
            grouped(cost.calls),
            plain(&format!("{}{place}", cost.function)),
        ]
    };
    table(["SELF", "%", "WITH CALLEES", "%", "CALLS", "FUNCTION"], costs.iter().map(row))
}

fn change_table(changes: &[CostChange]) -> Vec<String> {
    let row = |change: &CostChange| {
        [
            format!("{}{}", if change.change < 0 { '-' } else { '+' }, grouped(change.change.unsigned_abs())),
            grouped(change.instructions),
            grouped(change.baseline_instructions),
            grouped(change.calls),
            grouped(change.baseline_calls),
            plain(&change.function),
        ]
    };
    table(["CHANGE", "SELF", "BASELINE", "CALLS", "BASELINE CALLS", "FUNCTION"], changes.iter().map(row))
}

/// Aligns the five columns of numbers to the right.
fn table(header: [&str; 6], rows: impl Iterator<Item = [String; 6]>) -> Vec<String> {
    let rows = Vec::from_iter([header.map(String::from)].into_iter().chain(rows));
    let widths = [0, 1, 2, 3, 4].map(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let line = |row: &[String; 6]| {
        String::from_iter(row.iter().zip(widths).map(|(cell, width)| format!("{cell:>width$}  "))) + &row[5]
    };
    rows.iter().map(line).collect()
}

fn percent(part: u64, whole: u64) -> String {
    format!("{:.1}%", part as f64 * 100.0 / whole.max(1) as f64)
}
