//! Compares what gdb reads from a core file with what it reads from the paused replay.

use super::{AARCH64, BUILTIN, CORTEX_M, Guest, RISCV32, X86_64, number, sources};
use crate::queries::gdb_on_dump;

#[test]
fn dump_in_a_handler_shows_the_code_on_the_process_stack() {
    let source = r#"__attribute__((aligned(8))) volatile unsigned stack[64];
        __attribute__((noipa)) void crash(int reason) { __asm__ volatile("udf.w #0" : : "r"(reason)); }
        void run(void) {
            __asm__ volatile("msr psp, %0; msr control, %1; isb" : : "r"(stack + 48), "r"(2));
            crash(42);
            finish();
        }"#;
    let Some(guest) = Guest::running(CORTEX_M, source) else { return };
    let dump = guest.heddle("dump guest --at stub --to core -o json").expect(0).json();
    let gdb = gdb_on_dump(&dump, guest.dir.path(), &["thread 2", "bt 2"]);
    assert!(gdb.contains("crash (reason=reason@entry=42)") && gdb.contains(" in run ()"), "{gdb}");
}

#[test]
fn dumps_agree_with_the_paused_replay() {
    let riscv = "pc ra sp gp tp t0 s1 a0 a1 a4 a5 s11 t6";
    for (board, registers) in [
        (BUILTIN, riscv),
        (RISCV32, riscv),
        (CORTEX_M, "pc sp lr r0 r1 r2 r3 r4 r7 r12 xpsr"),
        (AARCH64, "pc sp x0 x1 x2 x19 x29 x30 cpsr"),
        (X86_64, "rip rsp rbp rax rbx rcx rdx rsi rdi r8 r15 eflags cs ss"),
    ] {
        let Some(guest) = Guest::new(board) else { continue };
        guest.record(&sources("tasks.c"));
        let at = number(&guest.hits("calls work")[10]["icount"]) + 100;
        let mut commands = Vec::from_iter(registers.split(' ').map(|name| format!("p/x ${name}")));
        commands.extend(["p turn", "p *pxCurrentTCB", "p all", "p i", "bt 3"].map(String::from));
        let commands = Vec::from_iter(commands.iter().map(String::as_str));
        let dump = guest.heddle(&format!("dump guest --at {at} --to it's\"a.core -o json")).expect(0).json();
        let answers = |output: &str| {
            let lines = output.lines().skip_while(|line| !line.starts_with("$1 "));
            Vec::from_iter(lines.filter(|line| line.starts_with(['$', '#'])).map(String::from))
        };
        let dumped = gdb_on_dump(&dump, guest.dir.path(), &commands);
        assert_eq!(answers(&dumped).len(), commands.len() + 2, "{dumped}");
        assert_eq!(answers(&dumped), answers(&guest.gdb(at, &commands).0));
        assert_eq!(dump["task"]["name"], "workers[0]");

        guest.write("kept", "old");
        for mistake in ["--at 5G --to kept", "--at 5 --hart 9 --to kept", "--at 5 --to missing/core"] {
            guest.heddle(&format!("dump guest {mistake}")).expect(2);
        }
        assert_eq!(guest.read("kept"), "old");
    }
}
