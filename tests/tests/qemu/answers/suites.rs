//! Tests the way from a flaky test of pytest or nextest to its cause, with `heddle exec`.

use super::{CORTEX_M, Guest, line_of, sources};
use heddle_tests::{CommandOutput, root, run, skip};
use serde_json::{Value, json};

/// Starts the guest in the file that follows.
const QEMU: &str =
    "qemu-system-arm -M mps2-an385 -semihosting -display none -nic none -icount shift=5 -kernel";

/// Builds `racy.elf`, which fails only with chaos, and `fixed.elf`.
fn firmware() -> Option<Guest> {
    let guest = Guest::new(CORTEX_M)?;
    guest.build(&format!("{} -o racy.elf", sources("chaos.c")));
    guest.build(&format!("{} -DFIXED -o fixed.elf", sources("chaos.c")));
    Some(guest)
}

/// Runs a shell script under `heddle exec`.
fn exec(guest: &Guest, options: &str, script: &str) -> CommandOutput {
    let mut command = guest.embedded.command();
    command.current_dir(&guest.dir).env("QEMU", QEMU).env("PYTEST", root().join("target/venv/bin/pytest"));
    run(command.arg("exec").args(options.split_whitespace()).args(["--", "sh", "-c", script]), b"")
}

/// Returns the test and the outcome of every stored recording, sorted.
fn outcomes(guest: &Guest) -> Vec<String> {
    let listed = guest.heddle("get recordings -o json").expect(0).json();
    let describe = |row: &Value| {
        format!(
            "{} {}",
            row["labels"]["test"].as_str().unwrap_or("-"),
            row["outcome"].as_str().unwrap_or("unknown")
        )
    };
    let mut outcomes = Vec::from_iter(listed.as_array().unwrap().iter().map(describe));
    outcomes.sort();
    outcomes
}

fn with_pytest(tests: &str) -> Option<Guest> {
    if !root().join("target/venv/bin/pytest").exists() {
        skip("pytest is not installed");
        return None;
    }
    let guest = firmware()?;
    let head = "import os, pytest, subprocess\n\
                def start(*words): return subprocess.Popen(os.environ['QEMU'].split() + list(words))\n";
    guest.write("test_fw.py", &(head.to_string() + tests));
    Some(guest)
}

#[test]
fn two_commands_lead_from_a_pytest_suite_to_a_race() {
    let tests = "@pytest.mark.parametrize('name', ['racy', 'fixed'])\n\
                 def test_boot(name): assert start(name + '.elf').wait() == 0, 'lost wakeup'\n";
    let Some(guest) = with_pytest(tests) else { return };
    let options = "--chaos=1 --repeat 200 --until-fail --verify --results r.xml";
    let series = exec(&guest, options, "$PYTEST -q --junitxml r.xml").expect(1);
    assert!(series.err.contains("\ntest_fw.py::test_boot[racy] failed in 1 of "), "{}", series.err);
    assert!(series.err.contains("lost wakeup") && !series.err.contains("[fixed]"), "{}", series.err);
    assert!(series.err.contains("verified 3 recordings"), "{}", series.err);
    assert_eq!(
        outcomes(&guest),
        ["failed", "passed", "passed"].map(|word| format!("test_fw.py::test_boot[racy] {word}"))
    );

    let diff = series.err.lines().find_map(|line| line.split_once("to find the cause: heddle ")).unwrap().1;
    let first = &guest.heddle(&format!("{diff} -o json")).json()["interleavings"][0];
    let lines = ["early announcement", "handler's check"].map(|text| line_of("chaos.c", text));
    assert_eq!([&first["steps"][0]["line"], &first["steps"][2]["line"]], lines, "{first:#}");

    // Only the failed recording leaves a rerun without a good run to compare with.
    guest.heddle("rerun -l outcome=passed --with kernel=fixed.elf").expect(0);
}

#[test]
fn guest_of_a_shared_fixture_is_kept_if_a_later_test_fails() {
    let tests = "@pytest.fixture(scope='class')\n\
                 def board():\n qemu = start('fixed.elf', '-S'); yield\n qemu.terminate(); qemu.wait()\n\
                 @pytest.mark.xdist_group('all')\n\
                 class TestShared:\n def test_first(self, board): start('fixed.elf').wait()\n \
                 def test_second(self, board): assert False\n\
                 @pytest.mark.xdist_group('all')\n\
                 def test_own(): assert start('fixed.elf').wait() == 0\n";
    for workers in ["", "-n 2 --dist loadgroup"] {
        let Some(guest) = with_pytest(tests) else { return };
        exec(&guest, "--keep fail --results r.xml", &format!("$PYTEST -q {workers} --junitxml r.xml"))
            .expect(1);
        let kept = outcomes(&guest);
        let is_suspect = |row: &String| row.contains("::test_first") && !row.ends_with("passed");
        assert!(kept.len() == 2 && kept.iter().all(is_suspect), "{kept:?}");
        guest.heddle("undelete -l outcome=passed").expect(0);
        assert!(outcomes(&guest).last().unwrap().contains("::test_own"));
    }
}

