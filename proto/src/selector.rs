//! Selectors: which things are meant, by their labels and by what else is known of them.
//!
//! `suite=nightly,team!=kernel,arch in (riscv,x86),!flaky,age<7d`: all terms must hold. A key is a label, or where a
//! thing has no such label, one of its fields.

use std::collections::HashMap;
use std::fmt;
use std::str::FromStr;

/// Terms that must all hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector(Vec<Term>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Term {
    key: String,
    test: Test,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Test {
    In(Vec<String>),
    /// Also of what has no such label.
    NotIn(Vec<String>),
    Exists,
    Lacks,
    Above(u64),
    Below(u64),
}

/// A selector that can't be read.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "{term:?} is no selector: expected KEY=VALUE, KEY!=VALUE, KEY in (A,B), KEY notin (A,B), KEY, !KEY, KEY>N or KEY<N"
)]
pub struct BadSelector {
    term: String,
}

impl FromStr for Selector {
    type Err = BadSelector;

    fn from_str(text: &str) -> Result<Selector, BadSelector> {
        parts(text).into_iter().map(parse).collect::<Result<_, _>>().map(Selector)
    }
}

/// Whether a bracket behind this opens a list: elsewhere it is a part of a value.
fn opens_list(before: &str) -> bool {
    let word = before.trim_end().rsplit(|c: char| c.is_whitespace() || c == ',').next();
    matches!(word, Some("in" | "notin")) && before.trim().contains(char::is_whitespace)
}

