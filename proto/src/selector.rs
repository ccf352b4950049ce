//! Selectors filter recordings, jobs and other resources by their labels and fields.
//!
//! A selector such as `suite=nightly,team!=kernel,arch in (riscv,x86),!flaky,age<7d` matches a resource if all of
//! its terms match. A key names a label or, if the resource has no such label, a field.

use crate::units::{self, UnitError};
use std::collections::HashMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

/// The selector keys whose values are counts. They are fields of recordings, jobs, batches, nodes, replicas,
/// shards and archives. With these keys, `1M` means 1,000,000. With any other key, it means 1,048,576.
const COUNT_KEYS: &[&str] = &[
    "applied",
    "behind",
    "busy",
    "chunks",
    "committed",
    "committed_events",
    "committed_icount",
    "diverged",
    "done",
    "epoch",
    "events",
    "failed",
    "first",
    "harts",
    "icount",
    "instructions",
    "jobs",
    "left",
    "matched",
    "not_archived",
    "recordings",
    "shelved",
    "slots",
    "snapshots",
    "tasks",
    "term",
];

/// A list of terms that a resource must all match.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selector(Vec<Term>);

/// One condition of a selector, such as `suite=nightly`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Term {
    key: String,
    test: Test,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Test {
    In(Vec<String>),
    /// Also matches a resource that lacks the key.
    NotIn(Vec<String>),
    Exists,
    Missing,
    Above(u64),
    Below(u64),
}

/// The error for a selector with an invalid term.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{term:?} is not a valid selector: {reason}")]
pub struct BadSelector {
    term: String,
    reason: Reason,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
enum Reason {
    #[error("expected KEY=VALUE, KEY!=VALUE, KEY in (A,B), KEY notin (A,B), KEY, !KEY, KEY>N or KEY<N")]
    Syntax,
    #[error("the operators >= and <= are not supported; use > or <")]
    OrEqual,
    #[error("separate the terms with commas, as in suite=nightly,age<7d")]
    Separator,
    #[error("quotes are not part of the selector syntax; remove them")]
    Quote,
    #[error(transparent)]
    Bound(UnitError),
}

impl FromStr for Selector {
    type Err = BadSelector;

    fn from_str(text: &str) -> Result<Selector, BadSelector> {
        let parse = |term| parse_term(term).map_err(with_likely_cause);
        split_terms(text).into_iter().map(parse).collect::<Result<_, _>>().map(Selector)
    }
}

/// Replaces the reason for an invalid term if the term would be valid without its quotes, or if it consists of
/// several terms with the wrong separator.
fn with_likely_cause(error: BadSelector) -> BadSelector {
    let term = error.term.as_str();
    // A single word is a valid term, but it is more likely a mistyped operator, as in `team of kernel`.
    let is_evident_term = |text: &str| text.contains(['=', '<', '>', '!', '(']) && parse_term(text).is_ok();
    let is_joined = term.match_indices([' ', '\t', '\n', ';', '&']).any(|(at, _)| {
        let first = &term[..at];
        let rest = term[at..].trim_start_matches([' ', '\t', '\n', ';', '&']);
        let has_connector = rest.starts_with("and ") || term[at..].trim_start().starts_with([';', '&']);
        parse_term(first).is_ok() && (has_connector || is_evident_term(first) || is_evident_term(rest))
    });
    let reason = match error.reason {
        _ if parse_term(&term.replace(['"', '\''], "")).is_ok() => Reason::Quote,
        Reason::Syntax | Reason::Bound(_) if is_joined => Reason::Separator,
        reason => reason,
    };
    BadSelector { reason, term: error.term }
}

/// Returns whether a parenthesis after `before` opens an `in` or `notin` list. Any other parenthesis belongs to a
/// value.
fn opens_list(before: &str) -> bool {
    let word = before.trim_end().rsplit(|c: char| c.is_whitespace() || c == ',').next();
    matches!(word, Some("in" | "notin")) && before.trim().contains(char::is_whitespace)
}

/// Splits a selector into terms at the commas that are outside of lists.
fn split_terms(text: &str) -> Vec<&str> {
    let mut is_list = false;
    let mut from = 0;
    let mut terms = vec![];
    for (at, c) in text.char_indices() {
        match c {
            '(' if opens_list(&text[from..at]) => is_list = true,
            ')' => is_list = false,
            ',' if !is_list => {
                terms.push(&text[from..at]);
                from = at + 1;
            }
            _ => {}
        }
    }
    terms.push(&text[from..]);
    terms
}

fn parse_term(text: &str) -> Result<Term, BadSelector> {
    let term = text.trim();
    let invalid = || BadSelector { term: term.into(), reason: Reason::Syntax };
    let with_key = |key: &str, test| {
        let key = key.trim();
        let is_key = !key.is_empty() && !key.contains(|c: char| c.is_whitespace() || "!=<>()".contains(c));
        is_key.then(|| Term { key: key.into(), test }).ok_or_else(invalid)
    };
    if let Some((before, list)) = term.split_once('(').filter(|(before, _)| opens_list(before)) {
        let list = list.strip_suffix(')').ok_or_else(invalid)?;
        let values = list.split(',').map(|value| value.trim().into()).collect();
        let (key, word) = before.trim().rsplit_once(char::is_whitespace).ok_or_else(invalid)?;
        return with_key(key, if word == "in" { Test::In(values) } else { Test::NotIn(values) });
    }
    let values = |value: &str| vec![value.trim().to_string()];
    // Split at the first operator, so that the value may contain operator characters.
    let operator = term.find(['=', '<', '>']);
    match operator.map(|at| (&term[..at], &term[at..])) {
        Some((key, rest)) if rest.starts_with('=') => match key.strip_suffix('!') {
            Some(key) => with_key(key, Test::NotIn(values(&rest[1..]))),
            None => with_key(key, Test::In(values(rest.strip_prefix("==").unwrap_or(&rest[1..])))),
        },
        Some((_, rest)) if rest[1..].starts_with('=') => {
            Err(BadSelector { reason: Reason::OrEqual, ..invalid() })
        }
        Some((key, rest)) => {
            let bound = parse_bound(key.trim(), rest[1..].trim())
                .map_err(|error| BadSelector { reason: Reason::Bound(error), ..invalid() })?;
            with_key(key, if rest.starts_with('>') { Test::Above(bound) } else { Test::Below(bound) })
        }
        None => match term.strip_prefix('!') {
            Some(key) => with_key(key, Test::Missing),
            None => with_key(term, Test::Exists),
        },
    }
}

/// Parses the number in `KEY>N` or `KEY<N`, in the unit that belongs to the key.
fn parse_bound(key: &str, text: &str) -> Result<u64, UnitError> {
    match key {
        "age" => units::parse_duration(text).map(|age| age.as_secs()),
        _ => parse_number(key, text),
    }
}

/// Parses a count if the key is one of [`COUNT_KEYS`], and a size otherwise.
fn parse_number(key: &str, text: &str) -> Result<u64, UnitError> {
    if COUNT_KEYS.contains(&key) { units::parse_count(text) } else { units::parse_size(text) }
}

/// Returns the number in the value of a label or field. Only digits with at most one unit letter qualify, so that
/// a label such as `commit=1234b` is not mistaken for a size.
fn numeric_value(key: &str, value: &str) -> Option<u64> {
    let digits = value.strip_suffix(|last: char| "kmgtKMGT".contains(last)).unwrap_or(value);
    parse_number(key, value).ok().filter(|_| digits.bytes().all(|byte| byte.is_ascii_digit()))
}

impl Selector {
    /// Returns whether a resource matches all terms. `value` returns the resource's label or field for a key.
    pub fn selects(&self, value: impl Fn(&str) -> Option<String>) -> bool {
        self.0.iter().all(|term| term.accepts(value(&term.key).as_deref()))
    }

