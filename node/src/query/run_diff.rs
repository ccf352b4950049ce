//! Finds what distinguishes a bad run from two good runs: console lines and executed functions.
//!
//! Two good runs are needed, because a difference between them is noise that says nothing about the failure.

use crate::backend::Recording;
use crate::control::{Control, Replayed};
use crate::error::QueryError;
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::verdict::TaskResult;
use serde::Serialize;
use std::collections::{BTreeSet, HashSet};

/// The behaviour of one run, as observed in a replay.
pub struct Run {
    lines: Vec<String>,
    functions: BTreeSet<String>,
    instructions: u64,
}

impl Run {
    /// Replays a whole recording and collects its console output and the functions that it executes.
    /// Fails if the replay diverges, because its output would then be incomplete or wrong.
    #[boxed]
    pub async fn observe(recording: &Recording) -> Result<Run> {
        let control = Control { collect_functions: true, ..Control::default() };
        let Replayed { result, console, functions, .. } = recording.replay(None, control).await?;
        if let TaskResult::Replay(verdict) = &result
            && let Some(divergence) = verdict.divergence()
        {
            return Err(QueryError::Diverged(format!("the replay diverged: {divergence}")).into());
        }
        let lines =
            String::from_utf8_lossy(&console).lines().map(|line| line.trim_end().to_string()).collect();
        Ok(Run { lines, functions, instructions: recording.row.committed_icount })
    }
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
    let functions: Vec<String> =
        bad.functions.difference(&a.functions).filter(|name| !b.functions.contains(*name)).cloned().collect();
    RunDiff {
        equal: only_bad.is_none() && only_good.is_none() && functions.is_empty(),
        only_bad,
        only_good,
        functions,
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
