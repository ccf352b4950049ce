//! Reads the JUnit file of `--results`, and finds a running test in it.

use crate::args::decode_text;
use crate::stand_in::test_name::{Harness, TestName};
use anyhow::{Context, Result, bail, ensure};
use chrono::{DateTime, Local, NaiveDateTime};
use quick_xml::events::{BytesStart, Event};
use quick_xml::{Reader, XmlVersion};
use std::collections::HashMap;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The size of the largest file that is read.
const FILE_BYTES_MAX: u64 = 1 << 30;
/// The length at which the message of a failure is cut off.
const MESSAGE_BYTES_MAX: usize = 300;

/// The tests of one run of a harness.
#[derive(Debug, Default)]
pub struct Results {
    /// The tests in the order of the file. A test that the file lists several times is at its first place.
    pub tests: Vec<TestResult>,
    /// The time since the Unix epoch in which the harness ran, if the file says so.
    pub period: Option<Range<Duration>>,
    /// The positions in `tests`, by each name that may refer to them.
    by_name: HashMap<String, Vec<usize>>,
    /// The start that all class names share.
    common_prefix: String,
}

/// One test of a report.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TestResult {
    pub class: String,
    /// The name, which is empty for a test in whose middle pytest was interrupted.
    pub name: String,
    pub duration: Option<Duration>,
    pub status: Status,
}

/// The result of a test. If a file has several for one test, the greatest applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Status {
    #[default]
    Passed,
    /// The test was skipped, or failed as expected.
    Skipped,
    /// The test may have failed, although the file lists no failure. pytest-rerunfailures lists every attempt as passed.
    Unclear,
    /// The first attempts failed, and the last one passed.
    Flaky {
        message: String,
        failed_attempts: usize,
    },
    Failed {
        message: String,
    },
}

impl Status {
    /// Returns the first line of the failure, if an attempt is known to have failed.
    pub fn message(&self) -> Option<&str> {
        match self {
            Status::Flaky { message, .. } | Status::Failed { message } => Some(message),
            Status::Passed | Status::Skipped | Status::Unclear => None,
        }
    }
}

/// Returns the time at which a file was last written. Call this before the harness runs, for [`Results::read`].
pub fn modified(path: &Path) -> Option<SystemTime> {
    path.metadata().ok()?.modified().ok()
}

impl Results {
    /// Reads the file, unless it still has the modification time `before`.
    pub fn read(path: &Path, before: Option<SystemTime>) -> Result<Results> {
        let metadata = path.metadata().context("the file is missing")?;
        ensure!(metadata.is_file(), "it is not a regular file");
        ensure!(metadata.len() <= FILE_BYTES_MAX, "the file is larger than 1 GiB");
        ensure!(
            metadata.modified().ok() != before,
            "the file is stale, because the command has not written it"
        );
        let bytes = std::fs::read(path)?;
        // Every sequence of bytes is valid Latin-1.
        let text = decode_text(&bytes).unwrap_or_else(|| bytes.iter().copied().map(char::from).collect());
        Results::parse(&text).context("the file is damaged")
    }

    /// Parses the text of a JUnit file.
    pub fn parse(text: &str) -> Result<Results> {
        let mut reader = Reader::from_str(text);
        reader.config_mut().expand_empty_elements = true;
        let mut results = Results::default();
        // The position of each test, and the number of the last suite that has listed it.
        let mut known = HashMap::new();
        let mut suites = 0;
        let mut depth = 0;
        let mut open = None::<TestResult>;
        loop {
            match reader.read_event()? {
                Event::Start(element) => {
                    depth += 1;
                    match (element.local_name().into_inner(), &mut open) {
                        (_, Some(test)) => test.add_detail(&element)?,
                        ("testsuites" | "testsuite", None) => {
                            suites += 1;
                            results.extend_period(&element)?;
                        }
                        (name, None) if depth == 1 => bail!("<{name}> is not the start of a JUnit report"),
                        ("testcase", None) => open = Some(TestResult::new(&element)?),
                        _ => {}
                    }
                }
                Event::End(element) => {
                    depth -= 1;
                    if let Some(test) = open.take_if(|_| element.local_name().into_inner() == "testcase") {
                        let key = (test.class.clone(), test.name.clone());
                        let (at, suite) = known.entry(key).or_insert((results.tests.len(), suites));
                        let is_same_suite = std::mem::replace(suite, suites) == suites;
                        match results.tests.get_mut(*at) {
                            Some(first) => first.merge(test, is_same_suite),
                            None => results.tests.push(test),
                        }
                    }
                }
                Event::Eof => break,
                _ => {}
            }
        }
        ensure!(suites > 0, "it has no test suite");
        ensure!(depth == 0, "it is truncated");
        results.index();
        Ok(results)
    }

    /// Returns the position of a test in `tests`, unless none or several have its name.
    pub fn find(&self, test: &TestName) -> Option<usize> {
        let named = |name: &str| self.by_name.get(name).map_or(&[][..], Vec::as_slice);
        if !matches!(test.harness, Harness::Pytest { .. }) {
            return if let [only] = named(&test.name) { Some(*only) } else { None };
        }
        let address = pytest_address(&test.name);
        // `--junit-prefix` puts the same text before every class.
        let ends = self.common_prefix.match_indices('.').map(|(at, _)| at + 1);
        let mut prefixes = [0].into_iter().chain(ends).map(|end| &self.common_prefix[..end]);
        prefixes.find_map(|prefix| named(&format!("{prefix}{address}")).first().copied())
    }

