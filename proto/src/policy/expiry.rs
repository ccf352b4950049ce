//! Decides which recordings a rule deletes. Policies, `archive apply`, dry runs, warnings and the store's check of
//! label changes all use this module.
//!
//! The decision depends on all policies, in two ways:
//!
//! - A recording that several policies select is kept for the longest of their ages, and then stays in the trash for
//!   the longest of their grace periods.
//! - If the deletion limit stops a policy, no other rule deletes the recordings that this policy selects.

use super::{DELETIONS_ALWAYS_ALLOWED, Policy, PolicySpec};
use crate::RecordingId;
use crate::manifest::{EMULATOR, HOLD};
use crate::recording_view::RecordingView;
use crate::run::RunOutcome;
use crate::selectable::View;
use crate::selector::Selector;
use crate::trash::GRACE_SECONDS;
use crate::wire::RecordingState;
use std::collections::{BTreeMap, BTreeSet};

/// A rule that deletes recordings by age. A paused policy is such a rule too.
#[derive(Clone, Debug, PartialEq)]
pub struct Retention {
    policy: PolicySpec,
    selector: Selector,
    needed_labels: Vec<&'static str>,
    was_stopped: bool,
}

/// The age at which a recording is deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Lifetime<'a> {
    /// The policy with the longest age among those that may delete the recording.
    pub policy: &'a str,
    /// The age.
    pub seconds: u64,
}

/// The deletions of one run of a rule.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiry {
    /// The number of finished recordings that the rule selects.
    pub selected: u64,
    /// The selected recordings that no policy keeps any longer.
    pub expired: Vec<RecordingId>,
    /// The number of expired recordings above which the run deletes nothing.
    pub limit: u64,
    /// Those of `expired` that the run deletes, each with its grace period in seconds.
    pub deleted: BTreeMap<RecordingId, u64>,
    /// Another policy whose deletion limit keeps some of `expired`, and the number of its own expired recordings.
    pub stopped_by: Option<(String, u64)>,
}

/// The numbers on which a rule's deletion limit depends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tally {
    /// The number of finished recordings that the rule selects.
    pub selected: u64,
    /// The number of those that no policy keeps any longer.
    pub expired: u64,
}

/// The expired recordings of a rule. With [`Tally`], this lets a caller decide without holding all recordings.
#[derive(Clone, Debug, Default)]
pub struct Expired {
    ids: Vec<RecordingId>,
    /// The same recordings, by the positions of the policies that select them.
    by_policies: BTreeMap<Vec<usize>, Vec<RecordingId>>,
}

/// Computes an [`Expiry`] in one pass over the recordings, and holds only the ids of the expired ones.
#[derive(Debug)]
pub struct Survey<'a> {
    rule: &'a Retention,
    policies: &'a [Retention],
    now_unix_ms: u64,
    own: Tally,
    others: BTreeMap<&'a str, Tally>,
    expired: Expired,
}

impl Retention {
    /// Returns the rule of a policy, if the policy deletes.
    pub fn of(policy: &PolicySpec, was_stopped: bool) -> Option<Retention> {
        let selector = policy.parse_selector().unwrap_or_default();
        policy.delete_after_seconds.map(|_| Retention {
            policy: policy.clone(),
            needed_labels: labels_needed_to_delete(&selector),
            selector,
            was_stopped,
        })
    }

    /// Returns the rule of a policy that cannot be parsed. It may be meant to keep any recording, so it keeps all.
    pub fn unreadable(name: &str) -> Retention {
        let policy = Policy { name: name.into(), ..Policy::default() }.into();
        Retention { policy, selector: Selector::default(), needed_labels: vec![], was_stopped: false }
    }

    /// Returns the policy's settings.
    pub fn policy(&self) -> &PolicySpec {
        &self.policy
    }

    /// Returns whether the deletion limit has stopped an earlier run.
    pub fn was_stopped(&self) -> bool {
        self.was_stopped
    }

    /// Returns the policy's name.
    pub fn name(&self) -> &str {
        &self.policy.name
    }

    /// Returns the policy's selector.
    pub fn selector(&self) -> &Selector {
        &self.selector
    }

    /// Returns the age at which the policy deletes, or `None` if the policy is unreadable.
    pub fn seconds(&self) -> Option<u64> {
        self.policy.delete_after_seconds
    }

