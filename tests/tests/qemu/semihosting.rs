//! Tests that semihosting requests work as in plain QEMU while recording, and replay without the host.

use heddle_tests::{Child, CommandOutput, Embedded, run, skip};
use std::process::Command;
use tempfile::TempDir;

const GCC: &str = "riscv64-unknown-elf-gcc";
const MACHINE: &str = "qemu-system-riscv32 -M spike -bios none -display none -nic none -semihosting";
/// The size of the guest's buffer, which exceeds that of a record in the log.
const INPUT_BYTES: usize = 3 << 20;

struct Workspace {
    dir: TempDir,
    heddle: Embedded,
}

impl Workspace {
    fn new() -> Workspace {
        Workspace { dir: TempDir::new().unwrap(), heddle: Embedded::default() }
    }

    /// Compiles `guest.elf` and writes its input file. Returns `None` if the compiler is missing.
    fn with_guest() -> Option<Workspace> {
        let workspace = Workspace::compile(include_bytes!("semihosting/guest.c"))?;
        workspace.write("input", &vec![b'x'; INPUT_BYTES]);
        Some(workspace)
    }

    /// Compiles `source` to `guest.elf`. Returns `None` if the compiler is missing.
    fn compile(source: &[u8]) -> Option<Workspace> {
        let workspace = Workspace::new();
        workspace.write("guest.c", source);
        let flags = "-O1 -march=rv32im -mabi=ilp32 -ffreestanding -nostdlib -fno-toplevel-reorder \
                     -Wl,--no-relax,-Ttext=0x80000000 guest.c -o guest.elf";
        let built =
            Child::try_spawn(Command::new(GCC).args(flags.split_whitespace()).current_dir(&workspace.dir));
        assert!(built.ok()?.wait().success());
        Some(workspace)
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.dir.path().join(name), bytes).unwrap();
    }

    /// Deletes a file and returns its text, or `None` if it does not exist.
    fn take(&self, name: &str) -> Option<String> {
        let text = std::fs::read_to_string(self.dir.path().join(name)).ok()?;
        std::fs::remove_file(self.dir.path().join(name)).unwrap();
        Some(text)
    }

    fn run(&self, line: &str, input: &[u8]) -> CommandOutput {
        run(self.heddle.command().current_dir(&self.dir).args(line.split_whitespace()), input)
    }
}

#[test]
fn host_calls_work_while_recording_and_replay_from_the_log() {
    let Some(workspace) = Workspace::with_guest() else { return skip(format!("{GCC} is not installed")) };
    let line = format!("record qemu --name s --verify -- {MACHINE} -kernel ./guest.elf -append word");
    let recorded = workspace.run(&line, b"ab").expect(7);
    for line in [
        "features=00000003\nhandle=00000004\n./guest.elf word\nheap=",
        "errno=00000002\nlength=00300000\nunread=00000001\nlast=00000078\n",
        "rename=00000000\nremove=00000000\nsystem=00000300\ntyped=00000061\ntyped=00000062\n",
    ] {
        assert!(recorded.out.contains(line), "{line} is missing from {}", recorded.out);
    }
    assert!(recorded.err.contains("error\nc and string"), "{}", recorded.err);
    let files = || ["input", "output", "command"].map(|name| workspace.take(name));
    assert_eq!(files(), [None, Some("written".into()), Some("ran\n".into())]);

    // The replay prints the recorded times too, and shows both output streams.
    workspace.write("input", b"other");
    let printed = &recorded.out[..recorded.out.find("typed=00000062").unwrap()];
    let expected = printed.replace("./guest.elf", "error\nc and string\n./guest.elf");
    let replayed = workspace.run("replay s --console", b"").expect(0);
    assert!(replayed.out.contains(&expected), "{} differs from {expected}", replayed.out);
    assert_eq!(files(), [Some("other".into()), None, None]);

    // Each span needs the handles that the guest opened before its snapshot.
    workspace.run("index s --snapshots 3", b"").expect(0);
    let replayed = workspace.run("replay s --spans 4 -o json", b"").expect(0).json();
    let spans = replayed["spans"].as_array().unwrap();
    assert_eq!(spans.iter().filter(|span| span["from"] != 0).count(), 3, "{replayed}");
}

#[test]
fn guest_sees_the_end_of_its_input() {
    let Some(workspace) = Workspace::with_guest() else { return skip(format!("{GCC} is not installed")) };
    // The guest reads twice before it exits.
    for command in ["record qemu --timeout 60", "exec --strict"] {
        let recorded = workspace.run(&format!("{command} -- {MACHINE} -kernel guest.elf"), b"a").expect(7);
        assert!(recorded.out.contains("typed=00000061\n"), "{command}: {}", recorded.out);
        workspace.write("input", &vec![b'x'; INPUT_BYTES]);
    }
}

