//! Tests the exit code of every command that can pass, if nothing was recorded, checked or visible, or if the guest ended in
//! an unexpected way.

use super::Bench;
use heddle_tests::{Embedded, multiboot, packaged, program, run};
use std::process::Command;

/// A shell script that prepares the case, the command, its exit code, and a part of its output. The scripts use the
/// functions of `passes.sh`. If the command writes `r.xml`, that report must pass exactly if the command does.
type Case = (&'static str, &'static str, i32, &'static str);

#[rustfmt::skip]
const CASES: &[Case] = &[
    // A harness ended the original run.
    ("harness 'stop TERM $Q five'", "heddle rerun five --with kernel=five-later --junit r.xml", 0, "repeated the last line"),
    ("harness 'stop TERM $Q five'", "heddle rerun five --with kernel=four --junit r.xml", 3, "\"4 passed, 1 failed\" where"),
    ("harness 'stop TERM $Q five'", "heddle rerun five --with kernel=chatty", 3, "\"two\" where"),
    ("harness 'stop TERM $Q five'", r"heddle rerun five --with kernel=four --ignore '\d'", 0, "repeated the last line"),
    ("harness 'stop TERM $Q five'", "heddle rerun five --with kernel=four --ignore '.*'", 8, "--ignore hides"),
    ("harness 'stop TERM $Q five'; heddle rerun five --with kernel=four", "heddle rerun five", 3, "where the original"),
    ("harness 'stop TERM $Q five'; heddle rerun five --with kernel=four", "heddle rerun five --with kernel=five", 8, "+ 5 passed"),
    ("harness 'stop TERM $Q five'", "heddle rerun five --with kernel=warns", 8, "+ FAIL"),
    ("harness 'stop TERM $Q five'; heddle rerun five", "heddle rerun five --with kernel=four", 3, "where the original"),
    ("harness 'monitor \"$(qmp quit)\" -qmp five'", "heddle rerun g --with kernel=four", 3, "where the original"),
    ("harness 'stop TERM $RISCV -display none -serial file:/dev/stdout -kernel five'", "heddle rerun five", 0, "repeated"),
    ("harness 'stop TERM $RISCV -display none -serial file:/dev/stdout -kernel five'", "heddle rerun five --with kernel=four", 3, "where"),
    ("harness 'after_line \"sleep 2; kill \\$pid\" $Q five'", "heddle rerun five --with kernel=fails-later", 3, "\"panic\" where"),
    // That harness failed, timed out or was interrupted.
    ("harness 'hang $Q five'", "heddle rerun five --stall 1s --junit r.xml", 8, "its harness exited with 124"),
    ("harness 'hang $Q five'", "heddle rerun five --with kernel=ok", 8, "accept it with"),
    ("harness 'hang $Q five'", "heddle rerun five --until '0 failed' --fail-on-diff", 0, ""),
    ("harness 'hang $Q five'", "heddle rerun five --until '0 failed' --with kernel=four --stall 1s", 3, "did not print"),
    ("harness 'hang $Q five'; heddle label five heddle.failure-", "heddle rerun five", 0, "repeated the last line"),
    ("stop TERM heddle exec --keep fail -- $Q five", "heddle rerun five --stall 1s", 8, "its harness was interrupted"),
    ("harness '$Q ok; false'", "heddle rerun ok", 8, "not known to mean success"),
    ("harness '$Q ok; false'; heddle rerun ok", "heddle rerun ok", 8, "not known to mean success"),
    ("harness '$Q ok; false'", "heddle rerun ok --success-code 0", 0, ""),
    ("harness '$Q ok; $Q fails'", "heddle rerun ok", 8, "did not pass"),
    ("harness '$Q ok; kill -KILL $PPID'; await heddle replay ok", "heddle rerun ok", 8, "`heddle exec` was killed"),
    ("harness '$Q ok; stop TERM $Q five; false'", "heddle rerun ok", 8, "not known to mean success"),
    ("heddle shim shims; stop TERM shims/$Q five", "heddle rerun five --stall 1s", 8, "outside `heddle exec`"),
    ("heddle exec -- $DEBUG_EXIT 35", "heddle rerun 35", 0, "35 counts as success"),
    ("harness '$DEBUG_EXIT 35'", "heddle rerun 35", 8, "not known to mean success"),
    ("harness '$DEBUG_EXIT 35; true'", "heddle rerun 35 --fail-on-diff", 0, "35 counts as success"),
    ("stop TERM heddle record qemu --name g -- $Q five", "heddle rerun g --stall 1s", 8, "a signal ended `heddle record`"),
    ("stop TERM heddle record builtin --name g --kernel spins", "heddle rerun g --max-instructions 1M", 8, "a signal ended"),
    ("stop INT heddle record qemu --name g -- $Q five", "heddle rerun g --with kernel=four", 3, "where the original"),
    // The original run may have hung.
    ("stop INT heddle record qemu --name g -- $Q five", "heddle rerun g", 8, "may have hung"),
    ("monitor quit -monitor five heddle exec --", "heddle rerun g --stall 1s", 8, "no harness judged it"),
    ("monitor quit -monitor five heddle record qemu --name g --", "heddle rerun g", 8, "may have hung"),
    ("stop INT heddle record qemu --name g --fail-on FAIL -- $Q five", "heddle rerun g", 8, "may have hung"),
    // The guest only powers off.
    ("heddle record qemu --name g -- $Q ok -semihosting", "heddle rerun g --with kernel=no", 8, "+ no"),
    ("harness '$PC -debugcon file:log -kernel logs-1'", "heddle rerun logs-1 --with kernel=logs-2 --fail-on 2", 3, "printed \"2\""),
    ("", "heddle record qemu --fail-on no -- $RISCV -display none -serial file:log -kernel no", 2, "the guest has none"),
    ("harness '$Q ok'", "heddle rerun ok --with kernel=no --junit r.xml", 8, "+ no"),
    ("harness '$Q ok'; heddle rerun ok --with kernel=no", "heddle rerun ok --with kernel=no", 8, "was not accepted"),
    ("harness '$Q ok'", "heddle rerun ok --with kernel=no --repeat 2", 8, "2 inconclusive"),
    ("harness '$Q ok'", "heddle rerun ok --with kernel=no --success-code 0", 0, "+ no"),
    ("harness '$Q busy'", "heddle rerun busy", 8, "printed nothing"),
    ("builtin v1", "heddle rerun g --with kernel=v2", 0, "1 as before"),
    ("builtin v1", "heddle rerun g --with kernel=v2 --fail-on-diff", 3, "+ fw v2.0"),
    ("builtin ok", "heddle rerun g --with kernel=exits", 0, "+ no"),
    ("heddle record qemu --name g -- $Q ok -semihosting", "heddle rerun g --with kernel=exits", 0, "+ no"),
    ("harness '$PC -debugcon file:log -kernel logs-1'", "heddle rerun logs-1 --with kernel=logs-2", 8, "+ 2"),
    ("builtin floods-ok", "heddle rerun g --with kernel=floods-no --fail-on-diff", 3, "+ no"),
    // The original run failed, so its console is no baseline.
    ("builtin ok; heddle rerun g --with kernel=fails", "heddle rerun g --with kernel=no --fail-on-diff", 8, "did not pass"),
    ("qemu ok; heddle rerun g --with kernel=fails", "heddle rerun g --with kernel=no --fail-on-diff", 8, "did not pass"),
    ("qemu fails", "heddle rerun g --with kernel=no --fail-on-diff --junit r.xml", 8, "did not pass"),
    ("qemu fails; heddle rerun g --with kernel=ok", "heddle rerun g --fail-on-diff", 0, "1 as before"),
    // The guest ends in an unexpected way.
    ("builtin ok", "heddle rerun g --with kernel=ok-resets", 3, "reset the machine"),
    ("builtin ok-resets", "heddle rerun g", 8, "may have hung or crashed"),
    ("builtin ok-resets --success-code 0", "heddle rerun g", 0, "repeated the last line"),
    ("builtin ok-resets --on-cluster", "heddle get recordings -l outcome!=passed -o name", 0, "g\n"),
    ("builtin ok-resets", "heddle rerun g --with kernel=no-resets", 3, "where the original"),
    ("heddle record qemu --name g -- $Q ok -no-reboot", "heddle rerun g --with kernel=ok-resets", 3, "reset the machine"),
    ("heddle record qemu --name g --timeout 1m --success-code 0 -- $Q ok-resets -no-reboot", "heddle rerun g", 0, "repeated the last line"),
    ("heddle record qemu --name g -- $Q ok-resets -no-reboot", "heddle rerun g --with kernel=no-resets --stall 1s", 3, "stopped"),
    ("heddle record qemu --name g -- $PC -kernel triple-fault", "heddle rerun g", 8, "a triple fault"),
    ("heddle record qemu --name g -- $Q opens -semihosting", "heddle rerun g", 8, "by semihosting"),
    ("", "heddle record qemu -- $PC -device pvpanic -kernel panics", 1, "reported a panic"),
    ("", "heddle record qemu --repeat 1 --on-cluster -- $PC -device pvpanic -kernel panics", 3, "reported a panic"),
    ("", "harness '$PC -device pvpanic -action panic=exit-failure -kernel panics'", 1, "recorded 1 of 1"),
    ("", "heddle record qemu -- $PC -device ib700 -action watchdog=pause -kernel arms-watchdog", 1, "watchdog expired"),
    ("", "heddle record qemu --keep-if fail -- $Q ok-resets -no-reboot && heddle replay -l name", 0, "has no outcome"),
    ("", "heddle record qemu -- $PC -kernel triple-fault", 8, "a triple fault"),
    ("", "heddle record qemu -- ${PC% -no-reboot} -kernel faults-once", 8, "a triple fault"),
    ("builtin ok", "heddle rerun g --with kernel=panics-resets --fail-on FAIL", 3, "printed \"Kernel panic\""),
    ("", "builtin panics-resets", 8, "a kernel panic"),
    ("harness '$Q panics-resets -no-reboot' --keep fail", "heddle get recordings -l outcome!=passed -o name", 0, "panics-resets"),
    ("harness '$PC -kernel triple-fault' --keep fail", "heddle get recordings -l outcome!=passed -o name", 0, "triple-fault"),
    ("", "after_line 'pkill -P $pid qemu' heddle record qemu -- $Q five", 1, "a signal ended QEMU"),
    ("", "after_line 'pkill -KILL -P $pid qemu' heddle record qemu -- $Q five", 137, "truncated"),
    ("", "builtin ok-resets --repeat 2", 8, "2 inconclusive"),
    ("", "builtin resets-at-random --repeat 24", 8, "as it might after a crash"),
    ("", "builtin resets-at-random --repeat 24 --on-cluster", 8, "as it might after a crash"),
    ("", "builtin bad-stack", 1, "illegal instruction at"),
    ("", "heddle run bad-stack", 1, "traps for ever"),
    ("", "builtin many-stack-faults", 0, ""),
    ("", "builtin probes-memory", 0, ""),
    // Monitor commands or SIGKILL limit what a replay can check.
    ("", "harness 'monitor \"$(qmp system_reset quit)\" -qmp five' --verify", 0, "verified 1 recording by replay"),
    ("", "harness 'monitor \"$(printf \"nmi\\nquit\")\" -monitor five'", 0, "does not log the monitor command nmi"),
    ("harness 'monitor \"$(qmp quit)\" -qmp five'", "heddle replay g -o json | grep '\"digest\": *\"'", 0, "digest"),
    ("harness 'monitor quit -monitor five'", "heddle replay g -o json | grep '\"digest\": *\"'", 0, "digest"),
    ("after_line 'pkill -KILL -P $pid qemu' heddle record qemu --name g -- $Q five", "heddle replay g", 0, "is truncated"),
    // Nothing was recorded.
    ("", "harness true", 0, "started no guest"),
    ("", "harness true --verify", 4, "need a guest"),
    ("", "harness true --strict", 4, "need a guest"),
    ("", "harness '$Q ok -gdb null' --verify", 6, "recorded 0 of 1"),
    ("", "harness '$Q ok; $Q ok -gdb null' --verify", 6, "a guest was not recorded"),
    ("", "stop TERM heddle exec --keep fail -- $Q five", 143, "heddle debug"),
    ("", "builtin ok --repeat 0", 2, "at least 1"),
    ("empty", "heddle replay $id --console --junit r.xml", 4, "has no events"),
    ("empty", "heddle diff $id $id", 4, "has no events"),
    ("", "heddle replay -l suite=s --junit r.xml", 4, "no recording matches"),
    ("", "heddle replay -l suite=s --bisect", 125, "no recording matches"),
    ("", "heddle rerun -l suite=s --junit r.xml", 4, "no recording matches"),
    ("", "heddle hunt -l suite=s", 4, "no recording matches"),
    ("", "heddle audit -l suite=s", 4, "no recording matches"),
    ("", "heddle query -l suite=s console ok", 4, "no recording matches"),
    ("", "heddle backup backup", 0, "0 recordings"),
    ("", "heddle restore .", 4, "no archive and no backup"),
    ("builtin ok --label suite=s", "after_line 'heddle replay -l suite=s; kill $pid' heddle record builtin --kernel spins --label suite=s", 130, "skipping 1 matching"),
    // Nothing was checked.
    ("builtin ok; heddle rerun g --junit r.xml", "heddle rerun g --junit r.xml --timeout 10x", 2, "10x"),
    ("builtin ok", "builtin ok --repeat 3", 0, "nothing varied"),
    ("builtin busy", "heddle replay g --from 100 --to 200", 4, "nothing was compared"),
    ("builtin busy", "heddle replay g --to 1000 --junit r.xml", 4, "nothing was compared"),
    ("builtin busy", "heddle replay g --to 1500k", 0, "not compared: state and output after icount 1000000"),
    ("qemu ok", "heddle replay g --to 0", 4, "nothing was compared"),
    ("qemu ok; heddle export g > file; rm bin/qemu-*; export HOME=$PWD XDG_DATA_HOME= XDG_CACHE_HOME=; heddle import file", "heddle replay g --junit r.xml", 6, "missing emulator"),
    ("builtin ok", "heddle query g console absent", 4, "no hits"),
    ("builtin ok", "heddle audit -l name --sample 0", 2, "greater than zero"),
    ("builtin ok; heddle archive set file:$PWD/archive", "heddle archive verify -l name=g", 4, "nothing was verified"),
    ("rm bin/qemu-*", "heddle doctor", 4, "no QEMU was found"),
    ("", "heddle doctor missing bin/qemu-system-riscv64", 6, "cannot use QEMU missing"),
    ("slow --fail-fast --junit r.xml; heddle cancel $batch", "wait $pid", 1, ""),
    ("slow --fail-fast; heddle cancel $batch; wait $pid", "heddle wait $batch --junit r.xml", 1, "was cancelled"),
    ("slow; await heddle cancel $batch.000000; await heddle cancel $batch.000001; wait $pid", "heddle wait $batch --junit r.xml", 1, "was cancelled"),
    ("slow; heddle cancel $batch; wait $pid", "heddle diff batch $batch $batch", 1, "no verdict"),
    ("builtin ok; builtin ok; heddle replay -l name; has_batch", "heddle wait $batch --junit r.xml && grep -c 'name=\"g ' r.xml", 0, "\n2\n"),
    // Nothing is visible to this user.
    ("scoped", "heddle replay -l suite=s --junit r.xml", 4, "no recording matches"),
    ("scoped", "heddle rerun g --junit r.xml", 4, "no recording"),
    ("scoped", "heddle audit -l suite=s", 4, "no recording matches"),
    ("scoped", "heddle scrub", 1, "limited to recordings"),
    ("scoped", "heddle backup backup", 1, "limited to recordings"),
];

const RESET: &str = "*(volatile int *)0x100000 = 0x7777";
/// Waits 300 ms for the timer, without executing instructions.
const SLEEP: &str = r#"*(volatile long *)0x2004000 = *(volatile long *)0x200bff8 + 3000000;
    asm("csrw mie, %0; wfi; csrw mie, zero" :: "r"(128))"#;
const IDLE: &str = r#"for (;;) asm("wfi")"#;
/// Prints 5 MB.
const FLOOD: &str = r#"for (int i = 1; i <= 5000000; i++) UART[0] = i % 100 ? 'a' : '\n'"#;
const TOOLS: [&str; 9] =
    ["sh", "cat", "grep", "mkfifo", "pkill", "rm", "sleep", "qemu-system-riscv64", "qemu-system-x86_64"];

fn build_guests(bench: &Bench) {
    let print = |line: &str, then: &str| format!(r#"print("{line}\n"); {then}"#);
    let semihost = |call: u8| {
        format!(
            r#"register long a0 asm("a0") = {call}; register long *a1 asm("a1") = block;
               asm volatile(".option norvc; .balign 16; slli x0, x0, 31; ebreak; srai x0, x0, 7" : "+r"(a0) : "r"(a1) : "memory")"#
        )
    };
    // A working handler skips a million faulting stores to the stack.
    let faults = |returns: &str| {
        format!(
            r#"asm("la t0, 2f; csrw mtvec, t0; mv t2, sp; li sp, 0; li t1, 1000000; .option norvc\n"
                   "1: sd ra, 0(sp); addi t1, t1, -1; bnez t1, 1b; mv sp, t2; j 3f; .balign 4\n"
                   "2: csrr t0, mepc; addi t0, t0, 4; {returns}; 3:" ::: "t0", "t1", "t2")"#
        )
    };
    for (name, body) in [
        ("ok", print("ok", "")),
        ("no", print("no", "")),
        ("v1", print(r"fw v1.0\nok", "")),
        ("v2", print(r"fw v2.0\nok", "")),
        ("floods-ok", format!("{FLOOD}; {}", print("ok", ""))),
        ("floods-no", format!("{FLOOD}; {}", print("no", ""))),
        ("exits", print("no", &format!("long block[] = {{0x20026, 0}}; {}", semihost(0x18)))),
        ("warns", print(r"FAIL\n5 passed, 0 failed", IDLE)),
        ("fails", print("no", "return 1")),
        ("chatty", print(r"one\ntwo", "")),
        ("spins", print("ok", "for (;;)")),
        ("busy", "spin(1000000)".into()),
        ("five", print("5 passed, 0 failed", IDLE)),
        ("five-later", format!("spin(100000); {}", print("5 passed, 0 failed", IDLE))),
        ("four", print("4 passed, 1 failed", IDLE)),
        ("fails-later", print("5 passed, 0 failed", &format!("{SLEEP}; {}", print("panic", IDLE)))),
        ("ok-resets", print("ok", &format!("{RESET}; {IDLE}"))),
        ("panics-resets", print("Kernel panic - not syncing", &format!("{RESET}; {IDLE}"))),
        ("no-resets", print("no", &format!("{RESET}; {IDLE}"))),
        // The real-time clock differs in every run.
        ("resets-at-random", format!("if (*(volatile unsigned *)0x101000 * 2654435761u >> 31) {RESET}")),
        ("bad-stack", r#"asm("la t0, 1f; csrw mtvec, t0; li sp, 0; unimp; .balign 4; 1: j 2f; 2: addi sp, sp, -16; sd ra, 8(sp)")"#.into()),
        ("many-stack-faults", faults("csrw mepc, t0; mret")),
        ("probes-memory", faults("jr t0")),
        ("opens", format!(r#"long block[] = {{(long)"ok", 0, 2}}; {}; return a0 < 0"#, semihost(1))),
    ] {
        bench.guest(name, &body);
    }
    for (name, code) in [
        ("35", "mov $17,%eax; out %eax,$0xf4"),
        ("logs-1", "mov $'1',%al; out %al,$0xe9; mov $0x604,%dx; mov $0x2000,%ax; out %ax,%dx"),
        ("logs-2", "mov $'2',%al; out %al,$0xe9; mov $0x604,%dx; mov $0x2000,%ax; out %ax,%dx"),
        ("panics", "mov $0x505,%dx; mov $1,%al; out %al,%dx"),
        ("arms-watchdog", "mov $0x443,%dx; mov $15,%al; out %al,%dx"),
        // Memory keeps its contents across a reset.
        (
            "faults-once",
            "btsl $0,0x800000; jc 3f; lidt 2f; int3; 2: .quad 0; 3: mov $0x604,%dx; mov $0x2000,%ax; out %ax,%dx",
        ),
        ("triple-fault", "lidt 2f; int3; 2: .quad 0"),
    ] {
        let dir = bench.dir.path();
        multiboot(
            dir,
            &format!(".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: {code}\n1: hlt; jmp 1b\n"),
        );
        // Without `-n`, the ELF header would be loaded over the BIOS, which then cannot boot again after a reset.
        run(
            Command::new("ld")
                .args("-m elf_i386 -n -Ttext 0x100000 k.o -o".split(' '))
                .arg(name)
                .current_dir(dir),
            b"",
        )
        .expect(0);
    }
}

/// Runs a case in a new cluster and directory, and describes the problem if it fails.
fn check(guests: &Bench, (setup, command, code, text): Case) -> Option<String> {
    let cluster = Embedded::default();
    let dir = tempfile::tempdir().unwrap();
    let bin = dir.path().join("bin");
    std::fs::create_dir(&bin).unwrap();
    std::os::unix::fs::symlink(program(), bin.join("heddle")).unwrap();
    for tool in TOOLS {
        std::os::unix::fs::symlink(packaged(format!("/usr/bin/{tool}")), bin.join(tool)).unwrap();
    }
    for guest in guests.dir.path().read_dir().unwrap().map(Result::unwrap) {
        std::os::unix::fs::symlink(guest.path(), dir.path().join(guest.file_name())).unwrap();
    }
    std::fs::write(dir.path().join("passes.sh"), include_str!("passes.sh")).unwrap();
    let script =
        format!(". ./passes.sh; {{ :\n{setup}\n}} > setup.log 2>&1; {{ {command}; }} 2>&1; echo \"exit $?\"");
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", &script]).current_dir(&dir).env("PATH", bin).env_remove("HEDDLE_CLUSTER");
    let output = run(shell.env("XDG_DATA_HOME", cluster.path().parent().unwrap()), b"").out;
    let read = |file: &str| std::fs::read_to_string(dir.path().join(file)).unwrap_or_default();
    let report = read("r.xml");
    let is_report_right = !format!("{setup} {command}").contains("r.xml")
        || (report.contains("<testcase") && report.contains(r#"failures="0" errors="0""#) == (code == 0));
    let is_right = output.ends_with(&format!("exit {code}\n")) && output.contains(text) && is_report_right;
    (!is_right).then(|| {
        format!("$ {setup}\n{}$ {command}\n{output}{report}expected {code} and {text:?}\n", read("setup.log"))
    })
}

fn check_share(share: usize) {
    let guests = Bench::new();
    build_guests(&guests);
    let problems: Vec<String> =
        CASES.iter().skip(share).step_by(4).filter_map(|case| check(&guests, *case)).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn pass_needs_evidence_1_of_4() {
    check_share(0);
}

#[test]
fn pass_needs_evidence_2_of_4() {
    check_share(1);
}

#[test]
fn pass_needs_evidence_3_of_4() {
    check_share(2);
}

#[test]
fn pass_needs_evidence_4_of_4() {
    check_share(3);
}
