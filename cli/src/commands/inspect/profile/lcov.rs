//! Formats the line and function counts of a profile as an lcov tracefile.
//!
//! lcov takes a function to extend from its first line to the next function. Since version 2, it refuses a file in which
//! a function and those lines disagree about whether they have run.

use crate::output::plain;
use heddle_proto::query::profile::Profile;
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

/// The source files of a tracefile, by path.
pub(super) struct Tracefile(BTreeMap<PathBuf, SourceFile>);

#[derive(Default)]
struct SourceFile {
    /// The executions of each line.
    lines: BTreeMap<u32, u64>,
    /// The first line and the calls of each function, by name.
    functions: BTreeMap<String, (u32, u64)>,
}

impl Tracefile {
    /// Collects the counts. `maps` replaces the starts of paths. Unless `included` is empty, only the files that are then
    /// at or below one of its paths remain.
    pub(super) fn new(profile: &Profile, maps: &[(PathBuf, PathBuf)], included: &[PathBuf]) -> Tracefile {
        let included = Vec::from_iter(included.iter().map(|path| resolve(path)));
        let path_of = |file: &str| {
            let resolved = resolve(Path::new(file));
            let mapped = maps
                .iter()
                .find_map(|(from, to)| Some(resolve(&to.join(resolved.strip_prefix(resolve(from)).ok()?))));
            let is_included = |start: &PathBuf| mapped.as_ref().unwrap_or(&resolved).starts_with(start);
            (included.is_empty() || included.iter().any(is_included)).then(|| mapped.unwrap_or(file.into()))
        };
        let mut files: BTreeMap<PathBuf, SourceFile> = BTreeMap::new();
        for (path, lines) in profile.lines.iter().filter_map(|(file, lines)| Some((path_of(file)?, lines))) {
            let file = files.entry(path).or_default();
            for (line, counts) in lines {
                // A line can be entered in the middle of its statement.
                *file.lines.entry(*line).or_default() +=
                    counts.count.max(counts.first_icount.is_some().into());
            }
        }
        let mut calls = vec![0; profile.functions.len()];
        profile.stacks.iter().for_each(|stack| calls[stack.function as usize] += stack.calls);
        for (function, calls) in profile.functions.iter().zip(calls) {
            let file = function.file.as_deref().and_then(path_of).and_then(|path| files.get_mut(&path));
            if let (Some(name), Some(file), Some(line @ 1..)) = (&function.name, file, function.line) {
                // A comma ends the name, but occurs in C++ signatures.
                let (first_line, total) =
                    file.functions.entry(plain(name).replace(',', ";")).or_insert((line, 0));
                // The function in which the guest starts has run without a call.
                *first_line = line.min(*first_line);
                *total += calls.max(function.first_icount.is_some().into());
            }
        }
        files.values_mut().for_each(SourceFile::reconcile);
        Tracefile(files)
    }

    /// Returns the paths of the source files.
    pub(super) fn paths(&self) -> impl Iterator<Item = &PathBuf> {
        self.0.keys()
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for (path, SourceFile { lines, functions }) in &self.0 {
            text += &format!("SF:{}\n", plain(&path.to_string_lossy()));
            text.extend(
                functions
                    .iter()
                    .map(|(name, (line, calls))| format!("FN:{line},{name}\nFNDA:{calls},{name}\n")),
            );
            let called = functions.values().filter(|(_, calls)| *calls > 0).count();
            text += &format!("FNF:{}\nFNH:{called}\n", functions.len());
            text.extend(lines.iter().map(|(line, count)| format!("DA:{line},{count}\n")));
            let executed = lines.values().filter(|count| **count > 0).count();
            text += &format!("LF:{}\nLH:{executed}\nend_of_record\n", lines.len());
        }
        text
    }
}

impl SourceFile {
    /// Counts a function that has run only inlined as called once, and gives each function its first line.
    /// A closure or a nested function also counts as called if later lines of its parent have run.
    fn reconcile(&mut self) {
        // A compiler's copies of a function share their first line.
        let mut by_line: BTreeMap<u32, Vec<&mut u64>> = BTreeMap::new();
        self.functions.values_mut().for_each(|(line, calls)| by_line.entry(*line).or_default().push(calls));
        let mut end = u32::MAX;
        for (start, mut copies) in by_line.into_iter().rev() {
            let has_run = self.lines.range(start..end).any(|(_, count)| *count > 0);
            if has_run && copies.iter().all(|calls| **calls == 0) {
                *copies[0] = 1;
            }
            let calls = copies.into_iter().map(|calls| *calls).sum();
            let first_line = self.lines.entry(start).or_insert(calls);
            *first_line = if has_run { *first_line } else { calls };
            end = start;
        }
    }
}

/// Makes a path absolute and removes `..`, without looking at the file system.
fn resolve(path: &Path) -> PathBuf {
    let mut resolved = PathBuf::new();
    for component in std::path::absolute(path).unwrap_or(path.into()).components() {
        if component == Component::ParentDir {
            resolved.pop();
        } else {
            resolved.push(component);
        }
    }
    resolved
}
