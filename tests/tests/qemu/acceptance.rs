//! Tests that an accepted finding hides no other bug of a candidate.

use crate::emulator_bugs::{BSWAP, NO_BSWAP, Site, WRONG_FSQRT};
use heddle_tests::qemu_copy::{Bug, with_bugs};
use heddle_tests::qemu_path;
use serde_json::Value;

const FSQRT: &str = "fldpi; fsqrt; fstpl 0x5000";

impl Site {
    /// Returns the path of a candidate with these bugs.
    pub fn candidate_with(&self, bugs: &[Bug]) -> String {
        with_bugs(&self.qemu, self.dir.path().join("new"), bugs).display().to_string()
    }

    /// Replays the suite with these options, and returns the batch's summary.
    #[track_caller]
    pub fn replay_suite(&self, options: &str, code: i32) -> Value {
        let out = self.heddle(&format!("replay -l suite=s -o json {options}")).expect(code).out;
        serde_json::from_str(out.lines().last().unwrap()).unwrap()
    }

    pub fn accept(&self, summary: &Value) {
        self.heddle(&format!("accept batch {}", summary["batch"].as_str().unwrap())).expect(0);
    }
}

fn new_findings(summary: &Value) -> Vec<&Value> {
    summary["findings"].as_array().unwrap().iter().filter(|finding| finding["known"] == false).collect()
}

#[test]
fn second_bug_is_found_in_the_same_span_and_in_a_later_one() {
    let site = Site::new(qemu_path("x86_64"));
    // The first bug makes the replay stop at the wrong character, long before the second.
    site.record_pc(
        "g",
        &site.qemu,
        &format!("{BSWAP}; print; work; mov $10, %al; print; work; {FSQRT}; work"),
    );
    let first = site.replay_suite(&format!("--against {}", site.candidate(NO_BSWAP)), 3);
    site.accept(&first);
    let waited = site.heddle(&format!("wait {}", first["batch"].as_str().unwrap())).expect(8).out;
    assert!(waited.contains("had not been accepted when the batch ran"), "{waited}");
    let passed = site.replay_suite(&format!("--against {}", site.candidate(NO_BSWAP)), 0);
    assert_eq!(passed["compared_instructions"], passed["instructions"]);

    let both = format!("--against {}", site.candidate_with(&[NO_BSWAP, WRONG_FSQRT]));
    for spans in [1, 4] {
        let summary = site.replay_suite(&format!("{both} --spans {spans}"), 3);
        let [finding] = new_findings(&summary)[..] else { panic!("{summary}") };
        assert!(finding["instruction"].as_str().unwrap().starts_with("fsqrt"), "{summary}");
        site.heddle("index g --snapshots 3").expect(0);
    }
}

#[test]
fn crash_directly_after_an_accepted_difference_is_a_new_finding() {
    let site = Site::new(qemu_path("x86_64"));
    site.record_pc("g", &site.qemu, &format!("{BSWAP}; mov %eax, 0x6000; {FSQRT}; work"));
    site.accept(&site.replay_suite(&format!("--against {}", site.candidate(NO_BSWAP)), 3));
    let both = site.candidate_with(&[NO_BSWAP, Bug::Crashes("floatx80_sqrt")]);
    let summary = site.replay_suite(&format!("--against {both} --min-compared 1%"), 3);
    assert_eq!(new_findings(&summary)[0]["kind"], "crash", "{summary}");
}

#[test]
fn bug_that_a_snapshot_would_hide_is_found_despite_an_acceptance() {
    let site = Site::new(qemu_path("x86_64"));
    // The guest changes a function after it has run it. Loading a snapshot makes QEMU translate that function again.
    let call = "mov $0x7000, %ebx; call *%ebx; print";
    let code = format!("movl $0xc331b0, 0x7000; {call}; work; movb $0x32, 0x7001; work; print; work; {call}");
    site.record_pc("other", &site.qemu, &format!("{BSWAP}; print"));
    site.accept(&site.replay_suite(&format!("--against {}", site.candidate(NO_BSWAP)), 3));
    site.record_pc("g", &site.qemu, &code);
    site.heddle("index g --snapshots 7").expect(0);
    let against = site.candidate(Bug::Skips("tb_invalidate_phys_page_fast"));
    let summary = site.replay_suite(&format!("--against {against}"), 3);
    let [finding] = new_findings(&summary)[..] else { panic!("{summary}") };
    assert!(finding["standing"] == "defect" && finding["instruction"].is_string(), "{summary}");
}

#[test]
fn frequent_difference_is_inconclusive_unless_less_is_enough() {
    let site = Site::new(qemu_path("x86_64"));
    site.record_pc("g", &site.qemu, &format!(".rept 2; {BSWAP}; mov %eax, 0x5000; work; .endr"));
    let against = format!("--against {}", site.candidate(NO_BSWAP));
    site.accept(&site.replay_suite(&against, 3));
    let limited = format!("replay -l suite=s {against} --max-restarts 1 --junit report.xml");
    let text = site.heddle(&limited).expect(8).out;
    let report = std::fs::read_to_string(site.dir.path().join("report.xml")).unwrap();
    let advice =
        "than --max-restarts allows; raise that limit, or to pass with less, add --min-compared 66.6%";
    assert!(
        text.contains(advice) && report.contains(advice) && report.contains(r#"errors="1""#),
        "{text}{report}"
    );
    site.heddle(&format!("{limited} --min-compared 66.6%")).expect(0);
}