    /// Returns whether the recording has ended and matches the selector.
    pub fn selects(&self, recording: &RecordingView, now_unix_ms: u64) -> bool {
        recording.state != RecordingState::Recording && recording.matches(&self.selector, now_unix_ms)
    }

    /// Returns whether the rule selects the recording, or may do so once its age or replay results have changed.
    fn may_select(&self, recording: &RecordingView, now_unix_ms: u64) -> bool {
        let is_unknown = |key: &str| changes_by_itself(key) && !recording.labels.contains_key(key);
        recording.matches(&self.selector.without(is_unknown), now_unix_ms)
    }

    fn has_changing_terms(&self) -> bool {
        self.selector.terms().iter().any(|term| changes_by_itself(term.key()))
    }

    fn may_delete(&self, recording: &RecordingView) -> bool {
        self.needed_labels.iter().all(|key| recording.labels.contains_key(*key))
    }

    /// Returns an age in seconds that every expired recording of this rule exceeds, or `None` if the rule is unreadable.
    pub fn shortest_lifetime(&self, policies: &[Retention]) -> Option<u64> {
        let terms = self.selector.terms();
        let wider =
            policies.iter().filter(|other| other.selector.terms().iter().all(|term| terms.contains(term)));
        self.seconds().map(|own| wider.filter_map(Retention::seconds).fold(own, u64::max))
    }

    /// Returns the number of recordings that a run may delete without a confirmation. After a stop, the policy's share
    /// no longer applies, because new recordings would raise it until it covers the deletions that nobody has
    /// confirmed.
    fn unconfirmed_limit(&self, selected: u64) -> u64 {
        if self.was_stopped { DELETIONS_ALWAYS_ALLOWED } else { self.policy.deletion_limit(selected) }
    }

    /// Returns the number of recordings that a run may delete if a user has confirmed `confirmed` deletions. It has a
    /// margin for those that have expired since the user counted.
    fn confirmed_limit(&self, selected: u64, confirmed: u64) -> u64 {
        confirmed.saturating_add(self.policy.deletion_limit(selected).min(confirmed))
    }
}

impl Lifetime<'_> {
    /// Returns whether the recording is older than this.
    pub fn is_over(self, recording: &RecordingView, now_unix_ms: u64) -> bool {
        now_unix_ms.saturating_sub(recording.created_unix_ms) > self.seconds.saturating_mul(1000)
    }

    /// Returns whether this is shorter than `other`, where `None` is an unlimited lifetime.
    pub fn is_shorter_than(self, other: Option<Lifetime<'_>>) -> bool {
        other.is_none_or(|other| self.seconds < other.seconds)
    }
}

impl Expiry {
    /// Determines the recordings that a run of `rule` deletes, after a user has confirmed `confirmed` deletions.
    ///
    /// `policies` are the rules of all policies, and include `rule` if it is a policy. `recordings` must include those
    /// that any of the rules selects, and must have their replay results if [`needs_replay_results`] says so.
    pub fn decide(
        rule: &Retention,
        policies: &[Retention],
        recordings: &[RecordingView],
        confirmed: u64,
        now_unix_ms: u64,
    ) -> Expiry {
        let mut survey = Survey::new(rule, policies, now_unix_ms);
        for recording in recordings {
            survey.add(recording);
        }
        survey.decide(confirmed)
    }

    /// Returns whether the rule's own deletion limit stops the run.
    pub fn exceeds_limit(&self) -> bool {
        self.expired.len() as u64 > self.limit
    }

    /// Explains why the run keeps some expired recordings, if another policy is the reason.
    pub fn explain_stopped_by(&self) -> Option<String> {
        let (policy, count) = self.stopped_by.as_ref()?;
        Some(format!(
            "the deletion limit of policy {policy} keeps {} of the expired recordings; list them with \
             `heddle policy run {policy} --dry-run`, and if they should be deleted, run \
             `heddle policy run {policy} --confirm-delete {count}`",
            self.expired.len() - self.deleted.len()
        ))
    }
}

