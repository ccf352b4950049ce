//! Tests recordings on imitations of other QEMU builds: without modules, or with a function that the tap does not replace.

use heddle_node::qemu::install::builds::QemuBuild;
use heddle_tests::gdb::{Session, values};
use heddle_tests::{CommandOutput, Embedded, multiboot, qemu_copy, qemu_path, root, run};
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

const CORTEX_M: &str = "qemu-system-arm -M mps2-an385 -display none -nic none -semihosting -kernel m.elf";
const PC: &str = "qemu-system-x86_64 -m 16 -nodefaults -display none -serial stdio -kernel k.elf";
/// A PC's guest that prints ">", and then echoes its serial port.
const ECHO: &str = "
    .long 0x1badb002,0,-0x1badb002; .globl _start; _start: mov $'>',%al
1:  mov $0x3f8,%dx; out %al,%dx; mov $0x3fd,%dx
2:  in %dx,%al; test $1,%al; jz 2b
    mov $0x3f8,%dx; in %dx,%al; jmp 1b
";

struct Site {
    embedded: Embedded,
    dir: TempDir,
}

impl Site {
    fn new() -> Site {
        Site { embedded: Embedded::default(), dir: TempDir::new().unwrap() }
    }

    fn with_echo() -> Site {
        let site = Site::new();
        multiboot(site.dir.path(), ECHO);
        site
    }

