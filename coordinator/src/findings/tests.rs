//! Tests of grouping, the choice of hunts, and baselines.

use super::*;
use heddle_proto::report::Repeated;
use heddle_proto::verdict::Side;
use heddle_proto::{Position, verdict};

/// Returns a divergence in the span that starts 10 instructions before `icount`.
fn divergence(kind: DivergenceKind, icount: u64, pc: u64) -> (u64, Divergence) {
    let side = || Side { what: "a check".into(), role: None, icount };
    let position = Position { icount, event: icount };
    let last_good = Position::default();
    (icount - 10, Divergence { kind, position, expected: side(), found: side(), last_good, pc, hart: None })
}

fn state(icount: u64, pc: u64) -> (u64, Divergence) {
    divergence(DivergenceKind::State, icount, pc)
}

fn replay(number: u8, instructions: u64, divergences: Vec<(u64, Divergence)>) -> Replay {
    Replay {
        job: format!("b.{number:06}"),
        recording: RecordingId([number; 16]),
        name: format!("r{number}"),
        instructions,
        build: "old".into(),
        against: "new".into(),
        divergences,
        digests: BTreeMap::new(),
    }
}

fn hunted(icount: u64, differs: &[&str]) -> HuntResult {
    let differs = differs.iter().map(ToString::to_string).collect();
    let difference = verdict::Finding {
        icount,
        instruction: "mul".into(),
        kind: "state".into(),
        differs,
        ..Default::default()
    };
    HuntResult { finding: Some(difference), ..HuntResult::default() }
}

fn analyze(replays: Vec<Replay>) -> Analysis {
    Analysis::new(replays, &Baseline::default())
}

fn names(findings: &[Finding]) -> Vec<String> {
    findings.iter().map(|finding| finding.recordings.join(" ")).collect()
}

#[test]
fn divergences_of_one_cause_are_one_finding() {
    let findings = analyze(vec![
        replay(1, 100, vec![state(50, 7)]),
        replay(2, 300, vec![state(60, 9)]),
        replay(3, 200, vec![state(70, 9), state(90, 11)]),
        replay(4, 50, vec![]),
    ])
    .findings();
    assert_eq!(names(&findings), ["r3 r2", "r1"]);
    assert_eq!(
        (findings[0].icount, findings[0].cause.pc, findings[0].cause.kind.as_str()),
        (70, Some(9), "state")
    );
    assert!(findings[0].affects(RecordingId([3; 16])) && !findings[1].affects(RecordingId([3; 16])));
    assert_eq!(
        findings[0].next_step(),
        format!("heddle hunt {} --against new", RecordingId([3; 16]).short())
    );
}

#[test]
fn order_of_results_does_not_matter() {
    let replays: Vec<Replay> = (1..=4).map(|number| replay(number, 100, vec![state(50, 7)])).collect();
    let forward = analyze(replays.clone());
    let backward = analyze(replays.into_iter().rev().collect());
    assert_eq!(forward.hunts(2), backward.hunts(2));
    assert_eq!(forward.findings(), backward.findings());
}

#[test]
fn hunts_merge_divergences_that_differ_only_in_values() {
    let mut analysis = analyze(vec![
        replay(1, 300, vec![state(50, 1)]),
        replay(2, 100, vec![state(60, 2)]),
        replay(3, 200, vec![state(70, 3)]),
    ]);
    let hunts = analysis.hunts(2);
    let chosen: Vec<_> = hunts.iter().map(|hunt| (hunt.replay_job.as_str(), hunt.from_icount)).collect();
    assert_eq!(chosen, [("b.000002", 50), ("b.000003", 60)]);
    analysis.apply_hunt(&hunts[0], JobOutcome::Diverged, &hunted(55, &["a0: 1 vs 2", "page 0x1000"]));
    analysis.apply_hunt(&hunts[1], JobOutcome::Diverged, &hunted(66, &["a0: 3 vs 4", "page 0x2000"]));
    let findings = analysis.findings();
    assert_eq!(names(&findings), ["r2 r3", "r1"]);
    let differs = vec!["a0".into(), "page".into()];
    assert_eq!(
        findings[0].cause,
        Cause { kind: "state".into(), instruction: Some("mul".into()), differs, pc: None }
    );
    assert_eq!((findings[0].icount, findings[0].occurrences[0].icount), (55, 60));
}

#[test]
fn divergence_that_does_not_repeat_is_flaky() {
    let repeated = |same| HuntResult {
        repeated: Some(Repeated { first: "one".into(), node: "two".into(), same }),
        ..HuntResult::default()
    };
    for (outcome, hunted, expected) in [
        (JobOutcome::Match, HuntResult::default(), Classification::Flaky),
        (JobOutcome::Diverged, repeated(false), Classification::Flaky),
        (JobOutcome::Diverged, repeated(true), Classification::Defect),
    ] {
        let mut analysis = analyze(vec![replay(1, 100, vec![state(50, 7)])]);
        analysis.apply_hunt(&analysis.hunts(1)[0], outcome, &hunted);
        assert_eq!(analysis.findings()[0].classification, expected);
    }
}

