//! Finds the lines in which a rerun's console differs from the original's, apart from the differences that also occur
//! between good runs. This module does no I/O.
//!
//! A good run teaches the comparison about single words: if `t=17 crc 1234` becomes `t=19 crc 1234`, only the time is
//! masked, and the checksum is still compared.

use super::masks::Line;
use heddle_proto::Hash;
use heddle_proto::run::ChangedLines;
use similar::{Algorithm, DiffTag};
use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

/// The number of changed lines to report.
const REPORTED_LINES: usize = 10;
/// The number of characters to report of each line.
const REPORTED_CHARS: usize = 200;
/// After this time, the search for the shortest difference settles for a longer one.
const DIFF_TIMEOUT: Duration = Duration::from_secs(5);

/// The positions of the tokens of a line that vary between good runs.
type Varying = BTreeSet<usize>;
/// Adjacent lines that differ: their indexes in the original, and in the other run.
type Hunk = (Range<usize>, Range<usize>);

/// The way in which a run's console differs from those of the good runs.
pub struct Difference {
    pub lines: ChangedLines,
    /// A hash of all changed lines, without the text that is masked or varies.
    pub fingerprint: Hash,
}

/// The console of the original run, with the ways in which good runs differ from it.
pub struct Reference {
    lines: Vec<Line>,
    /// Whether the runs are stopped from outside, so that one may print more at its end than another.
    is_open_ended: bool,
    varying: HashMap<usize, Varying>,
    /// The lines of the original that some good run does not print.
    optional: HashSet<usize>,
    /// The shapes of the lines that only some good run prints.
    extra: HashSet<Vec<String>>,
    /// Whether good runs print their lines in different orders.
    has_varying_order: bool,
}

impl Reference {
    /// Creates a reference that knows only the original run.
    pub fn new(lines: Vec<Line>, is_open_ended: bool) -> Reference {
        Reference {
            lines,
            is_open_ended,
            varying: HashMap::new(),
            optional: HashSet::new(),
            extra: HashSet::new(),
            has_varying_order: false,
        }
    }

    /// Learns from another good run. Returns whether that run differs from the original at all.
    pub fn add_good_run(&mut self, good: &[Line]) -> bool {
        let hunks = self.hunks(good);
        let mut unpaired: Vec<Vec<usize>> =
            hunks.iter().map(|(removed, _)| removed.clone().collect()).collect();
        let mut paired = HashSet::new();
        // First pair the lines that have only moved, and then those that differ only in numbers, wherever they are.
        let keys: [fn(&Line) -> Vec<String>; 2] = [|line| line.tokens.clone(), shape];
        for key in keys {
            let mut by_key: HashMap<Vec<String>, VecDeque<(usize, usize)>> = HashMap::new();
            for (hunk, (_, added)) in hunks.iter().enumerate() {
                for new in added.clone().filter(|new| !paired.contains(new)) {
                    by_key.entry(key(&good[new])).or_default().push_back((hunk, new));
                }
            }
            for (hunk, removed) in unpaired.iter_mut().enumerate() {
                removed.retain(|old| {
                    let partner = by_key.get_mut(&key(&self.lines[*old])).and_then(VecDeque::pop_front);
                    let Some((other_hunk, new)) = partner else { return true };
                    self.has_varying_order |= other_hunk != hunk;
                    self.learn_varying(*old, &good[new]);
                    paired.insert(new);
                    false
                });
            }
        }
        // Then pair the similar lines that replace each other, such as two with a random file name.
        for (removed, (_, added)) in unpaired.into_iter().zip(&hunks) {
            let mut added = added.clone().filter(|new| !paired.contains(new)).peekable();
            for old in removed {
                match added.next_if(|new| is_similar(&self.lines[old], &good[*new])) {
                    Some(new) => self.learn_varying(old, &good[new]),
                    None => drop(self.optional.insert(old)),
                }
            }
            self.extra.extend(added.map(|new| shape(&good[new])));
        }
        !hunks.is_empty()
    }

    fn learn_varying(&mut self, old: usize, new: &Line) {
        self.varying.entry(old).or_default().extend(differing(&self.lines[old], new));
    }

