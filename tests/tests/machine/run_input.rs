//! Tests how `heddle run` passes standard input to the guest.

use heddle_tests::assembler::Assembler;
use heddle_tests::{Child, child, program, run};
use std::io::{Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const EXIT: &str = "li t0, 0x100000\nli t1, 0x5555\nsw t1, 0(t0)\nj .";
/// Waits until the UART at s0 has a byte, and reads it into t2.
const POLL: &str = "2: lbu t1, 5(s0)\nandi t1, t1, 1\nbeqz t1, 2b\nlbu t2, 0(s0)";
/// Enables the UART's receive interrupt, so that input ends a WFI.
const ENABLE_INTERRUPT: &str = "li t0, 0x0c000000\nli t1, 1\nsw t1, 40(t0)\nsb t1, 1(s0)\nli t0, 0x0c002000
    li t1, 1024\nsw t1, 0(t0)\nli t0, 2048\ncsrw mie, t0";

fn guest(assembler: &Assembler, name: &str, code: &str) -> PathBuf {
    assembler.elf(name, 0x8000_0000, &format!("li s0, 0x10000000\n{code}\n{EXIT}"))
}

/// Returns code that echoes one line, and gets each byte with the code `read`.
fn echo_line(read: &str) -> String {
    format!("1: {read}\nsb t2, 0(s0)\nli t3, 10\nbne t2, t3, 1b")
}

fn heddle(elf: &Path) -> Command {
    let mut command = Command::new(program());
    command.arg("run").arg(elf).args(["--max-instructions", "20M"]);
    command
}

#[test]
fn guest_takes_only_the_lines_that_it_waits_for() {
    let Some(assembler) = Assembler::new() else { return };
    let semihosting = "li a0, 7\n.option push\n.option norvc\n.balign 16\nslli x0, x0, 0x1f\nebreak
        srai x0, x0, 7\n.option pop\nmv t2, a0";
    let spins_for_interrupt = "2: csrr t1, mip\nsrli t1, t1, 11\nbeqz t1, 2b\nlbu t2, 0(s0)";
    // A driver reads the line status before it prints, which is no request for input.
    let prints =
        "li s1, 50\nli t2, '.'\n1: lbu t1, 5(s0)\nsb t2, 0(s0)\nlbu t1, 5(s0)\naddi s1, s1, -1\nbnez s1, 1b";
    for (name, code, printed, consumed) in [
        ("polls", echo_line(POLL), "one\n".to_string(), 4),
        ("semihosting", echo_line(semihosting), "one\n".into(), 4),
        ("sleeps", format!("{ENABLE_INTERRUPT}\n{}", echo_line("wfi\nlbu t2, 0(s0)")), "one\n".into(), 4),
        ("spins", format!("{ENABLE_INTERRUPT}\n{}", echo_line(spins_for_interrupt)), "one\n".into(), 4),
        ("prints", format!("{ENABLE_INTERRUPT}\n{prints}"), ".".repeat(50), 0),
    ] {
        std::fs::write(assembler.file("input"), "one\ntwo\n").unwrap();
        let mut input = std::fs::File::open(assembler.file("input")).unwrap();
        let ended = child::output(&mut heddle(&guest(&assembler, name, &code)), input.try_clone().unwrap());
        assert!(ended.status.success(), "{name}: {ended:?}");
        assert_eq!(
            (ended.stdout, input.stream_position().unwrap()),
            (printed.into_bytes(), consumed),
            "{name}"
        );
    }
}

#[test]
fn input_arrives_at_the_same_instruction_from_a_file_and_from_a_late_writer() {
    let Some(assembler) = Assembler::new() else { return };
    // Prints a prompt, waits for a byte, and prints the low three bytes of the instruction count.
    let code = format!(
        "li t2, '>'\nsb t2, 0(s0)\n{POLL}\ncsrr t1, minstret\n.rept 3\nsb t1, 0(s0)\nsrli t1, t1, 8\n.endr"
    );
    let elf = guest(&assembler, "counts", &code);
    std::fs::write(assembler.file("input"), "x\n").unwrap();
    let from_file = child::output(&mut heddle(&elf), std::fs::File::open(assembler.file("input")).unwrap());

    let mut child = Child::spawn(heddle(&elf).stdin(Stdio::piped()).stdout(Stdio::piped()));
    let mut printed = vec![0];
    child.stdout().read_exact(&mut printed).unwrap();
    child.write_input(b"x\n").unwrap();
    printed.extend(child.wait_with_output().stdout);
    assert_eq!((printed.len(), printed), (4, from_file.stdout));
}

#[test]
fn open_but_silent_input_does_not_hang_the_run() {
    let Some(assembler) = Assembler::new() else { return };
    let polls_for_a_while = "li s1, 1000\n1: lbu t1, 5(s0)\naddi s1, s1, -1\nbnez s1, 1b";
    for (name, code, expected, message) in [
        ("gives-up", polls_for_a_while.to_string(), 0, ""),
        ("halts", "wfi".into(), 1, "nothing else can wake it"),
        ("sleeps", format!("{ENABLE_INTERRUPT}\nwfi"), 1, "pass --console"),
    ] {
        let (reader, _writer) = std::io::pipe().unwrap();
        let ended = child::output(&mut heddle(&guest(&assembler, name, &code)), reader);
        let has_message = String::from_utf8_lossy(&ended.stderr).contains(message);
        assert!(ended.status.code() == Some(expected) && has_message, "{name}: {ended:?}");
    }
}

#[test]
fn background_job_does_not_read_its_terminal() {
    let Some(assembler) = Assembler::new() else { return };
    let elf = guest(&assembler, "polls", POLL);
    // `script` provides the terminal. The shell reads the first line, so the second is waiting when the job starts.
    let job = format!("{} run {} --max-instructions 2M", program().display(), elf.display());
    let line =
        format!("bash -c 'set -m; read; {job} & wait $!; echo background=$?; {job}; echo foreground=$?'");
    let ended = run(Command::new("script").args(["-qec", &line, "/dev/null"]), b"first\nsecond\n");
    assert!(ended.out.contains("background=8") && ended.out.contains("foreground=0"), "{}", ended.out);
}