impl<'a> Survey<'a> {
    /// Starts a survey. See [`Expiry::decide`] for the arguments, and for the recordings that it needs.
    pub fn new(rule: &'a Retention, policies: &'a [Retention], now_unix_ms: u64) -> Survey<'a> {
        let expired = Expired::default();
        Survey { rule, policies, now_unix_ms, own: Tally::default(), others: BTreeMap::new(), expired }
    }

    /// Counts a recording, and returns whether it has expired under the rule.
    pub fn add(&mut self, recording: &RecordingView) -> bool {
        let Survey { rule, policies, now_unix_ms, .. } = *self;
        for other in policies.iter().filter(|other| other.name() != rule.name()) {
            self.others.entry(other.name()).or_default().add(other, policies, recording, now_unix_ms);
        }
        let is_expired = self.own.add(rule, policies, recording, now_unix_ms);
        if is_expired {
            self.expired.add(policies, recording, now_unix_ms);
        }
        is_expired
    }

    /// Returns the deletions of a run, after a user has confirmed `confirmed` deletions.
    pub fn decide(self, confirmed: u64) -> Expiry {
        self.expired.decide(self.rule, self.policies, self.own, &self.others, confirmed)
    }
}

impl Tally {
    /// Counts a recording for `rule`, and returns whether it has expired.
    pub fn add(
        &mut self,
        rule: &Retention,
        policies: &[Retention],
        recording: &RecordingView,
        now_unix_ms: u64,
    ) -> bool {
        if !rule.selects(recording, now_unix_ms) {
            return false;
        }
        let lifetime = lifetime(policies.iter().chain([rule]), recording, now_unix_ms);
        let is_expired =
            rule.may_delete(recording) && lifetime.is_some_and(|one| one.is_over(recording, now_unix_ms));
        self.selected += 1;
        self.expired += u64::from(is_expired);
        is_expired
    }

    /// Returns whether the rule may delete the expired recordings unconfirmed. More unexpired recordings then change
    /// no decision.
    pub fn is_within_limit_of(self, rule: &Retention) -> bool {
        self.expired <= rule.unconfirmed_limit(self.selected)
    }
}

impl Expired {
    /// Adds a recording that has expired.
    pub fn add(&mut self, policies: &[Retention], recording: &RecordingView, now_unix_ms: u64) {
        let selecting = (0..policies.len()).filter(|at| policies[*at].selects(recording, now_unix_ms));
        self.by_policies.entry(selecting.collect()).or_default().push(recording.id);
        self.ids.push(recording.id);
    }

    /// Returns the policies other than `rule` whose limits may keep some of the recordings.
    pub fn other_policies<'a>(&self, rule: &Retention, policies: &'a [Retention]) -> Vec<&'a Retention> {
        let selecting = BTreeSet::from_iter(self.by_policies.keys().flatten());
        selecting.into_iter().map(|at| &policies[*at]).filter(|other| other.name() != rule.name()).collect()
    }

    /// Like [`Expiry::decide`]. `own` is the tally of `rule`, and `others` has those of [`Expired::other_policies`].
    pub fn decide(
        self,
        rule: &Retention,
        policies: &[Retention],
        own: Tally,
        others: &BTreeMap<&str, Tally>,
        confirmed: u64,
    ) -> Expiry {
        let Expired { ids, mut by_policies } = self;
        let confirmed_limit = rule.confirmed_limit(own.selected, confirmed);
        let limit = rule.unconfirmed_limit(own.selected).max(confirmed_limit);
        let mut expiry = Expiry { selected: own.selected, expired: ids, limit, ..Expiry::default() };
        if expiry.exceeds_limit() {
            return expiry;
        }
        // A confirmation overrides the limits of all policies. Two stopped policies could otherwise block each other.
        if expiry.expired.len() as u64 > confirmed_limit {
            for (at, other) in policies.iter().enumerate() {
                let Some(tally) = others.get(other.name()).filter(|tally| !tally.is_within_limit_of(other))
                else {
                    continue;
                };
                let before = by_policies.len();
                by_policies.retain(|selecting, _| !selecting.contains(&at));
                if by_policies.len() < before {
                    expiry.stopped_by.get_or_insert((other.name().into(), tally.expired));
                }
            }
        }
        for (selecting, ids) in by_policies {
            let rules = selecting.iter().map(|at| &policies[*at]).chain([rule]);
            let grace = rules.map(|rule| rule.policy.grace_seconds.unwrap_or(GRACE_SECONDS)).max();
            expiry.deleted.extend(ids.into_iter().map(|id| (id, grace.unwrap_or(GRACE_SECONDS))));
        }
        expiry
    }
}

