//! Tests the questions and options of `heddle query`.

use super::{Workspace, hex, icount, json_lines, place, place_of, values};
use serde_json::Value;

#[test]
fn lists_accesses_with_their_values_and_source_lines() {
    let Some(workspace) = Workspace::with_accesses() else { return };
    let writes = workspace.hits("guest writes level");
    let reads = workspace.hits("guest reads level");
    let address = workspace.address("level");
    for (hits, kind, function) in [(&writes, "write", "set_level"), (&reads, "read", "copy_level")] {
        assert_eq!(values(hits), Vec::from_iter(-5..5));
        for hit in hits {
            assert_eq!(place_of(hit), place(function, "accesses", kind));
            assert!(hit["kind"] == kind && hit["cpu"] == 0 && hit["bytes"] == 4, "{hit}");
            assert_eq!(hex(&hit["address"]), address);
            assert!(hit["next"].as_str().unwrap().ends_with(&format!(" --at {}", icount(hit))), "{hit}");
        }
    }
    assert!(writes.iter().zip(&reads).flat_map(|(write, read)| [icount(write), icount(read)]).is_sorted());
    for memory in [format!("{address:#x}:4"), format!("{address:#x}"), format!("{address:#x}:4 --physical")] {
        assert_eq!(workspace.hits(&format!("guest writes {memory}")), writes, "{memory}");
    }
    let top_byte = workspace.hits("guest writes level+3:1");
    assert_eq!(values(&top_byte), [255, 255, 255, 255, 255, 0, 0, 0, 0, 0]);
    let text = workspace.heddle("query guest writes level --last").expect(0).out;
    let expected =
        format!("writes 0x4 (4 bytes) to {address:#x} in {}", place("set_level", "accesses", "write"));
    assert!(text.contains(&expected) && text.contains("heddle debug "), "{text}");
}

#[test]
fn options_select_hits_across_spans() {
    let Some(workspace) = Workspace::new() else { return };
    workspace.build("accesses", "guest.elf", "-DSTEPS=1250000");
    workspace.record("guest", "--snapshot-every 10M");
    assert!(workspace.catalog("guest", "snapshots") >= 2);
    let all = workspace.hits("guest writes level");
    assert_eq!(workspace.hits("guest writes level --spans 1"), all);
    let zero = icount(&all[5]);
    let cases: [(&str, &[i32]); 15] = [
        ("--first", &[-5]),
        ("--last", &[4]),
        ("--limit 6", &[-5, -4, -3, -2, -1, 0]),
        ("--last --limit 4", &[4, 3, 2, 1]),
        ("--value 3", &[3]),
        ("--value -2", &[-2]),
        ("--value 0xffffffff", &[-1]),
        ("--value -5 --last", &[-5]),
        (&format!("--last --before {zero}"), &[-1]),
        (&format!("--last --before {}", zero + 1), &[0]),
        (&format!("--first --after {zero}"), &[0]),
        (&format!("--first --after {}", zero + 1), &[1]),
        ("--before halfway", &[-5, -4, -3, -2, -1]),
        ("--after text:there", &[0, 1, 2, 3, 4]),
        ("--after 6M --before end-6M", &[-2, -1, 0, 1, 2]),
    ];
    for (options, expected) in cases {
        assert_eq!(values(&workspace.hits(&format!("guest writes level {options}"))), expected, "{options}");
    }
}

#[test]
fn lists_calls_and_console_lines() {
    let Some(workspace) = Workspace::with_accesses() else { return };
    let calls = workspace.hits("guest calls set_level");
    assert_eq!(calls.len(), 10);
    let entry = workspace.address("set_level");
    for call in &calls {
        assert!(call["function"] == "set_level" && hex(&call["pc"]) == entry, "{call}");
        assert_eq!(place_of(&call["caller"]), place("main", "accesses", "set"));
    }
    assert_eq!(workspace.hits("guest calls set_level --last"), calls[9..]);
    let state = workspace.json(&format!("state guest --at {}", icount(&calls[3])));
    assert_eq!(hex(&state["pc"]), entry);

    let lines = workspace.hits("guest console done");
    assert!(lines.len() == 10 && lines.iter().all(|hit| hit["text"] == "step done"), "{lines:?}");
    assert!(calls.iter().zip(&lines).flat_map(|(call, line)| [icount(call), icount(line)]).is_sorted());
    assert_eq!(workspace.hits("guest console done --last --before halfway"), lines[4..5]);
    assert_eq!(workspace.hits("guest console done --limit 2 --after halfway"), lines[5..7]);
}

#[test]
fn lists_interrupts_and_exceptions() {
    let Some(workspace) = Workspace::new() else { return };
    workspace.build("calls", "guest.elf", "-DHARTS=1");
    workspace.record("guest", "--snapshot-every 10M");
    let traps = workspace.hits("guest traps");
    let (ecall, interrupts) = traps.split_last().unwrap();
    assert_eq!(interrupts.len(), 70);
    for hit in interrupts {
        assert!(hit["kind"] == "interrupt" && hit["function"] == "fib", "{hit}");
        assert_eq!(hex(&hit["value"]), (1 << 63) | 7, "the cause must be the machine timer");
    }
    assert!(ecall["kind"] == "exception" && hex(&ecall["value"]) == 11, "{ecall}");
    assert_eq!(place_of(ecall), place("finish", "calls", "ecall"));
    assert_eq!(workspace.hits("guest traps --last"), traps[70..]);
    assert_eq!(workspace.hits("guest calls on_trap").len(), 71);
    assert_eq!(workspace.hits("guest calls pong").len(), 70 * 5, "tail calls count as calls");
}