    /// Returns the changed lines of a run, or `None` if the run is like the good runs.
    pub fn compare(&self, run: &[Line]) -> Option<Difference> {
        let hunks = self.hunks(run);
        // A removed line and an added line cancel each other if they differ only in varying tokens. Unless the order
        // varies, they must also be in the same hunk.
        let group = |hunk: usize, line: &Line| (!self.has_varying_order && !line.may_move).then_some(hunk);
        let none = Varying::new();
        let mut patterns = HashMap::<usize, BTreeSet<&Varying>>::new();
        let mut removed: HashMap<_, VecDeque<usize>> = HashMap::new();
        for (hunk, (lines, _)) in hunks.iter().enumerate() {
            for old in lines.clone() {
                let line = &self.lines[old];
                let varying = self.varying.get(&old).unwrap_or(&none);
                patterns.entry(line.tokens.len()).or_default().insert(varying);
                removed.entry((group(hunk, line), without(line, varying))).or_default().push_back(old);
            }
        }
        let mut cancelled = HashSet::new();
        let mut added = HashSet::new();
        for (hunk, (_, lines)) in hunks.iter().enumerate() {
            for new in lines.clone() {
                let mut patterns = patterns.get(&run[new].tokens.len()).into_iter().flatten();
                let partner = |varying: &&Varying| {
                    removed.get_mut(&(group(hunk, &run[new]), without(&run[new], varying)))?.pop_front()
                };
                match patterns.find_map(partner) {
                    Some(old) => drop(cancelled.insert(old)),
                    None if run[new].is_incidental || self.extra.contains(&shape(&run[new])) => {}
                    None => drop(added.insert(new)),
                }
            }
        }
        let mut changed = ChangedLines { added: added.len(), ..ChangedLines::default() };
        let mut words = vec![];
        for (mut old, new) in hunks.into_iter().map(|(old, new)| (Vec::from_iter(old), new)) {
            old.retain(|old| {
                !cancelled.contains(old) && !self.optional.contains(old) && !self.lines[*old].is_incidental
            });
            let new = Vec::from_iter(new.filter(|new| added.contains(new)));
            changed.removed += old.len();
            words.extend(old.iter().map(|old| format!("- {old}")));
            // A line that replaces another varies in the same tokens.
            let varying = |at: usize| {
                let replaced = old.get(at).filter(|old| shape(&self.lines[**old]) == shape(&run[new[at]]));
                replaced.and_then(|old| self.varying.get(old)).unwrap_or(&none)
            };
            let new_words =
                |(at, new): (usize, &usize)| format!("+ {}", without(&run[*new], varying(at)).join(" "));
            words.extend(new.iter().enumerate().map(new_words));
            // Show both sides of a long hunk.
            let old = old.into_iter().take(REPORTED_LINES / 2).map(|old| ('-', &self.lines[old]));
            let new = new.into_iter().take(REPORTED_LINES / 2).map(|new| ('+', &run[new]));
            let lines = old.chain(new).take(REPORTED_LINES - changed.first.len());
            changed.first.extend(lines.map(|(sign, line)| format!("{sign} {:.REPORTED_CHARS$}", line.text)));
        }
        (!words.is_empty())
            .then(|| Difference { lines: changed, fingerprint: Hash::of(words.join("\n").as_bytes()) })
    }

    fn hunks(&self, run: &[Line]) -> Vec<Hunk> {
        let old: Vec<&[String]> = self.lines.iter().map(|line| &line.tokens[..]).collect();
        let new: Vec<&[String]> = run.iter().map(|line| &line.tokens[..]).collect();
        let deadline = Some(Instant::now() + DIFF_TIMEOUT);
        let mut hunks: Vec<Hunk> = vec![];
        for op in similar::capture_diff_slices_deadline(Algorithm::Myers, &old, &new, deadline) {
            if op.tag() != DiffTag::Equal {
                hunks.push((op.old_range(), op.new_range()));
            }
        }
        if self.is_open_ended
            && let Some((removed, added)) =
                hunks.pop_if(|hunk| hunk.0.end == old.len() && hunk.1.end == new.len())
        {
            // Compare only as many lines as both runs printed. The last of them may be incomplete.
            let mut count = removed.len().min(added.len());
            if count > 0 {
                let a = old[removed.start + count - 1].concat();
                let b = new[added.start + count - 1].concat();
                count -= usize::from(a.starts_with(&b) || b.starts_with(&a));
            }
            hunks.extend(
                (count > 0)
                    .then_some((removed.start..removed.start + count, added.start..added.start + count)),
            );
        }
        hunks
    }
}

/// Returns the tokens of a line, with those that may be numbers left blank.
fn shape(line: &Line) -> Vec<String> {
    let is_number = |token: &str| {
        token.bytes().any(|byte| byte.is_ascii_digit()) || token.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    line.tokens.iter().map(|token| if is_number(token) { String::new() } else { token.clone() }).collect()
}

fn without<'a>(line: &'a Line, varying: &Varying) -> Vec<&'a str> {
    line.tokens.iter().enumerate().map(|(at, token)| if varying.contains(&at) { "" } else { token }).collect()
}

fn differing<'a>(a: &'a Line, b: &'a Line) -> impl Iterator<Item = usize> + 'a {
    a.tokens.iter().zip(&b.tokens).enumerate().filter(|(_, (a, b))| a != b).map(|(at, _)| at)
}

