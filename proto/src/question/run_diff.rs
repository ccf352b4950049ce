//! The things that distinguish a bad run from two good runs.

use crate::query::Hex;
use serde::{Deserialize, Serialize};

/// The differences between a bad run and two good runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunDiff {
    /// Whether no distinguishing line or function was found.
    pub equal: bool,
    /// The first console line of the bad run that neither good run prints.
    pub only_bad: Option<Line>,
    /// The first console line that both good runs print and the bad run does not. Its line number is its
    /// position among the lines that both good runs print.
    pub only_good: Option<Line>,
    /// The last console lines of the bad run that neither good run prints.
    pub last_lines: Vec<Line>,
    /// The icount at which the bad run prints the first new word of its last block of such lines, or else at which it ends.
    pub failure_icount: u64,
    /// The code that only the bad run executes: that before the failure, and then that after it, each the closest first.
    pub nearest: Vec<Suspect>,
    /// The functions that only the bad run executes, in alphabetical order.
    pub functions: Vec<String>,
    /// The source lines that only the bad run executes, in the order of their first executions.
    pub source_lines: Vec<SourceLine>,
    /// The icount at which the bad run first executes one of `source_lines`, or else one of `functions`.
    pub first_icount: Option<u64>,
    /// The length of each run.
    pub instructions: Instructions,
}

/// A source line that only the bad run executes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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

/// A function in which the bad run executes code that the good runs do not.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspect {
    /// The function, if it is known.
    pub function: Option<String>,
    /// The source file of that code, if it is known.
    pub file: Option<String>,
    /// The line of that code that first ran closest to the failure.
    pub line: Option<u32>,
    /// The icount at which the line or the function first ran.
    pub icount: u64,
}

/// A line of console output.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// The line number, starting at 1.
    pub line: usize,
    /// The text of the line.
    pub text: String,
}

/// The final icounts of the three runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instructions {
    /// The final icounts of the good runs.
    pub good: [u64; 2],
    /// The final icount of the bad run.
    pub bad: u64,
}

/// Replaces the numbers in a line by `#`, because times, addresses and counts differ from run to run.
pub fn without_numbers(line: &str) -> String {
    let mut masked = String::with_capacity(line.len());
    for word in line.split_inclusive(|c: char| !c.is_ascii_alphanumeric()) {
        let is_number = word.trim_start_matches("0x").starts_with(|c: char| c.is_ascii_digit())
            || (word.len() >= 8 && word.chars().all(|c| c.is_ascii_hexdigit() || !c.is_ascii_alphanumeric()));
        masked.push_str(if is_number { "#" } else { word });
    }
    // Collapse whitespace, because the padding of a column depends on the width of its number.
    masked.split_whitespace().collect::<Vec<_>>().join(" ")
}
