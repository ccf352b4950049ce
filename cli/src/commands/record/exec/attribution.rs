//! Determines which tests each guest may have served, and judges the guest by their results. This module does no I/O.
//!
//! A guest knows only the test that started it. If that test set up a shared fixture, the guest also serves later tests,
//! which start no guest of their own. The order and the durations in the report, and the times at which the other guests
//! started, limit which tests those can be. Whatever they leave open counts against the guest.

use super::results::{Results, Status};
use crate::stand_in::report::{End, Report};
use crate::stand_in::test_name::Harness;
use std::collections::BTreeMap;
use std::time::Duration;

/// The results that a report has for the tests of one guest. Each number is a position in [`Results::tests`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served {
    /// Its own test passed, and it served none that failed.
    Passing,
    /// Its own test was skipped, and it served none that failed.
    Skipped,
    /// Its own test failed, or it was the only shared guest of this test, which failed without a guest of its own.
    Failed(usize),
    /// It may have served this test, which is not known to have passed.
    Doubtful(usize),
    /// It may have served a test that the report lacks, because the harness did not finish normally.
    Unfinished,
    /// The report does not have its test.
    Unmatched,
}

/// How much of the harness's run its report is known to cover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// The command passed.
    Whole,
    /// A failed test explains why the command failed. The harness may still have broken off in a later test.
    Likely,
    /// The command was interrupted, or failed although no test did.
    Partial,
}

/// The link between the guests of one run and its report.
pub struct Attribution<'a> {
    results: &'a Results,
    /// The guests in the order in which they started, with `None` for those whose test is not in the report.
    guests: Vec<Option<Guest<'a>>>,
    /// The guests that each test started, as positions in `guests`.
    started_by: Vec<Vec<usize>>,
    /// The tests that may have failed, each with the number of known shared guests that may have served it.
    suspects: BTreeMap<usize, usize>,
}

/// A guest whose test is in the report, and the evidence about how long it was in use.
#[derive(Clone, Copy)]
struct Guest<'a> {
    test: usize,
    harness: &'a Harness,
    start: Duration,
    end: Duration,
    /// Whether the guest ended by itself.
    has_exited: bool,
    /// Whether the guest is known to have outlived its test.
    is_shared: bool,
    /// Whether the guest is known to have lived no longer than its test took. It may still have outlived a test that
    /// started it late.
    fits: bool,
    /// The first other test that started a guest after this one had ended.
    successor: Option<usize>,
}

/// Returns false if a guest's harness ran at another time than the report's. A command may run its harness twice, and
/// the second run then overwrites the first one's report. Other harnesses' timestamps have no known meaning.
pub fn is_in_period(results: &Results, report: &Report) -> bool {
    !report.is_in_suite() || results.period.as_ref().is_none_or(|period| period.contains(&report.started))
}

