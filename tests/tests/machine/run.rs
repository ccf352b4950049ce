//! Tests `heddle run` on bare-metal programs: exit codes, output, and errors.

mod linked;

use heddle_replay_engine::machine::fdt::rng_seed;
use heddle_tests::assembler::Assembler;
use heddle_tests::{CommandOutput, Embedded, run};
use std::path::Path;
use tempfile::TempDir;

/// Defines `tohost` and `fromhost` on a separate page, as the official RISC-V test suites do.
const HTIF: &str = "
    .section .tohost, \"aw\"
    .balign 4096
    .globl tohost, fromhost
    tohost: .dword 0
    .balign 64
    fromhost: .dword 0
";
/// Prints the byte in a0, through HTIF.
const PUT: &str = "
    put:
        li t0, 0x0101
        slli t0, t0, 48
        or t0, t0, a0
        la t1, tohost
        sd t0, 0(t1)
        la t1, fromhost
    1:  ld t2, 0(t1)
        beqz t2, 1b
        sd zero, 0(t1)
        ret
";

fn heddle(elf: &Path, more: &[&str], typed: &[u8]) -> CommandOutput {
    run(Embedded::default().command().arg("run").arg(elf).args(more), typed)
}

const BASE: u64 = 0x8000_0000;

/// Returns code that exits by storing `value` to the test finisher.
fn finisher(value: u64) -> String {
    format!("li t0, 0x100000\nli t1, {value:#x}\nsw t1, 0(t0)\nj .")
}

/// Returns code that exits by storing `value` to `tohost`.
fn htif(value: u64) -> String {
    format!("la t0, tohost\nli t1, {value:#x}\nsd t1, 0(t0)\nj .\n{HTIF}")
}

#[test]
fn exits_with_the_guest_exit_code() {
    let Some(assembler) = Assembler::new() else { return };
    let halves = format!("la t0, tohost\nli t1, 7\nsw t1, 0(t0)\nsw zero, 4(t0)\nj .\n{HTIF}");
    let lower = format!("la t0, tohost\nli t1, 9\n1: sw t1, 0(t0)\nj 1b\n{HTIF}");
    // Checks that the guest starts in machine mode on hart 0, with `a1` pointing to the device tree's magic
    // number.
    let entry = format!(
        "csrr t0, mhartid\nor t0, t0, a0\nbnez t0, 1f\nlw t1, 0(a1)\nli t2, 0xffffffffedfe0dd0\nbne t1, t2, 1f
        {}\n1: {}\n{HTIF}",
        "la t0, tohost\nli t1, 1\nsd t1, 0(t0)\nj .", "la t0, tohost\nli t1, 3\nsd t1, 0(t0)\nj ."
    );
    let cases = [
        ("pass", finisher(0x5555), 0, ""),
        ("fail", finisher(0x2a_3333), 42, ""),
        (
            "large",
            finisher(0x1234_3333),
            0x34,
            "exit code is 4660, which does not fit in a process exit code; exiting with 52",
        ),
        ("reset", finisher(0x7777), 0, "reset"),
        ("tohost-pass", htif(1), 0, ""),
        ("tohost-fail", htif(5 << 1 | 1), 5, ""),
        (
            "tohost-large",
            htif(300 << 1 | 1),
            44,
            "exit code is 300, which does not fit in a process exit code; exiting with 44",
        ),
        (
            "tohost-no-low-byte",
            htif(256 << 1 | 1),
            1,
            "exit code is 256, which does not fit in a process exit code; exiting with 1",
        ),
        (
            "tohost-larger",
            htif(70_000 << 1 | 1),
            255,
            "exit code is 70000, which does not fit in a process exit code; exiting with 255",
        ),
        ("tohost-halves", halves, 3, ""),
        ("tohost-lower-half", lower, 4, ""),
        ("entry", entry, 0, ""),
        ("unknown-device", htif(7 << 56 | 2), 1, "no command 0 of device 7"),
    ];
    for (name, code, expected, message) in cases {
        let ended = heddle(&assembler.elf(name, BASE, &code), &["--max-instructions", "100000"], b"");
        let ended = ended.expect(expected);
        assert!(ended.err.contains(message), "{name}: {}", ended.err);
        assert_eq!(ended.err.is_empty(), message.is_empty(), "{name}: {}", ended.err);
    }
}

