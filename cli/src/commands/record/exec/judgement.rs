//! Judges the guests and the tests of one run, by the report of `--results` or else by the end of the command. This module
//! does no I/O.

use super::attribution::{Attribution, Coverage, Served, is_in_period};
use super::results::{Results, Status, TestResult};
use super::retries::{self, MAYBE_RETRIED, Retry};
use super::runner::Run;
use super::verdict;
use crate::stand_in::report::{End, Report};
use heddle_node::control::console::CRASHED;
use heddle_proto::run::{RunFailure, RunOutcome};
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The reason for the failure of an attempt that was not the last one.
const RETRIED: &str = "nextest retried its test";

/// The result of one run.
#[derive(Default)]
pub struct Judgement {
    /// Whether the command or one of its tests has failed.
    pub has_failed: bool,
    /// One entry for each guest, in the same order.
    pub guests: Vec<JudgedGuest>,
    /// The tests that are known to have passed or failed.
    pub tests: Vec<JudgedTest>,
    /// The failure of the command, if no test is known to have caused it.
    pub unexplained: Option<TestFailure>,
    /// The problems of the report.
    pub warnings: Vec<String>,
}

/// The result of one guest.
pub struct JudgedGuest {
    pub outcome: Option<RunOutcome>,
    /// The reason why a rerun must not take the run for a good one.
    pub failure: Option<RunFailure>,
    /// Whether `--keep fail` keeps the recording.
    pub is_needed: bool,
}

/// The result of one test. Without a report, the guests of one name stand for a test.
pub struct JudgedTest {
    /// The name that is the same in every run.
    pub key: String,
    /// The name for the user.
    pub name: String,
    pub failure: Option<TestFailure>,
}

/// The failure of one test.
pub struct TestFailure {
    pub message: String,
    /// The guests that may show the cause, the most likely one first.
    pub guests: Vec<usize>,
}

impl Judgement {
    /// Judges a run. `tolerated` collects the tests whose guest has failed in a run that passed.
    pub fn new(run: &Run, tolerated: &mut BTreeSet<String>) -> Judgement {
        let reason = match &run.results {
            None => return Judgement::by_command(run, tolerated),
            Some(Ok(results)) if is_stale(results, &run.reports) => {
                "the file is stale, because its tests ran at another time than the guests".into()
            }
            Some(Ok(results)) => return Judgement::by_report(run, results),
            Some(Err(error)) => format!("{error:#}"),
        };
        let mut judgement = Judgement::by_command(run, tolerated);
        for (guest, report) in judgement.guests.iter_mut().zip(&run.reports) {
            guest.is_needed = true;
            // The command's exit code may hide the failure of a test, or be due to another test.
            guest.outcome = (report.end == End::Failed).then_some(RunOutcome::Failed);
            guest.failure.get_or_insert_with(|| RunFailure {
                has_unreliable_exit_code: true,
                ..RunFailure::new("the result of its test is unknown")
            });
        }
        let blamed = judgement.tests.drain(..).find_map(|test| test.failure);
        judgement.unexplained = judgement.unexplained.or(blamed);
        judgement.warnings.push(format!("{reason}; the recordings are kept"));
        judgement
    }

