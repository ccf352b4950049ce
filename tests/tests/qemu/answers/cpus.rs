//! Records `cpus.c` on three CPUs, and compares the answers with the guest's own counts for each CPU.

use super::{AARCH64, Board, Guest, RISCV64, Ui, X86_64, functions, number, sources};
use serde_json::{Value, json};

/// The guest's `ROUNDS` and `UPDATES`.
const ROUNDS: u64 = 5;
const UPDATES: u64 = 600;

#[test]
fn answers_name_the_cpu_on_x86_64() {
    check(X86_64);
}

#[test]
fn answers_name_the_cpu_on_aarch64() {
    heddle_tests::only_if_full!();
    check(AARCH64);
}

#[test]
fn answers_name_the_cpu_on_riscv64() {
    check(RISCV64);
}

fn check(board: Board) {
    let Some(guest) = Guest::new(board) else { return };
    guest.record_with("--smp 3 --verify", &sources("cpus.c"));
    let whole = check_hits(&guest);
    let claims = guest.hits("writes owner");
    check_states(&guest, &claims);
    check_report(&guest);
    check_races(&guest);
    check_gdb(&guest, &claims);
    check_step_into_sleep(&guest);

    // A replay from a snapshot must continue on the CPU that was running there.
    assert!(guest.index().len() > 3);
    guest.heddle("replay guest --spans 9").expect(0);
    assert_eq!(check_hits(&guest), whole);
    check_states(&guest, &claims);
    check_gdb(&guest, &claims);

    let refused = guest.heddle("export guest --qemu-log log");
    assert!(refused.code != 0 && refused.err.contains("3 CPUs"), "{}", refused.err);
}

/// Counts the hits of each CPU.
fn counts(hits: &[Value]) -> [u64; 3] {
    [0, 1, 2].map(|cpu| hits.iter().filter(|hit| hit["cpu"] == cpu).count() as u64)
}

/// Checks the queries and the profile. Returns the answers that snapshots must not change.
fn check_hits(guest: &Guest) -> (Vec<Value>, String) {
    let claims = guest.hits("writes owner");
    assert!(claims.iter().all(|hit| number(&hit["value"]) == number(&hit["cpu"])), "{claims:#?}");
    assert_eq!(counts(&claims), [ROUNDS; 3]);
    let calls = guest.hits("calls update");
    assert_eq!(counts(&calls), [ROUNDS * UPDATES; 3]);
    // A call has no caller if an interrupt has followed it directly.
    let has_caller = |call: &&Value| call["caller"]["function"] == "work";
    assert_eq!(calls.iter().find(|call| call["cpu"] != 0 && !has_caller(call)), None);
    assert!(calls.is_sorted_by_key(|call| number(&call["icount"])));
    let mut faults = guest.hits("traps");
    faults.retain(|trap| trap["kind"] == "exception" && trap["function"] == "claim");
    assert_eq!(counts(&faults), [ROUNDS; 3]);
    assert_eq!(counts(&guest.hits("calls on_tick")), [guest.hits("writes ticks").len() as u64, 0, 0]);

    let profile = guest.heddle("profile guest --folded stacks -o json").expect(0).json();
    let rows = profile["functions"].as_array().unwrap();
    let calls_of =
        |function| rows.iter().find(|row| row["function"] == function).map(|row| number(&row["calls"]));
    assert_eq!(["claim", "delay"].map(calls_of), [Some(3 * ROUNDS), Some(3 * ROUNDS * UPDATES)]);
    let stacks = guest.read("stacks");
    let delays = Vec::from_iter(stacks.lines().filter(|stack| stack.contains("delay ")));
    assert!(
        !delays.is_empty() && delays.iter().all(|stack| stack.contains("work;update;delay ")),
        "{stacks}"
    );
    ([claims, calls, faults].concat(), delays.join("\n"))
}

fn check_states(guest: &Guest, claims: &[Value]) {
    let claim = claims.iter().rfind(|hit| hit["cpu"] == 1).unwrap();
    let state = guest.state(&format!("--at {}", claim["icount"]));
    assert_eq!((&state["hart"], &state["pc"]), (&json!(1), &claim["pc"]));
    let other = guest.state(&format!("--at {} --hart 2", claim["icount"]));
    assert_eq!((&other["hart"], &other["running_hart"]), (&json!(2), &json!(1)));
    assert!(functions(&other).contains(&"work") && other["pc"] != claim["pc"], "{other}");
    guest.heddle("state guest --at 1 --hart 3").expect(2);

    let handler = guest.hits("calls on_fault").into_iter().rfind(|hit| hit["cpu"] == 2).unwrap();
    let state = guest.state(&format!("--at {} --hart 2", handler["icount"]));
    let stack = functions(&state);
    assert!(stack[0] == "on_fault" && stack.windows(2).any(|pair| pair == ["claim", "work"]), "{stack:?}");
}