impl<'a> Attribution<'a> {
    /// Finds the test of each guest. `reports` must be in the order in which the guests started.
    pub fn new(results: &'a Results, reports: &'a [Report]) -> Attribution<'a> {
        let mut guests = Vec::from_iter(reports.iter().map(|report| Guest::new(results, report)));
        let mut started_by = vec![vec![]; results.tests.len()];
        for at in 0..guests.len() {
            if let [Some(guest), later @ ..] = &mut guests[at..] {
                guest.learn_from(later);
                started_by[guest.test].push(at);
            }
        }
        let mut attribution = Attribution { results, guests, started_by, suspects: BTreeMap::new() };
        let shared = Vec::from_iter(attribution.guests.iter().flatten().filter(|guest| guest.is_shared));
        let count = |test| shared.iter().filter(|guest| attribution.was_available(guest, test)).count();
        let suspects = (0..results.tests.len()).filter(|at| results.tests[*at].status >= Status::Unclear);
        attribution.suspects = suspects.map(|test| (test, count(test))).collect();
        attribution
    }

    /// Returns the guests that a test started.
    pub fn started_by(&self, test: usize) -> &[usize] {
        &self.started_by[test]
    }

    /// Returns whether any test may have failed.
    pub fn has_suspects(&self) -> bool {
        !self.suspects.is_empty()
    }

    /// Returns the last guest that may have started before the end of a test that may have failed.
    pub fn last_before_failure(&self) -> Option<usize> {
        let (last, _) = self.suspects.last_key_value()?;
        let by_order = self.started_by[..=*last].iter().flatten().copied().max();
        let own = self.suspects.keys().flat_map(|test| &self.started_by[*test]);
        let end = own.filter_map(|at| self.guests[*at]).map(|guest| guest.end).max();
        by_order.max(self.guests.iter().rposition(|guest| guest.is_some_and(|guest| Some(guest.start) < end)))
    }

    /// Judges a guest.
    pub fn served(&self, at: usize, coverage: Coverage) -> Served {
        let Some(guest) = &self.guests[at] else { return Served::Unmatched };
        let status = &self.results.tests[guest.test].status;
        match (status, guest.harness) {
            (Status::Failed { .. }, _) => return Served::Failed(guest.test),
            (Status::Flaky { failed_attempts, .. }, Harness::Nextest { attempt: Some(attempt) }) => {
                if attempt <= failed_attempts {
                    return Served::Failed(guest.test);
                }
            }
            (Status::Flaky { .. } | Status::Unclear, _) => return Served::Doubtful(guest.test),
            (Status::Passed | Status::Skipped, _) => {}
        }
        let judge = |(&test, &shared): (&usize, &usize)| {
            let has_own = !self.started_by[test].is_empty();
            if !self.was_available(guest, test) {
                return self.may_have_left_result(guest, test).then_some(Served::Doubtful(test));
            }
            let has_failed = self.results.tests[test].status.message().is_some();
            let is_only = guest.is_shared && shared == 1 && !has_own;
            Some(if has_failed && is_only { Served::Failed(test) } else { Served::Doubtful(test) })
        };
        let is_in_doubt = coverage == Coverage::Partial || (coverage == Coverage::Likely && guest.is_shared);
        match self.suspects.iter().filter_map(judge).min_by_key(|served| !matches!(served, Served::Failed(_)))
        {
            Some(served) => served,
            None if is_in_doubt && guest.reaches(self.results.tests.len()) => Served::Unfinished,
            None if *status == Status::Skipped => Served::Skipped,
            None => Served::Passing,
        }
    }

    /// Returns the guests of other tests that a test is likely to have used, the most likely one first.
    pub fn borrowed_by(&self, test: usize) -> Vec<usize> {
        let has_guest = !self.started_by[test].is_empty() || self.suspects.get(&test) > Some(&0);
        let rank = |guest: &Guest| match self.was_available(guest, test) {
            true if guest.is_shared => Some(0),
            _ if guest.has_exited && self.may_have_left_result(guest, test) => Some(1),
            true if !has_guest => Some(2),
            _ => self.may_have_left_result(guest, test).then_some(3),
        };
        let ranked =
            (0..self.guests.len()).rev().filter_map(|at| Some((rank(self.guests[at].as_ref()?)?, at)));
        let mut ranked = Vec::from_iter(ranked);
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, at)| at).collect()
    }

    /// Returns whether a fixture may have run a guest to its end, and given the result to a later test whose fixtures start
    /// none. A fixture rarely stops such a guest, so one that was stopped counts only if the test had no guest at all.
    fn may_have_left_result(&self, guest: &Guest, test: usize) -> bool {
        let mut own = self.started_by[test].iter().filter_map(|at| self.guests[*at]);
        let lacks_guest = match guest.has_exited {
            true => !own.any(|other| other.is_fixture()),
            false => own.next().is_none() && self.suspects.get(&test) == Some(&0),
        };
        guest.is_fixture() && test > guest.test && lacks_guest
    }

    /// Returns whether a guest may have been running during a test that did not start it.
    fn was_available(&self, guest: &Guest, test: usize) -> bool {
        let own = &self.started_by[test];
        if test == guest.test || own.is_empty() {
            return test != guest.test && guest.reaches(test);
        }
        own.iter().filter_map(|at| self.guests[*at]).filter(|other| !guest.is_apart_from(other)).any(
            |other| {
                let overlaps = other.start < guest.end && guest.start < other.end;
                // The test may have used a shared guest, and then restarted it.
                let is_replaced = guest.successor == Some(test);
                match guest.harness {
                    Harness::Pytest { .. } => {
                        let may_be_shared = guest.is_shared || (guest.is_fixture() && !other.is_fixture());
                        (overlaps && guest.start < other.start) || (is_replaced && may_be_shared)
                    }
                    Harness::Nextest { .. } if guest.fits => false,
                    _ => overlaps || (is_replaced && guest.is_shared),
                }
            },
        )
    }
}

impl<'a> Guest<'a> {
    fn new(results: &Results, report: &'a Report) -> Option<Guest<'a>> {
        let name = report.test.as_ref().filter(|_| is_in_period(results, report))?;
        let test = results.find(name)?;
        let end = report.ended.unwrap_or(Duration::MAX);
        let fits =
            results.tests[test].duration.map(|duration| end.saturating_sub(report.started) <= duration);
        Some(Guest {
            test,
            harness: &name.harness,
            start: report.started,
            end,
            has_exited: report.end != End::WithoutCode,
            is_shared: fits == Some(false),
            fits: fits == Some(true),
            successor: None,
        })
    }

    /// Sets `successor`, and `is_shared` if the next guest overlaps this one, from the guests that started later.
    fn learn_from(&mut self, later: &[Option<Guest>]) {
        let own = *self;
        let mut later =
            later.iter().flatten().filter(|other| other.test != own.test && !own.is_apart_from(other));
        // A worker of pytest runs one test at a time.
        self.is_shared |=
            own.worker().is_some() && later.clone().next().is_some_and(|next| next.start < own.end);
        self.successor = later.find(|other| other.start >= own.end).map(|other| other.test);
    }

    /// Returns whether the guest may have been running during a test that has no guest of its own.
    fn reaches(&self, test: usize) -> bool {
        match self.harness {
            // The workers of xdist can share a guest, and their tests are in no common order.
            Harness::Pytest { worker, .. }
                if !worker.is_empty() && self.is_shared && self.successor.is_none() =>
            {
                true
            }
            Harness::Pytest { .. } => test > self.test && self.successor.is_none_or(|next| test < next),
            Harness::Nextest { .. } => !self.fits,
            Harness::Other => true,
        }
    }

    fn is_fixture(&self) -> bool {
        matches!(self.harness, Harness::Pytest { is_fixture: true, .. })
    }

    fn worker(&self) -> Option<&str> {
        if let Harness::Pytest { worker, .. } = self.harness { Some(worker) } else { None }
    }

    /// Returns whether different workers of pytest have started the two guests.
    fn is_apart_from(&self, other: &Guest) -> bool {
        self.worker().zip(other.worker()).is_some_and(|(own, other)| own != other)
    }
}
