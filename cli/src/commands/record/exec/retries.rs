//! Finds the guests that may belong to a failed attempt at a test. This module does no I/O.
//!
//! `ctest --repeat until-pass` and pytest-retry report only the last attempt, so a retry looks like a test that starts one
//! guest after another. Nextest numbers its attempts, and needs none of this.

use super::runner::Run;
use crate::stand_in::report::Report;
use crate::stand_in::test_name::TestName;
use std::collections::HashMap;
use std::time::Duration;

/// The reason why such a guest is not known to be good.
pub const MAYBE_RETRIED: &str = "its test then started another guest, so it may belong to a failed attempt";

/// The evidence that a guest belongs to an attempt that was retried.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// Its test started no guest after it.
    RuledOut,
    /// Its test started another guest after it.
    Possible,
    /// In addition, the guest failed, or the other guest has the same name, or the test's time in the report is too short
    /// for both.
    Likely,
}

/// Returns the evidence for each guest. `duration` looks a test up in the report.
pub fn find(run: &Run, duration: impl Fn(&TestName) -> Option<Duration>) -> Vec<Retry> {
    // The reports are in the order in which the guests started, so the last one of each key remains.
    let named = || run.reports.iter().filter_map(|report| Some((&report.test.as_ref()?.name, report)));
    let last_of_test = HashMap::<_, _>::from_iter(named());
    let last_of_name =
        HashMap::<_, _>::from_iter(named().map(|(test, report)| ((test, &report.base_name), report)));
    let evidence = |report: &Report| {
        // A test that runs `heddle exec` cannot be retried inside it.
        let test = report.test.as_ref().filter(|test| !run.outer_tests.contains(test))?;
        let ended = report.ended.filter(|_| report.attempt().is_none())?;
        let last = Some(last_of_test[&test.name]).filter(|last| last.started >= ended)?;
        let total = last.ended.unwrap_or(last.started).saturating_sub(report.started);
        let is_likely = report.is_suspect()
            || last_of_name[&(&test.name, &report.base_name)].started >= ended
            || duration(test).is_some_and(|duration| total > duration);
        Some(if is_likely { Retry::Likely } else { Retry::Possible })
    };
    run.reports.iter().map(|report| evidence(report).unwrap_or(Retry::RuledOut)).collect()
}
