//! Tests of the replays that decide a verdict, and of verification jobs.

use super::*;
use crate::work::summary;
use heddle_proto::SnapshotPlace;
use heddle_proto::verdict::Comparison;
use heddle_proto::verification::{FOLLOWER, VerificationState};

const QEMU: &str = "qemu-own";
const CANDIDATE: &str = "qemu-new";
const RELEASES: [&str; 2] = ["qemu-arm-10.0.2-old", "qemu-arm-11.1.4-new"];

fn offered() -> Vec<String> {
    ["b", QEMU, CANDIDATE, FOLLOWER, RELEASES[0], RELEASES[1]].map(String::from).into()
}

/// Returns a scheduler with the job `j`, and two nodes that can run it.
fn start(kind: JobKind, build: &str, against: &str, spans: u64) -> Scheduler {
    let mut job = scheduler_for_build(build, kind, spans).jobs["j"].clone();
    job.against = against.into();
    take_over(&job)
}

/// Returns a new scheduler that has read `job` from its stored form.
fn take_over(job: &Job) -> Scheduler {
    let mut s = Scheduler::new(100);
    for node in ["one", "two"] {
        s.handle_heartbeat(&v1::HeartbeatRequest { builds: offered(), ..heartbeat(node, &[]) }, 1);
    }
    s.take_over([serde_json::from_slice(&serde_json::to_vec(job).unwrap()).unwrap()], 1);
    s
}

/// Runs the next task. `result` is `m` for a match, a digit for a divergence at that event, `?` for an inconclusive
/// attempt, `!` for a missing emulator, or `u` for a span that cannot be adapted. Returns the task and its node.
fn run_next(s: &mut Scheduler, result: char) -> (v1::Task, &'static str) {
    let leased = ["one", "two"].into_iter().find_map(|node| Some((lease(s, node, &offered(), 0, 2)?, node)));
    let (task, node) = leased.expect("no task is waiting");
    let mut report = report(&task, node, 1);
    match result {
        'm' => {}
        '?' => report.error = "inconclusive: the host is overloaded".into(),
        '!' => (report.error, report.incompatible) = ("no such QEMU".into(), true),
        'u' => (report.error, report.incompatible) = (Judgement::unadaptable("no").to_string(), true),
        event => {
            let verdict = diverged_at(event.to_digit(10).unwrap().into());
            report.verdict = serde_json::to_vec(&TaskResult::Replay(verdict)).unwrap().into();
        }
    }
    assert!(s.handle_report(&report));
    (task, node)
}

#[test]
fn replays_decide_the_verdict_with_and_without_failovers() {
    use Conclusion::*;
    let yes = Some(VerificationState::Yes);
    let bad = Some(VerificationState::Unreplayable);
    // The results of the replays are in order. Those after the slash must run on the recording's own emulator.
    for (build, against, results, conclusion, outcome, remark, verified) in [
        (QEMU, QEMU, "m", Match, "match", None, yes),
        (QEMU, QEMU, "??m", Match, "match", None, yes),
        (QEMU, QEMU, "???", Inconclusive, "error", Some("overloaded"), None),
        (QEMU, QEMU, "11", Unreplayable, "diverged", Some("cannot replay"), bad),
        (QEMU, QEMU, "1mm", Match, "match", Some("did not repeat"), yes),
        (QEMU, QEMU, "1m2", Inconclusive, "error", Some("did not repeat"), None),
        (QEMU, QEMU, "1???", Inconclusive, "error", Some("could not be repeated"), None),
        ("b", "b", "11", Diverged, "diverged", None, bad),
        (QEMU, CANDIDATE, "m", Match, "match", None, None),
        (QEMU, CANDIDATE, "11/m", Diverged, "diverged", None, None),
        (QEMU, CANDIDATE, "1m1/m", Diverged, "diverged", Some("only 2 of 3"), None),
        (QEMU, CANDIDATE, "123/m", Diverged, "diverged", Some("different position"), None),
        (QEMU, CANDIDATE, "1mm", Inconclusive, "error", Some("did not repeat"), None),
        (QEMU, CANDIDATE, "11/2", Diverged, "diverged", None, None),
        (QEMU, CANDIDATE, "22/11", Unreplayable, "error", Some("cannot replay"), bad),
        (QEMU, CANDIDATE, "11/1m", Inconclusive, "error", Some("same divergence"), None),
        (QEMU, CANDIDATE, "11/!!!!", Inconclusive, "error", Some("baseline was not checked"), None),
    ] {
        for fails_over in [false, true] {
            let mut s = start(JobKind::Replay, build, against, 1);
            for (part, emulator) in results.split('/').zip([against, build]) {
                for result in part.chars() {
                    if fails_over {
                        s = take_over(&s.jobs["j"]);
                    }
                    assert_eq!(run_next(&mut s, result).0.against, emulator, "{results}");
                }
            }
            let job = s.jobs["j"].clone();
            let judgement = match &job.result {
                JobResult::Failed { error, incompatible } => {
                    Judgement::from_error(error, *incompatible).unwrap()
                }
                _ => job.judgement.clone().unwrap_or(Match.into()),
            };
            assert_eq!(
                (judgement.conclusion, &*job.outcome, job.tasks.len()),
                (conclusion, outcome, 1),
                "{results}"
            );
            assert_eq!(judgement.reason.is_some(), remark.is_some(), "{results}: {judgement}");
            assert!(judgement.to_string().contains(remark.unwrap_or_default()), "{results}: {judgement}");
            assert_eq!(judgement.is_missing_emulator(), results.contains('!'), "{results}");
            assert_eq!(s.take_changed().verified.pop().map(|note| note.state), verified, "{results}");
            let has_divergence = job.tasks[0].is_match() == Some(false);
            assert!(outcome == "error" || has_divergence == (outcome == "diverged"), "{results}");
            assert_eq!(s.tasks(), TaskCounts { waiting: 0, leased: 0 });
        }
    }
}

