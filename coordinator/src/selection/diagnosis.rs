//! Finds the terms of a selector that are mistaken or that match nothing.

use super::syntax::is_quoted;
use super::{Selectable, spelling, syntax};
use heddle_proto::finding::shell_quote as quoted;
use heddle_proto::run::RunOutcome;
use heddle_proto::selector::{Selector, Term};
use heddle_proto::view::RecordingView;
use serde_json::Value;
use std::collections::BTreeSet;

/// The maximum number of existing values that a message lists.
pub(super) const LISTED_VALUES_MAX: usize = 6;

/// How certain it is that a term does not mean what the user intended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The term may be correct, and merely name something that does not exist at the moment.
    Doubtful,
    /// The term's key or value is a misspelling of an existing one.
    Misspelled,
    /// The term has stray quotes, or consists of several terms.
    Malformed,
}

/// A remark about one term.
#[derive(Debug)]
pub struct Problem {
    /// How certain the mistake is.
    pub severity: Severity,
    /// Whether the mistake makes the selector match more resources instead of fewer.
    pub is_negative: bool,
    /// The message, which may contain control characters from labels.
    pub text: String,
}

/// The result of checking a selector.
#[derive(Debug)]
pub struct Diagnosis {
    /// Whether the selector matches some resource.
    pub has_match: bool,
    /// The remarks, in the order of the terms.
    pub problems: Vec<Problem>,
}

/// Returns whether `selector` matches some of `views`, and all its keys and values occur in them. A diagnosis with
/// more resources would then find no problem.
pub fn is_beyond_doubt<V: Selectable>(selector: &Selector, views: &[V], now_unix_ms: u64) -> bool {
    let occurs = |term: &Term| {
        let actual = || views.iter().filter_map(|view| view.value_of(term.key(), now_unix_ms));
        actual().next().is_some() && term.values().iter().all(|value| actual().any(|actual| actual == *value))
    };
    selector.terms().iter().all(occurs) && views.iter().any(|view| view.matches(selector, now_unix_ms))
}

impl Diagnosis {
    /// Checks `selector` against all resources of one type.
    pub fn new<V: Selectable>(selector: &Selector, views: &[V], now_unix_ms: u64) -> Diagnosis {
        let resources = Resources::new(views, now_unix_ms);
        let has_match = views.iter().any(|view| view.matches(selector, now_unix_ms));
        let mut problems = vec![];
        let mut previous = None;
        for term in selector.terms() {
            if let Some((severity, text)) = resources.examine(term, previous, has_match) {
                let text = format!("{}: {text}", quoted(&syntax::source(term)));
                problems.push(Problem { severity, is_negative: term.is_negative(), text });
            }
            previous = Some(term);
        }
        if !has_match && selector.terms().iter().all(|term| resources.has_match(term)) {
            let text = resources.describe_conflict(selector.terms());
            problems.push(Problem { severity: Severity::Doubtful, is_negative: false, text });
        }
        Diagnosis { has_match, problems }
    }
}

/// All resources of one type, and the keys that a selector can use on them.
struct Resources<'a, V> {
    views: &'a [V],
    now_unix_ms: u64,
    labels: BTreeSet<&'a str>,
    fields: BTreeSet<String>,
}

impl<'a, V: Selectable> Resources<'a, V> {
    fn new(views: &'a [V], now_unix_ms: u64) -> Self {
        let mut fields = possible_fields(views.last());
        fields.retain(|key| {
            V::is_optional_field(key) || views.iter().any(|view| view.value_of(key, now_unix_ms).is_some())
        });
        Resources { views, now_unix_ms, labels: views.iter().flat_map(V::label_keys).collect(), fields }
    }

    fn keys(&self) -> impl Iterator<Item = &str> {
        self.labels.iter().copied().chain(self.fields.iter().map(String::as_str))
    }

    fn is_key(&self, key: &str) -> bool {
        V::is_optional_field(key) || self.keys().any(|known| known == key)
    }

