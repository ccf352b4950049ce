//! Tests how `rerun` repeats a run's input and end, and how it compares the console.

use super::{Bench, EMULATORS, Emulator, json_lines};
use heddle_tests::{Child, multiboot, qemu_path, until};
use serde_json::json;
use std::process::Stdio;

#[test]
fn changed_console_is_inconclusive_until_it_is_accepted() {
    let bench = Bench::new();
    // The real-time clock differs in every run.
    let guest = |crc: &str| {
        format!(r#"print("t="); number(*(volatile unsigned *)0x101000); print(" crc {crc}\nend\n")"#)
    };
    bench.guest("old.elf", &guest("1234"));
    bench.guest("same.elf", &format!("spin(1); {}", guest("1234")));
    bench.guest("new.elf", &guest("9999"));
    bench.guest("other.elf", &guest("5555"));
    for emulator in EMULATORS {
        let id = bench.record(emulator, "old.elf", "--name g -o json").expect(0).json()["id"].clone();
        let rerun = |options: &str| bench.heddle(&format!("rerun {} {options}", id.as_str().unwrap()));
        let result = json_lines(&rerun("--with kernel=same.elf --fail-on-diff -o json").expect(0)).remove(0);
        assert_eq!(result["console_comparison"], json!({"result": "same"}));
        let output = rerun("--with kernel=new.elf").expect(8).out;
        let has_line =
            |sign, end| output.lines().any(|line| line.trim().starts_with(sign) && line.ends_with(end));
        assert!(has_line('-', "crc 1234") && has_line('+', "crc 9999"), "{output}");
        rerun("--with kernel=new.elf --fail-on-diff").expect(3);
        rerun(r"--with kernel=new.elf --fail-on-diff --ignore crc.\d+").expect(0);
        bench
            .heddle(output.lines().find_map(|line| line.split_once("accept it with: heddle ")).unwrap().1)
            .expect(0);
        rerun("--with kernel=new.elf").expect(0);
        rerun("--with kernel=other.elf").expect(8);
    }
    assert_eq!(
        bench.heddle("get recordings -o name").expect(0).out,
        "g\n".repeat(14),
        "control runs are deleted"
    );
}

#[test]
fn input_arrives_at_the_recorded_icounts_and_after_the_same_prompts() {
    let bench = Bench::new();
    // Input that arrives before a prompt is discarded, as a real shell would do.
    let shell = r#"for (int i = 0; i < 2; i++) {
        while (UART[5] & 1) key();
        print("\n=> "); if (key() != 'a' + i || key() != '\n') return 1;
    }"#;
    bench.guest("old.elf", shell);
    bench.guest("slow.elf", &format!("spin(3000000); {shell}"));
    for emulator in EMULATORS {
        let original =
            bench.record_with_input(emulator, "old.elf", "--name g --prompt => -o json", b"a\nb\n");
        let original = original.expect(0).json();
        let result = json_lines(&bench.heddle("rerun g --fail-on-diff -o json").expect(0)).remove(0);
        assert!(result["slowdown"].is_null(), "{result}");
        if let Emulator::Builtin = emulator {
            assert_eq!(result["instructions"], original["instructions"]);
        }
        bench.heddle("rerun g --with kernel=slow.elf --fail-on-diff").expect(0);
    }
}

