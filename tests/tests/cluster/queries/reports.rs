//! Tests that reports name functions and source lines, and show backtraces.

use super::{RECORD, Workspace, hex, json_lines, line_of, place, place_of};
use heddle_tests::run;
use serde_json::Value;

/// Flips a bit of s11, which the guest never uses, while `work` is spinning.
const FAULT: &str = "--against +flip:500000:x27:5";

/// Records a guest that is in `work` both at the fault and at the next check of its state.
fn with_spinning_guest() -> Option<Workspace> {
    let workspace = Workspace::new()?;
    workspace.build("accesses", "guest.elf", "-DSTEPS=150000");
    workspace.record("guest", "");
    Some(workspace)
}

fn assert_text_is_in_work(text: &str) {
    let inner = place("work", "accesses", "spin");
    let outer = place("main", "accesses", "work");
    for (number, frame) in [("#0 ", inner), ("#1 ", outer)] {
        assert!(text.lines().any(|line| line.contains(number) && line.contains(&frame)), "{frame}: {text}");
    }
}

fn assert_json_is_in_work(report: &Value) {
    assert_eq!(place_of(report), place("work", "accesses", "spin"));
    assert_eq!(place_of(&report["backtrace"][0]), place("work", "accesses", "spin"));
    assert_eq!(place_of(&report["backtrace"][1]), place("main", "accesses", "work"));
}

#[test]
fn state_accepts_a_function_and_a_variable() {
    let Some(workspace) = Workspace::with_accesses() else { return };
    let state = workspace.json("state guest --at halfway --memory level");
    assert!(state["function"] == "halfway" && hex(&state["pc"]) == workspace.address("halfway"), "{state}");
    assert_eq!(state["memory"]["bytes"], "ffffffff", "the level is -1 before the guest is halfway");
    assert_eq!(hex(&state["memory"]["address"]), workspace.address("level"));
    let caller = place("main", "accesses", "halfway");
    assert_eq!(place_of(&state["backtrace"][1]), caller);
    let text = workspace.heddle("state guest --at halfway --memory level").expect(0).out;
    assert!(text.contains(&caller) && text.contains("  ff ff ff ff  "), "{text}");
    workspace.assert_fails("state guest --at absent", 2, "absent");
    workspace.assert_fails("state guest --at 100 --memory absent", 2, "absent");
}

#[test]
fn hunt_shows_the_source_line_and_backtrace() {
    let Some(workspace) = with_spinning_guest() else { return };
    assert_text_is_in_work(&workspace.heddle(&format!("hunt guest {FAULT}")).expect(3).out);
    assert_json_is_in_work(&workspace.heddle(&format!("hunt guest {FAULT} -o json")).expect(3).json());
}

#[test]
fn replay_shows_the_source_line_and_backtrace() {
    let Some(workspace) = with_spinning_guest() else { return };
    let line = format!("replay guest {FAULT}");
    assert_text_is_in_work(&workspace.heddle(&format!("{line} --junit report.xml")).expect(3).out);
    assert_text_is_in_work(&workspace.read("report.xml"));
    assert_json_is_in_work(&workspace.heddle(&format!("{line} -o json")).expect(3).json());
}

#[test]
fn findings_show_the_source_line_and_backtrace() {
    let Some(workspace) = with_spinning_guest() else { return };
    let line = format!("replay -l name=guest {FAULT}");
    assert_text_is_in_work(&workspace.heddle(&format!("{line} --junit report.xml")).expect(3).out);
    assert_text_is_in_work(&workspace.read("report.xml"));
    let lines = json_lines(&workspace.heddle(&format!("{line} -o json")).expect(3));
    assert_json_is_in_work(&lines.last().unwrap()["findings"][0]);
}

#[test]
fn diff_names_the_line_that_only_the_bad_run_executes() {
    let Some(workspace) = Workspace::new() else { return };
    workspace.build("branch", "guest.elf", "");
    for (name, key) in [("good", b"g"), ("fine", b"f"), ("bad", b"b")] {
        run(&mut workspace.command(&format!("{RECORD} --kernel guest.elf --name {name}")), key).expect(0);
    }
    let diff = workspace.heddle("diff good fine bad -o json").expect(3).json();
    let [line] = &diff["source_lines"].as_array().unwrap()[..] else { panic!("{diff}") };
    assert_eq!(line["line"], line_of("branch", "guilty"));
    let guilty = place("configure", "branch", "guilty");
    assert_eq!(place_of(&diff), guilty);
    assert_eq!(place_of(&diff["backtrace"][1]), place("main", "branch", "configure"));
    let text = workspace.heddle("diff good fine bad").expect(3).out;
    assert!(text.contains(&guilty) && text.contains("heddle debug "), "{text}");
    workspace.heddle("diff good bad fine").expect(0);
}

#[test]
fn rerun_names_the_function_that_grew() {
    let Some(workspace) = Workspace::with_accesses() else { return };
    workspace.build("accesses", "slow.elf", "-DSTEPS=600");
    let output = workspace.heddle("rerun guest --with kernel=slow.elf").expect(0);
    // Each of the 10 calls executes 500 more steps of two instructions.
    assert!(output.out.contains("grew most: work (+10,000)\n"), "{}{}", output.out, output.err);
}
