//! Tests the ways to specify a position in a recording: an icount, a time or console text.

use heddle_tests::Embedded;
use heddle_tests::assembler::Assembler;
use serde_json::Value;

/// Splits a line of `--marks` output into its icount and its text.
fn marked(line: &str) -> (u64, &str) {
    let (icount, text) = line.trim_start().split_once("  ").unwrap_or((line.trim(), ""));
    (icount.replace(',', "").parse().unwrap(), text.trim_end())
}

#[test]
fn position_can_be_an_icount_a_time_or_console_text() {
    let heddle = Embedded::default();
    heddle.heddle(&["record", "builtin", "--name", "first", "--snapshot-every", "40M"]).expect(0);
    let end =
        heddle.heddle(&["replay", "first", "-o", "json"]).expect(0).json()["instructions"].as_u64().unwrap();
    let at = |position: &str| -> Value {
        heddle.heddle(&["state", "first", "--at", position, "-o", "json"]).expect(0).json()
    };
    let icount = |position: &str| at(position)["icount"].as_u64().unwrap();
    assert_eq!([icount("end"), icount("end-1M"), icount("0.03G")], [end, end - 1_000_000, 30_000_000]);

    let clock = at("20ms");
    let before = at(&(clock["icount"].as_u64().unwrap() - 1).to_string());
    let virtual_ns = |state: &Value| state["virtual_ns"].as_u64().unwrap();
    assert!(virtual_ns(&before) < 20_000_000 && virtual_ns(&clock) >= 20_000_000, "{before} {clock}");

    let plain = heddle.heddle(&["replay", "first", "--console"]).expect(0).out;
    let marks = heddle.heddle(&["replay", "first", "--console", "--marks"]).expect(0).out;
    let lines: Vec<(u64, &str)> = marks.lines().map(marked).collect();
    assert_eq!(lines.len(), plain.lines().count());
    assert!(lines.is_sorted_by_key(|(icount, _)| *icount) && lines.iter().all(|(icount, _)| *icount <= end));
    // The position of a unique text must be between the start of its line and the start of the next line.
    let once = |line: &&[(u64, &str)]| line[0].1.len() > 8 && plain.matches(line[0].1).count() == 1;
    let pair = lines.windows(2).find(once).unwrap();
    let found = icount(&format!("text:{}", pair[0].1));
    assert!((pair[0].0..=pair[1].0).contains(&found), "{found} is not in {pair:?}");

    let events =
        heddle.heddle(&["events", "first", "--from", "end-1M", "--to", "end", "-o", "json"]).expect(0).json();
    let events = events.as_array().unwrap();
    assert!(
        !events.is_empty() && events.iter().all(|event| event["icount"].as_u64().unwrap() >= end - 1_000_000)
    );
    heddle.heddle(&["replay", "first", "--from", "20ms", "--to", "end-1M"]).expect(0);

    let refused = [("text:never printed", 4), ("1000s", 4), ("end-1000G", 2), ("somewhere", 2)];
    for (position, code) in refused {
        heddle.heddle(&["state", "first", "--at", position]).expect(code);
    }
}

/// A guest that sleeps 25 times for 10 ms, spins until its 10 MHz clock reaches 3 s, prints a byte, and spins
/// for 10 ms more.
const SLEEPER: &str = "
    li s0, 0x200bff8; li s1, 0x2004000; li t0, 0x80; csrw mie, t0; li s2, 25; li s3, 100000
1:  ld t0, 0(s0); add t0, t0, s3; sd t0, 0(s1); wfi; addi s2, s2, -1; bnez s2, 1b
    li t1, 30000000
2:  ld t0, 0(s0); bltu t0, t1, 2b
    li t0, 0x10000000; li t2, 88; sb t2, 0(t0); add t1, t1, s3
3:  ld t0, 0(s0); bltu t0, t1, 3b
    li t0, 0x100000; li t1, 0x5555; sw t1, 0(t0); j .";

#[test]
fn time_position_on_qemu_uses_the_guest_clock() {
    let Some(assembler) = Assembler::new() else { return };
    let heddle = Embedded::default();
    let elf = assembler.elf("sleeper", 0x8000_0000, SLEEPER);
    let line =
        "record qemu --name g -- qemu-system-riscv64 -M virt -bios none -nographic -icount shift=10 -kernel";
    heddle.heddle(&Vec::from_iter(line.split(' ').chain([elf.to_str().unwrap()]))).expect(0);
    let prints = |from, to| {
        let events =
            heddle.heddle(&["events", "g", "--from", from, "--to", to, "-o", "json"]).expect(0).json();
        events
            .as_array()
            .unwrap()
            .iter()
            .filter(|event| event["body"].to_string().contains("written"))
            .count()
    };
    assert_eq!([prints("0", "2999ms"), prints("2999ms", "3001ms"), prints("3001ms", "end")], [0, 1, 0]);
    heddle.heddle(&["events", "g", "--from", "4s"]).expect(4);
}
