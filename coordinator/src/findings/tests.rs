//! Tests of grouping, the choice of hunts, baselines, and the comparison after an accepted difference.

use super::*;
use heddle_proto::finding::Classification;
use heddle_proto::report::Repeated;
use heddle_proto::verdict::Side;
use heddle_proto::{DivergenceKind, Position, verdict};
use serde_json::json;

/// The length of a recording.
const END: u64 = 1000;
const BIT_5: &str = "a0 (0x1 / 0x21)";
const IDE: &str = "0000:00:01.1/ide.0 bmdma[0]/cmd 0x8 / 0x0";
const VIRTIO: &str = "0000:00:05.0/virtio-blk.0 virtio [85]=03 / [85]=00";

/// A fault of a simulated candidate: the icount at which the states first differ, and the line that a hunt reports.
type Fault = (u64, &'static str);

/// A simulated batch. A replay notices the faults of a span in the state at its end.
#[derive(Clone)]
struct Batch {
    against: &'static str,
    /// The number and the faults of each recording.
    recordings: Vec<(u8, Vec<Fault>)>,
    /// The icounts at which spans end.
    ends: Vec<u64>,
    options: ReplayOptions,
    min_compared: Share,
    /// The number of instructions by which a temporary snapshot comes too late.
    snapshot_delay: u64,
    explanation: Option<Explanation>,
}

impl Batch {
    fn new(against: &'static str, faults: &[Fault]) -> Batch {
        Batch {
            against,
            recordings: vec![(1, faults.into())],
            ends: vec![END],
            options: ReplayOptions::default(),
            min_compared: Share::ALL,
            snapshot_delay: 0,
            explanation: None,
        }
    }

    /// Like [`Batch::new`], for another recording.
    fn elsewhere(against: &'static str, faults: &[Fault]) -> Batch {
        Batch { recordings: vec![(2, faults.into())], ..Batch::new(against, &[]) }
    }

    fn faults(&self, recording: RecordingId, span: &Range<u64>) -> Vec<Fault> {
        let (_, faults) = self.recordings.iter().find(|(number, _)| *number == recording.0[0]).unwrap();
        faults.iter().copied().filter(|(icount, _)| span.start < *icount && *icount <= span.end).collect()
    }

    fn diverged(&self, recording: RecordingId, span: Range<u64>) -> Option<Diverged> {
        let faults = self.faults(recording, &span);
        let side = Side { what: format!("{faults:?}"), role: None, icount: span.end };
        let divergence = Divergence {
            kind: DivergenceKind::State,
            position: Position { icount: span.end, event: span.end },
            expected: side.clone(),
            found: side,
            last_good: Position::default(),
            pc: 0,
            hart: None,
            device: None,
        };
        (!faults.is_empty()).then_some(Diverged { span, divergence, digest: None })
    }

    fn analysis(&self, accepted: &[Finding]) -> Analysis {
        let replay = |(number, _): &(u8, _)| {
            let recording = RecordingId([*number; 16]);
            let spans = [0].iter().chain(&self.ends).zip(&self.ends).map(|(from, to)| *from..*to);
            Replay {
                job: format!("b.{number:06}"),
                recording,
                name: format!("r{number}"),
                icounts: 0..END,
                build: "old".into(),
                against: self.against.into(),
                matched: spans.clone().filter(|span| self.faults(recording, span).is_empty()).collect(),
                diverged: spans.filter_map(|span| self.diverged(recording, span)).collect(),
            }
        };
        Analysis::new(self.recordings.iter().map(replay).collect(), baseline(accepted), self.options)
    }

    fn hunt(&self, hunt: &Hunt) -> Hunted {
        let from = hunt.from_icount + hunt.until.map_or(0, |_| self.snapshot_delay);
        let end = *self.ends.iter().find(|end| **end > from).unwrap();
        let Some(diverged) = self.diverged(hunt.recording, from..end) else {
            return Hunted::Matched { from };
        };
        let (icount, line) = self.faults(hunt.recording, &diverged.span)[0];
        let finding = verdict::Finding {
            icount,
            instruction: "mul".into(),
            kind: "state".into(),
            contents: (!line.starts_with("side")).then(|| Hash::of(line.as_bytes())),
            differs: line.split(", ").map(String::from).collect(),
            ..Default::default()
        };
        let result = Some(HuntResult { finding: Some(finding), ..HuntResult::default() });
        Hunted::Diverged(Box::new(Found { diverged, result, explanation: self.explanation.clone() }))
    }

    /// Runs the batch, and returns its findings and the number of its hunts.
    fn run_and_count(&self, accepted: &[Finding]) -> (Vec<Finding>, usize) {
        let mut analysis = self.analysis(accepted);
        let mut hunts = 0;
        while let Some(hunt) = analysis.next_hunt() {
            hunts += 1;
            analysis.apply_hunt(&hunt, self.hunt(&hunt));
        }
        let mut findings = analysis.findings(self.min_compared);
        baseline(accepted).mark_known(&mut findings);
        (findings, hunts)
    }

    fn run(&self, accepted: &[Finding]) -> Vec<Finding> {
        self.run_and_count(accepted).0
    }

    /// Describes the result for a user: the new findings, or else the gap that keeps the batch from passing.
    fn result(&self, accepted: &[Finding]) -> String {
        let findings = self.run(accepted);
        let new = findings.iter().filter(|finding| !finding.is_known);
        let new = Vec::from_iter(
            new.map(|finding| format!("{} at {}", finding.cause.differs.join(", "), finding.icount)),
        );
        match findings.iter().flat_map(|finding| &finding.occurrences).find(|one| !one.is_compared()) {
            _ if !new.is_empty() => format!("new: {}", new.join("; ")),
            Some(one) => {
                let coverage = one.coverage.unwrap();
                format!("{:?} after {}", coverage.gap.unwrap(), coverage.compared_instructions)
            }
            None => "pass".into(),
        }
    }
}

/// Returns the baseline of findings that have been stored and read again.
fn baseline(accepted: &[Finding]) -> Baseline {
    Baseline::new(serde_json::from_value::<Vec<Finding>>(json!(accepted)).unwrap())
}

/// Returns the findings of a batch in the form in which release 0.8.0 stored them.
fn as_released(mut findings: Vec<Finding>) -> Vec<Finding> {
    for finding in &mut findings {
        finding
            .cause
            .differs
            .iter_mut()
            .for_each(|name| name.truncate(name.find([' ', ':']).unwrap_or(name.len())));
        for occurrence in &mut finding.occurrences {
            let Some(evidence) = &occurrence.evidence else { continue };
            let origin = evidence
                .origin
                .as_ref()
                .map(|origin| json!({ "icount": origin.icount, "bits": origin.bits }));
            let evidence =
                json!({ "symptom": evidence.symptom, "emulator": evidence.emulator, "origin": origin });
            let stored = json!({ "id": occurrence.id, "icount": occurrence.icount, "evidence": evidence });
            *occurrence = serde_json::from_value(stored).unwrap();
        }
    }
    findings
}

#[test]
fn divergences_that_differ_only_in_values_are_one_finding() {
    let recordings =
        vec![(3, vec![(70, IDE)]), (2, vec![(60, "a0 (0x3 / 0x4)")]), (1, vec![(50, BIT_5), (90, IDE)])];
    let batch = Batch { recordings, ..Batch::new("new", &[]) };
    let findings = batch.run(&[]);
    let summary =
        |finding: &Finding| format!("{}: {}", finding.recordings.join(" "), finding.cause.differs[0]);
    assert_eq!(
        Vec::from_iter(findings.iter().map(summary)),
        ["r1 r2: a0", "r3: 0000:00:01.1/ide.0 bmdma[0]/cmd"]
    );
    assert_eq!((findings[0].icount, findings[0].occurrences[0].icount), (50, END));
    assert_eq!(
        findings[0].next_step(),
        format!("heddle hunt {} --against new", RecordingId([1; 16]).short())
    );

    let (limited, hunts) =
        Batch { options: ReplayOptions { hunts: 1, ..batch.options }, ..batch }.run_and_count(&[]);
    assert_eq!(
        (hunts, limited[0].recordings.join(" "), &limited[0].cause.instruction),
        (1, "r2 r3".into(), &None)
    );
}

#[test]
fn order_of_results_does_not_matter() {
    let accepted = Batch::new("new", &[(20, BIT_5)]).run(&[]);
    let recordings =
        Vec::from_iter((1..=4).map(|number| (number, vec![(20, BIT_5), (30, BIT_5), (600, IDE)])));
    let batch = Batch { recordings, ends: vec![500, END], ..Batch::new("newer", &[]) };
    let mut analysis = batch.analysis(&accepted);
    while let Some(hunt) = analysis.waiting.pop_back() {
        analysis.apply_hunt(&hunt, batch.hunt(&hunt));
    }
    let mut backward = analysis.findings(Share::ALL);
    baseline(&accepted).mark_known(&mut backward);
    assert_eq!(backward, batch.run(&accepted));
}

#[test]
fn divergence_that_does_not_repeat_is_flaky() {
    let batch = Batch::new("new", &[(20, BIT_5)]);
    for (is_same, expected) in [
        (None, Classification::Flaky),
        (Some(false), Classification::Flaky),
        (Some(true), Classification::Defect),
    ] {
        let mut analysis = batch.analysis(&[]);
        let hunt = analysis.next_hunt().unwrap();
        let Hunted::Diverged(mut found) = batch.hunt(&hunt) else { panic!() };
        found.result.as_mut().unwrap().repeated =
            is_same.map(|same| Repeated { first: "one".into(), node: "two".into(), same });
        analysis.apply_hunt(
            &hunt,
            if is_same.is_some() { Hunted::Diverged(found) } else { Hunted::Matched { from: 0 } },
        );
        if let Some(unsplit) = analysis.next_hunt() {
            analysis.apply_hunt(&unsplit, Hunted::Matched { from: 0 });
        }
        assert_eq!(analysis.findings(Share::ALL)[0].classification, expected);
    }
}

#[test]
fn hunt_that_misses_the_divergence_is_repeated_without_snapshots() {
    let batch = Batch { ends: vec![500, END], ..Batch::new("new", &[(20, IDE), (600, BIT_5)]) };
    for misses_all in [false, true] {
        let mut analysis = batch.analysis(&[]);
        let hunt = analysis.next_hunt().unwrap();
        let later = batch.hunt(&Hunt { from_icount: 500, ..hunt.clone() });
        analysis.apply_hunt(&hunt, if misses_all { Hunted::Matched { from: 0 } } else { later });
        let unsplit = analysis.next_hunt().unwrap();
        assert_eq!((unsplit.from_icount, unsplit.until), (0, Some(500)));
        analysis.apply_hunt(&unsplit, batch.hunt(&unsplit));
        let finding = &analysis.findings(Share::ALL)[0];
        assert_eq!((finding.icount, finding.classification), (20, Classification::Defect));
    }
}

#[test]
fn stall_is_identified_by_its_symptom_and_leaves_its_instruction_uncompared() {
    let stall = (20, "side B stands still");
    let accepted = Batch::new("new", &[stall]).run(&[]);
    assert_eq!(Batch::new("newer", &[stall]).result(&accepted), "NoSnapshot after 999");
    assert_eq!(Batch::new("newer", &[stall, (20, "page 0x1000")]).result(&accepted), "new: side at 20");
}

#[test]
fn comparison_goes_on_after_an_accepted_difference() {
    let accepted = Batch::new("new", &[(20, BIT_5), (700, IDE)]).run(&[]);
    let ide = "0000:00:01.1/ide.0 bmdma[0]/cmd";
    for ends in [vec![END], vec![20, 500, END]] {
        for (against, faults, expected) in [
            ("newer", &[(20, BIT_5)][..], "pass".to_string()),
            ("newer", &[(20, BIT_5), (21, BIT_5), (END, BIT_5)], "pass".into()),
            ("new", &[(20, BIT_5), (700, IDE)], format!("new: {ide} at 700")),
            ("newer", &[(20, BIT_5), (30, BIT_5), (31, IDE)], format!("new: {ide} at 31")),
            ("newer", &[(10, IDE), (20, BIT_5)], format!("new: {ide} at 10")),
        ] {
            let batch = Batch { ends: ends.clone(), ..Batch::new(against, faults) };
            assert_eq!(batch.result(&accepted), expected, "{faults:?} in {ends:?}");
        }
    }
    let findings = Batch::new("new", &[(20, BIT_5), (700, IDE)]).run(&accepted);
    let hidden = findings.iter().find(|finding| !finding.is_known).unwrap();
    assert!(hidden.next_step().ends_with("--against new --from 20"), "{hidden:?}");
}

#[test]
fn uncompared_instructions_do_not_pass() {
    let once = Batch::new("new", &[(20, BIT_5)]);
    let accepted = once.run(&[]);
    assert!(!accepted[0].occurrences[0].is_compared(), "accepting a batch does not compare the rest of it");
    let often = Batch::new("newer", &[(100, BIT_5), (500, BIT_5), (900, BIT_5)]);
    let options = |hunts, restarts| ReplayOptions { hunts, restarts };
    let share = |text: &str| text.parse().unwrap();
    for (batch, expected) in [
        (Batch { options: options(1, 3), ..often.clone() }, "pass"),
        (Batch { options: options(1, 2), ..often.clone() }, "RestartLimit after 900"),
        (Batch { options: options(1, 2), min_compared: share("90%"), ..often.clone() }, "pass"),
        (
            Batch { options: options(1, 2), min_compared: share("91%"), ..often.clone() },
            "RestartLimit after 900",
        ),
        (Batch { snapshot_delay: 1, ..often }, "NoSnapshot after 997"),
        (Batch { against: "newer", options: options(0, 8), ..once.clone() }, "NotLocated after 0"),
    ] {
        assert_eq!(batch.result(&accepted), expected);
    }
    let mut analysis = once.analysis(&accepted);
    let hunt = analysis.next_hunt().unwrap();
    assert_eq!((hunt.from_icount, hunt.until), (20, Some(END)), "the same emulator needs no second search");
    analysis.apply_hunt(&hunt, Hunted::Failed);
    assert!(!analysis.findings(share("1%"))[0].occurrences[0].is_compared());
}

#[test]
fn accepted_finding_covers_only_the_same_fault() {
    let bits = "EAX 00000001 / 000000f7";
    let page = "page pc.ram 0x2000";
    // The columns are the accepted line, a later one, and whether that is known at the same position and elsewhere.
    for (first, second, here, elsewhere) in [
        (BIT_5, BIT_5, true, true),
        (BIT_5, "a0 (0x67 / 0x47)", false, true),
        (BIT_5, "a0 (0x1 / 0x3)", false, false),
        (BIT_5, "a1 (0x1 / 0x21)", false, false),
        (bits, "EAX 00000001 / 00000007", false, true),
        (IDE, IDE, true, true),
        (IDE, "0000:00:01.1/ide.0 bmdma[0]/status 0x8 / 0x0", false, false),
        (IDE, "0000:00:04.0/ide.0 bmdma[0]/cmd 0x8 / 0x0", false, false),
        (VIRTIO, VIRTIO, true, true),
        (VIRTIO, "0000:00:05.0/virtio-blk.0 virtio [99]=03 / [99]=00", false, false),
        ("memory at 0x8 0x1 / 0x2", "memory at 0x90 0x5 / 0x6", false, true),
        (page, page, true, false),
        (page, "page pc.ram 0x3000", false, false),
        ("disk0", "disk0", true, false),
        ("a0 (0x1 / 0x21), and 3 more", "a0 (0x1 / 0x21), and 3 more", true, false),
    ] {
        let accepted = Batch::new("new", &[(20, first)]).run(&[]);
        let passes = |batch: Batch| batch.result(&accepted) == "pass";
        assert_eq!(passes(Batch::new("newer", &[(20, second)])), here, "{first}, {second}");
        assert_eq!(passes(Batch::new("newer", &[(21, second)])), elsewhere, "{first}, {second}");
        assert_eq!(passes(Batch::elsewhere("newer", &[(20, second)])), elsewhere, "{first}, {second}");
    }
}

#[test]
fn explanation_tells_devices_and_writers_apart() {
    let traced = Explanation { bytes: "ec".into(), ..Explanation::default() };
    let reading = |device: &str| Explanation { device: Some(device.into()), ..traced.clone() };
    let storing = Explanation { stores: vec!["memory at 0x8 0x1 / 0x2".into()], ..traced.clone() };
    for (line, first, second, is_known) in [
        (BIT_5, reading("serial at offset 0x2"), reading("serial at offset 0x2"), true),
        (BIT_5, reading("serial at offset 0x2"), reading("rtc at offset 0x1"), false),
        (BIT_5, Explanation::default(), Explanation::default(), false),
        ("page pc.ram 0x0", storing.clone(), storing.clone(), true),
        ("page pc.ram 0x0", storing, traced.clone(), false),
    ] {
        let accepted = Batch { explanation: Some(first), ..Batch::new("new", &[(20, line)]) }.run(&[]);
        let later = Batch { explanation: Some(second.clone()), ..Batch::elsewhere("newer", &[(30, line)]) };
        assert_eq!(later.result(&accepted) == "pass", is_known, "{line} {second:?}");
    }
}

#[test]
fn wrong_output_of_the_blamed_instruction_is_part_of_the_finding() {
    let batch = Batch::new("new", &[(END, IDE)]);
    let accepted = batch.run(&[]);
    let mut replay = batch.analysis(&[]).replays.remove(0);
    replay.diverged[0].divergence.kind = DivergenceKind::Output;
    replay.diverged[0].divergence.device = Some("disk d".into());
    let mut analysis = Analysis::new(vec![replay], baseline(&accepted), batch.options);
    let hunt = analysis.next_hunt().unwrap();
    analysis.apply_hunt(&hunt, batch.hunt(&hunt));
    let finding = &analysis.findings(Share::ALL)[0];
    assert_eq!(finding.cause.differs[1], "output of disk d");
    assert!(!baseline(&accepted).covers_finding(finding));
    assert!(!finding.occurrences[0].is_compared(), "the instruction may have more wrong output");
}

#[test]
fn short_names_of_earlier_releases_cover_only_what_they_identify() {
    let register = "EBX 00000001 / 00000003, cpu.0 env.regs[3] 0x1 / 0x3";
    for (line, is_general) in [
        (BIT_5, true),
        (register, true),
        (IDE, false),
        ("serial.0 state/lsr 0x1 / 0x3", false),
        ("cpu.0 env.cr[2] 0x1 / 0x3", false),
        ("page pc.ram 0x2000", false),
        ("disk0", false),
    ] {
        let with_evidence = as_released(Batch::new("new", &[(20, line)]).run(&[]));
        // Release 0.5.0 stored no evidence.
        let mut without = with_evidence.clone();
        without[0].occurrences[0].evidence = None;
        for accepted in [with_evidence, without] {
            assert!(baseline(&accepted).covers_finding(&accepted[0]), "{line}");
            assert_eq!(Batch::new("newer", &[(21, line)]).result(&accepted) == "pass", is_general, "{line}");
            assert_eq!(Batch::new("newer", &[(20, line)]).result(&accepted), "pass", "{line}");
            assert_eq!(
                Batch::elsewhere("newer", &[(20, line)]).result(&accepted) == "pass",
                is_general,
                "{line}"
            );
        }
    }
    // A page now gives way to the instruction's stores.
    let stores = vec!["memory at 0x8 0x1 / 0x2".into()];
    let explanation = Some(Explanation { bytes: "89".into(), stores, ..Explanation::default() });
    let page = Batch::new("new", &[(20, "page pc.ram 0x0")]);
    let accepted = as_released(page.run(&[]));
    assert_eq!(Batch { against: "newer", explanation, ..page }.result(&accepted), "pass");

    let accepted = as_released(Batch::new("new", &[(20, IDE)]).run(&[]));
    assert!(
        Batch::new("newer", &[(20, VIRTIO)])
            .result(&accepted)
            .starts_with("new: 0000:00:05.0/virtio-blk.0 virtio[85]")
    );
}

#[test]
fn divergence_that_was_accepted_without_a_hunt_is_located_later() {
    let batch = Batch::new("new", &[(20, BIT_5), (40, IDE)]);
    let accepted = Batch { options: ReplayOptions { hunts: 0, restarts: 8 }, ..batch.clone() }.run(&[]);
    assert_eq!(batch.result(&accepted), "new: 0000:00:01.1/ide.0 bmdma[0]/cmd at 40");
    assert_eq!(Batch { against: "newer", ..batch }.result(&accepted), "new: a0 at 20");
}

#[test]
fn final_state_tells_apart_faults_that_miss_the_same_event() {
    let findings = |digest: u8| {
        let mut replay = Batch::new("new", &[(20, BIT_5)]).analysis(&[]).replays.remove(0);
        replay.diverged[0].divergence.kind = DivergenceKind::WrongIcount;
        replay.diverged[0].digest = Some(Hash([digest; 32]));
        Analysis::new(vec![replay], Baseline::default(), ReplayOptions::default()).findings(Share::ALL)
    };
    assert_eq!(
        [1, 2].map(|digest| baseline(&findings(1)).covers_finding(&findings(digest)[0])),
        [true, false]
    );
}