#[test]
fn recording_exits_with_the_guest_exit_code() {
    let Some(assembler) = Assembler::new() else { return };
    let embedded = Embedded::default();
    let cases = [
        ("finisher", finisher(0x2a_3333), 42, 42),
        ("finisher-large", finisher(0x1234_3333), 0x34, 0x1234),
        ("tohost", htif(5 << 1 | 1), 5, 5),
        ("tohost-large", htif(300 << 1 | 1), 44, 300),
        ("tohost-no-low-byte", htif(256 << 1 | 1), 1, 256),
        ("tohost-larger", htif(70_000 << 1 | 1), 255, 0xffff),
    ];
    for (name, code, ours, guests) in cases {
        let elf = assembler.elf(name, BASE, &code);
        heddle(&elf, &[], b"").expect(ours);
        let record = ["record", "builtin", "--name", name, "--kernel", elf.to_str().unwrap(), "-o", "json"];
        let recorded = embedded.heddle(&record).expect(ours).json();
        assert_eq!(recorded["exit_code"], guests, "{name}: {recorded}");
    }
}

#[test]
fn unnamed_recording_is_named_after_its_id() {
    let Some(assembler) = Assembler::new() else { return };
    let embedded = Embedded::default();
    let elf = assembler.elf("nameless", BASE, &finisher(0x5555));
    let record = ["record", "builtin", "--kernel", elf.to_str().unwrap()];
    let first = embedded.heddle(&[&record[..], &["-o", "json"]].concat()).expect(0).json();
    let name = first["recording"].as_str().unwrap();
    assert_eq!(name, format!("builtin-{}", &first["id"].as_str().unwrap()[..8]));
    let second = embedded.heddle(&record).expect(0);
    assert!(second.err.contains("recorded builtin-") && !second.err.contains(name), "{}", second.err);
    assert_eq!(embedded.heddle(&["replay", name, "-o", "json"]).expect(0).json()["verdict"], "match");
}

#[test]
fn architectural_tests_start_with_adue_off() {
    let Some(assembler) = Assembler::new() else { return };
    // The exit code is menvcfg.ADUE.
    let bit = "csrr t0, 0x30a\nsrli t0, t0, 61\nandi t0, t0, 1";
    let htif = format!("{bit}\nslli t0, t0, 1\nori t0, t0, 1\nla t1, tohost\nsd t0, 0(t1)\nj .\n{HTIF}");
    heddle(&assembler.elf("software", BASE, &htif), &[], b"").expect(0);
    let finisher =
        format!("{bit}\nslli t0, t0, 16\nli t1, 0x3333\nor t1, t1, t0\nli t2, 0x100000\nsw t1, 0(t2)\nj .");
    heddle(&assembler.elf("hardware", BASE, &finisher), &[], b"").expect(1);
    let results = ".data\nbegin_signature: .dword 0\nend_signature:";
    heddle(&assembler.elf("results", BASE, &format!("{finisher}\n{results}")), &[], b"").expect(0);
}

#[test]
fn signature_is_written_with_the_requested_granularity() {
    let Some(assembler) = Assembler::new() else { return };
    let results = ".data\n.balign 16\n.globl begin_signature, end_signature
        begin_signature: .dword 0\n.word 0\nend_signature:";
    let code = |tohost: u64| {
        format!(
            "la t0, begin_signature\nli t1, 0x1122334455667788\nsd t1, 0(t0)\nli t1, 0xa1b2c3d4\nsw t1, 8(t0)
            la t0, tohost\nli t1, {tohost}\nsd t1, 0(t0)\nj .\n{HTIF}\n{results}"
        )
    };
    let file = assembler.file("signature");
    let cases: [(&[&str], &str); 4] = [
        (&["4"], "55667788\n11223344\na1b2c3d4\n"),
        (&["8"], "1122334455667788\n00000000a1b2c3d4\n"),
        (&["16"], "00000000a1b2c3d41122334455667788\n"),
        (&[], "00000000a1b2c3d41122334455667788\n"),
    ];
    for (granularity, expected) in cases {
        let mut more = vec!["--signature", file.to_str().unwrap()];
        if let [bytes] = granularity {
            more.extend(["--signature-granularity", *bytes]);
        }
        heddle(&assembler.elf("passes", BASE, &code(1)), &more, b"").expect(0);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), expected, "{granularity:?}");
    }
    // A failing test also writes its signature. A program without signature symbols is refused before it
    // runs.
    std::fs::remove_file(&file).unwrap();
    let more = ["--signature", file.to_str().unwrap(), "--signature-granularity", "4"];
    heddle(&assembler.elf("fails", BASE, &code(7)), &more, b"").expect(3);
    assert!(std::fs::read_to_string(&file).unwrap().starts_with("55667788\n"));
    let none = heddle(&assembler.elf("none", BASE, "j ."), &more, b"").expect(2);
    assert!(none.err.contains("begin_signature"), "{}", none.err);
    let odd = ["--signature", file.to_str().unwrap(), "--signature-granularity", "5"];
    assert!(heddle(&assembler.elf("odd", BASE, &code(1)), &odd, b"").expect(2).err.contains("4, 8 or 16"));
}

