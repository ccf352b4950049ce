//! The XML files beside this one are the output of pytest 9.2, with and without xdist, and of nextest 0.9.143.

use super::*;

const PYTEST: &str = include_str!("pytest.xml");

fn status(results: &Results, name: &str, harness: Harness) -> Option<Status> {
    results.find(&TestName { name: name.into(), harness }).map(|at| results.tests[at].status.clone())
}

fn failed(message: &str) -> Option<Status> {
    Some(Status::Failed { message: message.into() })
}

#[test]
fn finds_the_tests_of_pytest_with_parameters_workers_and_a_prefix() {
    for text in [PYTEST, include_str!("xdist.xml")] {
        let results = Results::parse(text).unwrap();
        for (id, expected) in [
            ("test_passes", Some(Status::Passed)),
            ("TestQueue::test_passes", failed("assert False")),
            ("test_fails", failed("AssertionError: lost wakeup")),
            ("test_param[a::b]", failed("AssertionError: assert 'a::b' != 'a::b'")),
            ("test_param[x/y.py]", Some(Status::Passed)),
            (r"test_param[\xe9 <&>]", Some(Status::Passed)),
            ("test_teardown", failed(r#"failed on teardown with "RuntimeError: teardown""#)),
            ("test_subtests", failed("assert 1 == 0")),
            ("test_skipped", Some(Status::Skipped)),
            ("test_xfail", Some(Status::Skipped)),
            ("test_retried", Some(Status::Unclear)),
            ("test_param", None),
        ] {
            let harness = Harness::Pytest { worker: String::new(), is_fixture: false };
            assert_eq!(status(&results, &format!("tests/test_fw.py::{id}"), harness), expected, "{id}");
        }
    }
}

#[test]
fn finds_the_tests_and_attempts_of_nextest() {
    let results = Results::parse(include_str!("nextest.xml")).unwrap();
    let status = |name| status(&results, name, Harness::Nextest { attempt: None });
    assert_eq!(status("fw tests::passes"), Some(Status::Passed));
    assert!(matches!(status("fw::boot tests::passes"), Some(Status::Failed { .. })));
    assert!(matches!(status("fw::boot flaky"), Some(Status::Flaky { failed_attempts: 1, .. })));
}

#[test]
fn a_name_that_two_classes_have_needs_its_class() {
    let results = Results::parse(PYTEST).unwrap();
    let status = |name| status(&results, name, Harness::Other);
    assert_eq!(status("test_passes"), None);
    assert_eq!(status("tests.test_fw.test_passes"), Some(Status::Passed));
    assert_eq!(status("test_fails"), failed("AssertionError: lost wakeup"));
}

#[test]
fn a_failure_outweighs_a_pass_of_the_same_test() {
    let cases = ["<testcase name='a'/>", "<testcase name='a'><error/></testcase>"];
    for [first, second] in [cases, [cases[1], cases[0]]] {
        let text =
            format!("<testsuites><testsuite>{first}</testsuite><testsuite>{second}</testsuite></testsuites>");
        assert_eq!(status(&Results::parse(&text).unwrap(), "a", Harness::Other), failed("no message"));
    }
}

#[test]
fn period_spans_all_suites() {
    let text = "<testsuites><testsuite timestamp='1970-01-01T01:00:10.5+01:00' time='2'/>\
                <testsuite timestamp='1970-01-01T00:00:20Z' time='1'/></testsuites>";
    assert_eq!(
        Results::parse(text).unwrap().period,
        Some(Duration::from_millis(10_500)..Duration::from_secs(22))
    );
    let now = Local::now();
    let local = parse_timestamp(&now.format("%Y-%m-%dT%H:%M:%S%.6f").to_string());
    assert_eq!(local.map(|time| time.as_secs() as i64), Some(now.timestamp()));
}

#[test]
fn rejects_every_truncated_file_and_other_formats() {
    let whole = PYTEST.trim_end();
    let prefixes = (0..whole.len()).map(|length| &whole[..length]);
    for text in prefixes.chain(["{}", "<coverage><testsuite/></coverage>", "<testsuite></testcase>"]) {
        assert!(Results::parse(text).is_err(), "{text}");
    }
}

#[test]
fn reads_any_common_encoding_but_no_stale_file() {
    let dir = tempfile::tempdir().unwrap();
    let path = &dir.path().join("report.xml");
    let error = |before| Results::read(path, before).unwrap_err().to_string();
    assert_eq!(error(None), "the file is missing");
    let text = "\u{feff}<testsuite>\r\n<testcase name='é'/></testsuite>";
    let utf16 = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin1 = text.chars().skip(1).map(|c| c as u8).collect();
    for bytes in [text.as_bytes().to_vec(), utf16, latin1] {
        std::fs::write(path, bytes).unwrap();
        assert_eq!(Results::read(path, None).unwrap().tests[0].name, "é");
    }
    assert!(error(modified(path)).contains("stale"));
}
