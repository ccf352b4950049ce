//! Compares the answers about `guest.c` with each other, with gdb and with addr2line, at random places.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV32, X86_64, functions, line_of, number};
use heddle_tests::{count, seed};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

#[test]
fn builtin_machine_agrees_with_itself() {
    check(BUILTIN, "store access fault", 0x70_0000);
}

#[test]
fn riscv32_agrees_with_itself() {
    check(RISCV32, "store access fault", 0x70_0000);
}

#[test]
fn cortex_m_agrees_with_itself() {
    check(
        CORTEX_M,
        "HardFault, bus error on a data access [CFSR 0x8200 PRECISERR BFARVALID, HFSR 0x40000000 FORCED]",
        0x7000_0000,
    );
}

#[test]
fn aarch64_agrees_with_itself() {
    check(AARCH64, "data abort, external abort on a write", 0x7000_0000);
}

#[test]
fn x86_64_agrees_with_itself() {
    check(X86_64, "page fault on a write, not mapped", 0x7000_0000);
}

fn check(board: Board, cause: &str, address: u64) {
    let Some(guest) = Guest::with_timer(board) else { return };
    let mut random = ChaCha8Rng::seed_from_u64(seed());
    // The first span starts at power-on too, so one QEMU board is enough for a recording without snapshots.
    let skips_first = !heddle_tests::is_full() && ![BUILTIN.qemu, RISCV32.qemu].contains(&board.qemu);
    for has_snapshots in [false, true].into_iter().skip(skips_first.into()) {
        if has_snapshots {
            assert!(guest.index().len() > 1);
        }
        guest.heddle("profile guest --folded stacks").expect(0);
        let stacks = guest.read("stacks");
        let stacks = HashSet::from_iter(stacks.lines().filter_map(from_run));
        let writes = guest.hits("writes level");
        let ticks = guest.hits("calls count_tick");
        assert_eq!(writes.len(), 6);
        let interrupts = guest.hits("traps --after run");
        for _ in 0..count(1, 10) {
            let at = random.random_range(number(&writes[0]["icount"]) + 2..number(&writes[5]["icount"]));
            check_last_write(&guest, at);
            check_backtrace(&guest, at, &stacks, &interrupts);
            let tick = &ticks[random.random_range(1..ticks.len() - 1)];
            check_place(&guest, tick);
            check_backtrace(
                &guest,
                number(&tick["icount"]) + random.random_range(0..5000),
                &stacks,
                &interrupts,
            );
        }
        check_fault(&guest, cause, address);
        if has_snapshots {
            let after = random.random_range(number(&writes[0]["icount"])..number(&writes[2]["icount"]));
            check_profile_of_range(&guest, after..number(&ticks[ticks.len() - 1]["icount"]), &ticks);
        }
    }
}

/// Checks that the profiles before, in and after a range add up to the whole one, which is in the file `stacks`.
fn check_profile_of_range(guest: &Guest, range: Range<u64>, ticks: &[Value]) {
    let add = |sums: &mut BTreeMap<String, u64>, file: &str| {
        for (stack, count) in guest.read(file).lines().filter_map(|line| line.rsplit_once(' ')) {
            *sums.entry(stack.into()).or_default() += count.parse::<u64>().unwrap();
        }
    };
    let mut whole = BTreeMap::new();
    let mut parts = BTreeMap::new();
    add(&mut whole, "stacks");
    let Range { start, end } = range;
    let ranges =
        [format!("--before {start}"), format!("--after {start} --before {end}"), format!("--after {end}")];
    let [_, middle, _] = ranges.map(|range| {
        let profile = guest.heddle(&format!("profile guest {range} --folded part -o json")).expect(0).json();
        add(&mut parts, "part");
        profile
    });
    assert_eq!(parts, whole);
    assert_eq!(middle["instructions"], end - start);
    let row = middle["functions"].as_array().unwrap().iter().find(|row| row["function"] == "count_tick");
    assert_eq!(
        row.unwrap()["calls"],
        ticks.iter().filter(|tick| range.contains(&number(&tick["icount"]))).count()
    );
}

/// Returns a line of a folded profile from `run` on, without its count.
fn from_run(line: &str) -> Option<&str> {
    let stack = line.rsplit_once(' ')?.0;
    Some(&stack[stack.find(";run")? + 1..])
}