    /// Returns the terms in the order in which they were written.
    pub fn terms(&self) -> &[Term] {
        &self.0
    }

    /// Returns the selector without the terms whose keys `is_dropped` accepts.
    pub(crate) fn without(&self, is_dropped: impl Fn(&str) -> bool) -> Selector {
        Selector(self.0.iter().filter(|term| !is_dropped(&term.key)).cloned().collect())
    }

    /// Returns a copy of the selector for a field whose value is `yes` if it is set. The term `KEY` becomes `KEY=yes`,
    /// and `!KEY` becomes `KEY!=yes`. The values `true` and `false` mean the same as these two terms.
    pub fn with_flag(&self, key: &str) -> Selector {
        let mut selector = self.clone();
        for term in selector.0.iter_mut().filter(|term| term.key == key) {
            let is_set = match &term.test {
                Test::Exists => true,
                Test::Missing => false,
                Test::In(values) if values == &["true"] || values == &["false"] => values[0] == "true",
                Test::NotIn(values) if values == &["true"] || values == &["false"] => values[0] == "false",
                _ => continue,
            };
            let yes = vec!["yes".to_string()];
            term.test = if is_set { Test::In(yes) } else { Test::NotIn(yes) };
        }
        selector
    }

    /// Returns whether any term uses this key.
    pub fn is_about(&self, key: &str) -> bool {
        self.0.iter().any(|term| term.key == key)
    }

    /// Returns a range that has all numbers which the terms `KEY>N` and `KEY<N` with this key accept.
    pub fn bounds(&self, key: &str) -> RangeInclusive<u64> {
        let narrow = |range: RangeInclusive<u64>, term: &Term| match term.test {
            Test::Above(bound) => bound.max(*range.start())..=*range.end(),
            Test::Below(bound) => *range.start()..=bound.min(*range.end()),
            _ => range,
        };
        self.0.iter().filter(|term| term.key == key).fold(0..=u64::MAX, narrow)
    }

    /// Returns whether [`Selector::labels`] returns every term of this selector. If so, the store can apply
    /// the whole selector, and the caller does not have to filter the results.
    pub fn is_of_labels(&self, fields: &[&str]) -> bool {
        self.labels(fields).len() == self.0.len()
    }