#[test]
fn lists_the_writes_of_a_disk() {
    let Some(workspace) = Workspace::new() else { return };
    workspace.build("disk", "guest.elf", "");
    std::fs::write(workspace.file("disk.img"), "abcdefghijklmnop".repeat(256)).unwrap();
    assert!(workspace.record("guest", "--drive disk.img").out.contains("read the sector"));
    let physical = format!("{:#x}:4 --physical", workspace.address("sector") + 8);
    for memory in ["sector+8:4", physical.as_str()] {
        let hits = workspace.hits(&format!("guest writes {memory}"));
        assert_eq!(values(&hits), [1, i32::from_le_bytes(*b"ijkl")], "{memory}");
        assert_eq!(place_of(&hits[0]), place("main", "disk", "clear"));
        assert!(hits[1]["kind"] == "device-write" && hits[1]["cpu"] == Value::Null, "{}", hits[1]);
    }
    workspace.assert_fails("query guest reads request", 4, "the reads of devices (DMA) are not listed");
}

#[test]
fn exit_code_distinguishes_no_hits_from_bad_input() {
    let Some(workspace) = Workspace::with_accesses() else { return };
    for (query, code, message) in [
        ("guest writes level --value 5", 4, "no hits"),
        ("guest reads copy", 4, "no hits"),
        ("guest traps", 4, "no hits"),
        ("guest console absent", 4, "no hits"),
        ("guest writes level --before text:absent", 4, "never prints"),
        ("absent traps", 4, "absent"),
        ("guest writes levle", 2, "levle"),
        ("guest calls absent", 2, "absent"),
        ("guest writes level --before absent", 2, "absent"),
        ("guest writes level:0", 2, "LEN must be at least 1 byte"),
        ("guest writes 0xffffffffffffffff:2", 2, "extends past the last address"),
        ("guest writes level --physical", 2, "--physical needs an address"),
        ("guest writes level --value many", 2, "64-bit number"),
        ("guest writes level --after 200 --before 100", 2, "is later than --before"),
        ("guest writes level --first --last", 2, "--last"),
        ("guest traps --value 1", 2, "apply only to"),
        ("guest jumps", 2, "invalid question"),
        ("guest", 2, "the question is missing"),
        ("writes level", 2, "name the recording first"),
        ("guest traps -l name=guest", 2, "not both"),
    ] {
        workspace.assert_fails(&format!("query {query}"), code, message);
    }
}

#[test]
fn long_recording_is_indexed_on_first_use() {
    let Some(workspace) = Workspace::new() else { return };
    workspace.build("accesses", "guest.elf", "-DSTEPS=2600000");
    workspace.record("guest", "--snapshot-every 0");
    let before = workspace.catalog("guest", "snapshots");
    let serial = workspace.hits("guest writes level --spans 1");
    assert_eq!(values(&serial), Vec::from_iter(-5..5));
    workspace.assert_fails("query guest writes levle", 2, "levle");
    assert_eq!(workspace.catalog("guest", "snapshots"), before, "neither --spans 1 nor a typo may add any");
    for is_first in [true, false] {
        let output = workspace.heddle("query guest writes level -o json").expect(0);
        assert_eq!(output.err.contains("adding snapshots"), is_first, "{}", output.err);
        assert_eq!(json_lines(&output), serial);
    }
    assert!(workspace.catalog("guest", "snapshots") > before);
}

#[test]
fn selector_asks_several_recordings() {
    let Some(workspace) = Workspace::new() else { return };
    for (name, suite) in [("a", "nightly"), ("b", "nightly"), ("c", "weekly")] {
        workspace.build("accesses", &format!("{name}.elf"), "-DSTEPS=100");
        workspace.record(name, &format!("--label suite={suite}"));
    }
    let names = |hits: &[Value]| {
        let mut names = Vec::from_iter(hits.iter().map(|hit| hit["recording"].as_str().unwrap()));
        names.sort_unstable();
        names.join(" ")
    };
    let hits = workspace.hits("-l suite=nightly writes level --last --limit 2");
    assert_eq!((names(&hits), values(&hits)), ("a a b b".to_string(), vec![4, 3, 4, 3]));
    assert_eq!(names(&workspace.hits("-l suite console halfway")), "a b c");
    workspace.heddle("query -l suite=yearly traps").expect(4);

    // A recording that lacks the variable must not hide the hits of the others.
    workspace.binutils("strip", "a.elf -o stripped.elf");
    workspace.record("stripped", "--label suite=nightly");
    let output = workspace.heddle("query -l suite=nightly writes level --first -o json").expect(2);
    assert_eq!(names(&json_lines(&output)), "a b");
    assert!(output.err.contains("stripped") && output.err.contains("1 of 3 recordings"), "{}", output.err);
}
