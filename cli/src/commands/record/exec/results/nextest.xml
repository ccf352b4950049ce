<?xml version="1.0" encoding="UTF-8"?>
<testsuites name="nextest-run" tests="3" skipped="0" failures="1" errors="0" uuid="31c4e51a-2eb4-42c2-b3ba-2561a6971a8c" timestamp="2027-01-09T14:43:34.624+00:00" time="0.032">
    <testsuite name="fw" tests="1" skipped="0" errors="0" failures="0">
        <testcase name="tests::passes" classname="fw" timestamp="2027-01-09T14:43:34.624+00:00" time="0.010"/>
    </testsuite>
    <testsuite name="fw::boot" tests="2" skipped="0" errors="0" failures="1">
        <testcase name="flaky" classname="fw::boot" timestamp="2027-01-09T14:43:34.637+00:00" time="0.013">
            <flakyFailure timestamp="2027-01-09T14:43:34.624+00:00" time="0.010" message="thread &apos;flaky&apos; (6040) panicked at tests/boot.rs:2:32" type="test failure with exit code 101">thread &apos;flaky&apos; (6040) panicked at tests/boot.rs:2:32:
assertion `left == right` failed
  left: &quot;1&quot;
 right: &quot;2&quot;
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
                <system-out>
running 1 test
test flaky ... FAILED

failures:

failures:
    flaky

test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 1 filtered out; finished in 0.00s

</system-out>
                <system-err>
thread &apos;flaky&apos; (6040) panicked at tests/boot.rs:2:32:
assertion `left == right` failed
  left: &quot;1&quot;
 right: &quot;2&quot;
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
</system-err>
            </flakyFailure>
        </testcase>
        <testcase name="tests::passes" classname="fw::boot" timestamp="2027-01-09T14:43:34.634+00:00" time="0.011">
            <failure message="thread &apos;tests::passes&apos; (6044) panicked at tests/boot.rs:1:45" type="test failure with exit code 101">thread &apos;tests::passes&apos; (6044) panicked at tests/boot.rs:1:45:
no
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace</failure>
            <rerunFailure timestamp="2027-01-09T14:43:34.647+00:00" time="0.008" message="thread &apos;tests::passes&apos; (6047) panicked at tests/boot.rs:1:45" type="test failure with exit code 101">thread &apos;tests::passes&apos; (6047) panicked at tests/boot.rs:1:45:
no
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
                <system-out>
running 1 test
test tests::passes ... FAILED

failures:

failures:
    tests::passes

test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 1 filtered out; finished in 0.00s

</system-out>
                <system-err>
thread &apos;tests::passes&apos; (6047) panicked at tests/boot.rs:1:45:
no
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
</system-err>
            </rerunFailure>
            <system-out>
running 1 test
test tests::passes ... FAILED

failures:

failures:
    tests::passes

test result: FAILED. 0 passed; 1 failed; 0 ignored; 0 measured; 1 filtered out; finished in 0.00s

</system-out>
            <system-err>
thread &apos;tests::passes&apos; (6044) panicked at tests/boot.rs:1:45:
no
note: run with `RUST_BACKTRACE=1` environment variable to display a backtrace
</system-err>
        </testcase>
    </testsuite>
</testsuites>