#[test]
fn guest_output_goes_to_stdout() {
    let Some(assembler) = Assembler::new() else { return };
    let end = "la t0, tohost\nli t1, 1\nsd t1, 0(t0)\nj .";
    let code = format!(
        "li t0, 0x10000000\nli a0, 'u'\nsb a0, 0(t0)\nli a0, 'a'\ncall put\nli a0, 'b'\ncall put
        la t0, block\nla t1, text\nsd t1, 16(t0)\nla t1, tohost\nsd t0, 0(t1)\nla t1, fromhost
        1: ld t2, 0(t1)\nbeqz t2, 1b\n{end}\n{PUT}{HTIF}
        .data\n.balign 64\nblock: .dword 64, 1, 0, 4\ntext: .ascii \"call\""
    );
    let elf = assembler.elf("prints", BASE, &code);
    assert_eq!(heddle(&elf, &[], b"").expect(0).out, "uabcall");
    // The same program prints the same when it is recorded, and its replay matches.
    let embedded = Embedded::default();
    let path = elf.to_str().unwrap();
    let recorded = embedded.heddle(&["record", "builtin", "--name", "bare", "--kernel", path]).expect(0);
    assert!(recorded.out.contains("uabcall"), "{}", recorded.out);
    let replayed = embedded.heddle(&["replay", "bare", "-o", "json"]).expect(0).json();
    assert_eq!(replayed["verdict"], "match");
    // This guest echoes its input up to the first newline.
    let echo = "li t0, 0x10000000\n1: lbu t1, 5(t0)\nandi t1, t1, 1\nbeqz t1, 1b\nlbu t2, 0(t0)\nsb t2, 0(t0)
        li t3, 10\nbne t2, t3, 1b\nli t0, 0x100000\nli t1, 0x5555\nsw t1, 0(t0)\nj .";
    let echoed = heddle(&assembler.elf("echo", BASE, echo), &["--console"], b"typed\n").expect(0);
    assert_eq!(echoed.out, "typed\n");
}

#[test]
fn idle_guest_wakes_only_on_a_timer() {
    let Some(assembler) = Assembler::new() else { return };
    let forever = heddle(&assembler.elf("idle", BASE, "wfi\nj ."), &[], b"").expect(1);
    assert!(forever.err.contains("is waiting forever"), "{}", forever.err);
    // Set the CLINT timer an hour ahead. The machine skips the idle time.
    let timer = "li t0, 0x2004000\nli t1, 36000000000\nsd t1, 0(t0)\nli t1, 128\ncsrw mie, t1\nwfi
        li t0, 0x100000\nli t1, 0x5555\nsw t1, 0(t0)\nj .";
    heddle(&assembler.elf("timer", BASE, timer), &[], b"").expect(0);
    let spins =
        heddle(&assembler.elf("spins", BASE, "j ."), &["--max-instructions", "5000000"], b"").expect(8);
    assert!(spins.err.contains("5000000 instructions"), "{}", spins.err);
}

#[test]
fn hour_of_sleep_takes_few_instructions_and_events() {
    let Some(assembler) = Assembler::new() else { return };
    // The guest fails unless its clock has advanced by an hour. If the recorder really slept, the test would
    // take an hour.
    let code = format!(
        "li t0, 0x2004000\nli t1, 36000000000\nsd t1, 0(t0)\nli t2, 128\ncsrw mie, t2\nwfi
        li t0, 0x200bff8\nld t2, 0(t0)\nbltu t2, t1, 1f\n{}\n1: {}",
        finisher(0x5555),
        finisher(0x1_3333)
    );
    let embedded = Embedded::default();
    let elf = assembler.elf("sleeper", BASE, &code);
    let record = ["record", "builtin", "--name", "sleeper", "--sleep", "off", "-o", "json", "--kernel"];
    let recorded = embedded.heddle(&[&record[..], &[elf.to_str().unwrap()]].concat()).expect(0).json();
    let replayed = embedded.heddle(&["replay", "sleeper", "-o", "json"]).expect(0).json();
    assert_eq!(replayed["verdict"], "match", "{replayed}");
    for output in [recorded, replayed] {
        assert!(output["instructions"].as_u64().unwrap() < 100, "{output}");
        assert!(output["events"].as_u64().unwrap() < 100, "{output}");
    }
}