/// Compares a query with the memory and with gdb.
fn check_last_write(guest: &Guest, at: u64) {
    let write = &guest.hits(&format!("writes level --last --before {}", at - 1))[0];
    let icount = number(&write["icount"]);
    let value = hex::encode((number(&write["value"]) as u32).to_le_bytes());
    check_place(guest, write);
    assert_ne!(guest.memory(icount, "level"), value, "before {at}: {write}");
    assert_eq!(
        [icount + 1, at - 1].map(|icount| guest.memory(icount, "level")),
        [value.as_str(); 2],
        "before {at}: {write}"
    );
    let (output, stops) = guest.gdb(at, &["watch -location level", "reverse-continue", "where"]);
    // QEMU stops after the instruction that has written.
    assert_eq!(stops, [icount + u64::from(!guest.board.qemu.is_empty())], "before {at}: {output}");
}

/// Compares the place of a hit with the state at its icount, and with addr2line.
fn check_place(guest: &Guest, hit: &Value) {
    let state = guest.state(&format!("--at {}", hit["icount"]));
    for key in ["pc", "function", "file", "line"] {
        assert_eq!(hit[key], state[key], "{hit}");
    }
    check_with_addr2line(guest, hit, number(&hit["pc"]));
}

fn check_with_addr2line(guest: &Guest, place: &Value, pc: u64) {
    let printed = guest.tool(&format!("addr2line -f -e oracle.elf {pc:#x}"));
    let expected = format!(
        "{}\n{}:{}",
        place["function"].as_str().unwrap(),
        place["file"].as_str().unwrap(),
        place["line"]
    );
    assert_eq!(printed.split(" (discriminator").next().unwrap().trim_end(), expected, "at {pc:#x}");
}

/// Compares a backtrace with the profiler's stacks and, in a handler, with the interrupt that a query has listed.
fn check_backtrace(guest: &Guest, at: u64, stacks: &HashSet<&str>, traps: &[Value]) {
    let state = guest.state(&format!("--at {at}"));
    let mut functions = functions(&state);
    assert_eq!(functions.pop(), Some("_start"), "at {at}: {}", state["backtrace"]);
    functions.reverse();
    let Some(handler) =
        functions.iter().position(|function| function.ends_with("stub") || *function == "on_tick")
    else {
        check_with_addr2line(guest, &state, number(&state["pc"]));
        return assert!(
            stacks.contains(&*functions.join(";")),
            "at {at}: {functions:?} is not in {stacks:?}"
        );
    };
    let trap = traps.iter().rfind(|trap| number(&trap["icount"]) <= at).unwrap();
    let mut before =
        super::functions(&guest.state(&format!("--at {}", number(&trap["icount"]) - 1))).join(";");
    before = Vec::from_iter(before.rsplit(';').skip(1)).join(";");
    // The profiler sees a call or a return only once its target runs, so it has the stack of the previous instruction.
    let tracked = format!("{before};{}", functions[handler..].join(";"));
    assert!(stacks.contains(&*tracked), "at {at}: {tracked} is not in {stacks:?}");
    let interrupted = functions[..handler].join(";");
    let is_adjacent =
        |inner: &str, outer: &str| inner.rsplit_once(';').is_some_and(|(rest, _)| rest == outer);
    assert!(
        interrupted == before || is_adjacent(&interrupted, &before) || is_adjacent(&before, &interrupted),
        "at {at}: {interrupted} does not follow {before}"
    );
}

fn check_fault(guest: &Guest, cause: &str, address: u64) {
    let line = line_of("guest.c", "// @fault");
    let [fault] = &guest.hits("traps --exceptions --after run")[..] else { panic!("the guest faults once") };
    assert_eq!((fault["text"].as_str(), number(&fault["address"])), (Some(cause), address), "{fault}");
    assert!(fault["function"] == "poke" && fault["line"] == line, "{fault}");
    let state = guest.state("--at on_fault");
    assert_eq!(functions(&state), ["on_fault", "stub", "poke", "outer", "run", "_start"]);
    let frames = state["backtrace"].as_array().unwrap();
    assert!(
        frames[2]["pc"] == fault["pc"] && frames.iter().all(|frame| frame["guessed"].is_null()),
        "{frames:?}"
    );
}

#[test]
fn gdb_goes_back_to_power_on_and_stops_at_every_hit() {
    // On the second board, QEMU itself cannot go backwards.
    for board in [AARCH64, RISCV32] {
        let Some(guest) = Guest::with_timer(board) else { return };
        check_reverse_execution(&guest);
    }
}

