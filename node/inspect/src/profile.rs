//! Profiles a span, and adds names and source lines to its counts.

use crate::execution::Execution;
use crate::observation::{job, note_without_symbols, probe, with_profile};
use crate::probe::Probe;
use crate::{symbols, tasks};
use anyhow::Result;
use heddle_link::boxed;
use heddle_observe::counts::{self, Executed, FunctionId, SpanCounts};
use heddle_observe::hits::Window;
use heddle_observe::job::Goal;
use heddle_proto::query::profile::{Function, LineCount, Profile};
use heddle_proto::query::tasks::{SpanTasks, TaskRequest};
use heddle_proto::query::{Coverage, Hex, Link, SpanDetails, SpanNode, SpanProfile, Stitcher};
use heddle_proto::{Verdict, v1};
use heddle_stacks::Transfer;
use heddle_symbols::{Statement, Symbols};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The results for one span.
pub(crate) struct Profiled {
    pub verdict: Verdict,
    pub profile: SpanProfile,
    pub details: SpanDetails,
    pub notes: Vec<String>,
}

/// Profiles a whole recording in this process, as one span.
pub async fn whole(execution: &Execution, coverage: Coverage) -> Result<Profile> {
    let mut stitcher = Stitcher::default();
    let profiled = span(execution, v1::SpanBounds::default(), Window::ALL, coverage, None).await?;
    stitcher.add_with_details(profiled.profile, &profiled.details)?;
    Ok(stitcher.finish())
}

/// Profiles the part of a span that lies in `window`. Only a recording's first span lists the code that has not run.
#[boxed]
pub(crate) async fn span(
    execution: &Execution,
    bounds: v1::SpanBounds,
    window: Window,
    coverage: Coverage,
    request: Option<&TaskRequest>,
) -> Result<Profiled> {
    let symbols = symbols::load(execution).await?;
    let lists_all = coverage == Coverage::All && bounds.snapshot_root.is_empty();
    let followed = match request {
        Some(request) => tasks::follow(execution, &symbols, request, &bounds).await?,
        None => None,
    };
    let (switches, log) = followed.unzip();
    let mut job = switches.unwrap_or_else(|| job(Goal::Points(vec![]), window, &symbols));
    if request.is_none_or(|request| !request.only_switches) {
        job = with_profile(job, window, &symbols);
    }
    let state = log.map(|log| Probe::of_tasks(symbols.clone(), log)).transpose()?;
    let (observed, state) = probe(execution, bounds, job, state).await?;
    let log = state.and_then(|state| state.tasks);
    let mut notes = symbols.notes.clone();
    if log.as_ref().is_some_and(|log| log.has_gaps) {
        notes.push("some tasks cannot be read, so their instructions belong to no task".into());
    }
    if !observed.counts.ambiguous.is_empty() {
        notes.push("switches between threads have made CALLS inexact; `heddle query` lists each call".into());
    }
    if observed.counts.lacks_internals {
        notes.push(note_without_symbols("the guest's time is unknown and shown as 0"));
    }
    let details = details(&observed.counts, log.map(|log| log.finish()).transpose()?);
    let describing = tokio::task::spawn_blocking(move || {
        let mut builder = Builder::new(&symbols.table);
        builder.add_counts(&observed.counts);
        if coverage != Coverage::None {
            builder.add_executed_lines(&observed.counts.executed);
        }
        if lists_all {
            builder.add_all_lines();
        }
        Profiled { verdict: observed.verdict, profile: builder.profile, details, notes }
    });
    Ok(describing.await?)
}

fn details(counts: &SpanCounts, tasks: Option<SpanTasks>) -> SpanDetails {
    let mut details = SpanDetails::default();
    details.tasks = tasks;
    for (node, index) in counts.nodes.iter().zip(0..) {
        if let (counts::Link::Root(task), Some(tasks)) = (node.link, &mut details.tasks) {
            tasks.roots.insert(index, task);
        }
        details
            .transfers
            .extend(node.link.transfer().map(|transfer| (index, (transfer.to_bits(), node.calls))));
    }
    details.histories =
        counts.ends.iter().map(|[number, _, history]| (*number as u32, *history as u8)).collect();
    details
}

struct Builder<'a> {
    symbols: &'a Symbols,
    profile: SpanProfile,
    functions: BTreeMap<FunctionId, u32>,
    files: HashMap<String, u32>,
}