#[test]
fn runs_the_requested_number_of_harts() {
    let Some(assembler) = Assembler::new() else { return };
    // Each hart increments a counter, and hart 0 waits until the counter is 3.
    let code = format!(
        "csrr t0, mhartid\nbne t0, a0, 3f\nla t1, count\nli t2, 1\namoadd.w zero, t2, (t1)\nbeqz a0, 2f
        1: wfi\nj 1b\n2: .word 0x0100000f\nlw t3, 0(t1)\nli t4, 3\nbne t3, t4, 2b\n{}\n3: {}
        .data\n.balign 4\ncount: .word 0",
        finisher(0x5555),
        finisher(0x1_3333)
    );
    let elf = assembler.elf("harts", BASE, &code);
    heddle(&elf, &["--harts", "3"], b"").expect(0);
    let limit = ["--max-instructions", "100000"];
    let alone = heddle(&elf, &limit, b"").expect(8);
    assert!(!alone.err.contains(" on hart"), "{}", alone.err);
    let two = heddle(&elf, &[&limit[..], &["--harts", "2"]].concat(), b"").expect(8);
    assert!(two.err.contains(" on hart 0"), "{}", two.err);
    for wrong in ["0", "9"] {
        heddle(&elf, &["--harts", wrong], b"").expect(2);
    }
    let embedded = Embedded::default();
    let path = elf.to_str().unwrap();
    let record = ["record", "builtin", "--name", "three", "--harts", "3"];
    let bundled = embedded.heddle(&record).expect(2);
    assert!(bundled.err.contains("the bundled guest has one"), "{}", bundled.err);
    embedded.heddle(&[&record[..], &["--kernel", path]].concat()).expect(0);
    assert_eq!(embedded.heddle(&["replay", "three", "-o", "json"]).expect(0).json()["verdict"], "match");
    assert_eq!(embedded.heddle(&["get", "recordings", "three", "-o", "json"]).expect(0).json()["harts"], 3);
    // Each hart runs the six instructions of the reset vector. By icount 46 the other harts are idle, so hart
    // 0 gets every time slice.
    let state = embedded.heddle(&["state", "three", "--at", "46", "-o", "json"]).expect(0).json();
    assert_eq!(state["hart"], 0, "{state}");
    let harts = state["harts"].as_array().unwrap();
    let waits: Vec<bool> = harts.iter().map(|hart| hart["waits"].as_bool().unwrap()).collect();
    assert_eq!(waits, [false, true, true], "{state}");
    let waiting = &state["leaves"]["hart-2"];
    let turn = &state["leaves"]["turn"];
    assert!(waiting["hash"].is_string() && turn["hash"].is_string(), "{state}");
    assert_eq!(waiting["value"]["is_idle"], true, "{state}");
    assert_eq!(turn["value"]["hart"], 0, "{state}");
    let second = ["state", "three", "--at", "46", "--hart", "2", "-o", "json"];
    let second = embedded.heddle(&second).expect(0).json();
    assert_eq!((&second["pc"], &second["turn"]), (&harts[2]["pc"], &state["hart"]), "{second}");
    let refused = embedded.heddle(&["state", "three", "--at", "46", "--hart", "3"]).expect(2);
    assert!(refused.err.contains("has 3 harts, numbers 0 to 2"), "{}", refused.err);
}

#[test]
fn seed_reaches_the_device_tree_in_record_and_replay() {
    let Some(assembler) = Assembler::new() else { return };
    let word = |at: usize| i32::from_le_bytes(rng_seed(7)[at..at + 4].try_into().unwrap());
    // The guest searches the 64 KiB from the start of the device tree for the seed's first eight bytes.
    let code = format!(
        "li t1, {}\nli t2, {}\nli t3, 16384
        1: lw t4, 0(a1)\nlw t5, 4(a1)\naddi a1, a1, 4\nbne t4, t1, 2f\nbeq t5, t2, 3f
        2: addi t3, t3, -1\nbnez t3, 1b\n{}\n3: {}",
        word(0),
        word(4),
        finisher(0x2a_3333),
        finisher(0x5555)
    );
    let elf = assembler.elf("seeded", BASE, &code);
    heddle(&elf, &["--seed", "7"], b"").expect(0);
    heddle(&elf, &["--seed", "8"], b"").expect(42);
    heddle(&elf, &[], b"").expect(42);
    let embedded = Embedded::default();
    let path = elf.to_str().unwrap();
    let record = ["record", "builtin", "--name", "seeded", "--seed", "7", "--kernel", path];
    embedded.heddle(&record).expect(0);
    let described = embedded.heddle(&["describe", "recording", "seeded", "-o", "json"]).expect(0).json();
    assert_eq!(described["emulator"]["builtin"]["machine"]["seed"], 7, "{described}");
    assert_eq!(embedded.heddle(&["replay", "seeded", "-o", "json"]).expect(0).json()["verdict"], "match");
}