#[test]
fn only_a_whole_replay_can_blame_the_recording_for_a_snapshot() {
    use Conclusion::*;
    // The first span ends at event 5. The last span matches, and the replays after it decide the verdict.
    for (kind, against, results, conclusion) in [
        (JobKind::Replay, QEMU, "4m4", Unreplayable),
        (JobKind::Replay, QEMU, "5m5m", Match),
        (JobKind::Replay, QEMU, "5m577", Unreplayable),
        (JobKind::Replay, QEMU, "5m55", Unreplayable),
        (JobKind::Replay, CANDIDATE, "5m555m", Match),
        (JobKind::Replay, CANDIDATE, "5m55577m", Diverged),
        (JobKind::Replay, CANDIDATE, "5m5557777", Unreplayable),
        (JobKind::Hunt, QEMU, "55m", Match),
    ] {
        let mut job = start(kind, QEMU, against, 2).jobs["j"].clone();
        job.tasks[0].span.to_event = 5;
        let mut last = None;
        for result in results.chars() {
            assert_eq!(job.state, JobState::Running, "{results}");
            let mut s = take_over(&job);
            last = run_next(&mut s, result).0.span;
            job = s.jobs["j"].clone();
        }
        assert_ne!(job.state, JobState::Running, "{results}");
        assert_eq!(job.judgement.map_or(Match, |judgement| judgement.conclusion), conclusion, "{results}");
        assert_eq!(last.unwrap().to_event == 0, results.starts_with('5'), "{results}");
    }
}

#[test]
fn spans_share_one_whole_replay() {
    let mut job = start(JobKind::Replay, QEMU, QEMU, 4).jobs["j"].clone();
    job.tasks.iter_mut().take(3).for_each(|task| task.span.to_event = 5);
    let mut s = take_over(&job);
    // The second and third span diverge from their snapshots and from power-on.
    let mut wholes = 0;
    while s.jobs["j"].state == JobState::Running {
        let task = lease(&mut s, "one", &offered(), 0, 2).expect("the job has stalled");
        let span = task.span.clone().unwrap();
        wholes += usize::from(span.from_icount == 0 && span.to_event == 0);
        let verdict = if task.index > 0 && span.to_event == 5 { diverged_at(5) } else { verdict(1) };
        let verdict = serde_json::to_vec(&TaskResult::Replay(verdict)).unwrap().into();
        assert!(s.handle_report(&v1::ReportRequest { verdict, ..report(&task, "one", 1) }));
    }
    assert_eq!((wholes, &*s.jobs["j"].outcome), (1, "match"));
}

#[test]
fn one_replay_takes_the_place_of_the_spans_after_a_faulty_snapshot() {
    for (results, outcome) in [("m1mm", "match"), ("m1m22", "diverged"), ("m1m!!!!", "error")] {
        let mut job = start(JobKind::Replay, QEMU, QEMU, 6).jobs["j"].clone();
        let mut spans = vec![];
        let mut serial = vec![];
        for result in results.chars() {
            let mut s = take_over(&job);
            let span = run_next(&mut s, result).0.span.unwrap();
            spans.push((span.from_icount, span.to_icount));
            serial = s.take_changed().serial;
            job = s.jobs["j"].clone();
        }
        assert_eq!(spans[..4], [(0, 10), (10, 20), (0, 20), (0, 60)], "{results}");
        assert_eq!((&*job.outcome, serial.len()), (outcome, 1), "{results}");
    }
}