impl Builder<'_> {
    fn new(symbols: &Symbols) -> Builder<'_> {
        Builder {
            symbols,
            profile: SpanProfile::default(),
            functions: BTreeMap::new(),
            files: HashMap::new(),
        }
    }

    fn add_counts(&mut self, counts: &SpanCounts) {
        for node in &counts.nodes {
            let link = match node.link {
                counts::Link::Start(cpu) => Link::Start(cpu),
                counts::Link::Callee(caller) | counts::Link::Handler(caller, _) => Link::Callee(caller),
                counts::Link::Sibling(other) => Link::Sibling(other),
                // These two approximate the transfer, for a coordinator or a client that asks for no details.
                counts::Link::Deferred(other, bits) if Transfer::from_bits(bits).is_entry => {
                    Link::Sibling(other)
                }
                counts::Link::Deferred(callee, _) => Link::Caller(callee),
                counts::Link::Resumed => Link::Resumed,
                counts::Link::Root(_) => Link::Root,
            };
            let function = self.function(node.function);
            self.profile.nodes.push(SpanNode {
                link,
                function,
                instructions: node.instructions,
                calls: if matches!(link, Link::Caller(_)) { 0 } else { node.calls },
            });
        }
        for code in counts.executed.iter().filter(|code| code.end > code.start) {
            if let Some(symbol) = self.symbols.function_at(code.start) {
                let index = self.function(FunctionId { address: symbol.address, is_named: true });
                let first = &mut self.profile.functions[index as usize].first_icount;
                *first = Some(first.map_or(code.first_icount, |first| first.min(code.first_icount)));
            }
        }
        self.profile.ends = counts.ends.iter().map(|[cpu, node, _]| (*cpu as u32, *node as u32)).collect();
        self.profile.guest_ns = counts.guest_ns;
        self.profile.idle_ns = counts.idle_ns;
    }

    /// Counts each statement as often as its first instruction has run.
    fn add_executed_lines(&mut self, executed: &[Executed]) {
        let mut statements: BTreeMap<u64, (u32, u32, LineCount)> = BTreeMap::new();
        let symbols = self.symbols;
        for code in executed.iter().filter(|code| code.end > code.start) {
            symbols.visit_statements(code.start..code.end, |Statement { addresses, file, line }| {
                let unseen = || {
                    (
                        self.file(file),
                        line,
                        LineCount { first_address: addresses.start, ..LineCount::default() },
                    )
                };
                let (.., counts) = statements.entry(addresses.start).or_insert_with(unseen);
                counts.count += if addresses.start >= code.start { code.count } else { 0 };
                counts.first_icount =
                    Some(counts.first_icount.map_or(code.first_icount, |first| first.min(code.first_icount)));
            });
        }
        self.profile.statements.extend(statements.into_values());
    }

    /// Lists every function and line that has debug information, with a count of zero.
    fn add_all_lines(&mut self) {
        // The first line of each function by name and file, and an address of that line.
        let mut first_lines: BTreeMap<(String, String), (u32, u64)> = BTreeMap::new();
        let symbols = self.symbols;
        let mut lines = HashSet::new();
        for range in symbols.function_ranges() {
            let mut has_lines = false;
            let mut new_lines = vec![];
            symbols.visit_statements(range.clone(), |statement| {
                has_lines = true;
                if lines.insert((self.file(statement.file), statement.line)) {
                    new_lines.push(statement.addresses.start.max(range.start));
                }
            });
            if has_lines {
                self.function(FunctionId { address: range.start, is_named: true });
            }
            for frame in new_lines.into_iter().map(|address| symbols.frame(address)) {
                if let (Some(name), Some(file), Some(line)) = (frame.function, frame.file, frame.line) {
                    let place = (line, frame.pc.0);
                    first_lines
                        .entry((name, file))
                        .and_modify(|first| *first = place.min(*first))
                        .or_insert(place);
                }
            }
        }
        // A function may be only inlined, and its first instruction need not belong to its first line. An entry is
        // identified by its address, so these get addresses at which no symbol starts.
        self.profile.functions.extend(first_lines.into_iter().map(|((name, file), (line, address))| {
            Function {
                address: Hex(address ^ 1 << 62),
                name: Some(name),
                file: Some(file),
                line: Some(line),
                first_icount: None,
            }
        }));
        self.profile
            .statements
            .extend(lines.into_iter().map(|(file, line)| (file, line, LineCount::default())));
    }

    fn function(&mut self, id: FunctionId) -> u32 {
        *self.functions.entry(id).or_insert_with(|| {
            let frame =
                id.is_named.then(|| self.symbols.frames(id.address).pop()).flatten().unwrap_or_default();
            let address = Hex(id.address);
            let name = frame.function;
            let file = frame.file;
            let line = frame.line;
            self.profile.functions.push(Function { address, name, file, line, first_icount: None });
            self.profile.functions.len() as u32 - 1
        })
    }

    fn file(&mut self, path: &str) -> u32 {
        if !self.files.contains_key(path) {
            self.files.insert(path.into(), self.profile.files.len() as u32);
            self.profile.files.push(path.into());
        }
        self.files[path]
    }
}

#[cfg(test)]
mod tests;
