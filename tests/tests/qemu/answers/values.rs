//! Compares the values that queries print with gdb's, and with those that the guest has computed itself.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV32, X86_64, functions, sources};
use crate::queries::number;
use heddle_tests::seed;
use serde_json::{Value, json};

const ROUNDS: usize = 60;
const PRINTED: &str = "mixed,twice,delta,wide,dev->level,dev->halves[1],(int)dev->state,dev-devices,random";

#[test]
fn builtin_machine_values_agree_with_gdb() {
    check(BUILTIN, "-O2");
}

#[test]
fn cortex_m_values_agree_with_gdb() {
    check(CORTEX_M, "-O2");
}

#[test]
fn aarch64_values_agree_with_gdb() {
    check(AARCH64, "-O2");
}

#[test]
fn x86_64_values_agree_with_gdb() {
    check(X86_64, "-O2");
}

#[test]
fn unoptimized_riscv32_values_agree_with_gdb() {
    check(RISCV32, "-O0 -gdwarf-4");
}

fn recorded(board: Board, options: &str) -> Option<Guest> {
    let guest = Guest::new(board)?;
    guest.record(&format!("{} {options} -DSEED={}", sources("values.c"), seed() as u32));
    Some(guest)
}

fn marked_line() -> String {
    let source = std::fs::read_to_string(sources("values.c")).unwrap();
    format!("values.c:{}", source.lines().position(|line| line.ends_with("@mixed")).unwrap() + 1)
}

fn column(hits: &[Value], name: &str) -> Vec<Value> {
    hits.iter()
        .map(|hit| hit["values"].get(name).unwrap_or_else(|| panic!("{hit} lacks {name}")).clone())
        .collect()
}

fn check(board: Board, options: &str) {
    let Some(guest) = recorded(board, options) else { return };
    let line = marked_line();
    let at_line = format!("line {line} --print {PRINTED} --backtrace");
    let lines = guest.hits(&at_line);
    let calls = guest.hits("calls update");
    assert_eq!((lines.len(), calls.len()), (ROUNDS, ROUNDS));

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
    let Some(guest) = recorded(BUILTIN, "-O2") else { return };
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
        ("calls update --print delt", "the names here are dev, delta, wide, retval"),
        ("calls update --print mixed", "mixed has no value yet"),
        ("calls update --if delta=1", "use =="),
        ("calls update --if dev<0", "never negative"),
        ("calls update --if *dev", "found a structure"),
        ("calls update --print (delta", "expected `)` at the end"),
        ("calls run --print retval", "the function has no retval"),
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
fn arguments_are_found_before_the_prologue() {
    let cortex_m4 = Board {
        options: "-mcpu=cortex-m4 -mfloat-abi=hard",
        qemu: "qemu-system-arm -M mps2-an386 -semihosting -kernel guest.elf",
        ..CORTEX_M
    };
    let riscv64 = Board { options: "-march=rv64gc -mabi=lp64d -mcmodel=medany", ..BUILTIN };
    let x86_64 = Board { options: "", ..X86_64 };
    for board in [CORTEX_M, cortex_m4, RISCV32, riscv64, x86_64, Board { options: "", ..AARCH64 }] {
        let Some(guest) = Guest::new(board) else { continue };
        guest.record(&format!("-O0 {}", sources("conventions.c")));
        let pair = "{a = 4, b = -5}";
        let triple = "{a = 8, b = 4, c = -5}";
        let many = json!({
            "a": -1, "b": -2i64 << 32, "c": true, "d": pair, "e": 65535, "f": 7i64 << 32, "g": triple, "h": -9, "i": 10,
            "j": 11, "k": u32::MAX, "retval": (-2i64 << 32) - 1,
        });
        for (function, expected) in [
            ("many", many),
            ("large", json!({"a": 8, "b": pair, "retval": triple})),
            ("small", json!({"a": 7, "retval": "{a = 7, b = -2}"})),
            ("floats", json!({"a": 1.5, "b": 2, "c": -0.1, "d": 0.3, "retval": -0.1})),
        ] {
            assert_eq!(
                guest.hits(&format!("calls {function}"))[0]["values"],
                expected,
                "{}",
                guest.board.qemu
            );
        }
    }
}

#[test]
fn expressions_agree_with_the_compiler() {
    let expressions = Vec::from_iter(
        "1+2*3<<1|64^3&6 k/2 k%4 k>>1 u>>1 k<u u==-1 u+1 -u ~c c<<4 (char)c (short)70000 (uint8_t)k (bool)256 !p p&&!k||c \
         k<1u k<1l k<0xffffffff k<4294967295 010+0b11+'a'+'\\n' 1ll<<40 sizeof(long) sizeof(grid[1]) sizeof(*p) grid[1][2] \
         *(*grid+4) p[-1] *(1+p) p-grid[0] (char*)p-(char*)grid bits.low-9 bits.high (&bits)->wide>>30 (k)-1 (word)-1 \
         RED+BLUE k<RED hook==on_tick hook!=&on_fault -BLUE (int)(2.5e-1*10) 7/2.0>3"
            .split(' '),
    );
    let stores =
        expressions.iter().enumerate().map(|(index, text)| format!("results[{index}] = ({text});\n"));
    let source = format!(
        "typedef _Bool bool; typedef unsigned char uint8_t; typedef unsigned short word; enum {{ RED = 2, BLUE }} colour;
        int k = -7; unsigned u = -1; unsigned char c = 200; word w; short grid[2][3] = {{1, 2, 3, 4, 5, 6}}, *p = &grid[1][1];
        struct {{ unsigned low : 3; int high : 7; long long wide : 40; }} bits = {{5, -20, -(1ll << 36)}};
        void (*hook)(void) = on_tick; long long results[64]; __attribute__((noipa)) void done(int ignored) {{ finish(); }}
        void run(void) {{ {} done(0); }}",
        String::from_iter(stores)
    );
    // The second number is the address of a device register.
    for (board, device) in [(BUILTIN, 0x1000_0000), (CORTEX_M, 0x4000_4000)] {
        let Some(guest) = Guest::running(board, &source) else { continue };
        let widened = Vec::from_iter(expressions.iter().map(|text| format!("(int64_t)({text})")));
        let hits =
            guest.hits(&format!("calls done --print results,k/0,*(int*){device},{}", widened.join(",")));
        let values = &hits[0]["values"];
        for (text, expected) in widened.iter().zip(values["results"].as_str().unwrap()[1..].split(", ")) {
            assert_eq!(values[text].to_string(), expected, "{text} on {}", guest.board.tools);
        }
        assert_eq!([&values["k/0"], &values[format!("*(int*){device}")]], ["<undefined>", "<unmapped>"]);
    }
}
