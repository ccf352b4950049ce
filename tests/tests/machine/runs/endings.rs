//! Tests the end conditions of a single recording, and `--verify`.

use super::{Bench, EMULATORS, Emulator};

#[test]
fn missing_until_text_fails_the_run() {
    let bench = Bench::new();
    bench.guest("g.elf", r#"print("FAILED\n")"#);
    for emulator in EMULATORS {
        for place in ["", "--on-cluster"] {
            let error = bench.record(emulator, "g.elf", &format!("--until PASSED {place}")).expect(1).err;
            assert!(error.contains(r#"the guest ended without printing "PASSED""#), "{error}");
        }
    }
    bench.record(Emulator::Builtin, "g.elf", "--until FAILED").expect(0);
    bench.record(Emulator::Builtin, "g.elf", "--until PASSED --repeat 1").expect(3);
    bench.record(Emulator::Builtin, "g.elf", "--fail-on FAILED").expect(1);
}

#[test]
fn limits_end_a_spinning_guest_and_the_recording_replays() {
    let bench = Bench::new();
    bench.guest("g.elf", "for (;;)");
    for emulator in EMULATORS {
        let summary =
            bench.record(emulator, "g.elf", "--name g --max-instructions 3M -o json").expect(8).json();
        assert_eq!(summary["failure"], "the guest was still running after 3,000,000 instructions");
        if let Emulator::Builtin = emulator {
            assert_eq!(summary["instructions"], 3_000_000);
        }
        bench.heddle("replay g").expect(0);
        let error = bench.record(emulator, "g.elf", "--timeout 1s").expect(8).err;
        assert!(error.contains("the guest ran for more than 1 s"), "{error}");
    }
}

#[test]
fn trap_loop_ends_the_recording() {
    let bench = Bench::new();
    bench.guest("g.elf", r#"asm volatile("csrw mtvec, zero; unimp")"#);
    for emulator in EMULATORS {
        let error = bench.record(emulator, "g.elf", &format!("--name {emulator:?}")).expect(1).err;
        assert!(error.contains("traps for ever"), "{error}");
    }
    let rerun = bench.heddle("rerun Builtin").expect(3).out;
    assert!(rerun.contains("traps for ever"), "{rerun}");
    let state = bench.heddle("state Qemu --at end").expect(0).out;
    assert!(state.contains("\n  pc 0x0"), "{state}");
}

#[test]
fn success_code_replaces_zero_and_is_kept_for_reruns() {
    let bench = Bench::new();
    bench.guest("33.elf", "return 33");
    bench.guest("0.elf", "");
    for emulator in EMULATORS {
        bench.record(emulator, "0.elf", "--success-code 33").expect(1);
        bench.record(emulator, "33.elf", "--name failed").expect(33);
        bench.heddle("rerun failed").expect(3);
        bench.record(emulator, "33.elf", "--name g --success-code 33").expect(0);
        bench.heddle("rerun g").expect(0);
        bench.heddle("rerun g --with kernel=0.elf").expect(3);
    }
}

#[test]
fn polled_uart_of_qemu_receives_all_input() {
    let bench = Bench::new();
    bench.guest("g.elf", r#"print("> "); for (int c; (c = key()) != '\n'; spin(2000)) UART[0] = c"#);
    let line = "the quick brown fox jumps over the lazy dog ".repeat(5);
    for options in ["--prompt >", ""] {
        let output =
            bench.record_with_input(Emulator::Qemu, "g.elf", options, format!("{line}\n").as_bytes());
        assert_eq!(output.expect(0).out, format!("> {line}"));
    }
}

#[test]
fn verify_marks_the_recording_and_keeps_the_guests_exit_code() {
    let bench = Bench::new();
    bench.guest("g.elf", "spin(100000)");
    bench.guest("7.elf", "return 7");
    bench.record(Emulator::Builtin, "g.elf", "--name unverified").expect(0);
    for emulator in EMULATORS {
        for (file, options, code) in [("g.elf", "", 0), ("7.elf", "--on-cluster", 7)] {
            let summary = bench.record(emulator, file, &format!("--name g --verify -o json {options}"));
            assert_eq!(summary.expect(code).json()["conclusion"], "match");
        }
    }
    assert_eq!(bench.heddle("get recordings -l verified -o name").expect(0).out, "g\n".repeat(4));
    // In release 0.5.0, this term could only mean a label.
    bench.heddle("label unverified verified=yes").expect(0);
    bench.heddle("delete recordings -l verified=yes").expect(0);
    assert_eq!(bench.heddle("get recordings -o name").expect(0).out, "g\n".repeat(4));
}

#[test]
fn guest_that_sleeps_until_input_ends_once_no_input_can_come() {
    let bench = Bench::new();
    // Enable the UART's receive interrupt, and route it to this hart.
    bench.guest(
        "g.elf",
        r#"volatile unsigned *plic = (unsigned *)0xc000000;
        plic[10] = 1; plic[0x2000 / 4] = 1 << 10; UART[1] = 1;
        asm volatile("csrs mie, %0" :: "r"(1 << 11));
        for (;;) asm("wfi")"#,
    );
    for (options, code) in [("", 1), ("--repeat 1", 3), ("--repeat 1 --on-cluster", 3)] {
        let output = bench.record(Emulator::Builtin, "g.elf", options).expect(code);
        assert!((output.out + &output.err).contains("an interrupt that can never come"), "{options}");
    }
}
