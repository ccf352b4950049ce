//! Works out which tests each guest may have served, and what their results say about it. This module does no I/O.
//!
//! A guest knows only the test that started it. If that test set up a shared fixture, the guest also serves later tests,
//! which start no guest of their own. The order and the durations in the report, and the times at which the other guests
//! started, limit which tests those can be. Whatever they leave open counts against the guest.

use super::results::{Results, Status};
use crate::stand_in::report::Report;
use crate::stand_in::test_name::Harness;
use std::time::Duration;

/// The results that a report has for the tests of one guest. Each number is a position in [`Results::tests`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Served {
    /// Its own test passed, and it served none that failed.
    Passing,
    /// Its own test was skipped, and it served none that failed.
    Skipped,
    /// Its own test failed, or it was the shared guest of this test, which failed without a guest of its own.
    Failed(usize),
    /// It may have served this test, which is not known to have passed.
    Doubtful(usize),
    /// It may have served a test that the report lacks, because the harness did not finish normally.
    Unfinished,
    /// The report does not have its test.
    Unmatched,
}

/// The link between the guests of one run and its report.
pub struct Attribution<'a> {
    results: &'a Results,
    /// The guests in the order in which they started.
    guests: Vec<Option<Guest<'a>>>,
    /// The guests that each test started, as positions in `guests`.
    started_by: Vec<Vec<usize>>,
    /// The tests that may have failed.
    suspects: Vec<usize>,
}

/// A guest whose test is in the report.
#[derive(Clone, Copy)]
struct Guest<'a> {
    test: usize,
    harness: &'a Harness,
    start: Duration,
    end: Duration,
}

/// Returns false if a guest's harness ran at another time than the report's. A command may run its harness twice, and
/// the second run then overwrites the first one's report. Other harnesses' timestamps have no known meaning.
pub fn is_in_period(results: &Results, report: &Report) -> bool {
    let has_period = report.test.as_ref().is_some_and(|test| test.harness != Harness::Other);
    !has_period || results.period.as_ref().is_none_or(|period| period.contains(&report.started))
}

impl<'a> Attribution<'a> {
    /// Finds the test of each guest. `reports` must be in the order in which the guests started.
    pub fn new(results: &'a Results, reports: &'a [Report]) -> Attribution<'a> {
        let guest = |report: &'a Report| {
            let test = report.test.as_ref().filter(|_| is_in_period(results, report))?;
            let end = report.ended.unwrap_or(Duration::MAX);
            Some(Guest { test: results.find(test)?, harness: &test.harness, start: report.started, end })
        };
        let guests = Vec::from_iter(reports.iter().map(guest));
        let mut started_by = vec![vec![]; results.tests.len()];
        for (at, guest) in guests.iter().enumerate() {
            guest.iter().for_each(|guest| started_by[guest.test].push(at));
        }
        let suspects = (0..results.tests.len()).filter(|at| results.tests[*at].status >= Status::Unclear);
        Attribution { results, guests, started_by, suspects: suspects.collect() }
    }

    /// Returns the guests that a test started.
    pub fn started_by(&self, test: usize) -> &[usize] {
        &self.started_by[test]
    }

    /// Judges a guest. `is_unfinished` says that the harness may have run another test after those in the report.
    pub fn served(&self, at: usize, is_unfinished: bool) -> Served {
        let Some(guest) = self.guests[at] else { return Served::Unmatched };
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
        let life = self.life(at, guest);
        let served = self.suspects.iter().copied().filter(|test| self.may_have_served(&life, *test));
        let judge = |test: usize| {
            let has_failed = self.results.tests[test].status.message().is_some();
            match has_failed && life.is_shared && self.started_by[test].is_empty() {
                true => Served::Failed(test),
                false => Served::Doubtful(test),
            }
        };
        match served.map(judge).min_by_key(|served| !matches!(served, Served::Failed(_))) {
            Some(served) => served,
            None if is_unfinished && life.reaches(self.results.tests.len()) => Served::Unfinished,
            None if *status == Status::Skipped => Served::Skipped,
            None => Served::Passing,
        }
    }

    /// Returns the guests of other tests that may have served a test. Those that are known to be shared come last.
    pub fn borrowed_by(&self, test: usize) -> Vec<usize> {
        let lives =
            self.guests.iter().enumerate().filter_map(|(at, guest)| Some((at, self.life(at, (*guest)?))));
        let mut lives = Vec::from_iter(lives.filter(|(_, life)| self.may_have_served(life, test)));
        lives.sort_by_key(|(_, life)| life.is_shared);
        lives.into_iter().map(|(at, _)| at).collect()
    }

    fn life(&self, at: usize, guest: Guest<'a>) -> Life<'a> {
        let duration = self.results.tests[guest.test].duration;
        let fits = duration.map(|duration| guest.end.saturating_sub(guest.start) <= duration);
        let later = self.guests[at + 1..].iter().flatten();
        let mut later = later.filter(|other| other.test != guest.test && !guest.is_apart_from(other));
        let is_overlapped =
            guest.is_sequential() && later.clone().next().is_some_and(|next| next.start < guest.end);
        Life {
            guest,
            is_shared: fits == Some(false) || is_overlapped,
            fits: fits == Some(true),
            successor: later.find(|other| other.start >= guest.end).map(|other| other.test),
        }
    }

    fn may_have_served(&self, life: &Life, test: usize) -> bool {
        let guest = life.guest;
        let mut own = self.started_by[test].iter().filter_map(|at| self.guests[*at]);
        match self.started_by[test][..] {
            _ if test == guest.test => false,
            [] => life.reaches(test),
            _ => own.any(|other| {
                let overlaps = match guest.is_sequential() {
                    true => (guest.start..guest.end).contains(&other.start),
                    false => !life.fits && other.start < guest.end && guest.start < other.end,
                };
                // A test may have restarted a shared guest.
                !guest.is_apart_from(&other) && (overlaps || life.is_shared && life.successor == Some(test))
            }),
        }
    }
}

/// The evidence about how long a guest was in use.
struct Life<'a> {
    guest: Guest<'a>,
    /// Whether the guest is known to have outlived its test.
    is_shared: bool,
    /// Whether the guest is known to have lived no longer than its test took. It may still have outlived a test that
    /// started it late.
    fits: bool,
    /// The first other test that started a guest after this one had ended.
    successor: Option<usize>,
}

impl Life<'_> {
    /// Returns whether the guest may have served a test that has no guest of its own.
    fn reaches(&self, test: usize) -> bool {
        match self.guest.harness {
            // The workers of xdist can share a guest, and their tests are in no common order.
            Harness::Pytest { worker }
                if !worker.is_empty() && self.is_shared && self.successor.is_none() =>
            {
                true
            }
            Harness::Pytest { .. } => test > self.guest.test && self.successor.is_none_or(|next| test < next),
            Harness::Nextest { .. } => !self.fits,
            Harness::Other => true,
        }
    }
}

impl Guest<'_> {
    /// Returns whether the guest's harness runs one test at a time, in the order of its report.
    fn is_sequential(&self) -> bool {
        matches!(self.harness, Harness::Pytest { .. })
    }

    /// Returns whether different workers of pytest have started the two guests.
    fn is_apart_from(&self, other: &Guest) -> bool {
        self.is_sequential() && self.harness != other.harness
    }
}
