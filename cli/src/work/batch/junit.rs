//! Writes JUnit XML reports that conform to the schema of Jenkins, with one test case for each recording.

use crate::output::file::write_output_file;
use anyhow::Result;
use std::fmt::Write;
use std::path::Path;

/// The text with which every report starts.
const START: &str = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites name=\"heddle\"";

/// A test case.
pub struct Case {
    /// The class name, by which CI systems group test cases.
    pub class: String,
    /// The name of the test case.
    pub name: String,
    /// The running time of the test case.
    pub seconds: f64,
    /// The result of the test case.
    pub outcome: CaseOutcome,
}

impl Case {
    /// Appends text to the details of a failure.
    pub fn add_details(&mut self, text: &str) {
        if let CaseOutcome::Failed(_, details) = &mut self.outcome {
            details.push_str(text);
        }
    }
}

/// Returns the class name of a test case, given the `suite` label of its recording.
pub fn class(suite: Option<&String>) -> String {
    suite.cloned().unwrap_or_else(|| "recordings".into())
}

/// The result of a test case.
pub enum CaseOutcome {
    /// The test passed.
    Passed,
    /// The test passed, but something unusual happened, which the field describes.
    PassedWithRemark(String),
    /// The replay diverged or the guest failed. The fields are a one-line summary and the details.
    Failed(String, String),
    /// An error prevented a verdict. The field is the error message.
    Error(String),
    /// The test did not run, or its recording is unreplayable. The field is the reason.
    Skipped(Option<String>),
}

/// Writes a report with a single error, which the command replaces when it has its results. If the command fails or is
/// killed before then, a CI system must not find the report of an earlier run.
pub fn write_unfinished(path: &Path) -> Result<()> {
    // A pipe or a device such as `/dev/stdout` would receive two reports.
    if path.starts_with("/dev") || (path.exists() && !path.is_file()) {
        return Ok(());
    }
    let outcome = CaseOutcome::Error("heddle ended before it had all results".into());
    let case = Case { class: "batches".into(), name: "unfinished".into(), seconds: 0.0, outcome };
    write_output_file(path, report("unfinished", 0.0, &[case]))
}

/// Replaces the report of an earlier run that `--junit` names in `arguments`, which are not a valid command line.
pub fn invalidate(arguments: &[String]) {
    let separate = arguments.windows(2).filter(|pair| pair[0] == "--junit").map(|pair| pair[1].as_str());
    let paths = separate.chain(arguments.iter().filter_map(|argument| argument.strip_prefix("--junit=")));
    for path in paths.map(Path::new).filter(|path| path.is_file()) {
        if std::fs::read_to_string(path).is_ok_and(|text| text.starts_with(START)) {
            // The usage error matters more.
            let _ = write_unfinished(path);
        }
    }
}

/// Returns the XML report of one test suite.
pub fn report(suite: &str, seconds: f64, cases: &[Case]) -> String {
    let count =
        |predicate: fn(&CaseOutcome) -> bool| cases.iter().filter(|case| predicate(&case.outcome)).count();
    let totals = format!(
        "tests=\"{}\" failures=\"{}\" errors=\"{}\"",
        cases.len(),
        count(|outcome| matches!(outcome, CaseOutcome::Failed(..))),
        count(|outcome| matches!(outcome, CaseOutcome::Error(_))),
    );
    let skipped = count(|outcome| matches!(outcome, CaseOutcome::Skipped(_)));
    let suite = escape(suite);
    let mut text = format!(
        "{START} {totals} time=\"{seconds:.3}\">\n\
         <testsuite name=\"{suite}\" {totals} skipped=\"{skipped}\" time=\"{seconds:.3}\">\n"
    );
    for case in cases {
        let class = escape(&case.class);
        let name = escape(&case.name);
        let _ = write!(text, "<testcase classname=\"{class}\" name=\"{name}\" time=\"{:.3}\"", case.seconds);
        let _ = match &case.outcome {
            CaseOutcome::Passed => writeln!(text, "/>"),
            CaseOutcome::Failed(line, details) => writeln!(
                text,
                "><failure message=\"{}\" type=\"divergence\">{}</failure></testcase>",
                escape(line),
                escape(details)
            ),
            CaseOutcome::Error(message) => {
                writeln!(text, "><error message=\"{}\" type=\"error\"/></testcase>", escape(message))
            }
            CaseOutcome::PassedWithRemark(remark) => {
                writeln!(text, "><system-out>{}</system-out></testcase>", escape(remark))
            }
            CaseOutcome::Skipped(None) => writeln!(text, "><skipped/></testcase>"),
            CaseOutcome::Skipped(Some(reason)) => {
                writeln!(text, "><skipped>{}</skipped></testcase>", escape(reason))
            }
        };
    }
    text + "</testsuite>\n</testsuites>\n"
}

/// Escapes text for XML, and replaces the characters that XML forbids with U+FFFD.
fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\n' => out.push_str("&#10;"),
            '\r' => {}
            c if c.is_control() && c != '\t' || matches!(c, '\u{fffe}' | '\u{ffff}') => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_markup_and_control_characters() {
        let case = Case {
            class: "nightly".into(),
            name: "a<b>&\"c\"\u{1b}[2J".into(),
            seconds: 1.23456,
            outcome: CaseOutcome::Failed("state at 7".into(), "expected\nfound".into()),
        };
        let text = report("nightly", 2.0, &[case]);
        assert!(text.contains("name=\"a&lt;b&gt;&amp;&quot;c&quot;\u{fffd}[2J\" time=\"1.235\""), "{text}");
        assert!(
            text.contains("tests=\"1\" failures=\"1\" errors=\"0\"") && text.contains("expected&#10;found")
        );
    }
}
