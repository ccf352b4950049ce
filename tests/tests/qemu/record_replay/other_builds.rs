//! Tests recordings on imitations of other QEMU builds: without modules, or with a function that the tap does not replace.

use heddle_node::qemu::install::builds::QemuBuild;
use heddle_tests::{CommandOutput, Embedded, multiboot, qemu_copy, qemu_path, root, run};
use std::os::unix::fs::PermissionsExt;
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
        std::fs::write(&wrapper, script).unwrap();
        std::fs::set_permissions(&wrapper, std::fs::Permissions::from_mode(0o755)).unwrap();
        wrapper
    }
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
fn stripped_build_records_one_cpu_and_names_the_remedy() {
    let site = Site::with_echo();
    let qemu = qemu_copy::stripped(qemu_10(), site.path("stripped"));
    let line = format!("record qemu --smp 2 --until > --timeout 60 -- {PC}");
    let notes = site.heddle(&qemu, &line, b"").expect(0).err;
    let warning = notes.lines().find(|line| line.contains("one CPU instead of 2"));
    assert!(warning.is_some_and(|line| line.contains("--enable-modules")), "{notes}");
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
fn recording_that_bypasses_the_tap_fails_and_is_not_stored() {
    let site = Site::with_echo();
    let qemu = site.qemu_that_bypasses("fwrite");
    let line = format!("record qemu --name r --until hi --timeout 60 -- {PC}");
    let error = site.heddle(&qemu, &line, b"hi").expect(6).err;
    assert!(error.contains("a fault of Heddle"), "{error}");
    site.heddle(&qemu, "get recording r", b"").expect(4);
}