    fn values(&self, key: &str) -> BTreeSet<String> {
        self.views.iter().filter_map(|view| view.value_of(key, self.now_unix_ms)).collect()
    }

    fn has_match(&self, term: &Term) -> bool {
        let selector = Selector::from(term.clone());
        self.views.iter().any(|view| view.matches(&selector, self.now_unix_ms))
    }

    /// Returns the problem with one term, if it has any. `previous` is the term before it.
    fn examine(&self, term: &Term, previous: Option<&Term>, has_match: bool) -> Option<(Severity, String)> {
        let existing = self.values(term.key());
        let absent: Vec<&str> =
            term.values().iter().filter(|value| !existing.contains(*value)).map(String::as_str).collect();
        if (existing.is_empty() || !absent.is_empty())
            && let Some(text) = self.find_malformed(term, &absent, &existing)
        {
            return Some((Severity::Malformed, text));
        }
        if self.views.is_empty() {
            return None;
        }
        if existing.is_empty() && !self.is_key(term.key()) {
            return Some(self.describe_unknown_key(term, previous));
        }
        let mistakes = absent.iter().filter_map(|value| self.find_wrong_value(term, value, &existing));
        if let Some(mistake) = mistakes.max_by_key(|(severity, _)| *severity == Severity::Misspelled) {
            return Some(mistake);
        }
        let is_responsible = !has_match && !self.has_match(term);
        is_responsible.then(|| (Severity::Doubtful, Self::describe_no_match(term, &existing)))
    }

    /// Looks for stray quotes and missing commas in a term whose key or `absent` values no resource has.
    fn find_malformed(&self, term: &Term, absent: &[&str], existing: &BTreeSet<String>) -> Option<String> {
        let source = syntax::source(term);
        let has_quoted_value =
            absent.iter().any(|value| is_quoted(value)) && !existing.iter().any(|value| is_quoted(value));
        if has_quoted_value || (existing.is_empty() && is_quoted(term.key())) {
            let unquoted = quoted(&source.replace(syntax::is_quote, ""));
            return Some(format!("quotes are not part of the selector syntax; write {unquoted}"));
        }
        // If this label's values look like several terms, as kernel command lines do, require more evidence.
        let needs_known_key = existing.iter().any(|value| syntax::has_separator(value));
        let joined = syntax::split(&source, |key| self.is_key(key), needs_known_key)?;
        Some(match joined.has_or {
            true => "selectors have no \"or\"; list the values of one key as in 'KEY in (A,B)'".into(),
            false => format!("separate the terms with commas; write {}", quoted(&joined.terms.join(","))),
        })
    }

    fn describe_unknown_key(&self, term: &Term, previous: Option<&Term>) -> (Severity, String) {
        let key = term.key();
        let effect = if term.is_negative() { ", so this term excludes nothing" } else { "" };
        let text = format!("no {} has the key {key:?}{effect}", V::NOUN);
        // In `suite=a,b`, the second value parses as a key.
        if let Some(previous) = previous.filter(|_| term.to_string() == key)
            && let [first] = previous.values()
            && self.values(previous.key()).contains(key)
        {
            return (
                Severity::Misspelled,
                format!("{text}; did you mean {}?", list_term(previous, &[first.as_str(), key])),
            );
        }
        match spelling::nearest(key, self.keys()) {
            Some(nearest) => {
                let is_typo = spelling::is_typo(key, nearest);
                let severity = if is_typo { Severity::Misspelled } else { Severity::Doubtful };
                (severity, format!("{text}; did you mean {nearest:?}?"))
            }
            None => (Severity::Doubtful, text),
        }
    }