fn check_reverse_execution(guest: &Guest) {
    let calls =
        Vec::from_iter(guest.hits("calls set_level").iter().rev().map(|call| number(&call["icount"])));
    let snapshots = guest.index();
    let commands =
        [vec!["break *set_level"], ["reverse-continue", "where"].repeat(7), vec!["delete", "continue"]]
            .concat();
    // The first hit is the previous instruction, which QEMU's own search misses.
    let (output, stops) = guest.gdb(calls[0] + 1, &commands);
    assert_eq!(stops, [&calls[..], &[0]].concat(), "{output}");
    assert_eq!(output.matches("No more reverse-execution history").count(), 2, "{output}");

    let (output, stops) = guest.gdb(snapshots[1] + 1, &["reverse-stepi", "where"].repeat(3));
    assert_eq!(stops, [snapshots[1], snapshots[1] - 1, snapshots[1] - 2], "{output}");

    // The instruction that faults has the same icount as its handler.
    let fault = &guest.hits("traps --exceptions")[0];
    let at = number(&fault["icount"]);
    let pc = fault["pc"].as_str().unwrap();
    let stop_at_fault = format!("break *{pc}");
    for (at, commands) in [(at, vec!["reverse-stepi"]), (at + 500, vec![&stop_at_fault, "reverse-continue"])]
    {
        let (output, _) = guest.gdb(at, &[commands, vec!["p/x $pc"]].concat());
        assert_eq!(heddle_tests::gdb::values(&output), [pc], "{output}");
    }

    // This breakpoint has hundreds of earlier hits.
    let last = number(&guest.hits("calls leaf --last --before poke")[0]["icount"]);
    let (output, stops) = guest.gdb(calls[2], &["break *leaf", "reverse-continue", "where"]);
    assert_eq!(stops, [last], "{output}");
}

#[test]
fn gdb_finds_a_write_just_before_its_first_position() {
    let Some(guest) = Guest::with_timer(X86_64) else { return };
    let write = number(&guest.hits("writes level")[2]["icount"]);
    let commands = ["stepi 20", "watch -location level", "reverse-continue", "where"];
    let (output, stops) = guest.gdb(write + 1, &commands);
    assert_eq!(stops, [write + 1], "{output}");
}

#[test]
fn lockup_can_be_replayed_and_queried() {
    let source = r#"volatile int step; void run(void) { step = 1; __asm__ volatile("cpsid f; udf #0"); }"#;
    for qemu in [CORTEX_M.qemu, "qemu-system-arm -M mps2-an385 -kernel guest.elf"] {
        let Some(guest) = Guest::running(Board { qemu, ..CORTEX_M }, source) else { return };
        guest.heddle("replay guest").expect(0);
        assert_eq!(guest.hits("writes step")[0]["value"], "0x1");
        assert_eq!(functions(&guest.state("--at end")), ["run", "_start"]);
    }
}

#[test]
fn trap_that_was_left_with_a_jump_adds_no_frames() {
    let source = r#"__attribute__((noipa)) void probe(void) { __asm__ volatile("la t0, 1f; csrw mtvec, t0; csrr t0, 0x7ff; .balign 4; 1:" ::: "t0"); }
        __attribute__((noipa)) void work(void) { finish(); }
        __attribute__((noipa)) void begin(void) { probe(); work(); for (;;) {} }
        __asm__("run: j 1f; boot: 1: call begin");"#;
    let Some(guest) = Guest::running(BUILTIN, source) else { return };
    assert_eq!(functions(&guest.state("--at work")), ["work", "begin", "boot"]);
}

#[test]
fn call_through_null_pointer_shows_its_caller() {
    let source = r#"void (*volatile callback)(void); __attribute__((noipa)) void work(void) { callback(); finish(); }
        void run(void) { work(); for (;;) {} }"#;
    let Some(guest) = Guest::new(CORTEX_M) else { return };
    guest.write("main.c", &format!("void on_tick(void) {{}} void on_fault(void) {{ finish(); }} {source}"));
    guest.record("main.c");
    let printed = guest.heddle("query guest traps --exceptions --last").expect(0).out;
    assert!(printed.contains("INVSTATE") && printed.contains(" in work at "), "{printed}");
}

/// QEMU 7.2 may list an instruction near the end of a page that does not belong to its block.
#[test]
fn event_at_the_end_of_a_page_keeps_the_icount() {
    let source = r#"void read_clock(void);
        __asm__(".balign 4096; .skip 4080; read_clock: mov $0, %al; out %al, $0x70; in $0x71, %al; nop; ret");
        __attribute__((noipa)) void after(void) { finish(); }
        void run(void) { read_clock(); after(); }"#;
    let Some(guest) = Guest::running(X86_64, source) else { return };
    let [start, end] =
        ["read_clock", "after"].map(|name| number(&guest.hits(&format!("calls {name}"))[0]["icount"]));
    assert_eq!(functions(&guest.state(&format!("--at {}", end - 1)))[0], "run");
    assert_eq!(functions(&guest.state(&format!("--at {end}")))[0], "after");
    let profile = guest.heddle(&format!("profile guest --after {start} -o json")).expect(0).json();
    assert_eq!(crate::queries::cost(&profile, "read_clock")["instructions"], 5);
}