#[test]
fn seed_conflicts_with_a_custom_device_tree() {
    let embedded = Embedded::default();
    let dir = TempDir::new().unwrap();
    let file = |name: &str| dir.path().join(name).to_str().unwrap().to_string();
    let builtin = |option: &str, value: &str, more: &[&str]| {
        embedded.heddle(&[&["record", "builtin", option, value][..], more].concat())
    };
    let plain = file("plain.dtb");
    let seeded = file("seeded.dtb");
    builtin("--dump-dtb", &plain, &[]).expect(0);
    builtin("--dump-dtb", &seeded, &["--seed", "7"]).expect(0);
    let has = |path: &str, bytes: &[u8]| {
        let tree = std::fs::read(path).unwrap();
        tree.windows(bytes.len()).any(|found| found == bytes)
    };
    assert!(has(&seeded, b"rng-seed") && has(&seeded, &rng_seed(7)));
    assert!(!has(&plain, b"rng-seed"));
    let both = ["--seed", "7", "--dtb", plain.as_str()];
    for (option, value) in [("--dump-dtb", file("both.dtb")), ("--name", "both".to_string())] {
        let output = builtin(option, &value, &both).expect(2).err;
        assert!(
            output.contains("--seed 7") && output.contains(&plain) && output.contains("/chosen"),
            "{output}"
        );
    }
}

#[test]
fn bundled_guest_rejects_machine_options() {
    let embedded = Embedded::default();
    let dir = TempDir::new().unwrap();
    let tree = dir.path().join("tree.dtb");
    for option in [["--harts", "2"], ["--memory", "1G"], ["--append", "quiet"], ["--initrd", "initrd"]] {
        let record = ["record", "builtin", "--dump-dtb", tree.to_str().unwrap()];
        let output = embedded.heddle(&[&record[..], &option[..]].concat()).expect(2).err;
        assert!(output.contains(option[0]) && output.contains("the bundled guest has"), "{output}");
        assert!(!tree.exists());
    }
}

#[test]
fn invalid_machine_options_are_rejected_before_recording() {
    let embedded = Embedded::default();
    let dir = TempDir::new().unwrap();
    let file = dir.path().join("zeros");
    std::fs::write(&file, [0; 64]).unwrap();
    let zeros = file.to_str().unwrap();
    let cases = [
        (["--bios", zeros, "--memory", "3M"], "--memory"),
        (["--bios", zeros, "--shift", "11"], "--shift"),
        (["--bios", zeros, "--dtb", zeros], "device tree"),
        (["--kernel", zeros, "--memory", "16M"], "--bios"),
    ];
    for (options, expected) in cases {
        let record = ["record", "builtin", "--name", "none"];
        let output = embedded.heddle(&[&record[..], &options].concat()).expect(2).err;
        assert!(output.contains(expected), "{output}");
    }
    assert_eq!(embedded.heddle(&["get", "recordings", "-o", "name"]).expect(0).out.trim(), "");
}

#[test]
fn invalid_program_is_rejected_with_path_and_reason() {
    let Some(assembler) = Assembler::new() else { return };
    let refused = |path: &Path, text: &str| {
        let output = heddle(path, &[], b"").expect(2);
        assert!(output.err.contains(text) && output.err.contains(path.to_str().unwrap()), "{}", output.err);
    };
    let text = assembler.file("text");
    std::fs::write(&text, "hello").unwrap();
    refused(&text, "begins with 68 65 6c 6c");
    refused(&assembler.file("absent"), "No such file");
    refused(&std::env::current_exe().unwrap(), "its e_machine (offset 18) is ");
    let low = assembler.elf("low", 0x1_0000, "j .");
    refused(&low, "does not fit: it needs 0x10000");
    refused(&low, "link it so that all its segments are in RAM");
}
