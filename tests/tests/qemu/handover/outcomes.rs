//! Tests the outcomes that the ways of recording give to their recordings.

use super::{LINE, Machine};

fn names(machine: &Machine, selector: &str) -> String {
    let listed = machine.sh(&format!("heddle get recordings -l '{selector}' -o name")).out;
    let mut names = Vec::from_iter(listed.lines());
    names.sort_unstable();
    names.join(" ")
}

#[test]
fn every_way_of_recording_stores_the_outcome() {
    let Some(ci) = Machine::after_failure() else { return };
    for (name, options) in [("single", ""), ("series", "--repeat 1"), ("node", "--on-cluster")] {
        for guest in ["good", "bad"] {
            ci.sh(&format!("heddle record qemu --name {guest}-{name} {options} -- {LINE} build/{guest}.elf"));
        }
    }
    ci.sh("heddle rerun good --with kernel=build/bad.elf --label rerun=yes").expect(3);
    // Only the harness knows that this guest has failed.
    ci.sh(&format!("heddle exec -- sh -c '{LINE} build/good.elf -name silent; exit 1'")).expect(1);

    assert_eq!(names(&ci, "outcome=passed"), "good good-node good-series-1 good-single");
    assert_eq!(names(&ci, "outcome=failed"), "bad bad-node bad-series-1 bad-single good silent");
    let listed = &ci.sh("heddle get recordings bad-single -o json").json();
    assert_eq!((&listed["outcome"], &listed["labels"]), (&"failed".into(), &serde_json::json!({})));
    assert!(ci.sh("heddle get recordings bad-single").out.trim_end().ends_with("failed"));
}

#[test]
fn deletion_by_a_users_outcome_label_ignores_the_field() {
    let Some(ci) = Machine::after_failure() else { return };
    ci.sh("heddle label bad outcome=passed; heddle delete recordings -l outcome=passed").expect(0);
    assert_eq!(names(&ci, "exec"), "good");
    ci.sh("heddle delete recordings -l heddle.outcome=passed").expect(0);
    assert_eq!(names(&ci, "exec"), "");
}
