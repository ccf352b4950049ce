//! Tests names, callers and coverage in programs as compilers and linkers really make them.

use super::{BUILTIN, Board, CORTEX_M, Guest, X86_64, functions, line_of, number, sources};
use heddle_tests::{is_installed, run, skip};
use std::process::Command;

#[test]
fn static_names_can_be_chosen_by_file() {
    let Some(guest) = Guest::new(BUILTIN) else { return };
    let source = |value: u32, rest: &str| {
        format!(
            "static volatile int state; __attribute__((noipa)) static void set(void) {{ state = {value}; }}\n{rest}"
        )
    };
    guest.write("uart.c", &source(1, "void on_tick(void) { set(); }"));
    guest.write(
        "spi.c",
        &source(
            2,
            "void on_tick(void); void on_fault(void) {} void run(void) { set(); on_tick(); finish(); }",
        ),
    );
    // Only one file may include the board's startup code.
    guest.tool(&format!("gcc -g -O2 -c {} uart.c", BUILTIN.options));
    guest.record("spi.c uart.o");
    let error = guest.heddle("query guest writes state").expect(2).err;
    assert!(error.contains("(uart.c:state)") && error.contains("(spi.c:state)"), "{error}");
    for (file, value) in [("uart.c", "0x1"), ("spi.c", "0x2")] {
        let [write] = &guest.hits(&format!("writes {file}:state"))[..] else { panic!("{file} writes once") };
        assert_eq!(write["value"], value);
        assert_eq!(guest.state(&format!("--at {file}:set"))["file"], write["file"]);
    }
    let profile = guest.heddle("profile guest -o json").expect(0).json();
    let rows = profile["functions"].as_array().unwrap().iter().filter(|row| row["function"] == "set");
    let files = rows.map(|row| (row["file"].as_str().unwrap().ends_with("uart.c"), number(&row["calls"])));
    assert_eq!(std::collections::BTreeSet::from_iter(files), [(false, 1), (true, 1)].into());
    let error = guest.heddle("query guest writes i2c.c:state").expect(2).err;
    assert!(error.contains("it is in spi.c, uart.c"), "{error}");
}

#[test]
fn program_can_run_at_two_addresses() {
    let source = r#"volatile int where;
        __attribute__((noipa)) void mark(int value) { where = value; }
        void run(void) {
            for (volatile int *word = (int *)0x80000000; word < (int *)0x80001000; word++) word[0x100000] = *word;
            __asm__ volatile(".word 0x100f");
            mark(1);
            ((void (*)(int))((char *)mark + 0x400000))(2);
            finish();
        }"#;
    let Some(guest) = Guest::running(
        Board { options: "-march=rv64imac_zicsr -mabi=lp64 -mcmodel=medany -mno-relax", ..BUILTIN },
        source,
    ) else {
        return;
    };
    guest.heddle("symbols guest --add guest.elf").expect(0);
    let listed = guest.heddle("symbols guest --add guest.elf@0x80400000 -o json").expect(0).json();
    assert_eq!(listed.as_array().unwrap().len(), 2, "{listed}");
    let calls = guest.hits("calls mark");
    assert_eq!(number(&calls[1]["pc"]) - number(&calls[0]["pc"]), 0x40_0000);
    let output = guest.heddle("query guest writes where").expect(0);
    assert!(
        output.out.contains("writes 0x2 ") && output.err.contains("also runs at another address"),
        "{}",
        output.err
    );
    let error = guest.heddle("query guest calls on_tick").expect(4).err;
    assert!(error.contains("never ran at its address"), "{error}");
}

#[test]
fn thunks_are_not_callers() {
    let source = r#"volatile int calls;
        __attribute__((noipa)) void compare(void) { calls++; }
        __attribute__((noipa)) void sort(void (*function)(void)) { function(); calls++; }
        void run(void) { sort(compare); finish(); }
        __asm__("__x86_indirect_thunk_rdi: call 1f; int3; 1: mov %rdi, (%rsp); jmp __x86_return_thunk\n"
                "nop; __x86_return_thunk: ret");"#;
    let options = "-mindirect-branch=thunk-extern -mfunction-return=thunk-extern -mindirect-branch-register -fcf-protection=none";
    let Some(guest) = Guest::running(Board { options, ..X86_64 }, source) else { return };
    assert_eq!(guest.hits("calls compare")[0]["caller"]["function"], "sort");
    guest.heddle("profile guest --folded stacks").expect(0);
    assert!(guest.read("stacks").contains(";run;sort;compare "), "{}", guest.read("stacks"));
    assert_eq!(functions(&guest.state("--at compare")), ["compare", "sort", "run", "_start"]);
}

#[test]
fn coverage_of_optimized_code_is_consistent() {
    let Some(guest) = Guest::with_timer(CORTEX_M) else { return };
    let dir = sources("");
    let source = std::fs::read_to_string(sources("guest.c")).unwrap();
    let moved = guest.heddle(&format!("profile guest --lcov all.info --lcov-map {dir}=src")).expect(0);
    assert!(moved.err.contains("are not on this host"), "{}", moved.err);
    guest.write("guest.c", &source);
    let chosen = guest
        .heddle(&format!("profile guest --lcov all.info --lcov-map {dir}=. --lcov-include guest.c"))
        .expect(0);
    let coverage = guest.read("all.info");
    assert_eq!((chosen.err.as_str(), coverage.matches("SF:").count()), ("", 1));
    for expected in [
        "FNDA:1,mix\n".into(),
        "FNDA:1200,leaf\n".into(),
        format!("DA:{},1\n", line_of("guest.c", "faults++")),
    ] {
        assert!(coverage.contains::<&String>(&expected), "{expected} is not in {coverage}");
    }
    assert!(!coverage.contains(&format!("DA:{},", line_of("guest.c", "frame[index] = sink"))), "{coverage}");
    guest.heddle("profile guest --lcov none.info --lcov-include absent").expect(2);

    if !is_installed("genhtml") {
        return skip("lcov is not installed");
    }
    run(Command::new("genhtml").args(["all.info", "-o", "html"]).current_dir(&guest.dir), b"").expect(0);
}