/// Checks the backtrace that reports and the web UI show, which must continue through a trap of the running CPU.
fn check_report(guest: &Guest) {
    let handler = guest.hits("calls on_fault").into_iter().rfind(|hit| hit["cpu"] == 2).unwrap();
    let state = guest.state(&format!("--at {}", handler["icount"]));
    let report =
        Ui::start(guest, guest.embedded.command()).get(&format!("source?at={}", handler["icount"])).remove(0);
    assert_eq!(report["backtrace"], state["backtrace"]);
    assert!(functions(&report).contains(&"claim"), "{report}");
}

fn check_races(guest: &Guest) {
    assert!(number(&guest.hits("writes lost")[0]["value"]) > 0);
    let race = &guest.hits("races total")[0];
    let [read, between, write] = &race["steps"].as_array().unwrap()[..] else { panic!("{race}") };
    assert_eq!(race["kind"], "lost-update");
    assert!(read["cpu"] == write["cpu"] && read["cpu"] != between["cpu"], "{race}");
    for step in [read, between, write] {
        assert_eq!([0, 1].map(|depth| &step["backtrace"][depth]["function"]), ["update", "work"], "{step}");
    }
}

/// Follows the writes with a watchpoint in both directions, and steps a CPU whose turn it is not.
fn check_gdb(guest: &Guest, claims: &[Value]) {
    let last = &claims[4..11];
    let report = ["where", "printf \"on CPU %d\\n\", $_thread - 1"];
    let mut commands = vec!["watch -location owner"];
    let changes =
        Vec::from_iter(last.windows(2).filter(|pair| pair[0]["cpu"] != pair[1]["cpu"]).map(|pair| &pair[1]));
    commands.extend(changes.iter().flat_map(|_| ["continue", report[0], report[1]]));
    commands.extend(["delete", "stepi", "break claim", "reverse-continue", report[0], report[1]]);
    let (output, stops) = guest.gdb(number(&last[0]["icount"]) + 1, &commands);
    let cpus =
        Vec::from_iter(output.split("on CPU ").skip(1).map(|rest| json!(rest[..1].parse::<u64>().unwrap())));
    let final_change = changes[changes.len() - 1];
    let expected = || changes.iter().chain([&final_change]);
    assert_eq!(cpus, Vec::from_iter(expected().map(|hit| hit["cpu"].clone())), "{output}");
    assert_eq!(
        stops[..changes.len()],
        Vec::from_iter(changes.iter().map(|hit| number(&hit["icount"]) + 1)),
        "{output}"
    );
    assert!(number(&final_change["icount"]) - stops[changes.len()] < 4, "{output}");

    let at = number(&claims.iter().filter(|hit| hit["cpu"] == 1).nth(2).unwrap()["icount"]);
    let (output, stops) = guest.gdb(at, &["thread 3", "stepi", "where", "reverse-stepi", "where", report[1]]);
    assert!(stops[0] > at + 1 && stops[1] == stops[0] - 1 && output.contains("on CPU 2"), "{output}");
    let running = [stops[1] - 1, stops[1]].map(|icount| guest.state(&format!("--at {icount}"))["hart"] == 2);
    assert_eq!(running, [false, true], "{output}");

    // Going backwards also follows the selected thread, here to the last instruction of its previous turn.
    let (output, stops) = guest.gdb(at, &["thread 3", "reverse-stepi", "where", report[1]]);
    let running = [stops[0], stops[0] + 1].map(|icount| guest.state(&format!("--at {icount}"))["hart"] == 2);
    assert!(stops[0] < at && running == [true, false] && output.contains("on CPU 2"), "{output}");
    assert!(!switches(guest, "CPU 2").iter().any(|icount| (stops[0] + 1..at).contains(icount)), "{output}");

    // With the scheduler locked, a search skips the hits of the other CPUs.
    let commands = ["set scheduler-locking on", "break claim", "reverse-continue", "where", report[1]];
    let (output, stops) = guest.gdb(at - 20, &commands);
    let previous = number(&claims.iter().filter(|hit| hit["cpu"] == 1).nth(1).unwrap()["icount"]);
    assert!(previous - stops[0] < 4 && output.contains("on CPU 1"), "{output}");
}

/// Steps CPU 1 through its last instructions. The last of them ends its turn for ever.
fn check_step_into_sleep(guest: &Guest) {
    // QEMU cannot step RISC-V's `wfi`.
    if guest.board.qemu == RISCV64.qemu {
        return;
    }
    let done = number(&guest.hits("writes is_done+4:4")[0]["icount"]);
    let end = switches(guest, "CPU").into_iter().find(|icount| *icount > done).unwrap();
    let (output, stops) = guest.gdb(end - 1, &["stepi", "where"]);
    assert_eq!(stops, [end], "{output}");
}

/// Returns the icounts of the switches whose description has `target`.
fn switches(guest: &Guest, target: &str) -> Vec<u64> {
    let events = guest.heddle("events guest").expect(0).out;
    let switches = events.lines().filter(|line| line.contains(&format!("switch to {target}")));
    switches.map(|line| line.split_whitespace().nth(1).unwrap().parse().unwrap()).collect()
}
