//! Picks the few resources that the diagnosis of a selector needs, so that a caller need not hold all of them.

use super::diagnosis::{LISTED_VALUES_MAX, possible_fields};
use super::{Selectable, spelling, syntax};
use heddle_proto::selector::{Selector, Term};
use std::collections::{BTreeMap, BTreeSet};

/// The number of a key's values up to which a sample keeps all of them, and so needs no second pass.
const VALUES_MAX: usize = 100;
const _: () = assert!(VALUES_MAX > LISTED_VALUES_MAX);

/// A subset of resources with the same [diagnosis](super::Diagnosis) as all of them.
///
/// The sample keeps a resource only if it is the first to show something, such as a label's key. Pass each resource to
/// [`Sample::add`], and then again to [`Sample::add_if_similar`] if [`Sample::lacks_suggestions`] says so. Comparing
/// spellings is slow, so it waits until the first pass has shown which of the selector's values do not exist.
pub struct Sample<'a, V> {
    selector: &'a Selector,
    now_unix_ms: u64,
    views: Vec<V>,
    label_keys: BTreeSet<String>,
    /// The fields for which no resource has had a value.
    unset_fields: BTreeSet<String>,
    /// For each resource in the sample, which of the terms it matches.
    matches: BTreeSet<Vec<bool>>,
    has_match: bool,
    terms: Vec<TermValues<'a>>,
    /// The best suggestion for each key and absent value.
    nearest: BTreeMap<(&'a str, &'a str), Suggestion<V>>,
}

/// The values that the sample has for the key of one term.
struct TermValues<'a> {
    term: &'a Term,
    alone: Selector,
    values: BTreeSet<String>,
    /// Those of the term's own values that no resource has had.
    absent: BTreeSet<&'a str>,
    has_dropped_values: bool,
}

struct Suggestion<V> {
    similarity: f64,
    value: String,
    view: V,
}

impl<'a, V: Selectable + Clone> Sample<'a, V> {
    /// Creates an empty sample for `selector`.
    pub fn new(selector: &'a Selector, now_unix_ms: u64) -> Self {
        Sample {
            selector,
            now_unix_ms,
            views: vec![],
            label_keys: BTreeSet::new(),
            unset_fields: BTreeSet::new(),
            matches: BTreeSet::new(),
            has_match: false,
            terms: selector.terms().iter().map(TermValues::new).collect(),
            nearest: BTreeMap::new(),
        }
    }

    /// Adds a resource if it shows something new.
    pub fn add(&mut self, view: &V) {
        let now = self.now_unix_ms;
        if self.views.is_empty() {
            self.unset_fields = possible_fields(Some(view));
        }
        let unset = self.unset_fields.len();
        self.unset_fields.retain(|key| view.value_of(key, now).is_none());
        let mut is_needed = self.unset_fields.len() < unset;
        for key in view.label_keys() {
            is_needed |= !self.label_keys.contains(key) && self.label_keys.insert(key.into());
        }
        let matches = Vec::from_iter(self.terms.iter().map(|term| view.matches(&term.alone, now)));
        self.has_match |= !matches.contains(&false);
        is_needed |= self.matches.insert(matches);
        for term in &mut self.terms {
            is_needed |=
                view.value_of(term.term.key(), now).is_some_and(|value| term.add(value, self.selector));
        }
        if is_needed {
            self.views.push(view.clone());
        }
    }

    /// Returns whether the selector is [beyond doubt](super::is_beyond_doubt), so that the first pass can end early.
    pub fn is_sufficient(&self) -> bool {
        self.has_match && self.terms.iter().all(|term| !term.values.is_empty() && term.absent.is_empty())
    }

    /// Returns whether the first pass may have dropped a value that the user meant to type.
    pub fn lacks_suggestions(&self) -> bool {
        self.terms.iter().any(|term| term.has_dropped_values && !term.absent.is_empty())
    }

    /// Adds a resource if the diagnosis may suggest one of its values.
    pub fn add_if_similar(&mut self, view: &V) {
        for term in self.terms.iter_mut().filter(|term| term.has_dropped_values) {
            let key = term.term.key();
            let Some(value) = view.value_of(key, self.now_unix_ms) else { continue };
            for typed in &term.absent {
                let similarity = spelling::similarity(typed, &value);
                let is_better = |best: &Suggestion<V>| (similarity, &value) > (best.similarity, &best.value);
                if similarity == spelling::CERTAIN {
                    self.views.extend(term.values.insert(value.clone()).then(|| view.clone()));
                } else if self.nearest.get(&(key, typed)).is_none_or(is_better) {
                    let suggestion = Suggestion { similarity, value: value.clone(), view: view.clone() };
                    self.nearest.insert((key, typed), suggestion);
                }
            }
        }
    }

    /// Returns the resources in the sample.
    pub fn into_views(self) -> Vec<V> {
        self.views.into_iter().chain(self.nearest.into_values().map(|best| best.view)).collect()
    }
}

impl<'a> TermValues<'a> {
    fn new(term: &'a Term) -> Self {
        TermValues {
            term,
            alone: term.clone().into(),
            values: BTreeSet::new(),
            absent: term.values().iter().map(String::as_str).collect(),
            has_dropped_values: false,
        }
    }

    /// Adds an existing value if the diagnosis of `selector` may depend on it, and returns whether it did.
    fn add(&mut self, value: String, selector: &Selector) -> bool {
        if self.values.contains(&value) {
            return false;
        }
        let is_first = |has: fn(&str) -> bool| has(&value) && !self.values.iter().any(|known| has(known));
        let is_needed = self.absent.remove(value.as_str())
            || self.values.len() < VALUES_MAX
            || is_first(syntax::is_quoted)
            || is_first(syntax::has_separator)
            // A mistake can hide a value in a longer one, as in `suite=a|b`, or turn it into a key, as in `suite=a,b`.
            || self.absent.iter().any(|typed| typed.contains(&value))
            || selector.terms().iter().any(|term| term.key() == value);
        self.has_dropped_values |= !is_needed;
        is_needed && self.values.insert(value)
    }
}
