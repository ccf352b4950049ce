//! Checks the web UI's steps by line and its variables, on guests whose paths are known, and against gdb.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV32, Ui, X86_64, line_of, number, sources};
use serde_json::{Value, json};

/// Takes steps from an icount, and returns the icount after each.
fn walk(ui: &Ui, mut at: u64, direction: &str, count: usize) -> Vec<u64> {
    let step = |_| {
        at = ui.answer(&format!("step?at={at}&direction={direction}"))["icount"].as_u64().unwrap();
        at
    };
    (0..count).map(step).collect()
}

fn line(ui: &Ui, at: u64) -> Value {
    ui.answer(&format!("state?at={at}"))["backtrace"][0]["line"].clone()
}

fn locals(ui: &Ui, at: u64) -> Value {
    let variables = ui.answer(&format!("variables?at={at}"));
    assert_eq!(variables["error"], Value::Null);
    let locals = variables["locals"].as_array().unwrap().iter();
    locals.map(|value| (value["name"].as_str().unwrap(), value["text"].clone())).collect()
}

/// Starts in the second of four recursive calls, and ends in `run`.
pub(super) fn check_walk(hits: impl Fn(&str) -> Vec<Value>, start: impl FnOnce() -> Ui) -> Vec<u64> {
    let icounts = |question: &str| Vec::from_iter(hits(question).iter().map(|hit| number(&hit["icount"])));
    let [first, test, recursion, sum, call] = ["@first", "@test", "@recursion", "@sum", "@call"]
        .map(|mark| icounts(&format!("line steps.c:{}", line_of("steps.c", mark))));
    let entry = icounts("calls depth")[1];
    let ui = &start();
    let forwards = walk(ui, recursion[1], "next", 8);
    let marks = ["@sum", "@return", "@end", "@sum", "@return", "@end", "@long", "@store"];
    assert_eq!(
        Value::from_iter(forwards.iter().map(|at| line(ui, *at))),
        json!(marks.map(|mark| line_of("steps.c", mark)))
    );
    assert_eq!([forwards[0], forwards[3]], sum[2..]);
    assert_eq!(locals(ui, forwards[0]), json!({"level": "2", "below": "2"}));

    // Backwards, a call is skipped whole, and the start of a function leads to the line that has called it.
    assert_eq!(walk(ui, forwards[7], "back", 2), [forwards[6], call[0]]);
    let backwards = walk(ui, forwards[1], "back", 6);
    assert_eq!(backwards, [sum[2], recursion[1], test[1], first[1], entry, recursion[0]]);
    assert_eq!(walk(ui, forwards[6] + 50_000, "back", 1), [forwards[6]]);
    assert_eq!(walk(ui, recursion[0], "into", 2), [entry, backwards[3]]);
    let in_caller = ui.answer(&format!("step?at={}&frame=2&direction=back", sum[1]));
    assert_eq!(in_caller["icount"], recursion[0]);
    [vec![recursion[1]], forwards].concat()
}

fn check(board: Board) -> Option<(Guest, Vec<u64>)> {
    let guest = Guest::new(board)?;
    guest.record(&format!("{} -O0", sources("steps.c")));
    let icounts = check_walk(|question| guest.hits(question), || Ui::start(&guest, guest.embedded.command()));
    Some((guest, icounts))
}

#[test]
fn steps_on_the_builtin_machine_agree_with_gdb() {
    let Some((guest, icounts)) = check(BUILTIN) else { return };
    let commands = ["next", "where", "next", "where", "next", "where", "reverse-next", "where"];
    assert_eq!(guest.gdb(icounts[0], &commands).1, [icounts[1], icounts[2], icounts[3], icounts[2]]);
    assert!(guest.index().iter().any(|snapshot| (icounts[7]..icounts[8]).contains(snapshot)));
    assert_eq!(
        check_walk(|question| guest.hits(question), || Ui::start(&guest, guest.embedded.command())),
        icounts
    );
}

#[test]
fn steps_on_a_cortex_m() {
    check(CORTEX_M);
}

#[test]
fn steps_on_other_boards() {
    heddle_tests::only_if_full!();
    for board in [RISCV32, AARCH64, X86_64] {
        check(board);
    }
}