/// Returns the age at which `rules` delete a recording, or `None` if they never do.
///
/// Recordings under legal hold and stored emulators never expire. A stored emulator is older than the recordings that
/// need it, so it would otherwise expire before they do. A recording with a [misspelled hold](is_misspelled_hold) does
/// not expire either, because its owner may believe that it is protected.
pub fn lifetime<'a>(
    rules: impl IntoIterator<Item = &'a Retention>,
    recording: &RecordingView,
    now_unix_ms: u64,
) -> Option<Lifetime<'a>> {
    lifetime_under(rules.into_iter().filter(|rule| rule.selects(recording, now_unix_ms)), recording)
}

fn lifetime_under<'a>(
    selecting: impl Iterator<Item = &'a Retention>,
    recording: &RecordingView,
) -> Option<Lifetime<'a>> {
    let mut seconds = 0;
    let mut deleter = None;
    for rule in selecting {
        seconds = seconds.max(rule.seconds()?);
        if rule.may_delete(recording) {
            deleter = deleter.max(Some((rule.seconds(), rule.name())));
        }
    }
    let (_, policy) = deleter?;
    // Users also put the label `emulator` on ordinary recordings.
    let is_emulator = |key: &String| key == EMULATOR && recording.committed_events == 0;
    let never_expires = |key: &String| key == HOLD || is_emulator(key) || is_misspelled_hold(key);
    (!recording.labels.keys().any(never_expires)).then_some(Lifetime { policy, seconds })
}

/// Returns a recording's new lifetime if the policies delete it sooner after its labels have changed, or may do so
/// once its age or replay results have changed too. Without `before`, the recording is new.
pub fn shortened_lifetime<'a>(
    policies: &'a [Retention],
    before: Option<&RecordingView>,
    after: &RecordingView,
    now_unix_ms: u64,
) -> Option<Lifetime<'a>> {
    let compare = |of: &dyn Fn(&RecordingView) -> Option<Lifetime<'a>>| {
        of(after).filter(|new| new.is_shorter_than(before.and_then(of)))
    };
    compare(&|recording| lifetime(policies, recording, now_unix_ms)).or_else(|| {
        // Try the futures in which at most one of the policies with a term such as `age>30d` selects the recording.
        let changing = policies.iter().filter(|rule| rule.has_changing_terms()).map(Some);
        changing.chain([None]).find_map(|chosen| {
            let rules = policies.iter().filter(|rule| !rule.has_changing_terms()).chain(chosen);
            compare(&|recording| {
                lifetime_under(
                    rules.clone().filter(|rule| rule.may_select(recording, now_unix_ms)),
                    recording,
                )
            })
        })
    })
}

/// Returns whether the field `key` of a finished recording can change without a change of its labels.
fn changes_by_itself(key: &str) -> bool {
    key == "age" || key == "snapshots" || RecordingView::RESULT_FIELDS.contains(&key)
}

/// Returns whether the selector of one of the rules uses a recording's replay results.
pub fn needs_replay_results(rules: &[Retention]) -> bool {
    rules.iter().any(|rule| RecordingView::needs_replay_results(&rule.selector))
}

/// Returns the labels that a recording must have for `selector` to delete it. A term such as `verified=yes` or
/// `outcome=passed` also matches the built-in field of that name, which a user who deletes by their own label does not expect.
pub fn labels_needed_to_delete(selector: &Selector) -> Vec<&'static str> {
    let is_tested = |key: &&str| {
        let mut terms = selector.terms().iter();
        terms.any(|term| term.key() == *key && !term.is_negative() && term.values() != ["unreplayable"])
    };
    [RecordingView::VERIFIED, RunOutcome::FIELD].into_iter().filter(is_tested).collect()
}

/// Returns whether a label's key differs from [`HOLD`], but only in case, in punctuation and by at most one typo.
pub fn is_misspelled_hold(key: &str) -> bool {
    let letters = |text: &str| -> String {
        text.chars().filter(|c| c.is_alphanumeric()).map(|c| c.to_ascii_lowercase()).collect()
    };
    key != HOLD && strsim::osa_distance(&letters(key), &letters(HOLD)) <= 1
}

#[cfg(test)]
mod tests;
