//! Checks that interrupts, switches of threads and snapshots neither add nor hide calls.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV64, X86_64, sources};
use heddle_observe::instructions::InstructionSet;

/// The number of calls of each function in `calls.c`.
const CALLS: usize = 60_000;

fn check(board: Board, options: &str) {
    let Some(guest) = Guest::new(board) else { return };
    guest.record(&format!("{} {options}", sources("calls.c")));
    guest.heddle("index guest --snapshots 30").expect(0);
    for function in ["mix", "count_down"] {
        let [whole, split] = [1, 32].map(|spans| {
            guest.heddle(&format!("query guest calls {function} --no-values --spans {spans}")).expect(0).out
        });
        assert_eq!([whole.lines().count(), split.lines().count()], [CALLS; 2], "{function}");
        assert_eq!(whole.lines().zip(split.lines()).find(|(a, b)| a != b), None);
    }
}

#[test]
fn calls_of_preempted_threads() {
    check(BUILTIN, "-DTHREADS");
    check(RISCV64, "-DTHREADS");
}

#[test]
fn threads_that_stop_at_the_same_entry_keep_their_calls() {
    // A turn is hardly longer than the end of the handler.
    for (board, ticks) in [(BUILTIN, 3), (RISCV64, 15)] {
        let Some(guest) = Guest::new(board) else { continue };
        guest.record(&format!("{} -DTHREADS -DSHORT_TURNS={ticks}", sources("calls.c")));
        guest.heddle("index guest --snapshots 10").expect(0);
        for spans in [1, 11] {
            let hits = guest.hits(&format!("calls count_down --print number --spans {spans}"));
            let numbers = hits.iter().map(|hit| hit["values"]["number"].as_u64().unwrap());
            let (first, second): (Vec<u64>, Vec<u64>) = numbers.partition(|number| *number < 3000);
            let calls = [first, second].concat();
            assert_eq!(calls.iter().zip(0..).find(|(number, index)| *number != index), None);
            assert_eq!(calls.len(), 6000);
        }
        let listed = guest.heddle("query guest calls count_down --no-values").expect(0);
        assert!(!listed.err.contains("wrong thread"), "{}", listed.err);
    }
}

#[test]
fn calls_that_the_registers_cannot_assign_have_a_note() {
    let Some(guest) = Guest::new(BUILTIN) else { return };
    guest.record(&format!("{} -DTHREADS -DSHORT_TURNS=3 -DCHANGES_REGISTER", sources("calls.c")));
    // The first query leaves a summary, and the second its answer.
    for (function, has_note) in [("work", false), ("count_down", true), ("count_down", true)] {
        let listed = guest.heddle(&format!("query guest calls {function} --no-values")).expect(0);
        assert_eq!(listed.err.contains("wrong thread"), has_note, "{function}: {}", listed.err);
    }
}

#[test]
fn thread_that_waits_longer_than_the_lookback_adds_no_call_without_a_note() {
    // The first instruction of `add` faults, and its handler runs for 30 million instructions.
    const SOURCE: &str = r#"void on_tick(void) {}
        void on_fault(void) {
            for (volatile int i = 0; i < 6000000; i++) {}
            asm("csrs mstatus, %0; csrr t0, mepc; addi t0, t0, -4; csrw mepc, t0" : : "r"(0x2000) : "t0");
        }
        __attribute__((noipa)) void add(void) { asm("fadd.s f0, f0, f0"); }
        void run(void) { asm("csrc mstatus, %0" : : "r"(0x6000)); add(); finish(); }"#;
    let Some(guest) = Guest::new(BUILTIN) else { return };
    guest.write("main.c", SOURCE);
    guest.record("main.c -march=rv64gc");
    guest.heddle("index guest --snapshots 8").expect(0);
    for line in ["query guest calls add --spans 9", "query guest calls on_fault --spans 9"] {
        let split = guest.heddle(line).expect(0);
        assert_eq!(split.err.contains("--spans 1"), line.contains("add"), "{}", split.err);
    }
    let whole = guest.heddle("query guest calls add --spans 1").expect(0);
    assert_eq!((whole.out.lines().count(), whole.err.contains("--spans 1")), (1, false), "{}", whole.err);
}

