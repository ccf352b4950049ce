//! Judges invented runs, and passes them to a tally.
//!
//! A guest is written `TEST:START-END`, in seconds, with `@WORKER` for xdist or `@ATTEMPT` for nextest. A fixture
//! of pytest adds `@f`. A test of the report
//! is written `NAME:SECONDS`, with `!` if it failed, `~` if only its first attempt did, and `?` if it was skipped.

use super::super::tally::{RunId, Tally};
use super::super::verdict::Verdict;
use super::*;
use crate::args::KeepRecordings;
use crate::stand_in::report::State;
use crate::stand_in::test_name::{Harness, TestName};
use heddle_node::delivery::change::Action;
use heddle_proto::RecordingId;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::Duration;

fn pytest(name: &str, worker: &str) -> TestName {
    let harness = Harness::Pytest { worker: worker.replace('f', ""), is_fixture: worker.contains('f') };
    TestName { name: format!("t.py::{name}"), harness }
}

fn nextest(name: &str, attempt: &str) -> TestName {
    TestName { name: format!("t {name}"), harness: Harness::Nextest { attempt: attempt.parse().ok() } }
}

fn other(name: &str, _: &str) -> TestName {
    TestName { name: name.into(), harness: Harness::Other }
}

fn run(harness: fn(&str, &str) -> TestName, guests: &str, tests: &str, code: i32) -> Run {
    let guest = |word: &str| {
        let (word, extra) = word.split_once('@').unwrap_or((word, ""));
        let (name, life) = word.split_once(':').unwrap();
        let (start, end) = life.split_once('-').unwrap();
        let mut report = Report {
            base_name: "fw".into(),
            test: (!name.is_empty()).then(|| harness(name, extra)),
            started: Duration::from_secs(start.parse().unwrap()),
            ended: Some(Duration::from_secs(end.parse().unwrap())),
            ..Report::default()
        };
        report.guest.state = State::Recorded;
        report.guest.id = Some(RecordingId(rand::random()));
        report
    };
    let case = |word: &str| {
        let (name, rest) = word.split_once(':').unwrap();
        let (time, detail) = match rest.split_at(rest.find(['!', '~', '?']).unwrap_or(rest.len())) {
            (time, "!") => (time, "<failure message='hangs'/>"),
            (time, "~") => (time, "<flakyFailure message='hangs'/>"),
            (time, "?") => (time, "<skipped/>"),
            (time, _) => (time, ""),
        };
        format!("<testcase classname='t' name='{name}' time='{time}.0'>{detail}</testcase>")
    };
    let cases = String::from_iter(tests.split_whitespace().map(case));
    Run {
        verdict: Verdict { status: ExitStatus::from_raw(code << 8), signal: None, is_qemu: false },
        reports: guests.split_whitespace().map(guest).collect(),
        results: (!tests.is_empty()).then(|| Results::parse(&format!("<testsuite>{cases}</testsuite>"))),
        lacks_report: false,
        outer_tests: vec![],
    }
}

/// Returns a letter for each guest's outcome (passed, failed or unknown), in upper case if `--keep fail` keeps it.
fn letters(run: &Run) -> String {
    let letter = |guest: &JudgedGuest| {
        let letter = guest.outcome.map_or('u', |outcome| outcome.as_str().chars().next().unwrap());
        if guest.is_needed { letter.to_ascii_uppercase() } else { letter }
    };
    Judgement::new(run, &mut BTreeSet::new()).guests.iter().map(letter).collect()
}

