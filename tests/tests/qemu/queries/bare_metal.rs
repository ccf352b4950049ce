//! Compares the answers about `guest.c` with what its source says.

use super::{GUEST_SOURCE, ROUNDS, Workspace, assert_close, backtrace, cost, hits, number};
use serde_json::{Value, json};

/// The instructions in one call of `spin`.
const SPIN_INSTRUCTIONS: u64 = 600_002;

/// Returns the number of the source line that contains `text`.
fn line_of(text: &str) -> u64 {
    GUEST_SOURCE.lines().position(|line| line.contains(text)).unwrap() as u64 + 1
}

/// Asserts that a hit or a frame is in `function`, at the source line that contains `text`.
#[track_caller]
fn assert_at(place: &Value, function: &str, text: &str) {
    assert_eq!((&place["function"], &place["line"]), (&json!(function), &json!(line_of(text))), "{place}");
    assert!(place["file"].as_str().unwrap().ends_with("guest.c"), "{place}");
}

fn column(hits: &[Value], key: &str) -> Vec<u64> {
    hits.iter().map(|hit| number(&hit[key])).collect()
}

/// Returns the value of `total` after a round.
fn total_after(round: u64) -> u64 {
    round * (round + 1) / 2
}

/// Returns a workspace with the recording `guest` in four spans.
fn indexed_guest() -> Workspace {
    let workspace = Workspace::new();
    workspace.record("guest");
    workspace.index();
    workspace
}

#[test]
fn writes_have_known_values_and_lines_in_one_span_and_in_four() {
    let workspace = indexed_guest();
    let writes = workspace.query("writes total --spans 1");
    let address = workspace.address_of("total");
    assert_eq!(column(&writes, "value"), Vec::from_iter((1..=ROUNDS).map(total_after)));
    for write in &writes {
        assert_at(write, "add", "total += amount;");
        assert_eq!((number(&write["address"]), number(&write["bytes"])), (address, 4), "{write}");
    }
    assert_eq!(workspace.query("writes total --spans 4"), writes);
    assert_eq!(workspace.query(&format!("writes {address:#x}:4 --physical --spans 4")), writes);
    assert_eq!(workspace.query("writes total --value 55"), writes[9..10]);

    // `--after` includes its position, and `--before` does not.
    let icounts = column(&writes, "icount");
    let after = icounts[4];
    let before = icounts[35];
    assert_eq!(workspace.query(&format!("writes total --after {after} --before {before}")), writes[4..35]);
    assert_eq!(workspace.query(&format!("writes total --last --before {before}")), writes[34..35]);

    let reads = workspace.query("reads total --spans 4");
    assert_eq!(column(&reads, "value"), Vec::from_iter((0..ROUNDS).map(total_after)));
}

#[test]
fn calls_and_profiles_have_known_counts_in_one_span_and_in_four() {
    let workspace = Workspace::new();
    let instructions = workspace.record("guest");
    workspace.index();
    let calls = workspace.query("calls spin --spans 1");
    assert_eq!(calls.len() as u64, ROUNDS + 1);
    let (last, in_rounds) = calls.split_last().unwrap();
    for call in in_rounds {
        assert_at(&call["caller"], "play", "    spin();");
    }
    assert_eq!(last["caller"]["function"], "main", "{last}");
    // The rest of a round takes a few hundred instructions.
    for pair in column(&calls, "icount").windows(2) {
        assert!((SPIN_INSTRUCTIONS..SPIN_INSTRUCTIONS + 1000).contains(&(pair[1] - pair[0])), "{pair:?}");
    }
    assert_eq!(workspace.query("calls spin --spans 4"), calls);

    for spans in [1, 4] {
        let profile = workspace.heddle(&format!("profile guest --spans {spans} -o json")).expect(0).json();
        for (function, calls) in
            [("main", 1), ("play", ROUNDS), ("add", ROUNDS), ("spin", ROUNDS + 1), ("fault", 4)]
        {
            assert_eq!(cost(&profile, function)["calls"], calls, "{function} in {spans} spans");
        }
        assert_close(number(&profile["instructions"]), instructions);
        assert_close(number(&cost(&profile, "spin")["instructions"]), (ROUNDS + 1) * SPIN_INSTRUCTIONS);
    }
}