#[test]
fn guest_reads_the_input_that_it_shares_with_a_serial_port() {
    let Some(workspace) = Workspace::compile(include_bytes!("semihosting/cat.c")) else {
        return skip(format!("{GCC} is not installed"));
    };
    let text: String = (0..2000).map(|number| format!("{number}\n")).collect();
    // As in plain QEMU, a serial port takes input whenever QEMU's main loop runs, until its buffers are full.
    for (console, taken_max) in
        [("-nographic", 64), ("-display none -serial stdio", 64), ("-display none", 0)]
    {
        let line = format!(
            "exec --strict --verify -- qemu-system-riscv32 -M virt -bios none -semihosting -kernel guest.elf {console}"
        );
        let output = workspace.run(&line, text.as_bytes()).expect(7);
        let read = output.out.strip_prefix('>').unwrap();
        let mut sent = text.bytes();
        assert!(read.bytes().all(|byte| sent.any(|next| next == byte)), "{console}: the guest read {read}");
        assert!(text.len() - read.len() <= taken_max, "{console}: the guest read only {read}");
        assert!(output.err.contains("verified 1 recording"), "{}", output.err);
    }
}

#[test]
fn failed_start_is_explained_when_standard_error_is_the_console() {
    let workspace = Workspace::new();
    workspace.write("m.bin", &[0; 8]);
    // QEMU rejects the first option after it has opened its log, and the second before.
    for (option, message) in [
        ("-qmp unix:missing/qmp,server=on,wait=off", "Failed to bind"),
        ("-d int -D missing/log", "Error opening logfile"),
    ] {
        let line = format!(
            "record qemu --repeat 2 -o json -- qemu-system-arm -M lm3s6965evb -nographic -semihosting -kernel m.bin \
             {option}"
        );
        let output = workspace.run(&line, b"");
        assert!((output.out.clone() + &output.err).contains(message), "{}{}", output.out, output.err);
    }
}

/// A worker node records guests of other users, which must not reach its files or run commands on it.
#[test]
fn rerun_on_a_node_has_no_host_access() {
    let Some(workspace) = Workspace::with_guest() else { return skip(format!("{GCC} is not installed")) };
    workspace.run(&format!("record qemu --name s -- {MACHINE} -kernel guest.elf"), b"ab").expect(7);
    // The new recording takes over the name. It ends while the guest waits for input, so its last request has no answer.
    workspace.run("rerun s --until system=", b"").expect(0);
    let console = workspace.run("replay s --console", b"").expect(0).out;
    for line in ["errno=00000001\n", "rename=ffffffff\nremove=ffffffff\n"] {
        assert!(console.contains(line), "{line} is missing from {console}");
    }
}

#[test]
fn cortex_m_guest_prints_and_exits() {
    let workspace = Workspace::new();
    // The stack pointer and the reset vector, `SYS_WRITE0` of "hello", and `SYS_EXIT`.
    workspace.write(
        "m.bin",
        b"\x00\x20\x00\x20\x09\0\0\0\x04\x20\x03\xa1\xab\xbe\x18\x20\x00\x49\xab\xbe\x26\x00\x02\x00hello\n\0\0",
    );
    let line = "record qemu --name m -- qemu-system-arm -M lm3s6965evb -nographic \
                -semihosting-config enable=on,target=native -kernel m.bin";
    workspace.run(&line.replace("--name m", "--fail-on hello"), b"").expect(1);
    assert!(workspace.run(line, b"").expect(0).err.contains("hello"));
    assert!(workspace.run("replay m --console", b"").expect(0).out.contains("hello\n"));
    assert!(workspace.run("export m --qemu-log log", b"").err.contains("uses semihosting"));
    assert_eq!(workspace.take("log"), None);
}

#[test]
fn guest_that_only_makes_requests_can_be_stopped() {
    let workspace = Workspace::new();
    // The stack pointer and the reset vector, and `SYS_WRITE0` of "hello" in an endless loop.
    workspace.write("m.bin", b"\x00\x20\x00\x20\x09\0\0\0\x04\x20\x01\xa1\xab\xbe\xfb\xe7hello\n\0\0");
    let line = "record qemu --until hello --verify -o json -- qemu-system-arm -M mps2-an385 -nographic \
                -icount shift=0 -semihosting -kernel m.bin";
    assert_eq!(workspace.run(line, b"").expect(0).json()["cut"], false);
}
