//! Finds the test that starts a guest, in the environment that its harness has set.

use heddle_proto::Hash;
use serde::{Deserialize, Serialize};

/// The length at which a name is shortened for its label. A parameter of pytest can be a whole file.
const LABEL_BYTES_MAX: usize = 500;

/// A running test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TestName {
    /// The name as the harness prints it.
    pub name: String,
    pub harness: Harness,
}

/// The program that has named a test.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Harness {
    /// Each worker of pytest runs its tests one after another. Without xdist, the only worker has an empty name.
    /// `is_fixture` says that the test is being set up, possibly by a fixture that later tests share.
    Pytest { worker: String, is_fixture: bool },
    /// Nextest runs each attempt at a test in its own process, and counts the attempts from 1.
    Nextest { attempt: Option<usize> },
    /// A harness that sets `HEDDLE_TEST`.
    Other,
}

impl TestName {
    /// Returns every test that this process's environment names, the preferred one first.
    pub fn all() -> Vec<TestName> {
        Self::all_in(|key| Some(std::env::var_os(key)?.to_string_lossy().into()))
    }

    /// Returns the innermost running test. `outer` are the tests that were already running when the command started.
    pub fn current(outer: &[TestName]) -> Option<TestName> {
        Self::all().into_iter().min_by_key(|test| outer.contains(test))
    }

    /// Returns the value of the label `test`.
    pub fn label(&self) -> String {
        if self.name.len() <= LABEL_BYTES_MAX {
            return self.name.clone();
        }
        let start = &self.name[..self.name.floor_char_boundary(LABEL_BYTES_MAX)];
        format!("{start}...{}", Hash::of(self.name.as_bytes()).short())
    }

    fn all_in(environment: impl Fn(&str) -> Option<String>) -> Vec<TestName> {
        let variable = |key| environment(key).filter(|value| !value.is_empty());
        let own = variable("HEDDLE_TEST").map(|name| TestName { name, harness: Harness::Other });
        let pytest = variable("PYTEST_CURRENT_TEST").map(|value| {
            let phases = [" (setup)", " (call)", " (teardown)"];
            let name = phases.iter().find_map(|phase| value.strip_suffix(phase)).unwrap_or(&value).into();
            let worker = variable("PYTEST_XDIST_WORKER").unwrap_or_default();
            TestName { name, harness: Harness::Pytest { worker, is_fixture: value.ends_with(phases[0]) } }
        });
        let nextest =
            variable("NEXTEST_BINARY_ID").zip(variable("NEXTEST_TEST_NAME")).map(|(binary, test)| {
                let attempt = variable("NEXTEST_ATTEMPT").and_then(|number| number.parse().ok());
                TestName { name: format!("{binary} {test}"), harness: Harness::Nextest { attempt } }
            });
        [own, pytest, nextest].into_iter().flatten().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    #[test]
    fn reads_the_variables_of_each_harness() {
        let environment = HashMap::from([
            ("HEDDLE_TEST", ""),
            ("PYTEST_CURRENT_TEST", "t.py::p[1] (call)] (setup)"),
            ("PYTEST_XDIST_WORKER", "gw1"),
            ("NEXTEST_BINARY_ID", "fw::boot"),
            ("NEXTEST_TEST_NAME", "tests::flaky"),
            ("NEXTEST_ATTEMPT", "2"),
        ]);
        let expected = [
            TestName {
                name: "t.py::p[1] (call)]".into(),
                harness: Harness::Pytest { worker: "gw1".into(), is_fixture: true },
            },
            TestName { name: "fw::boot tests::flaky".into(), harness: Harness::Nextest { attempt: Some(2) } },
        ];
        assert_eq!(TestName::all_in(|key| environment.get(key).map(ToString::to_string)), expected);
    }

    #[test]
    fn long_names_get_short_labels_that_still_differ() {
        let label = |end| TestName { name: "€".repeat(9000) + end, harness: Harness::Other }.label();
        assert!(label("a").len() < 520);
        assert_ne!(label("a"), label("b"));
    }
}