    fn index(&mut self) {
        for (at, TestResult { class, name, .. }) in self.tests.iter().enumerate() {
            let qualified = [".", "::", " "].map(|separator| format!("{class}{separator}{name}"));
            for key in qualified.into_iter().chain([name.clone()]) {
                self.by_name.entry(key).or_default().push(at);
            }
        }
        let classes = self.tests.iter().map(|test| test.class.as_str()).filter(|class| !class.is_empty());
        let common = classes.reduce(|a, b| {
            let equal = a.bytes().zip(b.bytes()).take_while(|(a, b)| a == b).count();
            &a[..a.floor_char_boundary(equal)]
        });
        self.common_prefix = common.unwrap_or_default().into();
    }

    fn extend_period(&mut self, suite: &BytesStart) -> Result<()> {
        let Some(start) = attribute(suite, "timestamp")?.as_deref().and_then(parse_timestamp) else {
            return Ok(());
        };
        let end = start.saturating_add(duration(suite)?.unwrap_or(Duration::MAX));
        let known = self.period.get_or_insert(start..end);
        *known = known.start.min(start)..known.end.max(end);
        Ok(())
    }
}

impl TestResult {
    fn new(element: &BytesStart) -> Result<TestResult> {
        Ok(TestResult {
            class: attribute(element, "classname")?.unwrap_or_default(),
            name: attribute(element, "name")?.unwrap_or_default(),
            duration: duration(element)?,
            status: if element.try_get_attribute("name")?.is_some() {
                Status::Passed
            } else {
                Status::Unclear
            },
        })
    }

    /// Applies an element inside the test's own.
    fn add_detail(&mut self, element: &BytesStart) -> Result<()> {
        let message = || {
            let text = attribute(element, "message")?.unwrap_or_default();
            let line = text.trim().lines().next().unwrap_or("no message");
            anyhow::Ok(line[..line.floor_char_boundary(MESSAGE_BYTES_MAX)].to_string())
        };
        match (element.local_name().into_inner(), &mut self.status) {
            (_, Status::Failed { .. }) => {}
            ("failure" | "error" | "rerunFailure" | "rerunError", status) => {
                *status = Status::Failed { message: message()? };
            }
            ("flakyFailure" | "flakyError", Status::Flaky { failed_attempts, .. }) => *failed_attempts += 1,
            ("flakyFailure" | "flakyError", status) => {
                *status = Status::Flaky { message: message()?, failed_attempts: 1 };
            }
            ("skipped", status @ Status::Passed) => *status = Status::Skipped,
            _ => {}
        }
        Ok(())
    }

    /// Adds another entry for the same test. A guest may belong to either entry, so the worse result applies.
    fn merge(&mut self, other: TestResult, is_same_suite: bool) {
        self.duration = self.duration.max(other.duration);
        self.status = match (self.status.message(), other.status.message()) {
            (Some(message), _) | (_, Some(message)) => Status::Failed { message: message.into() },
            _ if is_same_suite => Status::Unclear,
            _ => other.status.clone().max(self.status.clone()),
        };
    }
}

/// Converts pytest's `dir/file.py::Class::test[parameter]` to the form in its report, `dir.file.Class::test[parameter]`.
fn pytest_address(id: &str) -> String {
    let Some((path, rest)) = id.split_once("::") else { return id.into() };
    let (names, parameter) = rest.split_at(rest.find('[').unwrap_or(rest.len()));
    let module = path.strip_suffix(".py").unwrap_or(path).replace('/', ".");
    match names.rsplit_once("::") {
        Some((classes, name)) => format!("{module}.{}::{name}{parameter}", classes.replace("::", ".")),
        None => format!("{module}::{names}{parameter}"),
    }
}

fn attribute(element: &BytesStart, name: &str) -> Result<Option<String>> {
    let Some(found) = element.try_get_attribute(name)? else { return Ok(None) };
    Ok(Some(found.normalized_value(XmlVersion::default())?.into()))
}

/// Returns the longest time that the attribute `time` may stand for. Many harnesses write 0 if they do not measure it.
fn duration(element: &BytesStart) -> Result<Option<Duration>> {
    let parse = |text: String| {
        let time = Duration::try_from_secs_f64(text.parse().ok()?).ok().filter(|time| !time.is_zero())?;
        // A shell script counts whole seconds.
        time.checked_add(Duration::from_secs((!text.contains('.')).into()))
    };
    Ok(attribute(element, "time")?.and_then(parse))
}

/// Returns the time since the Unix epoch. pytest 7 writes the local time without its zone.
fn parse_timestamp(text: &str) -> Option<Duration> {
    let time: SystemTime = match DateTime::parse_from_rfc3339(text) {
        Ok(time) => time.into(),
        Err(_) => text.parse::<NaiveDateTime>().ok()?.and_local_timezone(Local).single()?.into(),
    };
    time.duration_since(UNIX_EPOCH).ok()
}

#[cfg(test)]
mod tests;