#[test]
fn profile_says_when_threads_make_its_calls_inexact() {
    for (options, is_exact) in [("", true), ("-DTHREADS", false)] {
        let Some(guest) = Guest::new(RISCV64) else { return };
        guest.record(&format!("{} -DSHORT_TURNS=15 {options}", sources("calls.c")));
        let output = guest.heddle("profile guest -o json").expect(0);
        let profile = output.json();
        let mut functions = profile["functions"].as_array().unwrap().iter();
        let calls = &functions.find(|function| function["function"] == "count_down").unwrap()["calls"];
        assert_eq!(output.err.contains("CALLS inexact"), !is_exact, "{}", output.err);
        assert!(*calls == 6000 || !is_exact, "{calls}");
    }
}

#[test]
fn calls_through_a_retpoline() {
    check(X86_64, "-mindirect-branch=thunk -fcf-protection=none");
}

#[test]
fn calls_through_a_changing_pointer() {
    check(RISCV64, "-DALTERNATES");
}

#[test]
fn first_instruction_that_runs_twice_is_one_call() {
    const SOURCE: &str = r#"void on_tick(void) {}
        // Enables the FPU, and repeats the instruction.
        void on_fault(void) { asm("csrs mstatus, %0; csrr t0, mepc; addi t0, t0, -4; csrw mepc, t0" : : "r"(0x2000) : "t0"); }
        __attribute__((noipa)) void add(void) { asm("fadd.s f0, f0, f0"); }
        void run(void) {
            for (int i = 0; i < 5; i++, add()) asm("csrc mstatus, %0" : : "r"(0x6000));
            finish();
        }"#;
    for guest in [BUILTIN, RISCV64].into_iter().filter_map(Guest::new) {
        guest.write("main.c", SOURCE);
        guest.record("main.c -march=rv64gc");
        assert_eq!(["calls on_fault", "calls add"].map(|question| guest.hits(question).len()), [5, 5]);
    }
}

#[test]
fn handler_that_starts_with_inlined_code_keeps_its_name() {
    const SOURCE: &str = r#"static inline void skip(void) { asm("csrr t0, mepc; addi t0, t0, 4; csrw mepc, t0; mret"); }
        __attribute__((aligned(4))) void handler(void) { skip(); }
        void run(void) { asm("csrw mtvec, %0; ecall" : : "r"(handler) : "t0"); finish(); }"#;
    let Some(guest) = Guest::running(RISCV64, SOURCE) else { return };
    let traps = guest.heddle("query guest traps").expect(0).out;
    assert!(traps.contains("handled by handler at"), "{traps}");
}

#[test]
fn branch_targets_are_those_of_the_assembler() {
    for (board, set, mode, branches) in [
        (X86_64, InstructionSet::X86, "", "jmp;jne;call"),
        (X86_64, InstructionSet::X86, "", ".byte 0x67\ncall"),
        (RISCV64, InstructionSet::Riscv32, ".option rvc", ".insn cj 1,1,"),
        (AARCH64, InstructionSet::Arm, "", "b;bl;b.ne;cbz w1,;cbnz x1,;tbz w1,3,;tbnz x1,40,"),
        (CORTEX_M, InstructionSet::Arm, ".syntax unified; .thumb", "b;bl;bne;b.w;bne.w"),
        (CORTEX_M, InstructionSet::Arm, ".arm", "b;bl;bne"),
        (RISCV64, InstructionSet::Riscv64, ".option rvc", "j;jal;bnez a0,;beqz a0,;bltu a0,a1,"),
    ] {
        let Some(guest) = Guest::new(board) else { continue };
        for (branch, distance) in
            branches.split(';').flat_map(|branch| [0, 36, 200, 1364, 2728].map(|n| (branch, n)))
        {
            guest.write(
                "a.s",
                &format!("{mode}\n1: .fill {distance}\n{branch} 1b\n2: .data\n.long 2b - 1b - {distance}\n"),
            );
            guest.tool("as a.s -o a.o");
            guest.tool("ld a.o -o a.elf");
            let [code, length] = [".text", ".data"].map(|section| {
                guest.tool(&format!("objcopy -O binary -j {section} a.elf a.bin"));
                std::fs::read(guest.dir.path().join("a.bin")).unwrap()
            });
            let bytes = &code[distance as usize..][..length[0].into()];
            assert!(
                set.may_jump_by(bytes, -distance) && !set.may_jump_by(bytes, 4 - distance),
                "{branch} {bytes:x?}"
            );
        }
    }
}