#[test]
fn only_the_first_difference_of_a_candidate_is_confirmed_from_power_on() {
    // The second and the third span diverge. Each item is the start of a replay, and whether the candidate runs it.
    let mut s = start(JobKind::Replay, QEMU, CANDIDATE, 3);
    let replays = Vec::from_iter("m121m2m".chars().map(|result| {
        let (task, _) = run_next(&mut s, result);
        (task.span.unwrap().from_icount, task.against == CANDIDATE)
    }));
    assert_eq!(replays, [(0, true), (10, true), (20, true), (0, true), (10, false), (20, true), (20, false)]);
    let matches = Vec::from_iter(s.jobs["j"].tasks.iter().map(Task::is_match));
    assert_eq!(matches, [true, false, false].map(Some));
}

#[test]
fn hunt_continues_from_its_temporary_snapshot() {
    let place = SnapshotPlace { icount: 4, event: 2, root: Hash([1; 32]), digest: Hash([2; 32]) };
    for (saved, outcome) in [(Some(place), "match"), (None, "error")] {
        let mut job = start(JobKind::Hunt, QEMU, CANDIDATE, 1).jobs["j"].clone();
        job.until = Some(10);
        job.tasks[0].snapshot_icount = Some(3);
        let mut s = take_over(&job);
        let task = lease(&mut s, "one", &offered(), 0, 2).unwrap();
        assert_eq!((&*task.kind, task.snapshot_icount), ("snapshot", 3));
        let verdict = serde_json::to_vec(&TaskResult::Snapshot(saved.clone())).unwrap().into();
        let report = v1::ReportRequest { verdict, ..report(&task, "one", 1) };
        assert!(s.handle_report(&report));
        if saved.is_some() {
            assert!(!s.handle_report(&report), "a repeated report must not end the replay");
            s = take_over(&s.jobs["j"]);
            let span = run_next(&mut s, 'm').0.span.unwrap();
            assert_eq!((span.from_icount, span.from_event, span.to_icount), (4, 2, 10));
        }
        assert_eq!((&*s.jobs["j"].outcome, s.jobs["j"].has_no_start()), (outcome, saved.is_none()));
    }
}

#[test]
fn min_compared_allows_only_for_spans_that_cannot_be_adapted() {
    for (results, share, outcome) in [
        ("mmmu", "75%", "match"),
        ("mmmu", "76%", "error"),
        ("mmmu", "100%", "error"),
        ("mmm???", "1%", "error"),
    ] {
        let mut job = start(JobKind::Replay, RELEASES[0], RELEASES[1], 4).jobs["j"].clone();
        job.min_compared = share.parse().unwrap();
        let mut s = take_over(&job);
        for result in results.chars() {
            run_next(&mut s, result);
        }
        assert_eq!(s.jobs["j"].outcome, outcome, "{results} {share}");
        assert!(
            s.take_changed().judged.is_empty(),
            "such a match must not become the recording's last result"
        );
    }
}

#[test]
fn retries_and_repeats_run_on_another_node() {
    for first in ['?', '1'] {
        let mut s = start(JobKind::Replay, QEMU, QEMU, 1);
        assert_eq!([run_next(&mut s, first).1, run_next(&mut s, 'm').1], ["one", "two"]);
    }
}

#[test]
fn unreplayable_span_is_not_reported_against_the_candidate() {
    let mut s = start(JobKind::Replay, "b", CANDIDATE, 2);
    while s.jobs["j"].state == JobState::Running {
        let tasks = &s.jobs["j"].tasks;
        let is_first_baseline =
            |task: &Task| task.is_baseline && task.confirms == Some(0) && task.state == TaskState::Waiting;
        let matching = tasks.iter().position(is_first_baseline);
        let (task, node) = ["one", "two"]
            .into_iter()
            .find_map(|node| Some((lease(&mut s, node, &offered(), 0, 2)?, node)))
            .unwrap();
        let verdict = if matching == Some(task.index as usize) { verdict(1) } else { diverged_at(1) };
        let verdict = serde_json::to_vec(&TaskResult::Replay(verdict)).unwrap().into();
        s.handle_report(&v1::ReportRequest { verdict, ..report(&task, node, 1) });
    }
    let job = &s.jobs["j"];
    assert_eq!(job.tasks.iter().map(Task::is_match).collect::<Vec<_>>(), [Some(false), None]);
    assert!(
        job.judgement.as_ref().unwrap().to_string().starts_with("diverged: another span is unreplayable")
    );
}