    /// Returns the mistake in a value that no resource has, or `None` if the value may just be unused at present.
    fn find_wrong_value(
        &self,
        term: &Term,
        value: &str,
        existing: &BTreeSet<String>,
    ) -> Option<(Severity, String)> {
        let key = term.key();
        let valid = V::field_values(term.key());
        if valid.contains(&value) {
            return None;
        }
        let known = || existing.iter().map(String::as_str).chain(valid.iter().copied());
        let text = format!("no {} has the value {value:?} for {key:?}", V::NOUN);
        let trimmed = value.trim_matches(['=', '~', ';', '&', '(', ')', ' ']);
        if let Some(intended) = known().find(|known| *known == trimmed || spelling::is_typo(value, known)) {
            return Some((Severity::Misspelled, format!("{text}; did you mean {intended:?}?")));
        }
        let alternatives = syntax::alternatives(value);
        if alternatives.len() > 1 && alternatives.iter().all(|word| known().any(|known| known == *word)) {
            return Some((
                Severity::Misspelled,
                format!("{text}; did you mean {}?", list_term(term, &alternatives)),
            ));
        }
        if valid.is_empty() || self.labels.contains(key) {
            return None;
        }
        // A label hides the field of the same name. Test harnesses set `result=fail` on failed runs only, so that
        // label can be missing from every recording.
        let may_be_label = [RecordingView::RESULT, RunOutcome::FIELD].contains(&key);
        let severity = if may_be_label { Severity::Doubtful } else { Severity::Misspelled };
        Some((severity, format!("{text}; the values of this field are {}", valid.join(", "))))
    }

    /// Explains why a term with a valid key matches nothing.
    fn describe_no_match(term: &Term, existing: &BTreeSet<String>) -> String {
        let key = term.key();
        let values = || existing.iter().map(String::as_str);
        let text = format!("no {} matches this term", V::NOUN);
        let nearest = term.values().iter().find_map(|value| spelling::nearest(value, values()));
        match nearest {
            _ if existing.is_empty() => format!("{text}, because none has a value for {key:?} yet"),
            Some(nearest) if !term.is_negative() => format!("{text}; the nearest value is {nearest:?}"),
            _ if !term.values().is_empty() && existing.len() <= LISTED_VALUES_MAX => {
                let listed: Vec<String> = values().map(|value| format!("{value:?}")).collect();
                format!("{text}; the existing values are {}", listed.join(", "))
            }
            _ => text,
        }
    }

    /// Names the first term that excludes all resources which the terms before it match.
    fn describe_conflict(&self, terms: &[Term]) -> String {
        let each: Vec<Selector> = terms.iter().cloned().map(Selector::from).collect();
        let matched = |view: &V| each.iter().take_while(|term| view.matches(term, self.now_unix_ms)).count();
        let at = self.views.iter().map(matched).max().unwrap_or(0).min(terms.len().saturating_sub(1));
        let join = |terms: &[Term]| quoted(&terms.iter().map(Term::to_string).collect::<Vec<_>>().join(","));
        let (before, rest) = terms.split_at(at);
        let culprit = join(&rest[..rest.len().min(1)]);
        format!("{culprit}: no {} that matches {} also matches this term", V::NOUN, join(before))
    }
}

/// Returns the names of the fields that `view` serializes, and of the derived ones such as `age`.
pub(super) fn possible_fields<V: Selectable>(view: Option<&V>) -> BTreeSet<String> {
    // A recording serializes the fields of its replay results only if they are set.
    let known = RecordingView::FIELDS.iter().chain(&RecordingView::RESULT_FIELDS);
    let mut fields: BTreeSet<String> = known.map(ToString::to_string).collect();
    if let Some(Ok(Value::Object(view))) = view.map(serde_json::to_value) {
        fields.extend(view.into_iter().map(|(key, _)| key));
    }
    fields
}

/// Returns an `in` or `notin` term with the key of `term`, quoted for a shell.
fn list_term(term: &Term, values: &[&str]) -> String {
    let operator = if term.is_negative() { "notin" } else { "in" };
    quoted(&format!("{} {operator} ({})", term.key(), values.join(",")))
}