    fn by_command(run: &Run, tolerated: &mut BTreeSet<String>) -> Judgement {
        let Run { verdict, reports, .. } = run;
        let has_failed = !verdict.has_passed();
        let judge = |(report, failure): (&Report, Option<RunFailure>)| JudgedGuest {
            outcome: verdict.outcome(report, failure.as_ref()),
            is_needed: has_failed || failure.is_some(),
            failure,
        };
        let mut guests = Vec::from_iter(reports.iter().zip(verdict.failures(reports)).map(judge));
        let mut last_failure = doubt_attempts(&mut guests, reports, &retries::find(run, |_| None));
        let mut by_name = BTreeMap::<String, Vec<usize>>::new();
        for (at, report) in reports.iter().enumerate() {
            by_name.entry(report.subject()).or_default().push(at);
        }
        let crashed = (0..reports.len()).filter(|at| reports[*at].end == End::Failed);
        tolerated.extend(crashed.clone().filter(|_| !has_failed).map(|at| reports[at].subject()));
        let crashed = Vec::from_iter(crashed.filter(|at| !tolerated.contains(&reports[*at].subject())));
        let is_alone = by_name.len() == 1;
        // A suite may have other tests, which share a guest or need none, and a test may expect a crash.
        let is_explained = (is_alone || !crashed.is_empty()) && !reports.iter().any(Report::is_in_suite);
        let mut judgement = Judgement { has_failed, ..Judgement::default() };
        by_name.retain(|name, own| {
            let last_attempt = own.iter().map(|at| reports[*at].attempt()).max().flatten();
            let mut retried = own.clone();
            retried.retain(|at| reports[*at].attempt() < last_attempt);
            if retried.is_empty() {
                return true;
            }
            last_failure = last_failure.max(retried.last().copied());
            for at in &retried {
                let failure = RunFailure { has_unreliable_exit_code: true, ..RunFailure::new(RETRIED) };
                guests[*at] = JudgedGuest {
                    outcome: Some(RunOutcome::Failed),
                    failure: Some(failure),
                    is_needed: true,
                };
            }
            let failure =
                Some(TestFailure { message: RETRIED.into(), guests: by_suspicion(reports, retried) });
            judgement.tests.push(JudgedTest { key: name.clone(), name: name.clone(), failure });
            judgement.has_failed = true;
            false
        });
        keep_up_to(&mut guests, last_failure);
        if has_failed && !is_explained {
            let suspects = if is_alone { Vec::from_iter(0..reports.len()) } else { crashed };
            let failure = TestFailure { message: verdict.reason(), guests: by_suspicion(reports, suspects) };
            return Judgement { guests, unexplained: Some(failure), ..judgement };
        }
        for (name, own) in by_name {
            let has_crashed = own.iter().any(|at| crashed.binary_search(at).is_ok());
            let message = match has_failed {
                true if has_crashed => Some(verdict::GUEST_FAILED.into()),
                true if is_alone => Some(verdict.reason()),
                true if own.iter().any(|at| guests[*at].outcome != Some(RunOutcome::Passed)) => continue,
                false if own.iter().any(|at| reports[*at].is_suspect()) => continue,
                _ => None,
            };
            let failure = message.map(|message| TestFailure { message, guests: by_suspicion(reports, own) });
            judgement.tests.push(JudgedTest { key: name.clone(), name, failure });
        }
        Judgement { guests, ..judgement }
    }

    fn by_report(run: &Run, results: &Results) -> Judgement {
        let Run { verdict, reports, .. } = run;
        let attribution = Attribution::new(results, reports);
        let names = names(results, &attribution, reports);
        // A flaky test does not fail its harness.
        let is_explained = results.tests.iter().any(|test| matches!(test.status, Status::Failed { .. }));
        let has_failure = results.tests.iter().any(|test| test.status.message().is_some());
        let coverage = match verdict.has_passed() {
            true => Coverage::Whole,
            false if is_explained && verdict.signal.is_none() => Coverage::Likely,
            false => Coverage::Partial,
        };
        let served = Vec::from_iter((0..reports.len()).map(|at| attribution.served(at, coverage)));
        let mut judgement =
            Judgement { has_failed: !verdict.has_passed() || has_failure, ..Judgement::default() };
        for (report, served) in reports.iter().zip(&served) {
            let has_crashed = report.end == End::Failed;
            let crash = has_crashed.then(|| verdict::GUEST_FAILED.to_string());
            let (outcome, reason) = match *served {
                Served::Passing | Served::Unmatched if report.end == End::Crash => {
                    (None, Some(CRASHED.into()))
                }
                Served::Passing => (Some(RunOutcome::Passed), crash),
                Served::Skipped => (None, Some("its test was skipped, or failed as expected".into())),
                Served::Failed(test) => {
                    let message = results.tests[test].status.message().unwrap_or_default();
                    (Some(RunOutcome::Failed), Some(format!("{} failed: {message}", names[test])))
                }
                Served::Unmatched if has_crashed => (Some(RunOutcome::Failed), crash),
                // A harness may have been run again because this guest failed.
                Served::Unmatched
                    if verdict.has_passed()
                        && !attribution.has_suspects()
                        && is_in_period(results, report) =>
                {
                    (Some(RunOutcome::Passed), None)
                }
                Served::Unmatched => (None, Some("its test is unknown, and may have failed".into())),
                Served::Doubtful(test) if !results.tests[test].name.is_empty() => {
                    (None, Some(format!("it may have served a failed run of {}", names[test])))
                }
                Served::Doubtful(_) | Served::Unfinished => (None, Some(verdict.reason())),
            };
            let has_unreliable_exit_code = matches!(report.end, End::Exited | End::DebugExit);
            judgement.guests.push(JudgedGuest {
                outcome,
                failure: reason
                    .map(|reason| RunFailure { has_unreliable_exit_code, ..RunFailure::new(reason) }),
                is_needed: report.is_suspect() || !matches!(served, Served::Passing | Served::Skipped),
            });
        }
        let retries = retries::find(run, |test| results.tests[results.find(test)?].duration);
        let last_failure = doubt_attempts(&mut judgement.guests, reports, &retries);
        keep_up_to(&mut judgement.guests, last_failure.max(attribution.last_before_failure()));
        let unmatched = Vec::from_iter((0..reports.len()).filter(|at| served[*at] == Served::Unmatched));
        judgement.warnings.extend(unmatched_warning(reports, &unmatched));
        for (at, (test, name)) in results.tests.iter().zip(names).enumerate() {
            if test.status == Status::Unclear && !test.name.is_empty() {
                judgement.warnings.push(format!(
                    "{name} is listed more than once, so a retry may hide its failure; its recordings are kept, but \
                     turn retries off to count its failures"
                ));
            } else if !matches!(test.status, Status::Skipped | Status::Unclear) {
                let failure = test.status.message().map(|message| {
                    let mut guests = attribution.started_by(at).to_vec();
                    guests.retain(|guest| served[*guest] != Served::Passing);
                    let mut guests = by_suspicion(reports, guests);
                    guests.extend(attribution.borrowed_by(at));
                    if guests.is_empty() {
                        guests = by_suspicion(reports, unmatched.clone());
                    }
                    TestFailure { message: message.into(), guests }
                });
                judgement.tests.push(JudgedTest { key: qualified_name(test), name, failure });
            }
        }
        if !verdict.has_passed() && !is_explained {
            judgement.unexplained = Some(TestFailure { message: verdict.reason(), guests: vec![] });
        }
        judgement
    }
}