    /// Assembles a guest for [`CORTEX_M`] that runs `code` and exits. `data` follows it.
    fn with_cortex_m(code: &str, data: &str) -> Site {
        let site = Site::new();
        let source = format!(
            ".syntax unified; .cpu cortex-m3; .thumb; .global _start; .word 0x20002000, _start; .thumb_func\n\
             _start: {code}\n movs r0, 0x18; ldr r1, =0x20026; bkpt 0xab; .ltorg; .balign 4\n{data}\n"
        );
        let flags = "-nostdlib -static -Wl,-n,--build-id=none,-Ttext=0 -x assembler - -o m.elf";
        let mut cc = Command::new("arm-linux-gnueabihf-gcc");
        run(cc.args(flags.split(' ')).current_dir(&site.dir), source.as_bytes()).expect(0);
        site
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn heddle(&self, qemu: &Path, line: &str, input: &[u8]) -> CommandOutput {
        let mut command = self.embedded.command_with_qemu(qemu);
        command.current_dir(&self.dir).env("XDG_STATE_HOME", self.dir.path());
        run(command.args(line.split_whitespace()), input)
    }

    /// Returns a QEMU for [`PC`] whose calls of `function` do not reach the tap.
    fn qemu_that_bypasses(&self, function: &str) -> PathBuf {
        let mut cc = Command::new("cc");
        cc.args("-shared -fPIC -fno-builtin -x c - -ldl -o bypass.so".split(' '));
        cc.arg(format!("-DFUNCTION={function}")).current_dir(&self.dir);
        run(&mut cc, include_bytes!("bypass.c")).expect(0);
        let wrapper = self.path("qemu-system-x86_64");
        let library = self.path("bypass.so");
        let script = format!(
            "#!/bin/sh\nLD_PRELOAD=\"{} $LD_PRELOAD\" exec {} \"$@\"\n",
            library.display(),
            qemu_path("x86_64")
        );
        qemu_copy::write_program(&wrapper, script.as_bytes());
        wrapper
    }
}

/// Replaces each occurrence of `old` in a program.
fn patch(program: &Path, old: &[u8], new: &[u8]) {
    let mut elf = std::fs::read(program).unwrap();
    for at in Vec::from_iter((0..elf.len()).filter(|at| elf[*at..].starts_with(old))) {
        elf[at..at + new.len()].copy_from_slice(new);
    }
    qemu_copy::write_program(program, &elf);
}

fn qemu_10() -> PathBuf {
    root().join("target/qemu10/qemu-system-x86_64")
}

#[test]
fn unstripped_build_runs_several_cpus_shared_folders_and_nvme() {
    let site = Site::new();
    let qemu = qemu_copy::unstripped_without_modules(qemu_10(), site.path("unstripped"));
    let checks = site.heddle(&qemu, &format!("doctor -o json {}", qemu.display()), b"").expect(0).json();
    for name in ["smp", "9p", "nvme"] {
        let check = checks.as_array().unwrap().iter().find(|check| check["check"] == name).unwrap();
        assert_eq!(check["state"], "ok", "{check}");
    }
}

#[test]
fn unstripped_build_logs_the_elapsed_time_and_has_no_warning() {
    // The answer to `SYS_ELAPSED` stays in RAM, which a replay compares.
    let site = Site::with_cortex_m("movs r0, 0x30; ldr r1, =0x20000000; bkpt 0xab", "");
    let qemu = qemu_copy::unstripped_without_modules(qemu_path("arm"), site.path("unstripped"));
    let recorded = site.heddle(&qemu, &format!("record qemu --verify -- {CORTEX_M}"), b"").expect(0);
    assert!(!recorded.err.contains("--enable-modules"), "{}", recorded.err);
}

/// Release 0.7.0 recorded semihosting on an unstripped build without modules as it does on a stripped one.
#[test]
fn recording_without_handles_replays_on_an_unstripped_build() {
    // The guest opens the console, and writes to that handle.
    let site = Site::with_cortex_m(
        "movs r0, 1; adr r1, open; bkpt 0xab; movs r0, 5; adr r1, write; bkpt 0xab",
        r#"open: .word name, 4, 3; write: .word 1, text, 6; name: .asciz ":tt"; text: .ascii "hello\n""#,
    );
    let stripped = qemu_copy::stripped(qemu_path("arm"), site.path("stripped"));
    let recorded = site.heddle(&stripped, &format!("record qemu --name r -- {CORTEX_M}"), b"").expect(0);
    assert!(recorded.out.contains("hello"), "{}", recorded.out);
    assert_eq!(recorded.err.matches("--enable-modules").count(), 1, "{}", recorded.err);
    assert!(recorded.err.contains("a reset"), "{}", recorded.err);

    let unstripped = qemu_copy::unstripped_without_modules(qemu_path("arm"), site.path("unstripped"));
    let name = QemuBuild::probe(&unstripped).unwrap().name;
    site.heddle(&unstripped, &format!("replay r --against {name}"), b"").expect(0);
}

#[test]
fn semihosting_files_replay_on_a_build_with_other_symbols() {
    // The guest creates a file, and writes to that handle.
    let site = Site::with_cortex_m(
        "movs r0, 1; adr r1, open; bkpt 0xab; movs r0, 5; adr r1, write; bkpt 0xab",
        r#"open: .word name, 4, 3; write: .word 1, text, 6; name: .asciz "out"; text: .ascii "hello\n""#,
    );
    let builds = [
        PathBuf::from(qemu_path("arm")),
        qemu_copy::unstripped_without_modules(qemu_path("arm"), site.path("unstripped")),
        qemu_copy::stripped(qemu_path("arm"), site.path("stripped")),
    ];
    for (number, own) in builds.iter().enumerate() {
        site.heddle(own, &format!("record qemu --name r{number} -- {CORTEX_M}"), b"").expect(0);
        assert_eq!(std::fs::read(site.path("out")).unwrap(), b"hello\n");
        for other in builds.iter().filter(|other| *other != own) {
            let name = QemuBuild::probe(other).unwrap().name;
            site.heddle(other, &format!("replay r{number} --against {name} --waive timers"), b"").expect(0);
        }
    }
}

/// The first copy of the handles is empty, like all those of a stripped build.
#[test]
fn debugger_repeats_the_first_open_with_the_same_handle() {
    let site = Site::with_cortex_m(
        "movs r0, 1; adr r1, open; bkpt 0xab; nop; nop; nop; nop",
        r#"open: .word name, 4, 3; name: .asciz "out""#,
    );
    let qemu = PathBuf::from(qemu_path("arm"));
    site.heddle(&qemu, &format!("record qemu --name r -- {CORTEX_M}"), b"").expect(0);
    let session = Session::start(site.embedded.command_with_qemu(&qemu), "r", 1, &[]);
    let steps = ["stepi 3", "p/x $r0", "reverse-stepi 3", "p/x $pc", "stepi 3", "p/x $r0"];
    let output = session.gdb_after(&[], &steps);
    assert_eq!(values(&output), ["0x1", &session.pc(), "0x1"], "{output}");
}

#[test]
fn debugger_keeps_the_handles_of_a_recording_without_copies() {
    // The guest opens a file, writes to it, closes it and opens it again. Each request takes three instructions.
    let site = Site::with_cortex_m(
        "movs r0, 1; adr r1, open; bkpt 0xab; movs r0, 5; adr r1, write; bkpt 0xab
         movs r0, 2; adr r1, write; bkpt 0xab; movs r0, 1; adr r1, open; bkpt 0xab; nop; nop; nop; nop",
        r#"open: .word name, 4, 3; write: .word 1, name, 3; name: .asciz "out""#,
    );
    // Heddle keeps no copy of an installed QEMU, and no other test has one with this hash.
    let own = qemu_copy::stripped(qemu_path("arm"), site.path("usr"));
    qemu_copy::write_program(&own, &[std::fs::read(&own).unwrap(), b"installed".into()].concat());
    site.heddle(&own, &format!("record qemu --name r -- {CORTEX_M}"), b"").expect(0);
    std::fs::remove_file(own).unwrap();
    let session = Session::start(site.embedded.command_with_qemu(qemu_path("arm").as_ref()), "r", 1, &[]);
    let steps = ["stepi 5", "p/x $r0", "stepi 7", "reverse-stepi 12", "stepi 5", "p/x $r0"];
    let output = session.gdb_after(&[], &steps);
    assert_eq!(values(&output), ["0x0", "0x0"], "{output}");
}

#[test]
fn stripped_candidate_must_reach_the_recorded_ram() {
    // The guest stores the byte for the extensions of semihosting. It follows the magic number in a file.
    let site = Site::with_cortex_m(
        "movs r0, 1; adr r1, open; bkpt 0xab; movs r0, 6; adr r1, read; bkpt 0xab",
        r#"open: .word name, 0, 21; read: .word 1, 0x20000000, 5; name: .asciz ":semihosting-features""#,
    );
    let own = PathBuf::from(qemu_path("arm"));
    site.heddle(&own, &format!("record qemu --name r -- {CORTEX_M}"), b"").expect(0);
    let faithful = qemu_copy::stripped(&own, site.path("faithful"));
    let line = format!("replay r --against {}", faithful.display());
    assert!(site.heddle(&own, &line, b"").expect(6).err.contains("--waive timers"));
    let report = site.heddle(&own, &format!("{line} --waive timers"), b"").expect(0).out;
    assert!(!report.contains("final state"), "{report}");

    let faulty = qemu_copy::stripped(&own, site.path("faulty"));
    patch(&faulty, b"SHFB\x03", b"SHFB\x01");
    let report = site.heddle(&own, &format!("replay r --against {}", faulty.display()), b"").expect(3).out;
    assert!(report.contains("RAM mps.ssram"), "{report}");
}

#[test]
fn build_that_was_replaced_in_place_is_a_substitute_without_a_copy() {
    let site = Site::with_echo();
    let qemu = qemu_copy::unstripped_without_modules(qemu_10(), site.path("own"));
    let debian = PathBuf::from(qemu_path("x86_64"));
    let own_line = PC.replace("qemu-system-x86_64", &qemu.display().to_string());
    let heddle = |line: &str| {
        let mut command = site.embedded.command_with_qemu(&debian);
        command.current_dir(&site.dir).env("XDG_CACHE_HOME", site.path("cache"));
        run(command.args(line.split_whitespace()), b"").expect(0)
    };
    heddle(&format!("record qemu --name r --until > --timeout 60 -- {own_line}"));
    let executable = site.path("own/bin/qemu-system-x86_64");
    qemu_copy::write_program(&executable, &[std::fs::read(&executable).unwrap(), vec![0]].concat());
    std::fs::remove_dir_all(site.path("cache/heddle/qemu-copies")).unwrap();
    let replayed = heddle("replay r");
    assert!((replayed.out + &replayed.err).contains("in its place"));
}

#[test]
fn recorder_warns_about_the_options_of_a_wrapper() {
    let site = Site::with_echo();
    let wrapper = site.path("qemu-system-x86_64");
    for (options, is_reported) in [("-L /nonexistent -cpu Nehalem", true), ("-L /nonexistent", false)] {
        let script = format!("#!/bin/sh\nexec {} {options} \"$@\"\n", qemu_path("x86_64"));
        qemu_copy::write_program(&wrapper, script.as_bytes());
        let mut command = site.embedded.command_with_qemu(&wrapper);
        command.current_dir(&site.dir).env("XDG_CACHE_HOME", site.path("cache"));
        let line = format!("record qemu --until > --timeout 60 -- {PC}");
        let notes = run(command.args(line.split_whitespace()), b"").expect(0).err;
        assert_eq!(notes.contains("adds `"), is_reported, "{notes}");
        assert_eq!(notes.contains("adds `-cpu Nehalem`"), is_reported, "{notes}");
    }
}

#[test]
fn replay_uses_the_wrapper_options_of_its_recording() {
    let site = Site::new();
    // The guest prints a letter of the CPU's vendor.
    let guest = ".long 0x1badb002,0,-0x1badb002; .globl _start; _start: xor %eax,%eax; cpuid
        mov $0x3f8,%dx; mov %bl,%al; out %al,%dx; mov $'>',%al; out %al,%dx; 1: hlt; jmp 1b\n";
    multiboot(site.dir.path(), guest);
    let bare = qemu_copy::unstripped_without_modules(qemu_10(), site.path("own"));
    let wrapper = site.path("qemu-system-x86_64");
    qemu_copy::write_program(
        &wrapper,
        format!("#!/bin/sh\nexec {} $OPTIONS \"$@\"\n", bare.display()).as_bytes(),
    );
    let heddle = |first: &Path, options: &str, line: &str| {
        let mut command = site.embedded.command_with_qemu(first);
        command.current_dir(&site.dir).env("XDG_CACHE_HOME", site.path("cache")).env("OPTIONS", options);
        run(command.args(line.split_whitespace()), b"")
    };
    let intel = "-cpu Nehalem -D /dev/null";
    for (name, program, letter) in [("wrapped", &wrapper, "G>"), ("bare", &bare, "A>")] {
        let line = format!("record qemu --name {name} --until > --timeout 60 -- {PC}");
        assert!(heddle(program, intel, &line).expect(0).out.contains(letter));
    }
    for first in [&bare, &wrapper] {
        for line in ["replay wrapped", "replay bare"] {
            heddle(first, intel, line).expect(0);
        }
    }
    heddle(&wrapper, intel, &format!("replay bare --against {}", wrapper.display())).expect(3);
    assert!(
        heddle(&bare, intel, "export wrapped --qemu-log log").expect(0).out.contains("x86_64 -cpu Nehalem -")
    );

    // A program without a wrapper gets the options from the recording, even if it is a candidate.
    let candidate = qemu_copy::unstripped_without_modules(qemu_10(), site.path("candidate"));
    let executable = site.path("candidate/bin/qemu-system-x86_64");
    qemu_copy::write_program(&executable, &[std::fs::read(&executable).unwrap(), vec![0]].concat());
    heddle(&bare, intel, &format!("replay wrapped --against {}", candidate.display())).expect(0);
    heddle(&wrapper, "", "replay wrapped").expect(0);

    // Other options are to blame for a failure, and do no harm if the guest cannot see them.
    for (options, line) in [
        ("-cpu phenom", format!("state wrapped --at end --qemu {}", wrapper.display())),
        (intel, format!("state bare --at end --qemu {}", wrapper.display())),
    ] {
        let refusal = heddle(&wrapper, options, &line).expect(6);
        assert!((refusal.out + &refusal.err).contains("`qemu-system-x86_64 -cpu Nehalem -D"), "{line}");
    }
    let line = format!("state bare --at end --qemu {}", wrapper.display());
    assert!(heddle(&wrapper, "-no-user-config", &line).expect(0).err.contains("has other options"));
    for (options, is_noted) in [(intel, false), ("", true)] {
        let rerun = heddle(&bare, options, "rerun wrapped --until >");
        assert_eq!((rerun.out + &rerun.err).contains("other options"), is_noted);
    }
}

#[test]
fn wrapper_of_a_wrapper_replays() {
    let site = Site::with_echo();
    let outer = site.path("qemu-system-x86_64");
    qemu_copy::write_program(&outer, format!("#!/bin/sh\nexec {} \"$@\"\n", qemu_10().display()).as_bytes());
    site.heddle(&outer, &format!("record qemu --name r --until > --timeout 60 -- {PC}"), b"").expect(0);
    site.heddle(&outer, "replay r", b"").expect(0);
}

#[test]
fn stand_in_delivers_the_input_that_a_stripped_build_cannot_log() {
    let site = Site::new();
    // The guest exits with the first byte that it reads.
    let guest = ".long 0x1badb002,0,-0x1badb002; .globl _start; _start: mov $0x3fd,%dx
        1: in %dx,%al; test $1,%al; jz 1b; mov $0x3f8,%dx; in %dx,%al; out %al,$0xf4\n";
    multiboot(site.dir.path(), guest);
    let qemu = qemu_copy::stripped(qemu_10(), site.path("stripped"));
    let guest = PC.replace("-serial stdio", "-chardev stdio,id=c -device isa-serial,chardev=c");
    let line = format!("exec -- {guest} -device isa-debug-exit,iobase=0xf4");
    let notes = site.heddle(&qemu, &line, &[20]).expect(41).err;
    assert!(notes.contains("got input that this QEMU cannot log"), "{notes}");
    // The recording ends before the input, so that it shows nothing that did not happen.
    assert_eq!(site.heddle(&qemu, "get recordings -o json", b"").expect(0).json()[0]["state"], "cut");
    site.heddle(&qemu, "replay -l exec", b"").expect(0);

    site.heddle(&qemu, "shim shims --strict", b"").expect(0);
    let mut strict = Command::new(site.path("shims/qemu-system-x86_64"));
    strict.envs(
        site.embedded.command_with_qemu(&qemu).get_envs().filter_map(|(key, value)| Some((key, value?))),
    );
    let output = run(strict.args(line.split(' ').skip(3)).current_dir(&site.dir), &[20]).expect(1);
    assert!(output.err.contains("the recording is truncated"), "{}", output.err);
}

#[test]
fn doctor_does_not_disable_a_build_that_cannot_start_its_guest() {
    let site = Site::with_echo();
    let qemu = qemu_copy::unstripped_without_modules(qemu_10(), site.path("own"));
    patch(&site.path("own/bin/qemu-system-x86_64"), b"bios-256k.bin", b"none-256k.bin");
    let report = site.heddle(&qemu, &format!("doctor {}", qemu.display()), b"").expect(6).out;
    assert!(report.contains("options such as -L"), "{report}");
    site.heddle(&qemu, &format!("record qemu --until > --timeout 60 -- {PC} -bios bios-256k.bin"), b"")
        .expect(0);
}

#[test]
fn stripped_build_refuses_several_cpus_and_names_the_remedy() {
    let site = Site::with_echo();
    let qemu = qemu_copy::stripped(qemu_10(), site.path("stripped"));
    let line = format!("record qemu --smp 2 --until > --timeout 60 -- {PC}");
    let error = site.heddle(&qemu, &line, b"").expect(2).err;
    assert!(error.contains("--enable-modules") && error.contains("--smp=1"), "{error}");
}

#[test]
fn replay_that_bypasses_the_tap_blames_the_tap() {
    let site = Site::with_echo();
    let qemu = site.qemu_that_bypasses("fread");
    site.heddle(&qemu, &format!("record qemu --name r --until hi --timeout 60 -- {PC}"), b"hi").expect(0);
    for line in ["replay r -o json", "replay r --console -o json"] {
        let report = site.heddle(&qemu, line, b"").expect(6).json();
        assert_eq!(report["conclusion"], "inconclusive", "{report}");
        assert!(report["reason"].as_str().unwrap().contains("a fault of Heddle"), "{report}");
    }
}

#[test]
fn recording_that_bypasses_the_tap_fails_and_keeps_its_start() {
    let site = Site::with_echo();
    let qemu = site.qemu_that_bypasses("fwrite");
    let line = format!("record qemu --name r --until hi --timeout 60 -- {PC}");
    let error = site.heddle(&qemu, &line, b"hi").expect(6).err;
    assert!(error.contains("a fault of Heddle"), "{error}");
    assert!(error.contains("the recording r is truncated"), "{error}");
    site.heddle(&qemu, "replay r", b"").expect(0);
}