#[test]
fn hunt_narrows_a_qemu_divergence_only_if_the_baseline_matches() {
    for (results, phase, outcome) in [("11m", Phase::Narrowing, ""), ("1111", Phase::Done, "error")] {
        let mut s = start(JobKind::Hunt, QEMU, CANDIDATE, 1);
        for result in results.chars() {
            run_next(&mut s, result);
        }
        assert_eq!((s.jobs["j"].phase, &*s.jobs["j"].outcome), (phase, outcome));
    }
}

#[test]
fn hunt_starts_again_from_power_on_if_the_baseline_diverges_from_a_snapshot() {
    // The second span diverges twice. Its baseline diverges from the snapshot, but matches from power-on.
    for (results, phase) in
        [("m111m77m", Phase::Narrowing), ("m331m77m", Phase::Narrowing), ("m111mm", Phase::Tracing)]
    {
        let mut job = start(JobKind::Hunt, QEMU, CANDIDATE, 3).jobs["j"].clone();
        job.tasks[1].span.from_icount = 100;
        for result in results.chars() {
            let mut s = take_over(&job);
            run_next(&mut s, result);
            job = s.jobs["j"].clone();
        }
        let span = &job.tasks.last().unwrap().span;
        assert_eq!((job.phase, span.from_icount, span.to_event), (phase, 0, 0), "{results}");
    }
}

#[test]
fn only_a_node_that_can_follow_gets_an_open_recording() {
    let target = Target { build: "b".into(), against: "b".into(), ..Target::default() };
    let mut s = take_over(&Job::verification(target, None, "", 0, 0));
    assert!(lease(&mut s, "old", &builds(), 0, 2).is_none());
    let (task, _) = run_next(&mut s, 'm');
    assert_eq!((&*task.build, &*task.against), (FOLLOWER, "b"));
    assert_eq!(s.take_changed().verified[0].state, VerificationState::Yes);
}

#[test]
fn only_the_nearest_build_substitutes_and_only_for_the_recordings_own() {
    let own = "qemu-arm-7.2.22-aaa";
    let near = "qemu-arm-7.2.5-bbb";
    let far = "qemu-arm-8.0.0-ccc";
    for (offers, against, expected) in [
        ([far, near, own], own, Some(own)),
        ([far, near, "qemu-x86_64-7.2.22-aaa"], own, Some(near)),
        ([far, "qemu-arm-7.1.0-ddd", "qemu-arm-10.0.2-eee"], own, Some("qemu-arm-7.1.0-ddd")),
        ([far, "qemu-riscv32-7.2.22-aaa", "b"], own, Some(far)),
        ([far, near, own], "qemu-arm-7.2.22-fff", None),
    ] {
        let mut job = scheduler_for_build(own, JobKind::Replay, 1).jobs["j"].clone();
        job.against = against.into();
        let mut s = Scheduler::new(100);
        for build in offers {
            s.handle_heartbeat(
                &v1::HeartbeatRequest { builds: vec![build.into()], ..heartbeat(build, &[]) },
                1,
            );
        }
        s.take_over([serde_json::from_slice(&serde_json::to_vec(&job).unwrap()).unwrap()], 1);
        assert_eq!(s.can_run(own, against), expected.is_some());
        let leased =
            offers.into_iter().find(|build| lease(&mut s, build, &[build.to_string()], 0, 2).is_some());
        assert_eq!(leased, expected, "{offers:?}");
    }
}

#[test]
fn another_release_gets_no_retries_and_starts_at_power_on_only_for_its_first_difference() {
    // The results are those of three spans, and then of the further replays.
    for (results, outcome, from_power_on, remark) in [
        ("mum", "error", 0, "inconclusive: cannot adapt"),
        ("m1mm", "match", 1, "matched from power-on"),
        ("u1m1m", "diverged", 0, "another span is inconclusive: cannot adapt"),
        ("m111m1m", "diverged", 1, "1 of 3 spans matched"),
    ] {
        let mut s = start(JobKind::Replay, RELEASES[0], RELEASES[1], 3);
        results.chars().for_each(|result| drop(run_next(&mut s, result)));
        let job = &s.jobs["j"];
        assert_eq!(job.outcome, outcome, "{results}");
        assert_eq!(
            job.tasks.iter().filter(|task| task.snapshot_attempt.is_some()).count(),
            from_power_on,
            "{results}"
        );
        let judgement = crate::work::summary::judgement(job).unwrap();
        assert!(judgement.to_string().contains(remark), "{results}: {judgement}");
        assert_eq!(judgement.needs_other_emulator(), outcome == "error", "{results}");
    }
}