#[test]
fn each_attempt_of_nextest_gets_its_own_outcome() {
    let Some(guest) = firmware() else { return };
    guest
        .write("Cargo.toml", "[package]\nname = 'fw'\nedition = '2024'\n[lib]\npath = 'lib.rs'\n[workspace]");
    guest.write("nextest.toml", "[profile.default]\nretries = 1\njunit.path = 'r.xml'");
    guest.write(
        "lib.rs",
        r#"#![cfg(test)]
        fn boot() { std::process::Command::new("sh").args(["-c", "$QEMU fixed.elf"]).status().unwrap(); }
        #[test] fn passes() { boot() }
        #[test] fn flaky() { boot(); assert_eq!(std::env::var("NEXTEST_ATTEMPT").unwrap(), "2") }"#,
    );
    let script = "unset CARGO_TARGET_DIR NEXTEST_PROFILE; cargo nextest run --config-file nextest.toml";
    exec(&guest, "--results target/nextest/default/r.xml", script).expect(0);
    assert_eq!(outcomes(&guest), ["fw flaky failed", "fw flaky passed", "fw passes passed"]);
}

#[test]
fn first_failure_is_followed_by_two_passes_without_chaos() {
    let Some(guest) = firmware() else { return };
    let script = r#"HEDDLE_TEST=boot $QEMU fixed.elf; [ -e failed ] || failure='<failure message="no"/>'; touch failed
        echo "<testsuite><testcase name='boot'>$failure</testcase></testsuite>" > r.xml"#;
    let options = "--chaos=7 --repeat 5 --until-fail --results r.xml --label test=mine -o json";
    let summary = exec(&guest, options, script).expect(3).json();
    assert_eq!(outcomes(&guest), ["mine failed", "mine passed", "mine passed"]);
    assert!(guest.read("r.xml").contains("<failure"));
    let ids = [1, 2, 0].map(|at| summary["guests"][at]["id"].as_str().unwrap());
    let next = format!("heddle diff {}", ids.map(|id| &id[..8]).join(" "));
    let expected = json!({
        "test": "boot", "runs": 1, "failed": 1, "message": "no", "run": 1, "chaos_seed": 7, "next": next,
        "recordings": [{"id": ids[2], "guest_of": null, "next": next}],
    });
    assert_eq!(summary["tests"], json!([expected]));
    let seed = |id| {
        guest.heddle(&format!("describe recording {id} -o json")).json()["run_options"]["chaos_seed"].clone()
    };
    assert_eq!(ids.map(seed), [Value::Null, Value::Null, 7.into()]);
}

#[test]
fn added_passing_runs_leave_no_report_if_the_failed_run_wrote_none() {
    let Some(guest) = firmware() else { return };
    let script = r#"HEDDLE_TEST=boot $QEMU fixed.elf; [ -e failed ] || { touch failed; exit 9; }
        echo "<testsuite><testcase name='boot'/></testsuite>" > r.xml"#;
    exec(&guest, "--repeat 5 --until-fail --results r.xml", script).expect(9);
    assert_eq!(outcomes(&guest), ["boot passed", "boot passed", "boot unknown"]);
    assert!(!guest.dir.path().join("r.xml").exists());
}

#[test]
fn unusable_report_keeps_the_recordings_of_a_passing_command() {
    let Some(guest) = firmware() else { return };
    for (writes, warning) in [
        ("", "the file is missing"),
        ("<testsuite><testcase name='boot'/>", "the file is damaged"),
        ("<testsuite><testcase name='other'/></testsuite>", "no single test matches boot"),
        ("", "the file is stale"),
    ] {
        let script =
            format!(r#"HEDDLE_TEST=boot $QEMU fixed.elf; [ -z "{writes}" ] || echo "{writes}" > r.xml"#);
        let output = exec(&guest, "--keep fail --results r.xml", &script).expect(0);
        assert!(output.err.contains(&format!("warning: r.xml: {warning}")), "{}", output.err);
    }
    assert_eq!(outcomes(&guest), ["boot passed", "boot unknown", "boot unknown", "boot unknown"]);
}