/// Keeps the guests that may belong to a failed attempt which their harness does not report. Returns the last of them that
/// has failed itself.
fn doubt_attempts(guests: &mut [JudgedGuest], reports: &[Report], retries: &[Retry]) -> Option<usize> {
    for (guest, retry) in guests.iter_mut().zip(retries) {
        guest.is_needed |= *retry != Retry::RuledOut;
        if *retry == Retry::Likely && guest.outcome == Some(RunOutcome::Passed) {
            guest.outcome = None;
            guest.failure =
                Some(RunFailure { has_unreliable_exit_code: true, ..RunFailure::new(MAYBE_RETRIED) });
        }
    }
    (0..reports.len()).rfind(|at| retries[*at] == Retry::Likely && reports[*at].is_suspect())
}

/// Keeps every guest up to the position `last`. A failed test may have used any earlier guest, or a file that it left.
fn keep_up_to(guests: &mut [JudgedGuest], last: Option<usize>) {
    guests.iter_mut().take(last.map_or(0, |last| last + 1)).for_each(|guest| guest.is_needed = true);
}

/// Returns whether a report is from another run of the harness that has started the guests.
fn is_stale(results: &Results, reports: &[Report]) -> bool {
    let mut named = reports.iter().filter(|report| report.test.is_some()).peekable();
    named.peek().is_some() && !named.any(|report| is_in_period(results, report))
}

/// Orders guests so that those that have crashed come first, and otherwise the latest.
fn by_suspicion(reports: &[Report], mut guests: Vec<usize>) -> Vec<usize> {
    guests.sort_by_key(|at| std::cmp::Reverse((reports[*at].is_suspect(), *at)));
    guests
}

/// Returns the name of each test as its harness prints it. Only a guest knows that, but the other tests of a class are
/// named in the same way.
fn names(results: &Results, attribution: &Attribution, reports: &[Report]) -> Vec<String> {
    let own_name = |test: usize| reports[*attribution.started_by(test).first()?].test.as_ref();
    let mut prefixes = HashMap::new();
    for (at, test) in results.tests.iter().enumerate() {
        prefixes.extend(own_name(at).and_then(|own| Some((&test.class, own.name.strip_suffix(&test.name)?))));
    }
    let name = |(at, test): (usize, &TestResult)| match (own_name(at), prefixes.get(&test.class)) {
        (Some(own), _) => own.label(),
        (None, Some(prefix)) => format!("{prefix}{}", test.name),
        (None, None) => qualified_name(test),
    };
    results.tests.iter().enumerate().map(name).collect()
}

fn qualified_name(TestResult { class, name, .. }: &TestResult) -> String {
    if class.is_empty() { name.clone() } else { format!("{class}::{name}") }
}

fn unmatched_warning(reports: &[Report], unmatched: &[usize]) -> Option<String> {
    let first = &reports[*unmatched.first()?];
    let subject = match &first.test {
        Some(test) => format!("no single test matches {}", test.label()),
        None => format!("no test matches {}, because its harness has not set HEDDLE_TEST", first.base_name),
    };
    Some(match unmatched.len() {
        1 => format!("{subject}; its recording is kept"),
        count => format!("{subject}; the recordings of all {count} guests without a test are kept"),
    })
}

#[cfg(test)]
mod tests;
