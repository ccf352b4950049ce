//! Checks that every alert has rule tests and a runbook entry. `tests/chart` runs the rule tests.

use crate::tree::read;
use std::collections::BTreeSet;

/// Returns the word that follows each occurrence of `marker`, with the text up to the next occurrence.
fn sections<'a>(text: &'a str, marker: &str) -> Vec<(&'a str, &'a str)> {
    let split = |section: &'a str| section.split_once(|c: char| !c.is_alphanumeric()).unwrap();
    let sections: Vec<_> = text.split(marker).skip(1).map(split).collect();
    assert!(!sections.is_empty(), "found no {marker:?}");
    sections
}

#[test]
fn every_alert_is_tested_firing_and_not_firing() {
    let rules = read("helm/heddle/files/rules.yaml");
    let tests = read("helm/tests/rules.yaml");
    let fires = |case: &str| !case.split_once("exp_alerts:").unwrap().1.trim_start().starts_with("[]");
    let cases: BTreeSet<(&str, bool)> =
        sections(&tests, "alertname: ").into_iter().map(|(name, case)| (name, fires(case))).collect();
    for (name, _) in sections(&rules, "- alert: ") {
        assert!(cases.contains(&(name, true)), "helm/tests/rules.yaml has no test in which {name} fires");
        assert!(
            cases.contains(&(name, false)),
            "helm/tests/rules.yaml has no test in which {name} is silent"
        );
    }
}

#[test]
fn every_alert_links_to_its_runbook_entry() {
    let rules = read("helm/heddle/files/rules.yaml");
    let runbook = read("docs/runbook.md");
    let alerts = sections(&rules, "- alert: ");
    let entries = sections(&runbook, "\n## ");
    let names =
        |sections: &[(&str, &str)]| BTreeSet::from_iter(sections.iter().map(|(name, _)| name.to_string()));
    assert_eq!(names(&alerts), names(&entries), "the alerts and the entries of docs/runbook.md differ");
    for (name, rule) in alerts {
        let link = format!("runbook.md#{}", name.to_lowercase());
        assert!(rule.contains(&format!("runbook_url: docs/{link}\n")), "{name} does not link to docs/{link}");
    }
    for (name, entry) in entries {
        assert!(entry.contains("**Check.**") && entry.contains("**Fix.**"), "the entry {name} is incomplete");
    }
}