fn is_similar(a: &Line, b: &Line) -> bool {
    a.tokens.len() == b.tokens.len() && differing(a, b).count() * 2 <= a.tokens.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guest::masks::Masks;

    /// Splits a console whose lines are separated by `|`.
    fn lines(text: &str) -> Vec<Line> {
        let mut masks = Masks::default();
        masks.ignores_banners = true;
        masks.lines(text.replace('|', "\n").as_bytes())
    }

    fn changed(original: &str, good: &[&str], run: &str, is_open_ended: bool) -> Vec<String> {
        let mut reference = Reference::new(lines(original), is_open_ended);
        for good in good {
            reference.add_good_run(&lines(good));
        }
        reference.compare(&lines(run)).map_or(vec![], |changed| changed.lines.first)
    }

    const NONE: [&str; 0] = [];

    #[test]
    fn reports_changed_missing_and_reordered_lines() {
        assert_eq!(changed("a|crc 1234|z", &[], "a|crc 9999|z", false), ["- crc 1234", "+ crc 9999"]);
        assert_eq!(changed("x|y|z", &["x|y|z"], "x|y", false), ["- z"]);
        assert_eq!(changed("x|y|z", &["x|y|z"], "y|z|x", false), ["- x", "+ x"]);
    }

    #[test]
    fn masks_only_the_words_that_vary_between_good_runs() {
        let original = "t=17 crc 1234|tmp/qwxy made";
        let good = ["t=19 crc 1234|tmp/zzyk made"];
        assert_eq!(changed(original, &good, "t=250 crc 1234|tmp/mmnn made", false), NONE);
        assert_eq!(
            changed(original, &good, "t=19 crc 9999|tmp/mmnn made", false),
            ["- t=17 crc 1234", "+ t=19 crc 9999"]
        );
    }

    #[test]
    fn reordered_lines_do_not_make_their_numbers_vary() {
        let original = "t 1 crc 11|t 2 crc 22|t 3 crc 33";
        let good = ["t 3 crc 33|t 2 crc 22|t 1 crc 11"];
        assert_eq!(
            changed(original, &good, "t 1 crc 99|t 2 crc 22|t 3 crc 33", false),
            ["- t 1 crc 11", "+ t 1 crc 99"]
        );
    }

    #[test]
    fn combines_what_several_good_runs_show() {
        assert_eq!(changed("n 1 m 1", &["n 2 m 1", "n 1 m 2"], "n 3 m 3", false), NONE);
    }

    #[test]
    fn masks_order_and_occasional_lines_if_good_runs_show_them() {
        let good = ["y|z|x|w|late irq 5"];
        assert_eq!(changed("x|y|z|once|w", &good, "late irq 9|w|x|y|z", false), NONE);
        assert_eq!(changed("x|y|z|once|w", &good, "w|x|z|oops", false), ["- y", "+ oops"]);
    }

    #[test]
    fn kernel_update_changes_only_results_and_the_output_of_programs() {
        let boot = |version: &str, messages: &str, rest: &str| {
            format!(
                "[ 0.000] Linux version {version} #1|{messages}|[ 1.000] Run /init as init process|{rest}"
            )
        };
        let old = boot(
            "6.1.0-1",
            "[ 0.100] Memory: 7K|[ 0.200] vda: 8 blocks|[ 0.300] self-test passed",
            "crc 1|[ 2.000] m: sum 1",
        );
        for (messages, rest, expected) in [
            (
                "[ 0.100] Memory: 9K|[ 0.150] new|[ 0.300] self-test passed",
                "[ 1.100] m: sum 1|crc 1|[ 1.200] vda: 8 blocks",
                0,
            ),
            (
                "[ 0.300] self-test passed|Linux version 6.1.0-2 #1|crc 2|TAP version 13",
                "crc 1|[ 2.000] m: sum 1",
                2,
            ),
            ("[ 0.300] self-test failed", "crc 1|[ 2.000] m: sum 1", 2),
            ("[ 0.300] self-test passed|[ 0.400] WARNING: CPU: 0", "crc 1|[ 2.000] m: sum 1", 1),
            ("[ 0.300] self-test passed", "crc 2|[ 2.000] m: sum 1", 2),
            ("[ 0.300] self-test passed", "crc 1|[ 2.000] m: sum 2", 2),
        ] {
            let found = changed(&old, &[], &boot("6.1.0-2", messages, rest), false);
            assert_eq!(found.len(), expected, "{found:?}");
        }
    }

    #[test]
    fn fingerprint_tells_changes_apart_but_ignores_what_varies() {
        let mut reference = Reference::new(lines("t=17 crc 1|a|b"), false);
        reference.add_good_run(&lines("t=18 crc 1|a|b"));
        let fingerprint = |run| reference.compare(&lines(run)).unwrap().fingerprint;
        assert_eq!(fingerprint("t=19 crc 2|a|b"), fingerprint("t=20 crc 2|a|b"));
        for other in ["t=19 crc 3|a|b", "t=19 crc 2|a", "t=19 crc 2|a|b|FAIL"] {
            assert_ne!(fingerprint("t=19 crc 2|a|b"), fingerprint(other), "{other}");
        }
    }

    #[test]
    fn stopped_runs_may_end_at_different_points() {
        assert_eq!(changed("go|tick 1|ti", &[], "go|tick 1|tick 2|tick 3", true), NONE);
        assert_eq!(changed("go|crc 1234", &[], "go|crc 9999|more", true), ["- crc 1234", "+ crc 9999"]);
    }
}
