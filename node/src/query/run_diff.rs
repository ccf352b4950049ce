//! Finds what distinguishes a bad run from two good runs: console lines, functions and source lines.
//!
//! Two good runs are needed, because a difference between them is noise that says nothing about the failure.

use crate::backend::Recording;
use crate::control::{Control, Replayed};
use crate::error::QueryError;
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::query::Hex;
use heddle_proto::query::profile::Profile;
use heddle_proto::verdict::TaskResult;
use serde::Serialize;
use std::collections::{BTreeMap, HashSet};

/// The maximum number of source lines that a comparison lists.
const SOURCE_LINES_MAX: usize = 1000;

/// The behaviour of one run, as observed in replays.
pub struct Run {
    lines: Vec<String>,
    profile: Profile,
    instructions: u64,
}

impl Run {
    /// Replays a whole recording and collects its console output. Fails if the replay diverges, because its output
    /// would then be incomplete or wrong. `profile` must list the executed lines, or be empty.
    #[boxed]
    pub async fn observe(recording: &Recording, profile: Profile) -> Result<Run> {
        let Replayed { result, console, .. } = recording.replay(None, Control::default()).await?;
        if let TaskResult::Replay(verdict) = &result
            && let Some(divergence) = verdict.divergence()
        {
            return Err(QueryError::Diverged(format!("the replay diverged: {divergence}")).into());
        }
        let lines =
            String::from_utf8_lossy(&console).lines().map(|line| line.trim_end().to_string()).collect();
        Ok(Run { lines, profile, instructions: recording.row.committed_icount })
    }

    /// Leaves the run's functions and source lines out of comparisons.
    pub fn forget_code(&mut self) {
        self.profile = Profile::default();
    }

    /// Returns the named functions that have run, each with the icount at which it first ran.
    fn functions(&self) -> BTreeMap<&str, u64> {
        let mut functions = BTreeMap::new();
        for function in &self.profile.functions {
            if let Some((name, icount)) = function.name.as_deref().zip(function.first_icount) {
                functions.entry(name).and_modify(|first| *first = icount.min(*first)).or_insert(icount);
            }
        }
        functions
    }

    fn has_executed(&self, file: &str, line: u32) -> bool {
        self.profile
            .lines
            .get(file)
            .and_then(|lines| lines.get(&line))
            .is_some_and(|line| line.first_icount.is_some())
    }
}

/// A source line that only the bad run executes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct SourceLine {
    /// The path of the source file.
    pub file: String,
    /// The line number.
    pub line: u32,
    /// The start of the basic block in which the line first ran.
    pub icount: u64,
    /// The address at which the line first ran.
    pub pc: Hex,
}

/// The differences between a bad run and two good runs.
#[derive(Clone, Debug, Serialize)]
pub struct RunDiff {
    /// Whether no distinguishing line or function was found.
    pub equal: bool,
    /// The first console line of the bad run that neither good run prints.
    pub only_bad: Option<Line>,
    /// The first console line that both good runs print and the bad run does not. Its line number is its
    /// position among the lines that both good runs print.
    pub only_good: Option<Line>,
    /// The functions that only the bad run executes, in alphabetical order.
    pub functions: Vec<String>,
    /// The source lines that only the bad run executes, in the order of their first executions.
    pub source_lines: Vec<SourceLine>,
    /// The icount at which the bad run first executes one of `source_lines`, or else one of `functions`.
    pub first_icount: Option<u64>,
    /// The length of each run.
    pub instructions: Instructions,
}

/// A line of console output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Line {
    /// The line number, starting at 1.
    pub line: usize,
    /// The text of the line.
    pub text: String,
}

/// The final icounts of the three runs.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Instructions {
    /// The final icounts of the good runs.
    pub good: [u64; 2],
    /// The final icount of the bad run.
    pub bad: u64,
}

/// Compares a bad run with two good runs.
pub fn diff([a, b]: [&Run; 2], bad: &Run) -> RunDiff {
    let only_bad = first_unique_line(&bad.lines, &[&a.lines, &b.lines]);
    let in_a: HashSet<String> = a.lines.iter().map(|line| normalize(line)).collect();
    let in_both: Vec<String> =
        b.lines.iter().filter(|line| in_a.contains(&normalize(line))).cloned().collect();
    let only_good = first_unique_line(&in_both, &[&bad.lines]);
    let (mut functions, good_functions) = (bad.functions(), [a.functions(), b.functions()]);
    functions.retain(|name, _| good_functions.iter().all(|good| !good.contains_key(name)));
    let executed =
        bad.profile.lines.iter().flat_map(|(file, lines)| lines.iter().map(move |line| (file, line)));
    let unique =
        executed.filter(|(file, (line, _))| !a.has_executed(file, **line) && !b.has_executed(file, **line));
    let mut source_lines = Vec::from_iter(unique.filter_map(|(file, (line, count))| {
        Some(SourceLine {
            icount: count.first_icount?,
            pc: Hex(count.first_address),
            file: file.clone(),
            line: *line,
        })
    }));
    source_lines.sort_by_key(|line| (line.icount, line.pc));
    source_lines.truncate(SOURCE_LINES_MAX);
    RunDiff {
        equal: only_bad.is_none() && only_good.is_none() && functions.is_empty() && source_lines.is_empty(),
        first_icount: source_lines.first().map(|line| line.icount).or(functions.values().copied().min()),
        source_lines,
        only_bad,
        only_good,
        functions: functions.into_keys().map(String::from).collect(),
        instructions: Instructions { good: [a.instructions, b.instructions], bad: bad.instructions },
    }
}

/// Replaces the numbers in a line by `#`, because times, addresses and counts differ from run to run.
fn normalize(line: &str) -> String {
    let mut masked = String::with_capacity(line.len());
    for word in line.split_inclusive(|c: char| !c.is_ascii_alphanumeric()) {
        let is_number = word.trim_start_matches("0x").starts_with(|c: char| c.is_ascii_digit())
            || (word.len() >= 8 && word.chars().all(|c| c.is_ascii_hexdigit() || !c.is_ascii_alphanumeric()));
        masked.push_str(if is_number { "#" } else { word });
    }
    // Collapse whitespace, because the padding of a column depends on the width of its number.
    masked.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Returns the first non-empty line of `lines` that occurs in none of `others`, ignoring numbers.
fn first_unique_line(lines: &[String], others: &[&[String]]) -> Option<Line> {
    let known: HashSet<String> =
        others.iter().flat_map(|lines| lines.iter()).map(|line| normalize(line)).collect();
    let index = lines.iter().position(|line| !line.is_empty() && !known.contains(&normalize(line)))?;
    Some(Line { line: index + 1, text: lines[index].clone() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_differ_only_in_numbers_are_equal() {
        let lines = |text: &str| text.lines().map(String::from).collect::<Vec<_>>();
        let line = |line, text: &str| Some(Line { line, text: text.into() });
        let good = lines("[    0.5] cpu0 up\n[    1.25] ready in 9 ms\nsum 7f3a00129bc4");
        let other = lines("[   10.5] cpu0 up\n[    1.26] ready in 12 ms\nsum 00aa00129bc4");
        let bad = lines("[    0.5] cpu0 up\n[    1.3] BUG: at 0x1234\n[    1.3] ready in 9 ms");
        assert_eq!(first_unique_line(&other, &[&good]), None);
        assert_eq!(first_unique_line(&bad, &[&good, &other]), line(2, "[    1.3] BUG: at 0x1234"));
        assert_eq!(first_unique_line(&good, &[&bad]), line(3, "sum 7f3a00129bc4"));
    }
}
