//! Compares the values that queries print with gdb's, and with those that the guest has computed itself.

use super::{
    AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV32, WITH_FLOATS, X86_64, functions, line_of, sources,
};
use crate::queries::number;
use heddle_tests::seed;
use serde_json::{Value, json};

const ROUNDS: usize = 60;
const PRINTED: &str = "mixed,twice,delta,wide,dev->level,dev->halves[1],(int)dev->state,dev-devices,random";

#[test]
fn builtin_machine_values_agree_with_gdb() {
    check(BUILTIN);
}

#[test]
fn cortex_m_values_agree_with_gdb() {
    check(CORTEX_M);
}

#[test]
fn aarch64_values_agree_with_gdb() {
    check(AARCH64);
}

#[test]
fn x86_64_values_agree_with_gdb() {
    check(X86_64);
}

#[test]
fn riscv32_values_agree_with_gdb() {
    check(RISCV32);
}

fn recorded(board: Board) -> Option<Guest> {
    let guest = Guest::new(board)?;
    guest.record(&format!("{} -DSEED={}", sources("values.c"), seed() as u32));
    Some(guest)
}

fn marked_line() -> String {
    format!("values.c:{}", line_of("values.c", "@mixed"))
}

pub fn column(hits: &[Value], name: &str) -> Vec<Value> {
    hits.iter()
        .map(|hit| hit["values"].get(name).unwrap_or_else(|| panic!("{hit} lacks {name}")).clone())
        .collect()
}

fn check(board: Board) {
    let Some(guest) = recorded(board) else { return };
    let line = marked_line();
    let at_line = format!("line {line} --print {PRINTED} --backtrace");
    let lines = guest.hits(&at_line);
    let calls = guest.hits("calls update");
    assert_eq!((lines.len(), calls.len()), (ROUNDS, ROUNDS));

    let hit = &lines[ROUNDS / 2];
    assert_eq!(guest.state(&format!("--at {} --print {PRINTED}", hit["icount"]))["values"], hit["values"]);

    let print = format!("dprintf {line},\"@{}\\n\",{PRINTED}", " %lld".repeat(PRINTED.split(',').count()));
    let commands = [&print, "break stop", "continue", "set print repeats 0", "p results"];
    let (output, _) = guest.gdb(number(&calls[0]["icount"]), &commands);
    let row =
        |hit: &Value| String::from_iter(PRINTED.split(',').map(|name| format!(" {}", hit["values"][name])));
    let mut printed = Vec::from_iter(output.lines().filter_map(|line| line.strip_prefix('@')));
    // gdb stops twice if an interrupt arrives at the breakpoint.
    printed.dedup();
    assert_eq!(Vec::from_iter(lines.iter().map(row)), printed, "{output}");
    let results = Vec::from_iter(column(&calls, "retval").iter().map(Value::to_string));
    assert!(output.contains(&format!("{{{}}}", results.join(", "))), "{results:?}\n{output}");
    for name in ["delta", "wide"] {
        assert_eq!(column(&calls, name), column(&lines, name));
    }
    let state = guest.state(&format!("--at {}", lines[7]["icount"]));
    assert_eq!((&state["pc"], &state["backtrace"]), (&lines[7]["pc"], &lines[7]["backtrace"]));
    assert_eq!(functions(&lines[7])[..2], ["update", "play"]);

    // The guest is nearly always inside `update`, so these calls cross the snapshots.
    assert!(guest.index().len() > 1);
    assert_eq!(guest.hits("calls update --spans 8"), calls);
    assert_eq!(guest.hits(&format!("{at_line} --spans 8")), lines);
    let writes = guest.hits("writes devices[1].whole --print hex(devices[1].whole) --after play --spans 1");
    assert_eq!(
        column(&writes, "hex(devices[1].whole)"),
        Vec::from_iter(writes.iter().map(|hit| hit["value"].clone()))
    );
    assert_eq!(writes.len(), ROUNDS / 3);
}