#[test]
fn traps_and_console_text_are_found_in_their_rounds() {
    let workspace = indexed_guest();
    // Each round starts with a call of `spin`, and another call follows the last round.
    let starts = column(&workspace.query("calls spin"), "icount");
    let rounds = |hits: &[Value]| {
        let round = |icount: u64| starts.partition_point(|start| *start <= icount);
        Vec::from_iter(column(hits, "icount").into_iter().map(round))
    };

    // The firmware has its own traps before `main`.
    let traps = workspace.query("traps --after main --spans 4");
    assert_eq!(rounds(&traps), [10, 20, 30, 40]);
    for trap in &traps {
        assert_at(trap, "fault", "ud2");
        assert_eq!(trap["kind"], "exception", "{trap}");
        assert_eq!(trap["handler"]["function"], "skip_instruction", "{trap}");
    }
    assert_eq!(workspace.query("traps --after main --spans 1"), traps);

    let search = |text: &str| workspace.embedded.heddle(&["query", "guest", "console", text, "-o", "json"]);
    let lines = hits(search("7 done"));
    assert_eq!(rounds(&lines), [7, 17, 27, 37]);
    assert_eq!(lines[1]["text"], "round 17 done");
    search("round 41").expect(4);
}

#[test]
fn state_shows_registers_variables_and_the_stack() {
    let workspace = indexed_guest();
    let state = |options: &str| workspace.heddle(&format!("state guest {options} -o json")).expect(0).json();
    let icount = number(&workspace.query("calls add")[29]["icount"]);
    let in_round_30 = state(&format!("--at {icount} --memory total"));
    assert_eq!(number(&in_round_30["icount"]), icount);
    assert_eq!(number(&in_round_30["pc"]), workspace.address_of("add"));
    let eax = in_round_30["registers"].as_array().unwrap().iter().find(|register| register["name"] == "eax");
    assert_eq!(number(&eax.unwrap()["value"]), 30);
    assert_eq!(in_round_30["memory"]["bytes"], hex::encode((total_after(29) as u32).to_le_bytes()));
    assert!(backtrace(&in_round_30).starts_with(&["add", "play", "main"]), "{in_round_30}");
    assert_at(&in_round_30["backtrace"][1], "play", "add(round);");

    // The first call of `fault` is in round 10, so the 11th element is still zero.
    let in_round_10 = state("--at fault --memory history+32:12");
    assert_eq!(number(&in_round_10["pc"]), workspace.address_of("fault"));
    assert_eq!(in_round_10["memory"]["bytes"], "090000000a00000000000000");
    workspace.heddle("state guest --at corrupt").expect(4);
}

#[test]
fn range_replays_from_the_preceding_snapshot() {
    let workspace = Workspace::new();
    workspace.record("guest");
    let [first, second, _] = workspace.index();
    let replayed = |from: u64, to: u64| {
        let report =
            workspace.heddle(&format!("replay guest --from {from} --to {to} -o json")).expect(0).json();
        assert_eq!(report["verdict"], "match", "{report}");
        number(&report["instructions"])
    };
    assert_eq!(replayed(first + 1000, second), second - first);
    let to = second + 3 * SPIN_INSTRUCTIONS;
    assert_eq!(replayed(first + 1000, to), to - first);
    workspace.heddle(&format!("replay guest --from {second} --to {first}")).expect(2);
}

#[test]
fn diff_names_the_function_that_only_the_bad_run_calls() {
    let workspace = Workspace::new();
    workspace.record("good");
    workspace.record("also-good");
    workspace.build_guest(true);
    workspace.record("bad");
    let diff = workspace.heddle("diff good also-good bad -o json").expect(3).json();
    assert_eq!(diff["functions"], json!(["corrupt"]), "{diff}");
    // The lines are those of `corrupt`: its head, its statement and its closing brace.
    let lines = column(diff["source_lines"].as_array().unwrap(), "line");
    let statement = line_of("total = 0xdead;");
    assert_eq!(lines, [statement - 1, statement, statement + 1], "{diff}");
}

#[test]
fn qemu_10_answers_although_it_exits_with_the_guests_code() {
    let dir = tempfile::tempdir().unwrap();
    let embedded = heddle_tests::Embedded::default();
    let source = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: movb $17, 0x200000; mov $17, %al; out %al, $0xf4; hlt\n";
    heddle_tests::multiboot(dir.path(), source);
    let qemu = heddle_tests::root().join("target/qemu10/qemu-system-x86_64");
    let heddle = |line: &str| {
        heddle_tests::run(
            embedded.command_with_qemu(&qemu).current_dir(dir.path()).args(line.split(' ')),
            b"",
        )
    };
    let options = "-m 16 -display none -nic none -device isa-debug-exit,iobase=0xf4 -kernel k.elf";
    heddle(&format!("record qemu --name k -- qemu-system-x86_64 {options}")).expect(35);
    let write = heddle("query k writes 0x200000:1 --last").expect(0).out;
    assert!(write.contains("0x11") && write.contains("_start"), "{write}");
}