    /// Returns the `KEY=VALUE` terms that the store can look up in its label index. Keys in `fields` are left out,
    /// because a resource can match them without having such a label.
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
        for (at, term) in self.0.iter().enumerate() {
            write!(f, "{}{term}", if at > 0 { "," } else { "" })?;
        }
        Ok(())
    }
}

impl From<Term> for Selector {
    fn from(term: Term) -> Selector {
        Selector(vec![term])
    }
}

impl Term {
    /// Returns the name of the label or field that the term tests.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the values of an `=`, `!=`, `in` or `notin` term. Other terms have none.
    pub fn values(&self) -> &[String] {
        match &self.test {
            Test::In(values) | Test::NotIn(values) => values,
            _ => &[],
        }
    }

    /// Returns whether the term matches a resource that lacks its key, as `!=`, `notin` and `!KEY` do.
    pub fn is_negative(&self) -> bool {
        self.accepts(None)
    }

    /// Returns whether the term matches a resource that has the value `actual` under the term's key.
    fn accepts(&self, actual: Option<&str>) -> bool {
        let number = || actual.and_then(|actual| numeric_value(&self.key, actual));
        let is_listed = |values: &[String]| values.iter().any(|value| Some(value.as_str()) == actual);
        match &self.test {
            Test::In(values) => is_listed(values),
            Test::NotIn(values) => !is_listed(values),
            Test::Exists => actual.is_some(),
            Test::Missing => actual.is_none(),
            Test::Above(bound) => number().is_some_and(|actual| actual > *bound),
            Test::Below(bound) => number().is_some_and(|actual| actual < *bound),
        }
    }
}

impl fmt::Display for Term {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = &self.key;
        match &self.test {
            Test::In(values) if values.len() == 1 => write!(f, "{key}={}", values[0]),
            Test::NotIn(values) if values.len() == 1 => write!(f, "{key}!={}", values[0]),
            Test::In(values) => write!(f, "{key} in ({})", values.join(",")),
            Test::NotIn(values) => write!(f, "{key} notin ({})", values.join(",")),
            Test::Exists => write!(f, "{key}"),
            Test::Missing => write!(f, "!{key}"),
            Test::Above(bound) => write!(f, "{key}>{bound}"),
            Test::Below(bound) => write!(f, "{key}<{bound}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_only_if_all_terms_match() {
        let resource = HashMap::from([
            ("suite", "nightly"),
            ("arch", "riscv"),
            ("age", "90000"),
            ("odd", "a=b"),
            ("size", "600000000"),
            ("title", "fix(ui)"),
        ]);
        let selects = |text: &str| {
            let selector: Selector = text.parse().unwrap();
            // The printed form parses to the same selector.
            assert_eq!(selector.to_string().parse(), Ok(selector.clone()), "{text}");
            selector.selects(|key| resource.get(key).map(ToString::to_string))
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
    fn bounds_use_the_unit_of_their_key() {
        for (text, expected) in [
            ("instructions>1M", "instructions>1000000"),
            ("instructions<1.5g", "instructions<1500000000"),
            ("committed_events>2k", "committed_events>2000"),
            ("size>1M", "size>1048576"),
            ("bytes_stored<0.5GiB", "bytes_stored<536870912"),
            ("any-label>1K", "any-label>1024"),
            ("age>2y", "age>63072000"),
            ("age<5min", "age<300"),
            ("age<90", "age<90"),
        ] {
            assert_eq!(text.parse::<Selector>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn error_names_the_expected_unit() {
        let error = "age<5K".parse::<Selector>().unwrap_err().to_string();
        assert!(error.contains("\"5K\" is not a duration"), "{error}");
    }

    #[test]
    fn error_names_a_wrong_separator_or_quotes() {
        for (text, expected) in [
            ("age<7d suite=a", Reason::Separator),
            ("age<7d && size>1M", Reason::Separator),
            ("flaky and slow", Reason::Separator),
            ("flaky suite=a", Reason::Separator),
            ("team in (a,b) suite=a", Reason::Separator),
            ("'age<7d'", Reason::Quote),
            ("suite of nightly", Reason::Syntax),
            ("suite in nightly", Reason::Syntax),
        ] {
            assert_eq!(text.parse::<Selector>().unwrap_err().reason, expected, "{text}");
        }
    }

    #[test]
    fn compares_only_numeric_values() {
        for (text, value, expected) in [
            ("instructions>1M", "1000001", true),
            ("instructions>1M", "1M", false),
            ("ram>1000M", "1G", true),
            ("commit>1", "1234b", false),
        ] {
            let selector: Selector = text.parse().unwrap();
            assert_eq!(selector.selects(|_| Some(value.into())), expected, "{text} with {value}");
        }
    }

    #[test]
    fn labels_returns_only_equality_terms_on_labels() {
        let selector: Selector = "suite=nightly,name=boot,arch in (a,b),team!=x".parse().unwrap();
        assert_eq!(selector.labels(&["name"]), HashMap::from([("suite".into(), "nightly".into())]));
        let is_of_labels = |text: &str| text.parse::<Selector>().unwrap().is_of_labels(&["name"]);
        assert!(is_of_labels("suite=nightly,team=x") && !is_of_labels("suite=nightly,name=boot"));
    }
}