#[test]
fn build_that_fails_every_log_early_is_incompatible() {
    let early = |number| replay(number, 5000, vec![divergence(DivergenceKind::WrongKind, 999, 7)]);
    let analysis = analyze(vec![early(1), early(2), early(3)]);
    let findings = analysis.findings();
    assert_eq!((analysis.hunts(9), names(&findings)), (vec![], vec!["r1 r2 r3".to_string()]));
    assert_eq!(findings[0].classification, Classification::Incompatible);
    assert_eq!(findings[0].cause.kind, "new reads the log otherwise than old");

    let late = replay(3, 5000, vec![divergence(DivergenceKind::WrongKind, 1000, 7)]);
    for replays in [
        vec![early(1), early(2)],
        vec![early(1), early(2), late],
        vec![early(1), early(2), early(3), replay(4, 5000, vec![])],
    ] {
        assert_eq!(analyze(replays).findings()[0].classification, Classification::Defect);
    }
}

#[test]
fn accepted_finding_is_not_hunted_and_hides_nothing() {
    // Findings in the JSON format that release 0.5.0 stored.
    let note = serde_json::json!([{
        "kind": "state", "instruction": "mul", "differs": ["a0"], "pc": null, "standing": "defect", "known": false,
        "recordings": ["r1"], "icount": 45, "next": "heddle hunt 01010101 --against new",
        "places": [{ "id": RecordingId([1; 16]), "icount": 50 }],
    }]);
    let baseline = Baseline::new(serde_json::from_value::<Vec<Finding>>(note).unwrap());
    let replays = vec![
        replay(1, 100, vec![state(50, 7), state(90, 8)]),
        replay(2, 200, vec![state(60, 7), state(80, 7)]),
    ];
    let mut analysis = Analysis::new(replays, &baseline);
    let hunts = analysis.hunts(9);
    assert_eq!(hunts.iter().map(|hunt| hunt.from_icount).collect::<Vec<_>>(), [80, 50, 70]);
    for hunt in &hunts[1..] {
        analysis.apply_hunt(hunt, JobOutcome::Diverged, &hunted(55, &["a0: 1 vs 2"]));
    }
    let mut findings = analysis.findings();
    baseline.mark_known(&mut findings);
    assert_eq!(names(&findings), ["r1 r2", "r1"]);
    assert_eq!((findings[0].is_known, findings[0].occurrences.len(), findings[1].is_known), (true, 3, false));
}

/// Analyzes one divergence of a recording, which is noticed at instruction 50 with the wrong checksum `check`. A hunt, if
/// the analysis asks for one, finds `difference`. Returns the findings and the number of hunts.
fn analyze_fault(
    baseline: &Baseline,
    (recording, against, check): (u8, &str, &str),
    difference: Option<(u64, &str)>,
) -> (Vec<Finding>, usize) {
    let mut divergence = state(50, 7);
    divergence.1.found.what = check.into();
    let replay = Replay { against: against.into(), ..replay(recording, 100, vec![divergence]) };
    let mut analysis = Analysis::new(vec![replay], baseline);
    let hunts = analysis.hunts(1);
    if let (Some(hunt), Some((icount, line))) = (hunts.first(), difference) {
        analysis.apply_hunt(hunt, JobOutcome::Diverged, &hunted(icount, &[line]));
    }
    let mut findings = analysis.findings();
    baseline.mark_known(&mut findings);
    (findings, hunts.len())
}

#[test]
fn accepted_finding_covers_only_the_same_fault() {
    let bit_5 = Some((20, "a0 (0x1 / 0x21)"));
    let bits = Some((20, "EAX 00000001 / 000000f7"));
    for (accepted, replay, difference, is_known, hunts) in [
        (bit_5, (1, "new", "x"), bit_5, true, 0),
        (bit_5, (1, "newer", "x"), bit_5, true, 1),
        (bit_5, (1, "newer", "x"), None, true, 1),
        (bit_5, (2, "newer", "y"), Some((33, "a0 (0x67 / 0x47)")), true, 1),
        (bit_5, (1, "newer", "y"), Some((20, "a0 (0x1 / 0x3)")), false, 1),
        (bit_5, (1, "newer", "x"), Some((30, "a1 (0x1 / 0x21)")), false, 1),
        (bit_5, (1, "newer", "y"), bit_5, false, 1),
        (bit_5, (1, "newer", "y"), None, false, 1),
        (bits, (2, "newer", "y"), Some((33, "EAX 00000500 / 00000011")), true, 1),
        (bits, (1, "newer", "y"), Some((20, "EAX 00000001 / 00000007")), false, 1),
        (None, (1, "newer", "x"), bit_5, true, 0),
        (None, (1, "newer", "y"), None, false, 1),
    ] {
        let (findings, _) = analyze_fault(&Baseline::default(), (1, "new", "x"), accepted);
        let stored: Vec<Finding> = serde_json::from_value(serde_json::json!(findings)).unwrap();
        let (findings, hunted) = analyze_fault(&Baseline::new(stored), replay, difference);
        assert_eq!(
            (findings[0].is_known, hunted),
            (is_known, hunts),
            "{accepted:?} {replay:?} {difference:?}"
        );
    }
}

#[test]
fn final_state_tells_apart_faults_that_miss_the_same_event() {
    let findings = |digest: u8, baseline: &Baseline| {
        let missed = replay(1, 100, vec![divergence(DivergenceKind::WrongIcount, 50, 7)]);
        let replay = Replay { digests: [(40, Hash([digest; 32]))].into(), ..missed };
        let mut findings = Analysis::new(vec![replay], baseline).findings();
        baseline.mark_known(&mut findings);
        findings
    };
    let baseline = Baseline::new(findings(1, &Baseline::default()));
    assert_eq!([1, 2].map(|digest| findings(digest, &baseline)[0].is_known), [true, false]);
}
