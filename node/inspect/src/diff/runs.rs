//! Finds what distinguishes a bad run from two good runs: console lines, functions and source lines.
//!
//! Two good runs are needed, because a difference between them is noise that says nothing about the failure.

use crate::console;
use crate::execution::Execution;
use crate::replayer::Printed;
use anyhow::Result;
use heddle_link::boxed;
use heddle_proto::query::Hex;
use heddle_proto::query::profile::Profile;
use heddle_proto::question::run_diff::{Instructions, Line, RunDiff, SourceLine, Suspect, without_numbers};
use heddle_symbols::Symbols;
use std::collections::{BTreeMap, HashSet};

/// The maximum number of source lines that a comparison lists.
const SOURCE_LINES_MAX: usize = 1000;
/// The maximum number of the bad run's last console lines that a comparison lists.
const LAST_LINES_MAX: usize = 20;
/// The maximum number of functions that a comparison ranks.
const RANKED_MAX: usize = 100;

/// The behaviour of one run, as observed in replays.
pub struct ObservedRun {
    lines: Vec<String>,
    console: Vec<u8>,
    /// The icount of each byte of `console`, if that is known.
    icounts: Vec<u64>,
    profile: Profile,
    instructions: u64,
}

impl ObservedRun {
    /// Replays a whole recording and collects its console output. Fails if the replay diverges, because its output
    /// would then be incomplete or wrong. `profile` must list the executed lines, or be empty.
    #[boxed]
    pub async fn observe(execution: &Execution, profile: Profile) -> Result<ObservedRun> {
        let Printed { text, icounts, .. } = console::replay(execution).await?;
        Ok(ObservedRun {
            lines: String::from_utf8_lossy(&text).lines().map(|line| line.trim_end().to_string()).collect(),
            console: text,
            icounts: icounts.unwrap_or_default(),
            profile,
            instructions: execution.row.committed_icount,
        })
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

/// Compares a bad run with two good runs.
pub fn diff([a, b]: [&ObservedRun; 2], bad: &ObservedRun, symbols: &Symbols) -> RunDiff {
    let mut last_lines = unique_lines(&bad.lines, &[&a.lines, &b.lines]);
    let only_bad = last_lines.first().cloned();
    let failure =
        last_block(&last_lines).map(|line| first_new_word(&bad.console, line, [&a.console, &b.console]));
    let failure_icount =
        failure.and_then(|offset| bad.icounts.get(offset).copied()).unwrap_or(bad.instructions);
    let in_a: HashSet<String> = a.lines.iter().map(|line| without_numbers(line)).collect();
    let in_both: Vec<String> =
        b.lines.iter().filter(|line| in_a.contains(&without_numbers(line))).cloned().collect();
    let only_good = unique_lines(&in_both, &[&bad.lines]).into_iter().next();
    let mut functions = bad.functions();
    let good_functions = [a.functions(), b.functions()];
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
    let by_line = source_lines.iter().map(|SourceLine { file, line, icount, pc }| Suspect {
        function: symbols.frame(pc.0).function,
        file: Some(file.clone()),
        line: Some(*line),
        icount: *icount,
    });
    let by_name = functions.iter().map(|(name, icount)| Suspect {
        function: Some(name.to_string()),
        file: None,
        line: None,
        icount: *icount,
    });
    let nearest = rank(by_line.chain(by_name).collect(), failure_icount);
    source_lines.truncate(SOURCE_LINES_MAX);
    RunDiff {
        equal: only_bad.is_none() && only_good.is_none() && functions.is_empty() && source_lines.is_empty(),
        first_icount: source_lines.first().map(|line| line.icount).or(functions.values().copied().min()),
        source_lines,
        last_lines: last_lines.split_off(last_lines.len().saturating_sub(LAST_LINES_MAX)),
        failure_icount,
        nearest,
        only_bad,
        only_good,
        functions: functions.into_keys().map(String::from).collect(),
        instructions: Instructions { good: [a.instructions, b.instructions], bad: bad.instructions },
    }
}

/// Returns the number of the line with which the last block of lines starts. A block may skip one other line at a time.
fn last_block(lines: &[Line]) -> Option<usize> {
    let gap = lines.windows(2).rposition(|pair| pair[1].line > pair[0].line + 2);
    lines.get(gap.map_or(0, |gap| gap + 1)).map(|first| first.line)
}

/// Returns the offset in `console` at which line `number` stops agreeing with any line of the good consoles. The text
/// before that, such as a prompt or the name of a test, can be much older than the failure.
fn first_new_word(console: &[u8], number: usize, good: [&[u8]; 2]) -> usize {
    let is_newline = |byte: &u8| *byte == b'\n';
    let start: usize = console.split_inclusive(is_newline).take(number - 1).map(<[u8]>::len).sum();
    let line = console[start..].split(is_newline).next().unwrap_or_default();
    let own = Vec::from_iter(words(line));
    let shared = |other| words(other).zip(&own).take_while(|((_, a), (_, b))| a == b).count();
    let longest = good.iter().flat_map(|console| console.split(is_newline)).map(shared).max();
    start + own.get(longest.unwrap_or(0)).map_or(line.len(), |(offset, _)| *offset)
}

/// Returns the normalized words and punctuation of a line, each with its offset.
fn words(line: &[u8]) -> impl Iterator<Item = (usize, Vec<u8>)> {
    let mut end = 0;
    line.split_inclusive(|byte| !byte.is_ascii_alphanumeric()).filter_map(move |word| {
        end += word.len();
        let normalized =
            str::from_utf8(word).map_or_else(|_| word.to_vec(), |word| without_numbers(word).into_bytes());
        (!normalized.is_empty()).then_some((end - word.len(), normalized))
    })
}

/// Orders code by its distance from the failure, and keeps the closest line of each function. The code after the failure
/// comes last, because it mostly reports that failure.
fn rank(mut suspects: Vec<Suspect>, failure_icount: u64) -> Vec<Suspect> {
    let with_lines: HashSet<Option<String>> = suspects
        .iter()
        .filter(|suspect| suspect.line.is_some())
        .map(|suspect| suspect.function.clone())
        .collect();
    suspects.retain(|suspect| suspect.line.is_some() || !with_lines.contains(&suspect.function));
    suspects
        .sort_by_key(|suspect| (suspect.icount > failure_icount, suspect.icount.abs_diff(failure_icount)));
    let mut seen = HashSet::new();
    suspects.into_iter().filter(|suspect| seen.insert(suspect.function.clone())).take(RANKED_MAX).collect()
}

/// Returns the non-empty lines of `lines` that occur in none of `others`, ignoring numbers.
fn unique_lines(lines: &[String], others: &[&[String]]) -> Vec<Line> {
    let known: HashSet<String> =
        others.iter().flat_map(|lines| lines.iter()).map(|line| without_numbers(line)).collect();
    let unique =
        lines.iter().zip(1..).filter(|(text, _)| !text.is_empty() && !known.contains(&without_numbers(text)));
    unique.map(|(text, line)| Line { line, text: text.clone() }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_differ_only_in_numbers_are_equal() {
        let lines = |text: &str| text.lines().map(String::from).collect::<Vec<_>>();
        let line = |line, text: &str| [Line { line, text: text.into() }];
        let good = lines("[    0.5] cpu0 up\n[    1.25] ready in 9 ms\nsum 7f3a00129bc4");
        let other = lines("[   10.5] cpu0 up\n[    1.26] ready in 12 ms\nsum 00aa00129bc4");
        let bad = lines("[    0.5] cpu0 up\n[    1.3] BUG: at 0x1234\n[    1.3] ready in 9 ms");
        assert_eq!(unique_lines(&other, &[&good]), []);
        assert_eq!(unique_lines(&bad, &[&good, &other]), line(2, "[    1.3] BUG: at 0x1234"));
        assert_eq!(unique_lines(&good, &[&bad]), line(3, "sum 7f3a00129bc4"));
    }

    #[test]
    fn failure_starts_after_the_text_that_good_runs_print_too() {
        let good: [&[u8]; 2] = [b"up\r\n[  9.5] selftest ... ok\r\n", b"\xff> 12\n"];
        for (common, new) in [
            (&b"[ 10.25] selftest ... "[..], "FAILED\r\n"),
            (b"[ 1.0] selftest ... ", ""),
            (b"\xff> ", "no value\n"),
            (b"", "upset\n"),
        ] {
            let bad = [b"up\r\n", common, new.as_bytes()].concat();
            assert_eq!(&bad[first_new_word(&bad, 2, good)..], new.as_bytes());
        }
    }

    #[test]
    fn code_just_before_the_last_messages_comes_first() {
        let lines = [3, 40, 41, 43].map(|line| Line { line, text: String::new() });
        assert_eq!(last_block(&lines), Some(40));
        let suspect = |(name, line, icount): (&str, _, _)| Suspect {
            function: Some(name.into()),
            file: None,
            line,
            icount,
        };
        let all = [
            ("noise", None, 5),
            ("bug", Some(7), 80),
            ("bug", Some(9), 90),
            ("bug", None, 95),
            ("dump", None, 101),
        ];
        assert_eq!(rank(all.map(suspect).into(), 100), [all[2], all[0], all[4]].map(suspect));
    }
}
