//! Tests the decision to delete with tables of policies and recordings.

use super::*;
use serde_json::{Map, Value, json};

/// The current time. Ages are in seconds before it.
const NOW: u64 = 1_000_000;

fn rule(name: &str, selector: &str, seconds: u64) -> Retention {
    let name = name.into();
    let selector = Some(selector.into());
    let delete_after_seconds = Some(seconds);
    Retention::of(&Policy { name, selector, delete_after_seconds, ..Policy::default() }.into(), false)
        .unwrap()
}

fn recording(number: usize, labels: &str, age: u64) -> RecordingView {
    let labels: Map<String, Value> =
        labels.split_whitespace().map(|key| (key.into(), "yes".into())).collect();
    serde_json::from_value(json!({
        "name": "r", "id": format!("{number:032x}"), "state": "sealed", "committed_icount": 1, "committed_events": 1,
        "chunks": 1, "bytes_stored": 1, "bytes_raw": 1, "snapshots": 0, "epoch": 1, "build": "builtin-3",
        "labels": labels, "created_unix_ms": NOW - age * 1000, "verified": "yes",
    }))
    .unwrap()
}

/// Returns groups of recordings, each given by its size, labels and age.
fn recordings(groups: &[(usize, &str, u64)]) -> Vec<RecordingView> {
    let each = groups.iter().flat_map(|(count, labels, age)| std::iter::repeat_n((*labels, *age), *count));
    each.enumerate().map(|(number, (labels, age))| recording(number, labels, age)).collect()
}

#[test]
fn longest_age_applies_unless_the_recording_is_protected() {
    let policies =
        [rule("short", "ci,!keep", 10), rule("long", "release", 500), rule("good", "verified=yes,a", 90)];
    for (labels, expected) in [
        ("", None),
        ("ci", Some(("short", 10))),
        ("ci keep", None),
        ("ci release", Some(("long", 500))),
        ("ci legal-hold", None),
        ("ci legal_hold", None),
        ("ci emulator", Some(("short", 10))),
        // The built-in field `verified` keeps a recording, but only a label of that name deletes one.
        ("a", None),
        ("a ci", Some(("short", 90))),
        ("a verified", Some(("good", 90))),
    ] {
        let found = lifetime(&policies, &recording(0, labels, 0), NOW);
        assert_eq!(found.map(|lifetime| (lifetime.policy, lifetime.seconds)), expected, "{labels}");
    }
    let stored_emulator = RecordingView { committed_events: 0, ..recording(0, "ci emulator", 0) };
    assert_eq!(lifetime(&policies, &stored_emulator, NOW), None);
    let with_unreadable = [policies[0].clone(), Retention::unreadable("newer")];
    assert_eq!(lifetime(&with_unreadable, &recording(0, "ci", 0), NOW), None);
}

#[test]
fn limit_of_one_policy_binds_all_rules_until_a_user_confirms() {
    let policies = [rule("typo", "release", 10), rule("wide", "name", 30)];
    let all = recordings(&[(11, "release", 50), (1, "", 50), (40, "", 0)]);
    let decide = |rule: &Retention, confirmed| {
        let expiry = Expiry::decide(rule, &policies, &all, confirmed, NOW);
        (expiry.expired.len(), expiry.deleted.len(), expiry.stopped_by)
    };
    let by_typo = Some(("typo".to_string(), 11));
    assert_eq!(decide(&policies[0], 0), (11, 0, None));
    assert_eq!(decide(&policies[1], 0), (12, 1, by_typo.clone()));
    assert_eq!(decide(&policies[1], 2), (12, 1, by_typo.clone()));
    assert_eq!(decide(&rule("archive apply", "name", 1), 0), (12, 1, by_typo));
    assert_eq!(decide(&policies[0], 11), (11, 11, None));
    assert_eq!(decide(&policies[1], 12), (12, 12, None));
}

#[test]
fn command_with_a_longer_age_does_not_lift_the_limit_of_a_policy() {
    let all = recordings(&[(5, "release", 90), (6, "release", 50)]);
    let expiry =
        Expiry::decide(&rule("archive apply", "name", 60), &[rule("typo", "release", 10)], &all, 0, NOW);
    assert_eq!((expiry.expired.len(), expiry.deleted.len()), (5, 0));
}

#[test]
fn longest_grace_period_applies() {
    let with_grace = |name, selector, seconds| {
        Retention::of(&PolicySpec::new(rule(name, selector, 10).policy.policy, seconds), false).unwrap()
    };
    let policies = [
        with_grace("none", "name", Some(0)),
        with_grace("some", "a", Some(5)),
        with_grace("usual", "b", None),
    ];
    let all = recordings(&[(1, "", 50), (1, "a", 50), (1, "a b", 50)]);
    let deleted = Expiry::decide(&policies[0], &policies, &all, 0, NOW).deleted;
    assert_eq!(Vec::from_iter(deleted.into_values()), [0, 5, GRACE_SECONDS]);
}

#[test]
fn new_recordings_do_not_end_a_stop() {
    let all = recordings(&[(11, "", 50), (389, "", 0)]);
    let limit = |was_stopped, confirmed| {
        let rule = Retention { was_stopped, ..rule("p", "name", 10) };
        Expiry::decide(&rule, std::slice::from_ref(&rule), &all, confirmed, NOW).limit
    };
    assert_eq!([limit(false, 0), limit(true, 0)], [100, 10]);
    assert_eq!([1, 11, 120, u64::MAX].map(|confirmed| limit(true, confirmed)), [10, 22, 220, u64::MAX]);
}

#[test]
fn label_change_shortens_a_lifetime_even_before_the_recording_expires() {
    let policies = [
        rule("short", "ci,!keep", 10),
        rule("long", "release", 500),
        rule("late", "slow,age>1d,age<2d", 10),
        rule("good", "run,!keep,result=match", 10),
        rule("bad", "run,result=diverged", 500),
    ];
    for (before, after, expected) in [
        ("ci keep", "ci", true),
        ("", "ci", true),
        ("ci release", "ci", true),
        ("ci legal_hold", "ci", true),
        ("", "slow", true),
        ("run keep", "run", true),
        ("run", "run triaged", false),
        ("ci", "ci keep", false),
        ("ci", "ci triaged", false),
        ("release", "release ci", false),
    ] {
        let [old, new] = [before, after].map(|labels| recording(0, labels, 0));
        assert_eq!(
            shortened_lifetime(&policies, Some(&old), &new, NOW).is_some(),
            expected,
            "{before} > {after}"
        );
    }
}

#[test]
fn recognizes_misspelled_holds() {
    let spellings = ["legal_hold", "Legal-Hold", "legal.hold", "legalhold", "LEGAL HOLD", "legal-hold-"];
    let typos = ["legal-hodl", "legl-hold", "legall_hold", "legal-holds", "legal-held", "egal-hold"];
    for key in spellings.into_iter().chain(typos) {
        assert!(is_misspelled_hold(key), "{key}");
    }
    for key in [HOLD, "", "legal", "hold", "threshold", "local-hold", "legal-team", "legal-hole-s"] {
        assert!(!is_misspelled_hold(key), "{key}");
    }
}
