//! Profiles a span, and adds names and source lines to its counts.

use super::observation::{job, observe};
use super::symbols;
use crate::backend::Recording;
use crate::control::Control;
use crate::observe::call_tree::{self, Executed, FunctionId, SpanCounts};
use crate::observe::hits::Window;
use crate::observe::job::Goal;
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::query::profile::{Function, LineCount, Profile};
use heddle_proto::query::{Coverage, Hex, Link, SpanNode, SpanProfile, Stitcher};
use heddle_proto::{Verdict, v1};
use heddle_symbols::{Statement, Symbols};
use std::collections::{BTreeMap, HashMap, HashSet};

/// Profiles a whole recording in this process, as one span.
pub async fn whole(recording: &Recording, coverage: Coverage, control: Control) -> Result<Profile> {
    let mut stitcher = Stitcher::default();
    stitcher.add(span(recording, v1::SpanBounds::default(), Window::ALL, coverage, control).await?.1)?;
    Ok(stitcher.finish())
}

/// Profiles the part of a span that lies in `window`. Only a recording's first span lists the code that has not run.
#[boxed]
pub(super) async fn span(
    recording: &Recording,
    bounds: v1::SpanBounds,
    window: Window,
    coverage: Coverage,
    control: Control,
) -> Result<(Verdict, SpanProfile)> {
    let symbols = symbols::load(recording, &control).await?;
    let lists_all = coverage == Coverage::All && bounds.snapshot_root.is_empty();
    let observed = observe(recording, bounds, job(Goal::Profile, window, &symbols), control).await?;
    let describing = tokio::task::spawn_blocking(move || {
        let mut builder = Builder::new(&symbols.table);
        builder.add_counts(&observed.counts);
        if coverage != Coverage::None {
            builder.add_executed_lines(&observed.counts.executed);
        }
        if lists_all {
            builder.add_all_lines();
        }
        (observed.verdict, builder.profile)
    });
    Ok(describing.await?)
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
                call_tree::Link::Start(cpu) => Link::Start(cpu),
                call_tree::Link::Callee(caller) | call_tree::Link::Handler(caller, _) => Link::Callee(caller),
                call_tree::Link::Sibling(other) => Link::Sibling(other),
                call_tree::Link::Caller(callee) => Link::Caller(callee),
                call_tree::Link::Resumed => Link::Resumed,
                call_tree::Link::Root => Link::Root,
            };
            let function = self.function(node.function);
            self.profile.nodes.push(SpanNode {
                link,
                function,
                instructions: node.instructions,
                calls: node.calls,
            });
        }
        for code in counts.executed.iter().filter(|code| code.end > code.start) {
            if let Some(symbol) = self.symbols.function_at(code.start) {
                let index = self.function(FunctionId { address: symbol.address, is_named: true });
                let first = &mut self.profile.functions[index as usize].first_icount;
                *first = Some(first.map_or(code.first_icount, |first| first.min(code.first_icount)));
            }
        }
        self.profile.ends = counts.ends.iter().map(|[cpu, node]| (*cpu as u32, *node as u32)).collect();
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
