//! Finds and compares the line at which a run ended. This module does no I/O.
//!
//! A line is given as its text, followed by a line break if the guest finished it.

use super::masks::Masks;
use crate::control::input_script::TextCounter;
use heddle_proto::run::Cue;
use regex_lite::Regex;
use std::sync::LazyLock;

/// A number with a unit of time. The summary of a test suite often ends with one.
static DURATIONS: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"\b\d+(\.\d+)? ?([nuµm]?s|[mu]?secs?|(milli|micro)?seconds?)\b")
        .expect("the pattern is valid")
});

/// Returns the last line of `console` that has any text to compare.
pub fn last_line(console: &[u8]) -> Option<String> {
    let start = console.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
    let (finished, rest) = console.split_at(start);
    // A guest may be stopped in the middle of a timestamp, which no mask then recognizes.
    let is_timestamp = rest.starts_with(b"[") && rest[1..].iter().all(|byte| b" .0123456789".contains(byte));
    match Masks::default().lines(rest).pop().filter(|_| !is_timestamp) {
        Some(line) => Some(line.text),
        None => Masks::default().lines(finished).pop().map(|line| line.text + "\n"),
    }
}

/// Splits `console` after the line in which `cue` appears. Returns `None` if the cue does not appear. If `is_finished`
/// is false, the wanted line may follow the cue, because a cue leaves out digits.
pub fn split_at_cue<'a>(console: &'a [u8], cue: &Cue, is_finished: bool) -> Option<(&'a [u8], &'a [u8])> {
    let mut counter = TextCounter::lenient(&cue.text);
    let at = console.iter().position(|byte| counter.push(*byte) >= cue.count.max(1))?;
    let start = at + 1;
    let is_break = |byte: &u8| b"\r\n".contains(byte);
    let rest = match is_finished && console[at] == b'\n' {
        true => 0,
        false => console[start..].iter().position(is_break).unwrap_or(console.len() - start),
    };
    Some(console.split_at(start + rest))
}

/// Returns whether `found` repeats `expected`, apart from masked text and durations. If the original run was stopped in the middle of
/// its line, `found` may be longer. `prints_more` is true if further lines follow `found`.
pub fn is_repeated(masks: &Masks, expected: &str, found: &str, prints_more: bool) -> bool {
    let tokens = |line: &str| {
        let masked = masks.lines(line.as_bytes()).pop().map(|line| line.tokens).unwrap_or_default();
        // A decimal point is a token of its own.
        DURATIONS.replace_all(&masked.join(" ").replace(" . ", "."), "\u{fffd}").into_owned()
    };
    let old = tokens(expected);
    let new = tokens(found);
    if old == new || expected.ends_with('\n') {
        return old == new;
    }
    let starts = |old: &str, new: &str| {
        let is_digit = |c: char| c.is_ascii_digit();
        // `errors=1` is not the start of `errors=10`, unless the guest was stopped while it kept printing.
        new.strip_prefix(old)
            .is_some_and(|rest| prints_more || !(old.ends_with(is_digit) && rest.starts_with(is_digit)))
    };
    starts(expected, found) || starts(&old, &new)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::input_script::cue_at_end_of;

    fn repeats(original: &str, rerun: &str) -> bool {
        let expected = last_line(original.as_bytes()).unwrap();
        let (cue, _) = cue_at_end_of(original.as_bytes());
        split_at_cue(rerun.as_bytes(), &cue, expected.ends_with('\n')).is_some_and(|(until_cue, rest)| {
            is_repeated(
                &Masks::default(),
                &expected,
                &last_line(until_cue).unwrap(),
                !rest.trim_ascii().is_empty(),
            )
        })
    }

    #[test]
    fn numbers_count_but_timestamps_do_not() {
        for (original, rerun, is_same) in [
            ("go\n5 passed, 0 failed\n", "start\n5 passed, 0 failed\n", true),
            ("go\n5 passed, 0 failed\n", "go\n4 passed, 1 failed\n", false),
            ("go\r\nfailures: 0\r\n\r\n", "go\r\nfailures: 2\r\n\r\n", false),
            ("go\nfailures: 0\r", "go\nfailures: 0\r\n", true),
            ("go\n[  1.000100] ok 7\n\x1b[0m", "go\n[ 12.345678] ok 7\n\x1b[0m", true),
            ("go\n5 ok in 4.13s, 30 us\n", "go\n5 ok in 3.00s, 31 us\n", true),
            ("go\n5 skipped in 4.13s\n", "go\n6 skipped in 4.13s\n", false),
            ("sum\n42\n", "sum\n43\n", false),
            ("sum\n42", "sum\n43", false),
            ("sum\n42", "sum\n42\n", true),
            ("\nok 1\nok 2\n", "\nok 2\nok 1\n", false),
            ("\ntick 1\ntick 2\n", "\ntick 1\ntick 2\ntick 3\n", true),
        ] {
            assert_eq!(repeats(original, rerun), is_same, "{original:?} and {rerun:?}");
        }
    }

    #[test]
    fn original_may_end_in_the_middle_of_a_line() {
        let console =
            "boot\r\n[    1.500000] tick 10 at 0x80001000\r\n[    2.500000] tick 11 at 0x80001000\r\nend\r\n";
        for end in 1..console.len() {
            assert!(repeats(&console[..end], console), "{:?}", &console[..end]);
        }
        assert!(!repeats("go\n5 passed, 0 fai", "go\n4 passed, 1 failed\n"));
        assert!(!repeats("go\nerrors=1", "go\nerrors=10\n"));
    }
}