#[test]
fn pytest_guest_is_deleted_only_if_it_served_passing_tests_alone() {
    for (case, guests, tests, code, expected) in [
        ("own guests", "a:0-2 b:3-5 c:6-8", "a:3 b:3! c:3", 1, "PFp"),
        ("shared", "a:0-8", "a:3 b:3! c:3", 1, "F"),
        ("shared, but started late in a long test", "a:7-9", "a:8 b:1!", 1, "U"),
        ("shared by another module", "a:0-5 c:6-11", "a:3 b:3 c:3 d:3!", 1, "PF"),
        ("own fixtures", "a:0-2@f b:3-5@f c:6-8@f", "a:3 b:3! c:3", 1, "PFp"),
        ("shared after the failure", "b:3-8 d:9-10", "a:3! b:3 c:3 d:3", 1, "pp"),
        ("shared until the harness may have broken off", "b:3-8", "a:3! b:3", 1, "U"),
        ("two shared", "a:0-9@f b:3-9@f", "a:3 b:3 c:3!", 1, "UU"),
        ("a fixture passes on a result", "a:0-2@f b:3-5", "a:3 b:3 c:1!", 1, "UU"),
        ("a fixture before a shared one", "a:0-2@f b:3-8@f", "a:3 b:3 c:3!", 1, "PF"),
        ("shared, late and restarted", "a:7-9@f b:9-10", "a:8 b:3!", 1, "UF"),
        ("unnamed and retried", ":0-2 :3-5", "a:3 a:3", 0, "UU"),
        ("shared beside an own guest", "a:0-8 b:3-5", "a:3 b:3! c:3", 1, "UF"),
        ("shared, late, beside an own guest", "a:7-10 b:8-9", "a:8 b:2!", 1, "UF"),
        ("shared and restarted", "a:0-4 b:4-5", "a:3 b:3!", 1, "UF"),
        ("workers", "a:0-2@0 b:1-3@1 c:3-5@0", "a:3 b:3! c:3", 1, "PFp"),
        ("another worker's guest ends nothing", "a:7-9@0 c:9-10@1", "a:8 c:3 b:1!", 1, "UU"),
        ("shared by the workers", "b:0-8@1", "a:3! b:3", 1, "F"),
        ("the harness broke off", "a:0-2 b:3-8", "a:3 b:3", 2, "pU"),
        ("the harness hides the failure", "a:0-2 b:3-5 :6-7", "a:3 b:3!", 0, "PFU"),
        ("retried", "a:0-2 a:3-5 b:6-8", "a:3 a:3 b:3", 0, "UUp"),
        ("not in the report", "a:0-2 b:3-5", "a:3", 0, "pP"),
        ("skipped", "a:0-2 b:3-5", "a:3? b:3", 0, "up"),
        ("skipped beside a failure", "a:0-2 b:3-5", "a:3? b:3!", 1, "UF"),
        ("beside a failure", "a:0-4@0 b:1-3@1 c:5-6@0", "a:5! b:3 c:3", 1, "FPp"),
        ("no report", "a:0-2 b:3-5", "", 1, "FF"),
    ] {
        assert_eq!(letters(&run(pytest, guests, tests, code)), expected, "{case}");
    }
}

#[test]
fn guests_of_other_harnesses_are_judged_by_their_attempts_and_lifetimes() {
    assert_eq!(letters(&run(nextest, "a:0-2@1 b:0-2@1 b:3-5@2", "a:3 b:3~", 0)), "PFP");
    assert_eq!(letters(&run(nextest, "b:0-2 b:3-5", "b:3~", 0)), "UU");
    assert_eq!(letters(&run(nextest, "a:0-2@1 b:0-9@1", "a:3 b:3 c:3!", 100)), "PF");
    assert_eq!(letters(&run(other, "a:0-2 b:3-5 c:6-8", "a: b:! c:", 1)), "PFp");
    assert_eq!(letters(&run(other, "a:8-11 b:10-12", "a:10 b:3!", 1)), "UF");
    assert_eq!(letters(&run(other, "a:0-8 b:3-5", "a: b:!", 1)), "UF");
    assert_eq!(letters(&run(other, "a:0-2", "b:! a:", 1)), "U");
}

#[test]
fn report_of_another_run_of_the_harness_judges_no_guest() {
    let mut twice = run(pytest, "a:0-2 a:11-12", "a:3", 0);
    let set_period = |run: &mut Run, start, end| {
        let results = run.results.as_mut().unwrap().as_mut().unwrap();
        results.period = Some(Duration::from_secs(start)..Duration::from_secs(end));
    };
    set_period(&mut twice, 10, 13);
    assert_eq!(letters(&twice), "Up");
    set_period(&mut twice, 20, 23);
    assert_eq!(letters(&twice), "UU");
    assert!(Judgement::new(&twice, &mut BTreeSet::new()).warnings[0].contains("stale"));
}

