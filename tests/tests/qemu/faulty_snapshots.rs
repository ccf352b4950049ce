//! Tests that a snapshot that Heddle has added never makes a good recording unreplayable.

use heddle_tests::{Embedded, run};

/// Arm code that prints 30 dots between delay loops, and then resets the Zynq board.
const GUEST: [u32; 17] = [
    0xe3a0220e, 0xe3a00014, 0xe5820000, 0xe3a0301e, 0xe3a0002e, 0xe5820030, 0xe3a00702, 0xe2500001,
    0x1afffffd, 0xe2533001, 0x1afffff8, 0xe3a0133e, 0xe30d0f0d, 0xe5810008, 0xe3a00001, 0xe5810200,
    0xeafffffe,
];

/// Saving a snapshot changes the timer of this board, so no replay reaches the state of the next snapshot.
#[test]
fn recording_that_replays_from_power_on_matches() {
    let embedded = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("z.bin"), GUEST.map(u32::to_le_bytes).concat()).unwrap();
    let heddle =
        |line: &str| run(embedded.command().current_dir(&dir).args(line.split_whitespace()), b"").expect(0);
    heddle(
        "record qemu --name z -- qemu-system-arm -M xilinx-zynq-a9 -m 256 -nic none -display none -serial stdio \
         -no-reboot -icount shift=5 -kernel z.bin",
    );
    let snapshots = heddle("index z --snapshots 2 -o json").json()["snapshots"].clone();
    for options in ["--spans 3".to_string(), "--from end-1k".into(), format!("--to {}", snapshots[1])] {
        let report = heddle(&format!("replay z {options} -o json")).json();
        assert!(report["reason"].as_str().unwrap().contains("because of a snapshot"), "{options}: {report}");
    }
    assert_eq!(heddle("hunt z -o json").json()["conclusion"], "match");
    assert_eq!(heddle("get recordings -l verified=yes -o name").out, "z\n");
}