/// What stands between the commas outside of lists.
fn parts(text: &str) -> Vec<&str> {
    let (mut is_list, mut from, mut parts) = (false, 0, vec![]);
    for (at, c) in text.char_indices() {
        match c {
            '(' if opens_list(&text[from..at]) => is_list = true,
            ')' => is_list = false,
            ',' if !is_list => {
                parts.push(&text[from..at]);
                from = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[from..]);
    parts
}

fn parse(part: &str) -> Result<Term, BadSelector> {
    let term = part.trim();
    let bad = || BadSelector { term: term.into() };
    let made = |key: &str, test| {
        let key = key.trim();
        let is_key = !key.is_empty() && !key.contains(|c: char| c.is_whitespace() || "!=<>()".contains(c));
        is_key.then(|| Term { key: key.into(), test }).ok_or_else(bad)
    };
    if let Some((before, list)) = term.split_once('(').filter(|(before, _)| opens_list(before)) {
        let list = list.strip_suffix(')').ok_or_else(bad)?;
        let values = list.split(',').map(|value| value.trim().into()).collect();
        let (key, word) = before.trim().rsplit_once(char::is_whitespace).ok_or_else(bad)?;
        return made(key, if word == "in" { Test::In(values) } else { Test::NotIn(values) });
    }
    let values = |value: &str| vec![value.trim().to_string()];
    // The first sign decides, so that a value may have others in it.
    let sign = term.find(['=', '<', '>']);
    match sign.map(|at| (&term[..at], &term[at..])) {
        Some((key, rest)) if rest.starts_with('=') => match key.strip_suffix('!') {
            Some(key) => made(key, Test::NotIn(values(&rest[1..]))),
            None => made(key, Test::In(values(rest.strip_prefix("==").unwrap_or(&rest[1..])))),
        },
        Some((key, rest)) => {
            let bound = amount(key.trim(), rest[1..].trim()).ok_or_else(bad)?;
            made(key, if rest.starts_with('>') { Test::Above(bound) } else { Test::Below(bound) })
        }
        None => match term.strip_prefix('!') {
            Some(key) => made(key, Test::Lacks),
            None => made(term, Test::Exists),
        },
    }
}

/// A number: of seconds, with a unit of time behind it, for an `age`, else with one of bytes.
fn amount(key: &str, text: &str) -> Option<u64> {
    let digits = text.len() - text.trim_start_matches(|c: char| c.is_ascii_digit()).len();
    let (number, unit) = text.split_at(digits);
    let factor = match (key, unit) {
        (_, "") | ("age", "s") => 1,
        ("age", "m" | "min") => 60,
        ("age", "h") => 3600,
        ("age", "d") => 86_400,
        ("age", "w") => 7 * 86_400,
        ("age", "y") => 365 * 86_400,
        ("age", _) => return None,
        (_, "K" | "k") => 1 << 10,
        (_, "M" | "m") => 1 << 20,
        (_, "G" | "g") => 1 << 30,
        (_, "T" | "t") => 1u64 << 40,
        _ => return None,
    };
    number.parse::<u64>().ok()?.checked_mul(factor)
}

impl Selector {
    /// Whether all terms hold; `value` says what a thing has under a key.
    pub fn selects(&self, value: impl Fn(&str) -> Option<String>) -> bool {
        self.0.iter().all(|term| {
            let has = value(&term.key);
            let number = || has.as_deref().and_then(|has| amount("", has));
            match &term.test {
                Test::In(values) => has.as_ref().is_some_and(|has| values.contains(has)),
                Test::NotIn(values) => has.as_ref().is_none_or(|has| !values.contains(has)),
                Test::Exists => has.is_some(),
                Test::Lacks => has.is_none(),
                Test::Above(bound) => number().is_some_and(|has| has > *bound),
                Test::Below(bound) => number().is_some_and(|has| has < *bound),
            }
        })
    }

    /// Whether a term is of this key.
    pub fn is_about(&self, key: &str) -> bool {
        self.0.iter().any(|term| term.key == key)
    }

    /// Whether [`Selector::labels`] say all: nothing is left to look at.
    pub fn is_of_labels(&self, fields: &[&str]) -> bool {
        self.labels(fields).len() == self.0.len()
    }

    /// The labels that a thing must have in any case, but for the keys that are also `fields`: by them the store can
    /// look things up.
    pub fn labels(&self, fields: &[&str]) -> HashMap<String, String> {
        let fixed = self.0.iter().filter(|term| !fields.contains(&term.key.as_str()));
        let fixed = fixed.filter_map(|term| match &term.test {
            Test::In(values) if values.len() == 1 => Some((term.key.clone(), values[0].clone())),
            _ => None,
        });
        fixed.collect()
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, Term { key, test }) in self.0.iter().enumerate() {
            f.write_str(if at > 0 { "," } else { "" })?;
            match test {
                Test::In(values) if values.len() == 1 => write!(f, "{key}={}", values[0])?,
                Test::NotIn(values) if values.len() == 1 => write!(f, "{key}!={}", values[0])?,
                Test::In(values) => write!(f, "{key} in ({})", values.join(","))?,
                Test::NotIn(values) => write!(f, "{key} notin ({})", values.join(","))?,
                Test::Exists => write!(f, "{key}")?,
                Test::Lacks => write!(f, "!{key}")?,
                Test::Above(bound) => write!(f, "{key}>{bound}")?,
                Test::Below(bound) => write!(f, "{key}<{bound}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_terms_must_hold() {
        let thing = HashMap::from([
            ("suite", "nightly"),
            ("arch", "riscv"),
            ("age", "90000"),
            ("odd", "a=b"),
            ("size", "600000000"),
            ("title", "fix(ui)"),
        ]);
        let selects = |text: &str| {
            let selector: Selector = text.parse().unwrap();
            // What it prints means the same.
            assert_eq!(selector.to_string().parse(), Ok(selector.clone()), "{text}");
            selector.selects(|key| thing.get(key).map(ToString::to_string))
        };
        for text in [
            "suite=nightly",
            "suite == nightly , arch!=x86",
            "arch in (x86, riscv),team notin (kernel)",
            "suite,!team,team!=kernel",
            "age>1d,age<2d",
            "size>500m,size<1G",
            "odd=a=b",
            "title=fix(ui),suite=nightly",
        ] {
            assert!(selects(text), "{text}");
        }
        for text in [
            "suite=weekly",
            "suite=nightly,arch=x86",
            "team",
            "!suite",
            "age>2d",
            "team>1",
            "arch notin (riscv)",
        ] {
            assert!(!selects(text), "{text}");
        }
        for text in [
            "",
            "=a",
            "a b=c",
            "a in b",
            "a of (b)",
            "a>many",
            "a,,b",
            "!",
            "a<1parsec",
            "age<5K",
            "size>5d",
            "a in (b",
        ] {
            assert!(text.parse::<Selector>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_store_looks_things_up_by_what_is_a_label_for_sure() {
        let selector: Selector = "suite=nightly,name=boot,arch in (a,b),team!=x".parse().unwrap();
        assert_eq!(selector.labels(&["name"]), HashMap::from([("suite".into(), "nightly".into())]));
        let is_of_labels = |text: &str| text.parse::<Selector>().unwrap().is_of_labels(&["name"]);
        assert!(is_of_labels("suite=nightly,team=x") && !is_of_labels("suite=nightly,name=boot"));
    }
}