#[test]
fn conditions_limits_and_long_calls_work_across_spans() {
    let Some(guest) = recorded(BUILTIN) else { return };
    assert!(guest.index().len() > 1);
    let calls = guest.hits("calls update");
    let is_wanted =
        |hit: &Value| hit["values"]["retval"].as_i64() < Some(0) && hit["values"]["delta"].as_i64() > Some(0);
    let wanted = Vec::from_iter(calls.iter().filter(|hit| is_wanted(hit)).cloned());
    let question = "calls update --if retval<0&&delta>0";
    assert_eq!(guest.hits(question), wanted);
    assert_eq!(guest.hits(&format!("{question} --limit 2")), wanted[..2]);
    assert_eq!(guest.hits(&format!("{question} --last")), wanted[wanted.len() - 1..]);
    assert_eq!(
        guest.hits("calls update --last --limit 2"),
        [ROUNDS - 1, ROUNDS - 2].map(|index| calls[index].clone())
    );
    assert_eq!(guest.hits(&format!("calls update --before {}", marked_line())), calls[..1]);
    assert_eq!(column(&guest.hits("calls depth"), "retval"), [30, 20, 10, 0]);
    assert_eq!(column(&guest.hits("calls play"), "retval"), [31]);
    assert_eq!(column(&guest.hits("calls stop"), "retval"), ["<no return>"]);

    // Only the parts that depend on the result see the memory after the call.
    let first = guest
        .hits("calls update --first --print dev->state+0*retval,dev[0*retval].state!=IDLE,*dev->next->next");
    let net =
        "{name = \"net\", state = IDLE, ready = 0, level = 0, {halves = {0, 0}, whole = 0}, next = 0x0}";
    assert_eq!(
        first[0]["values"],
        json!({"dev->state+0*retval": 0, "dev[0*retval].state!=IDLE": 1, "*dev->next->next": net})
    );

    let output = guest.heddle("query guest calls update --if dev->next->name!=\"net\"").expect(0);
    assert_eq!(output.out.lines().count(), ROUNDS / 3);
    assert!(
        output.err.contains("left out, because a value in their condition is <unmapped>"),
        "{}",
        output.err
    );

    for (question, reason) in [
        ("calls update --print dev->stat", "device has no field stat; the most similar are state"),
        ("calls update --if *dev", "found a structure"),
        ("calls update --process init", "only for a 64-bit Linux"),
        ("line values.c:2", "the next line with one is"),
        ("line valves.c:40", "no debug information names that file"),
        ("writes devices[0].next->state", "not at a fixed address"),
        ("syscalls", "this needs Linux"),
    ] {
        let error = guest.heddle(&format!("query guest {question}")).expect(2).err;
        assert!(error.contains(reason), "{question}: {error}");
    }
}

#[test]
fn handlers_and_abandoned_calls_get_no_other_result() {
    let source = "void *target[5]; volatile int sink;
        __attribute__((noipa)) int job(int round) { if (round == 0) __builtin_longjmp(target, 1); FAULT; return 100 + round; }
        __attribute__((noipa)) void attempt(int round) { if (!__builtin_setjmp(target)) sink = job(round); }
        void run(void) { attempt(0); for (sink = 0; sink < 1000000; sink++) if (sink % 50000 == 0) FAULT; attempt(1); finish(); }";
    for board in [BUILTIN, RISCV32] {
        let Some(guest) = Guest::running(board, source) else { continue };
        assert!(guest.index().len() > 1);
        assert_eq!(column(&guest.hits("calls job"), "retval"), [json!("<no return>"), json!(101)]);
        assert_eq!(column(&guest.hits("calls job --first --spans 1"), "retval"), ["<no return>"]);
        assert_eq!(column(&guest.hits("calls stub --last"), "retval"), ["<unavailable>"]);
    }
}

#[test]
fn unrecognized_return_instruction_has_a_result() {
    let source = r#"int seven(void); __attribute__((noipa)) int ask(void) { return seven() + 1; }
        __asm__(".thumb_func; seven: movs r0, #7; mov r2, lr; bx r2");
        void run(void) { ask(); finish(); }"#;
    let Some(guest) = Guest::running(CORTEX_M, source) else { return };
    assert_eq!(column(&guest.hits("calls seven --print (int)retval"), "(int)retval"), [7]);
}

#[test]
fn function_pointers_have_names_beside_their_addresses() {
    let source = "int setup(void) { return 1; } __attribute__((noipa)) void *keep(int (*fn)(void), int (*none)(void)) { return fn; }
        void run(void) { keep(setup, 0); finish(); }";
    for board in [BUILTIN, CORTEX_M] {
        let Some(guest) = Guest::running(board, source) else { continue };
        let hit = &guest.hits("calls keep")[0];
        assert_eq!(
            (&hit["values"]["fn"], &hit["details"]),
            (&hit["values"]["retval"], &json!({"fn": "setup"}))
        );
        assert!(guest.heddle("query guest calls keep").out.contains(" <setup>, none = 0x0, "));
    }
}

#[test]
fn floating_point_registers_are_read_on_each_architecture() {
    let [others @ .., riscv64] = WITH_FLOATS;
    for board in others.into_iter().chain([Board { qemu: BUILTIN.qemu, ..riscv64 }]) {
        let Some(guest) = Guest::new(board) else { continue };
        guest.record(&sources("conventions.c"));
        let expected = json!({"a": 1.5, "b": 2, "c": -0.1, "d": 0.3, "retval": -0.1});
        assert_eq!(guest.hits("calls floats")[0]["values"], expected, "{}", board.qemu);
    }
}

#[test]
fn json_has_every_digit_of_a_double() {
    let source = "double third = 100.16666666666667; void run(void) { *(volatile char *)&third; finish(); }";
    let Some(guest) = Guest::running(BUILTIN, source) else { return };
    let output = guest.heddle("query guest calls run --print third -o json").expect(0).out;
    assert!(output.contains(":100.16666666666667}"), "{output}");
}

#[test]
fn device_registers_are_not_read() {
    for (board, device) in [(BUILTIN, 0x1000_0000), (CORTEX_M, 0x4000_4000)] {
        let Some(guest) = Guest::running(board, "void run(void) { finish(); }") else { continue };
        let text = format!("*(int*){device}");
        assert_eq!(column(&guest.hits(&format!("calls run --print {text}")), &text), ["<unmapped>"]);
    }
}