#[test]
fn a_step_does_not_continue_in_the_next_call_of_a_callback() {
    let Some(guest) = Guest::new(BUILTIN) else { return };
    guest.write("caller.S", ".globl twice; .type twice, @function; twice: .cfi_startproc; addi sp, sp, -16; \
        .cfi_def_cfa_offset 16; sd ra, 0(sp); .cfi_offset ra, -16; call callback; call callback; ld ra, 0(sp); \
        addi sp, sp, 16; ret; .cfi_endproc; .size twice, . - twice\n");
    guest.tool("gcc -c -march=rv64imac -mabi=lp64 caller.S");
    let source = "void on_tick(void) {}\nvoid on_fault(void) {}\nvoid twice(void);\nvolatile int calls;\n\
                  void callback(void) {\n calls++;\n}\nvoid run(void) {\n twice();\n finish();\n}\n";
    guest.write("main.c", source);
    guest.record("main.c caller.o -O0");
    let ui = Ui::start(&guest, guest.embedded.command());
    let icount = |question: &str| number(&guest.hits(question)[0]["icount"]);
    assert_eq!(walk(&ui, icount("line main.c:7 --first"), "next", 1), [icount("line main.c:10")]);
    assert_eq!(walk(&ui, icount("calls callback --last"), "back", 1), [icount("line main.c:9")]);
}

#[test]
fn next_passes_over_inlined_code_and_into_enters_a_callee_of_assembly_code() {
    let source = "volatile int a, b;
        static inline __attribute__((always_inline)) void both(int value) {
            a = value;
            b = value;
        }
        __attribute__((noipa)) void callee(void) { a++; }
        __attribute__((naked, noinline)) void thunk(void) {
            __asm__(\"addi sp, sp, -16; sd ra, 0(sp); call callee; ld ra, 0(sp); addi sp, sp, 16; ret\");
        }
        __attribute__((noipa)) void outer(int own) {
            both(own); // Line 13.
            both(a);
            thunk();
            a = own;
        }
        void run(void) { outer(7); finish(); }";
    let Some(guest) = Guest::new(BUILTIN) else { return };
    guest.write("main.c", &format!("void on_tick(void) {{}}\nvoid on_fault(void) {{}}\n{source}"));
    guest.record("main.c -O0");
    let ui = Ui::start(&guest, guest.embedded.command());
    let first = number(&guest.hits("writes a --first")[0]["icount"]);
    let next = ui.answer(&format!("step?at={first}&frame=1"));
    let backtrace = &ui.answer(&format!("state?at={}", next["icount"]))["backtrace"];
    assert_eq!(backtrace[next["frame"].as_u64().unwrap() as usize]["line"], 14);
    let second = number(&guest.hits("writes b --last")[0]["icount"]);
    // The first steps stay in the second inlined call, and the next one passes over the whole first call.
    let line_start = walk(&ui, number(&guest.hits("calls outer")[0]["icount"]), "next", 1)[0];
    let back = walk(&ui, second, "back", 4);
    assert!(
        line_start < first && back.array_windows().any(|pair| *pair == [number(&next["icount"]), line_start]),
        "{back:?}"
    );
    let names = |frame: u8| ui.answer(&format!("variables?at={first}&frame={frame}"))["locals"].clone();
    assert_eq!(
        [0, 1].map(names),
        ["value", "own"].map(|name| json!([{"name": name, "text": "7", "detail": null}]))
    );
    let [thunk, callee] =
        ["thunk", "callee"].map(|name| guest.hits(&format!("calls {name}"))[0]["icount"].clone());
    let entered = ui.get(&format!("step?at={thunk}&direction=into"));
    assert_eq!(entered.iter().find_map(|line| line.get("item")).unwrap()["icount"], callee);
}

#[test]
fn a_step_stays_in_its_thread() {
    let Some(guest) = Guest::new(BUILTIN) else { return };
    guest.record(&format!("{} -O0 -DTICKS", sources("tasks.c")));
    let ui = Ui::start(&guest, guest.embedded.command());
    let starts = |text: &str| {
        let hits = guest.hits(&format!("line tasks.c:{} --process red", line_of("tasks.c", text)));
        Vec::from_iter(hits.iter().map(|hit| number(&hit["icount"])))
    };
    let [yields, works] = ["    yield();", "    work(number);"].map(starts);
    assert_eq!(walk(&ui, yields[3], "next", 1), [works[3]]);
    assert_eq!(walk(&ui, works[3], "back", 1), [yields[3]]);
    assert_eq!(ui.answer(&format!("step?at={}", yields.last().unwrap())), Value::Null);

    let printed = |print: &str| ui.answer(&format!("variables?at={}&print={print}", works[3]));
    assert_eq!(printed("7-number")["printed"][0]["text"], "7");
    let mistyped = printed("numbr");
    assert!(mistyped["error"].as_str().unwrap().contains("numbr") && mistyped["locals"][0]["text"] == "0");
}