#[test]
fn slower_guest_is_reported() {
    let bench = Bench::new();
    bench.guest("old.elf", r#"spin(10000); print("done\n"); for (;;)"#);
    bench.guest("new.elf", r#"spin(20000); print("done\n"); for (;;)"#);
    for emulator in EMULATORS {
        bench.record(emulator, "old.elf", "--name g --until done").expect(0);
        let output = bench.heddle("rerun g --with kernel=new.elf").expect(0).out;
        assert!(output.contains("executed 2.00 times as many instructions"), "{output}");
    }
}

#[test]
fn rerun_keeps_the_end_conditions() {
    let bench = Bench::new();
    bench.guest("old.elf", r#"print("PASSED\n"); for (;;)"#);
    bench.guest("exits.elf", r#"print("oops\n")"#);
    bench.guest("spins.elf", "for (;;)");
    bench.record(Emulator::Builtin, "old.elf", "--name g --until PASSED --max-instructions 900M").expect(0);
    bench.heddle("rerun g").expect(0);
    let output = bench.heddle("rerun g --with kernel=exits.elf").expect(3).out;
    assert!(output.contains(r#"ended without printing "PASSED""#), "{output}");
    let output = bench.heddle("rerun g --with kernel=spins.elf --max-instructions 2M").expect(3).out;
    assert!(output.contains("still running after 2,000,000 instructions"), "{output}");
    // The newest recording of that name was cut off, which must not count as the place to stop.
    bench.heddle("rerun g").expect(3);
    assert_eq!(
        bench.heddle("get recordings -o json").expect(0).json()[0]["labels"].get("heddle.run-options"),
        None
    );
}

#[tokio::test]
async fn interrupted_run_is_repeated_up_to_the_same_output() {
    let bench = Bench::new();
    bench.guest("old.elf", r#"print("ready\n"); while (key()) print("?")"#);
    bench.guest("halts.elf", r#"print("stuck\n"); for (;;) asm("wfi")"#);
    bench.guest("exits.elf", r#"print("oops\n")"#);
    let console = bench.dir.path().join("console");
    let mut record = bench.embedded.command();
    record.args(["record", "builtin", "--name", "g", "--kernel"]).arg(bench.dir.path().join("old.elf"));
    let mut child =
        Child::spawn(record.stdin(Stdio::null()).stdout(std::fs::File::create(&console).unwrap()));
    until("the guest's output", async || (std::fs::read(&console).unwrap() == b"ready\n").then_some(()))
        .await;
    child.signal(rustix::process::Signal::INT);
    assert_eq!(child.wait().code(), Some(130));
    bench.heddle("rerun g").expect(8);
    bench.heddle("label g changed-from-").expect(0);
    for _ in 0..2 {
        bench.heddle("rerun g --fail-on-diff").expect(0);
    }
    let id = bench.heddle("get recordings -o json").expect(0).json()[0]["id"].clone();
    for file in ["halts.elf", "exits.elf"] {
        let output =
            bench.heddle(&format!("rerun {} --with kernel={file}", id.as_str().unwrap())).expect(3).out;
        assert!(output.contains("did not print the line at which the original run was stopped"), "{output}");
    }
}

#[tokio::test]
async fn unfinished_embedded_batch_is_not_said_to_be_running() {
    let bench = Bench::new();
    bench.guest("old.elf", r#"print("end\n")"#);
    bench.guest("spins.elf", "for (;;)");
    bench.record(Emulator::Builtin, "old.elf", "--name g").expect(0);
    let mut rerun = bench.embedded.command();
    rerun
        .current_dir(bench.dir.path())
        .args("rerun g --with kernel=spins.elf --max-instructions 900G".split(' '));
    let mut child = Child::spawn(rerun.stdin(Stdio::null()));
    let first_batch =
        || bench.heddle("get batches -o name").expect(0).out.split_whitespace().next().map(String::from);
    let batch = until("the batch", async || first_batch()).await;
    child.kill();
    let message = bench.heddle(&format!("wait {batch} --timeout 1s")).err;
    assert!(message.contains("the batch continues whenever a heddle command is running"), "{message}");
    bench.heddle(&format!("cancel {batch}")).expect(0);
}

#[test]
fn debug_exit_code_of_the_original_run_counts_as_success() {
    let bench = Bench::new();
    std::os::unix::fs::symlink(qemu_path("x86_64"), bench.dir.path().join("qemu-system-x86_64")).unwrap();
    let kernel = |value: u8| {
        let source = format!(
            ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov ${value},%eax\nout %eax,$0xf4\n"
        );
        multiboot(bench.dir.path(), &source);
    };
    kernel(16);
    let qemu = "qemu-system-x86_64 -m 16 -nic none -nographic -device isa-debug-exit,iobase=0xf4,iosize=4 -kernel k.elf";
    bench.heddle(&format!("record qemu --name g -- {qemu}")).expect(33);
    let output = bench.heddle("rerun g").expect(0).out;
    assert!(output.contains("exit code 33 counts as success"), "{output}");
    kernel(17);
    bench.heddle("rerun g --with kernel=k.elf").expect(3);
}

#[tokio::test]
async fn killed_command_leaves_no_passing_report() {
    let bench = Bench::new();
    bench.guest("old.elf", r#"print("ok\n")"#);
    bench.guest("spins.elf", "for (;;)");
    bench.record(Emulator::Builtin, "old.elf", "--name g").expect(0);
    let has_error = || std::fs::read_to_string(bench.dir.path().join("r.xml")).unwrap().contains("<error ");
    bench.heddle("rerun g --junit r.xml").expect(0);
    assert!(!has_error());
    bench.heddle("rerun missing --junit r.xml").expect(4);
    assert!(has_error());
    bench.heddle("rerun g --junit r.xml").expect(0);
    let line = "rerun g --junit r.xml --with kernel=spins.elf --max-instructions 1000G";
    let mut child =
        Child::spawn(bench.embedded.command().current_dir(bench.dir.path()).args(line.split(' ')));
    until("the report of an unfinished command", async || has_error().then_some(())).await;
    child.kill();
    assert!(has_error());
}

#[test]
fn batches_of_reruns_are_compared_by_their_problems() {
    let bench = Bench::new();
    bench.guest("old.elf", r#"print("ok\n")"#);
    bench.guest("fails.elf", r#"print("ok\n"); return 7"#);
    bench.guest("differs.elf", r#"print("no\n")"#);
    bench.record(Emulator::Builtin, "old.elf", "--name g --label run=first").expect(0);
    let batch = |line: &str, code| {
        let summary = json_lines(&bench.heddle(&format!("{line} -l run=first -o json")).expect(code)).pop();
        summary.unwrap()["batch"].as_str().unwrap().to_string()
    };
    let rerun = |file: &str, code| batch(&format!("rerun --label run=later --with kernel={file}"), code);
    let good = rerun("old.elf", 0);
    let failed = rerun("fails.elf", 3);
    let changed = rerun("differs.elf", 8);
    let diff = |a: &str, b: &str, code| bench.heddle(&format!("diff batch {a} {b}")).expect(code).out;
    assert_eq!(diff(&good, &failed, 3), "new: g: the guest's exit code is 7\n1 new, 0 gone, 0 in both\n");
    assert!(diff(&failed, &good, 0).ends_with("0 new, 1 gone, 0 in both\n"));
    assert_eq!(diff(&failed, &rerun("fails.elf", 3), 0), "0 new, 0 gone, 1 in both\n");
    assert!(diff(&good, &changed, 3).contains("- ok + no"));
    diff(&good, &batch("replay", 0), 2);
}

#[test]
fn retry_does_not_compare_with_a_failed_rerun() {
    let bench = Bench::new();
    bench.guest("old.elf", r#"print("ok\n")"#);
    bench.guest("new.elf", r#"print("no\n")"#);
    bench.record(Emulator::Builtin, "old.elf", "--name g").expect(0);
    let rerun =
        |options: &str| bench.heddle(&format!("rerun g --with kernel=new.elf --fail-on-diff {options}"));
    rerun("").expect(3);
    let refused = rerun("").expect(1);
    assert!((refused.out + &refused.err).contains("was not accepted"));
    bench.heddle("label g changed-from-").expect(0);
    assert!(rerun("--ignore .*").expect(0).out.contains("nothing was compared"));
}