#[test]
fn without_a_report_a_test_is_blamed_only_on_evidence() {
    let mut tolerated = BTreeSet::new();
    let mut blamed = |harness: fn(&str, &str) -> TestName, guests, crashed: &[usize], code| {
        let mut run = run(harness, guests, "", code);
        crashed.iter().for_each(|at| run.reports[*at].end = End::Failed);
        let Judgement { tests, unexplained, .. } = Judgement::new(&run, &mut tolerated);
        let failed = tests.into_iter().filter(|test| test.failure.is_some()).map(|test| test.name);
        Vec::from_iter(failed.chain(unexplained.map(|_| "the command".into()))).join(" ")
    };
    assert_eq!(blamed(pytest, "a:0-2 b:3-5", &[1], 1), "the command");
    assert_eq!(blamed(pytest, "a:0-9", &[], 1), "the command");
    assert_eq!(blamed(other, ":0-2", &[], 1), "fw");
    assert_eq!(blamed(other, "a:0-2 b:3-5", &[], 1), "the command");
    assert_eq!(blamed(other, "a:0-2 b:3-5", &[1], 1), "b");
    assert_eq!(blamed(other, "a:0-2 b:3-5", &[1], 0), "");
    assert_eq!(blamed(other, "a:0-2 b:3-5", &[1], 1), "the command");
}

#[test]
fn unusable_report_gives_no_guest_an_outcome_and_no_test_a_result() {
    for code in [0, 1] {
        let run = Run { results: Some(Results::parse("")), ..run(other, "a:0-2", "", code) };
        assert_eq!(letters(&run), "U");
        let Judgement { tests, unexplained, .. } = Judgement::new(&run, &mut BTreeSet::new());
        assert_eq!(
            (tests.len(), unexplained.map(|failure| failure.guests)),
            (0, (code == 1).then(|| vec![0]))
        );
    }
}

#[test]
fn guest_that_a_fixture_ran_to_its_end_is_kept_beside_a_shared_one() {
    let mut run = run(pytest, "a:0-12@f b:3-5@f c:6-8", "a:3 b:3 c:3 d:3!", 1);
    run.reports[1].end = End::Exited;
    assert_eq!(letters(&run), "FUU");
    assert_eq!(Judgement::new(&run, &mut BTreeSet::new()).tests[3].failure.as_ref().unwrap().guests, [0, 1]);
}

#[test]
fn guest_that_a_fixture_ran_to_its_end_is_kept_for_a_later_failure() {
    for (guests, expected) in [("a:0-2@f b:3-5 c:6-8", "UPF"), ("a:0-2@f b:3-5 c:6-8@f", "PPF")] {
        let mut run = run(pytest, guests, "a:3 b:3 c:3!", 1);
        run.reports[0].end = End::Exited;
        assert_eq!(letters(&run), expected, "{guests}");
    }
}

#[test]
fn failure_that_the_command_hides_is_kept_and_never_counts_as_a_pass() {
    let mut run = run(nextest, "a:0-2@1 b:0-2@1 c:0-2@1 b:3-5@2", "", 0);
    run.reports[2].end = End::Failed;
    let mut tally = Tally::new(KeepRecordings::Fail, true);
    let judgement = Judgement::new(&run, &mut BTreeSet::new());
    tally.add(run.reports, judgement, Some(RunId { number: 1, chaos_seed: None }));
    tally.release_spares();
    assert_eq!(Vec::from_iter(tally.guests().iter().map(|guest| guest.kept)), [true, true, true, true]);
    let rates = tally.tests().into_iter().map(|test| format!("{} {}", test.test.unwrap(), test.failed));
    assert_eq!(Vec::from_iter(rates), ["t b 1", "t a 0"]);
}

#[test]
fn guest_of_a_retry_that_the_report_hides_is_kept_without_an_outcome() {
    for (case, second_name, first_end, tests, expected) in [
        ("the first guest failed", "other", End::Failed, "z:3 a:9 b:3", "PUpp"),
        ("the same guest again", "fw", End::Exited, "z:3 a:9 b:3", "pUpp"),
        ("too long for one attempt", "other", End::Exited, "z:3 a:3 b:3", "pUpp"),
        ("two guests of one attempt", "other", End::Exited, "z:3 a:9 b:3", "pPpp"),
        ("the same guest again, without a report", "fw", End::Exited, "", "pUpp"),
        ("the first guest failed, without a report", "other", End::Failed, "", "PFpp"),
    ] {
        let mut run = run(other, "z:0-2 a:3-5 a:6-8 b:9-11", tests, 0);
        run.reports[1].end = first_end;
        run.reports[2].base_name = second_name.into();
        assert_eq!(letters(&run), expected, "{case}");
    }
}

