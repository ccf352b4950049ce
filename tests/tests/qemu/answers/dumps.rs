//! Compares what gdb reads from a core file with what it reads from the paused replay.

use super::{AARCH64, BUILTIN, Board, CORTEX_M, Guest, RISCV32, X86_64, number, sources};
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
    }
}

#[test]
fn mistakes_replace_no_file() {
    let Some(guest) = Guest::running(BUILTIN, "void run(void) { finish(); }") else { return };
    guest.heddle("dump guest --at 1 --to core").expect(0);
    // This is the core file of another program.
    let mut foreign = std::fs::read(guest.dir.path().join("guest.elf")).unwrap();
    foreign[16] = 4;
    std::fs::write(guest.dir.path().join("vmcore"), foreign).unwrap();
    let contents = || {
        ["core", "vmcore", "guest.elf", "main.c"]
            .map(|name| std::fs::read(guest.dir.path().join(name)).unwrap())
    };
    let before = contents();
    std::os::unix::fs::symlink("/proc/self/fd/1", guest.dir.path().join("stdout")).unwrap();
    for mistake in [
        "5G --to core",
        "2 --hart 9 --to core",
        "2 --to missing/core",
        "2 --to guest.elf",
        "2 --to main.c",
        "2 --to vmcore",
        "2 --to stdout",
    ] {
        guest.heddle(&format!("dump guest --at {mistake}")).expect(2);
    }
    assert!(contents() == before);
    guest.heddle("dump guest --at 2 --to core").expect(0);
    assert!(contents()[0] != before[0]);
}

#[test]
fn dumps_of_boards_with_unusual_memory() {
    const SOURCE: &str = r#"volatile int total = 40;
        __attribute__((noipa)) void add(int number) { total += number; }
        void run(void) { add(2); finish(); }"#;
    let microbit = Board {
        header: "minimal_arm.h",
        options: "-mcpu=cortex-m0 -mfloat-abi=soft",
        qemu: "qemu-system-arm -M microbit -semihosting -kernel guest.elf",
        ..CORTEX_M
    };
    // This 32-bit CPU runs in the 64-bit emulator, and its RAM ends above 4 GiB.
    let cortex_a = Board {
        options: "-mcpu=cortex-a15 -mfloat-abi=soft",
        layout: AARCH64.layout,
        qemu: "qemu-system-aarch64 -M virt -cpu cortex-a15 -m 3100 -semihosting -kernel guest.elf",
        ..microbit
    };
    for (board, is_cut) in [(microbit, false), (cortex_a, true)] {
        let Some(guest) = Guest::running(board, SOURCE) else { return };
        let values = &guest.hits("calls add --print number,total")[0]["values"];
        assert_eq!([&values["number"], &values["total"]], [2, 40]);
        let dump = guest.heddle("dump guest --at add --to core -o json").expect(0);
        assert_eq!(dump.err.contains("omits the memory above 4 GiB"), is_cut);
        let gdb = gdb_on_dump(&dump.json(), guest.dir.path(), &["p total + number"]);
        assert!(gdb.contains("$1 = 42\n"), "{gdb}");
    }
}