/// Runs the job `j`, with a failover before each task. Its replays on `against` report `verdict`, and all others match.
fn run_with(kind: JobKind, against: &str, waived: &[Comparison], verdict: &Verdict) -> Scheduler {
    let mut s = start(kind, QEMU, against, 2);
    s.jobs.get_mut("j").unwrap().waived = waived.iter().copied().collect();
    while s.jobs["j"].state == JobState::Running {
        s = take_over(&s.jobs["j"]);
        let task = lease(&mut s, "one", &offered(), 0, 2).or_else(|| lease(&mut s, "two", &offered(), 0, 2));
        let task = task.expect("the job has stalled");
        let node = s.jobs["j"].tasks[task.index as usize].node.clone();
        let is_first_span = task.span.as_ref().is_some_and(|span| span.to_icount == 10);
        let result = match &*task.kind {
            "lockstep" => TaskResult::Lockstep { finding: None, replayed_instructions: 0 },
            _ if task.against == against && is_first_span => TaskResult::Replay(verdict.clone()),
            _ => TaskResult::Replay(super::verdict(1)),
        };
        let verdict = serde_json::to_vec(&result).unwrap().into();
        assert!(s.handle_report(&v1::ReportRequest { verdict, ..report(&task, &node, 1) }));
    }
    s
}

fn lacking(mut verdict: Verdict, items: &[&str]) -> Verdict {
    items.iter().for_each(|item| verdict.add_not_compared(item));
    verdict
}

#[test]
fn candidate_needs_a_waiver_for_each_missing_comparison() {
    use Comparison::*;
    let all = Comparison::ALL.map(Comparison::item);
    // The last column has the names that the verdict asks to waive. Without any, the job matches.
    let cases: [(&str, &[&str], &[Comparison], &str); 8] = [
        (CANDIDATE, &all, &[], "output,packets,disks,folders,timers"),
        (CANDIDATE, &all, &[Output, Disks], "packets,folders,timers"),
        (CANDIDATE, &all, &Comparison::ALL, ""),
        (CANDIDATE, &["sent packets"], &[Disks], "packets"),
        (CANDIDATE, &["sent packets", "final state"], &[Packets], ""),
        (CANDIDATE, &["output to unconnected ports", "overwritten disk writes"], &[], ""),
        (CANDIDATE, &[], &[Timers], ""),
        (QEMU, &all, &[], ""),
    ];
    for (against, items, waived, wanted) in cases {
        for kind in [JobKind::Replay, JobKind::Hunt] {
            let case = format!("{kind} on {against} without {items:?}, waived {waived:?}");
            let mut s = run_with(kind, against, waived, &lacking(verdict(1), items));
            let job = s.jobs["j"].clone();
            let judgement = summary::judgement(&job).unwrap_or(Conclusion::Match.into());
            assert!(summary::found_no_divergence(&job), "{case}");
            if wanted.is_empty() {
                assert_eq!(summary::Verdict::of(&job), summary::Verdict::Match, "{case}");
                assert_eq!(judgement.not_compared().len(), items.len(), "{case}");
            } else {
                assert_eq!(summary::Verdict::of(&job), summary::Verdict::Inconclusive, "{case}");
                assert!(judgement.needs_other_emulator(), "{case}");
                assert!(judgement.to_string().ends_with(&format!("add --waive {wanted}")), "{judgement}");
                assert_eq!(judgement.not_compared().len(), wanted.split(',').count(), "{case}");
            }
            let needed_waiver = !waived.is_empty() && !items.is_empty();
            let is_stored = kind == JobKind::Replay && wanted.is_empty() && !needed_waiver;
            assert_eq!(s.take_changed().judged.len(), usize::from(is_stored), "{case}");
        }
    }
}

#[test]
fn substitute_needs_no_waiver() {
    let mut verdict = lacking(verdict(1), &["output"]);
    verdict.set_substitute(CANDIDATE);
    assert_eq!(run_with(JobKind::Replay, QEMU, &[], &verdict).jobs["j"].outcome, "match");
}

#[test]
fn accepting_a_divergence_is_no_waiver() {
    for waived in [&[][..], &[Comparison::Packets]] {
        let s = run_with(JobKind::Replay, CANDIDATE, waived, &lacking(diverged_at(1), &["sent packets"]));
        let job = &s.jobs["j"];
        assert_eq!(job.outcome, "diverged");
        let rest = job.judgement.as_ref().and_then(Judgement::without_divergence);
        assert_eq!(rest.map(|rest| rest.is_uncompared()), waived.is_empty().then_some(true));
    }
}