#[test]
fn guest_that_failed_or_that_nothing_judged_is_kept_although_the_command_passed() {
    for (end, tests, expected) in [
        (End::Failed, "", "pF"),
        (End::Failed, "a:3 b:3", "pP"),
        (End::Crash, "", "pU"),
        (End::Crash, "a:3 b:3", "pU"),
    ] {
        let mut run = run(other, "a:0-2 b:3-5", tests, 0);
        run.reports[1].end = end;
        assert_eq!(letters(&run), expected);
    }
    let mut alone = run(other, ":0-2", "", 0);
    alone.verdict.is_qemu = true;
    assert_eq!(letters(&alone), "U");
}

#[test]
fn only_a_run_that_passed_erases_recordings() {
    let mut tally = Tally::new(KeepRecordings::Fail, false);
    for (tests, code, expected) in [
        ("a:3 b:3", 0, "erase erase"),
        ("a:3! b:3", 1, "keep trash"),
        ("a:3! b:3", 0, "keep trash"),
        ("a:3 b:3", 0, "erase erase"),
    ] {
        let run = run(pytest, "a:0-2 b:3-5", tests, code);
        let judgement = Judgement::new(&run, &mut BTreeSet::new());
        let words = tally.add(run.reports, judgement, None).into_iter().map(|change| match change.action {
            Action::Label(_) => "keep",
            Action::Trash(_) => "trash",
            Action::Delete => "erase",
        });
        assert_eq!(Vec::from_iter(words).join(" "), expected, "{tests}");
    }
}

#[test]
fn failure_offers_every_guest_that_was_running() {
    let judgement = Judgement::new(
        &run(pytest, "a:0-12@f b:3-5@f c:6-12@f d:9-11", "a:3 b:3 c:3 d:3!", 1),
        &mut BTreeSet::new(),
    );
    assert_eq!(judgement.tests[3].failure.as_ref().unwrap().guests, [3, 2, 0]);
}

#[test]
fn guest_that_exits_with_0_before_a_timeout_is_compared_with_passing_runs() {
    let mut tally = Tally::new(KeepRecordings::Fail, true);
    for (number, code) in (1..).zip([0, 124, 0]) {
        let mut run = run(other, ":0-2", "", code);
        run.reports[0].end = End::Exited;
        let judgement = Judgement::new(&run, &mut BTreeSet::new());
        tally.add(run.reports, judgement, Some(RunId { number, chaos_seed: None }));
    }
    assert!(tally.release_spares().is_empty());
    let [a, b, bad] = [0, 2, 1].map(|at| tally.guests()[at].guest.id.unwrap().short());
    assert_eq!(tally.tests()[0].next, Some(format!("heddle diff {a} {b} {bad}")));
}

#[test]
fn series_keeps_the_failures_and_two_passes_of_their_guest() {
    let mut tally = Tally::new(KeepRecordings::Fail, true);
    let mut ids = vec![];
    let mut deleted = vec![];
    for (number, mark) in (1..).zip(["", "!", "", "", "!"]) {
        let run = run(pytest, "a:0-2 b:3-8", &format!("a:3 b:3 c:3{mark}"), mark.len() as i32);
        ids.extend(run.reports.iter().map(|report| report.guest.id.unwrap()));
        let judgement = Judgement::new(&run, &mut BTreeSet::new());
        deleted.extend(tally.add(run.reports, judgement, Some(RunId { number, chaos_seed: None })));
        assert_eq!(tally.missing_passes(), usize::from(number == 2));
    }
    deleted.extend(tally.release_spares());
    deleted.retain(|change| matches!(change.action, Action::Delete));
    let kept = Vec::from_iter((0..10).filter(|at| deleted.iter().all(|change| change.id != ids[*at])));
    assert_eq!(kept, [0, 1, 2, 3, 4, 5, 8, 9]);
    assert_eq!(kept, Vec::from_iter((0..10).filter(|at| tally.guests()[*at].kept)));
    let tests = tally.tests();
    let rates =
        Vec::from_iter(tests.iter().map(|test| (test.test.as_deref().unwrap(), test.failed, test.runs)));
    assert_eq!(rates, [("t.py::c", 2, 5), ("t.py::a", 0, 5), ("t.py::b", 0, 5)]);
    let [a, b, bad] = [1, 5, 3].map(|at| ids[at].short());
    assert_eq!(tests[0].next, Some(format!("heddle diff {a} {b} {bad}")));
    assert_eq!(tests[0].recordings[0].guest_of.as_deref(), Some("t.py::b"));
}
