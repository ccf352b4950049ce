//! Tests real-world QEMU command lines, guests of other targets, and logs that QEMU wrote without Heddle.

use heddle_replay_engine::guest;
use heddle_tests::gdb::{Session, values};
use heddle_tests::stores::{Store, free_port};
use heddle_tests::{
    Child, CommandOutput, Embedded, child, is_installed, multiboot, packaged, qemu_path, qemu_prefix, run,
    skip, until,
};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const X86: &str = "qemu-system-x86_64";
/// The last line that the self-test guest prints.
const DONE: &str = "tick: done";

struct Guests {
    dir: TempDir,
    heddle: Embedded,
}

impl Guests {
    fn new() -> Guests {
        let dir = TempDir::new().unwrap();
        std::fs::write(dir.path().join("tick.elf"), guest::TICK_ELF).unwrap();
        Guests { dir, heddle: Embedded::default() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a `heddle` command line in the directory of the guest files.
    fn run(&self, line: &str) -> CommandOutput {
        let mut command = self.heddle.command();
        run(command.current_dir(self.dir.path()).args(line.split_whitespace()), b"")
    }

    fn plain(&self, line: &str) -> Command {
        let mut words = line.split_whitespace();
        let mut command = Command::new(words.next().unwrap());
        command.args(words).current_dir(self.dir.path()).stdin(Stdio::null());
        command
    }

    fn run_plain(&self, line: &str) -> ExitStatus {
        Child::spawn(&mut self.plain(line)).wait()
    }

    /// Boots a guest on plain QEMU until it prints "ready", and saves its state as the disk snapshot `booted`
    /// and as the file `state`.
    fn save(&self, line: &str) {
        let saving =
            format!("{line} -serial file:printed -monitor unix:m,server=on,wait=off -icount shift=5");
        let mut saving = Child::spawn(&mut self.plain(&saving));
        let limit = Instant::now() + Duration::from_secs(30);
        while std::fs::read(self.path("printed")).unwrap_or_default() != b"ready\n" {
            assert!(Instant::now() < limit, "the guest did not print ready within 30 s");
            std::thread::sleep(Duration::from_millis(5));
        }
        let mut monitor = UnixStream::connect(self.path("m")).unwrap();
        monitor.write_all(b"savevm booted\nmigrate \"exec:cat >state\"\nquit\n").unwrap();
        assert!(saving.wait().success());
    }

    /// Records a guest, checks that its replay matches, and returns the recorder's output.
    fn check(&self, name: &str, options: &str, line: &str) -> CommandOutput {
        let output = self.run(&format!("record qemu --name {name} {options} -- {line}")).expect(0);
        self.run(&format!("replay {name} --timeout 60")).expect(0);
        output
    }
}

/// The command line has QEMU's own recording options, KVM, several CPUs, the host CPU model, a window and a
/// monitor.
#[test]
fn typical_command_line_records_with_warnings() {
    let guests = Guests::new();
    let disk = guests.run_plain("qemu-img create -q -f qcow2 below.qcow2 8M").success()
        && guests.run_plain("qemu-img create -q -f qcow2 -F qcow2 -b below.qcow2 d.qcow2").success();
    assert!(disk, "qemu-img failed");
    let line = format!(
        "{X86} -M pc,accel=kvm -enable-kvm -cpu host -smp 2 -m 64M -snapshot -kernel tick.elf -serial stdio \
         -display gtk -icount shift=7,rr=record,rrfile=old.log -drive file=d.qcow2,if=none,snapshot=on,id=below \
         -drive driver=blkreplay,if=none,image=below,id=disk -device ide-hd,drive=disk -netdev user,id=n \
         -device rtl8139,netdev=n -object filter-replay,id=f,netdev=n -monitor unix:m,server=on,wait=off -pidfile pid"
    );
    let mut recorder = guests.heddle.command();
    recorder.args(["record", "qemu", "--name", "line", "--"]).args(line.split_whitespace());
    recorder
        .current_dir(guests.dir.path())
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let recorder = Child::spawn(&mut recorder);
    let limit = Instant::now() + Duration::from_secs(30);
    let mut monitor = loop {
        match UnixStream::connect(guests.path("m")) {
            Ok(monitor) => break monitor,
            Err(_) => assert!(Instant::now() < limit, "the monitor did not listen within 30 s"),
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    let mut greeting = [0; 4];
    monitor.read_exact(&mut greeting).unwrap();
    let _ = monitor.write_all(b"info status\n");
    let ended = recorder.wait_with_output();
    let out = String::from_utf8_lossy(&ended.stdout);
    let err = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success() && out.contains(DONE), "{out} {err}");
    for option in ["-cpu host:", "-enable-kvm:", "-display gtk:", "-snapshot:"] {
        assert!(err.contains(option), "no warning about {option} in {err}");
    }
    guests.run("replay line --timeout 60").expect(0);
    let refused = guests.run(&format!("record qemu --strict -- {line}")).expect(2);
    assert!(refused.err.lines().count() >= 5, "{}", refused.err);
}

#[test]
fn plain_qemu_log_round_trips_through_import_and_export() {
    let guests = Guests::new();
    let line = format!("{X86} -M pc -m 16 -display none -nic none -kernel tick.elf");
    let record =
        format!("timeout 20 {line} -no-reboot -serial file:printed -icount shift=5,rr=record,rrfile=old.log");
    guests.run_plain(&record);
    let printed = std::fs::read_to_string(guests.path("printed")).unwrap();
    assert!(printed.contains(DONE), "{printed}");
    let line = format!("{line} -no-reboot -serial file:printed -icount shift=5,rr=record,rrfile=old.log");
    guests.run(&format!("import --qemu-log old.log --name old --label from=elsewhere -- {line}")).expect(0);
    guests.run("replay old --timeout 60").expect(0);
    guests.run("index old --snapshots 2 --timeout 60").expect(0);
    guests.run("hunt old --timeout 60").expect(0);
    let replay_command = guests.run("export old --qemu-log new.log").expect(0).out;
    let bytes = |name: &str| std::fs::read(guests.path(name)).unwrap();
    assert!(bytes("old.log") == bytes("new.log"), "the exported log differs from the imported log");
    // Plain QEMU has a race at the end of a replay in which the guest powers off, so check only the console
    // output.
    guests.run_plain(&format!("timeout 20 {}", replay_command.trim()));
    assert_eq!(std::fs::read_to_string(guests.path("serial0")).unwrap(), printed);
    std::fs::write(guests.path("no.log"), [7; 64]).unwrap();
    let refused = guests.run(&format!("import --qemu-log no.log -- {line}")).expect(5);
    assert!(refused.err.contains("07070707"), "{}", refused.err);
}

/// A guest that prints "ready" and then echoes one byte.
const ECHO: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $t,%esi\n1: lodsb\ntest %al,%al\njz 2f\n\
                    mov $0x3f8,%dx\nout %al,%dx\njmp 1b\n2: mov $0x3fd,%dx\n3: in %dx,%al\ntest $1,%al\njz 3b\n\
                    mov $0x3f8,%dx\nin %dx,%al\nout %al,%dx\nmov $0xfe,%al\nout %al,$0x64\n4: hlt\njmp 4b\n\
                    t: .asciz \"ready\\n\"\n";

#[test]
fn recording_starts_from_a_saved_state() {
    let guests = Guests::new();
    multiboot(guests.dir.path(), ECHO);
    assert!(guests.run_plain("qemu-img create -q -f qcow2 d.qcow2 8M").success());
    let line =
        format!("{X86} -M pc -m 64 -no-reboot -display none -kernel k.elf -drive file=d.qcow2,if=virtio");
    guests.save(&line);
    for (name, begin) in [("saved", "-loadvm booted"), ("sent", "-incoming file:state")] {
        let line = format!(
            "record qemu --name {name} --success-code 0 -- {line} -serial stdio -icount shift=5 {begin}"
        );
        let mut command = guests.heddle.command();
        let output =
            run(command.current_dir(guests.dir.path()).args(line.split_whitespace()), b"x").expect(0);
        assert_eq!(output.out, "x", "{}", output.err);
        guests.run(&format!("replay {name} --timeout 60")).expect(0);
    }
    let session = Session::start(guests.heddle.command(), "saved", 2, &[]);
    let output = session.gdb_after(&[], &["reverse-stepi", "p/x $pc", "stepi", "p/x $pc"]);
    assert!(
        matches!(values(&output)[..], [back, again] if back != again && again == session.pc()),
        "{output}"
    );
    drop(session);
    // An export includes the saved state, and a rerun also starts from that state.
    let elsewhere = Guests::new();
    let file = std::fs::File::create(elsewhere.path("saved.heddle")).unwrap();
    assert!(Child::spawn(guests.heddle.command().args(["export", "saved"]).stdout(file)).wait().success());
    elsewhere.run("import saved.heddle").expect(0);
    elsewhere.run("replay saved --timeout 60").expect(0);
    elsewhere.run("rerun saved --timeout 60").expect(0);
    let replaced = guests.run("rerun saved --timeout 60 --with kernel=k.elf").expect(0);
    assert!(replaced.err.contains("its guest ignores --with kernel"), "{}", replaced.err);
    let refused = guests.run(&format!("record qemu -- {line} -loadvm other")).expect(2);
    assert!(refused.err.contains("no disk has a snapshot other"), "{}", refused.err);
}

/// Returns AArch64 code that prints "ready" and then waits forever.
fn ready_on_arm() -> Vec<u8> {
    let mut words = vec![0xd2a1_2000u32];
    words.extend(b"ready\n".iter().flat_map(|byte| [0x5280_0001 | u32::from(*byte) << 5, 0x3900_0001]));
    words.extend([0xd503_207f, 0x17ff_ffff]);
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

#[test]
fn aarch64_guest_replays_from_snapshots() {
    let guests = Guests::new();
    if !is_installed("qemu-system-aarch64") {
        return skip("qemu-system-aarch64 is not installed");
    }
    std::fs::write(guests.path("a.bin"), ready_on_arm()).unwrap();
    let output = guests.check(
        "arm",
        "--until ready",
        "qemu-system-aarch64 -M virt -cpu cortex-a57 -nographic -kernel a.bin",
    );
    assert!(!output.err.contains("cannot capture"), "{}", output.err);
    guests.run("index arm --snapshots 2").expect(0);
    guests.run("replay arm --spans 3 --timeout 60").expect(0);
}

/// Returns AArch64 code that prints "ready", echoes one byte and powers off.
fn echo_on_arm() -> Vec<u8> {
    let mut code = ready_on_arm();
    code.truncate(code.len() - 8);
    let words = [
        0x3940_6001_u32, // 1: ldrb w1, [x0, #0x18]
        0x3727_ffe1,     // tbnz w1, #4, 1b
        0x3940_0001,     // ldrb w1, [x0]
        0x3900_0001,     // strb w1, [x0]
        0x52b0_8000,     // mov w0, #0x84000000
        0x321d_0000,     // orr w0, w0, #8
        0xd400_0002,     // hvc #0
    ];
    code.extend(words.iter().flat_map(|word| word.to_le_bytes()));
    code
}

/// A saved state includes the board's default network card, although the command line does not mention the
/// card. Heddle must therefore keep the card, or QEMU could not load the state.
#[test]
fn boards_keep_their_default_network_cards() {
    let guests = Guests::new();
    std::fs::write(guests.path("a.bin"), echo_on_arm()).unwrap();
    assert!(guests.run_plain("qemu-img create -q -f qcow2 d.qcow2 8M").success());
    let line = "qemu-system-aarch64 -M virt -cpu cortex-a57 -display none -kernel a.bin -drive file=d.qcow2";
    guests.save(line);
    let line = format!("record qemu --name saved -- {line} -serial stdio -icount shift=5 -loadvm booted");
    let output =
        run(guests.heddle.command().current_dir(guests.dir.path()).args(line.split(' ')), b"x").expect(0);
    assert_eq!(output.out, "x", "{}", output.err);
    guests.run("replay saved --timeout 60").expect(0);
    let untimed = guests.run("events saved --from 1ms").expect(4);
    assert!(untimed.err.contains("counted from power-on"), "{}", untimed.err);
    // This board has no PCI. The code is `mov r0, #0x10000000; orr r0, r0, #0x9000; mov r1, #'V'; strb r1,
    // [r0]; 1: wfi; b 1b`.
    let words = [0xe3a0_0201_u32, 0xe380_0a09, 0xe3a0_1056, 0xe5c0_1000, 0xe320_f003, 0xeaff_fffd];
    std::fs::write(guests.path("v.bin"), words.map(u32::to_le_bytes).concat()).unwrap();
    guests.check(
        "board",
        "--until V",
        "qemu-system-arm -M vexpress-a9 -serial stdio -kernel v.bin -nic user,id=n",
    );
}

/// A guest that prints `P` if the virtio disk in slot 4 is read-only, and `0` otherwise.
const READ_ONLY: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $0x80002010,%eax\nmov $0xcf8,%dx\n\
    out %eax,%dx\nmov $0xcfc,%dx\nin %dx,%eax\nand $0xfffc,%eax\nmov %eax,%edx\nin %dx,%al\nand $0x20,%al\n\
    add $0x30,%al\nmov $0x3f8,%dx\nout %al,%dx\nmov $0xfe,%al\nout %al,$0x64\n1: hlt\njmp 1b\n";

#[test]
fn read_only_drive_is_read_only_for_the_guest() {
    let guests = Guests::new();
    multiboot(guests.dir.path(), READ_ONLY);
    std::fs::write(guests.path("d"), vec![0; 1 << 20]).unwrap();
    let line = format!("{X86} -m 16 -no-reboot -serial stdio -kernel k.elf");
    for (name, drive, printed) in [
        ("shut", "file=d,format=raw,if=virtio,readonly=on", "P"),
        ("open", "file=d,format=raw,if=none,id=a -drive driver=blkreplay,image=a,if=virtio", "0"),
    ] {
        assert_eq!(guests.check(name, "", &format!("{line} -drive {drive}")).out, printed);
        guests.run(&format!("index {name} --snapshots 1")).expect(0);
        guests.run(&format!("replay {name} --spans 2 --timeout 60")).expect(0);
    }
}

/// Neither guest leaves QEMU time to answer monitor commands. One fills the log with exceptions, and the other needs
/// minutes for its budget of instructions.
#[test]
fn guest_that_blocks_the_monitor_ends_promptly() {
    // The code is `1: sfence.vma; j 1b`.
    for (code, message) in [([0, 0], "traps for ever"), ([0x1200_0073_u32, 0xffdf_f06f], "truncated")] {
        let guests = Guests::new();
        std::fs::write(guests.path("g.bin"), code.map(u32::to_le_bytes).concat()).unwrap();
        let program = heddle_tests::program().display().to_string();
        let line = format!(
            "timeout -s INT 2 {program} record qemu --name g -- qemu-system-riscv64 -M virt -bios none -kernel g.bin \
             -nographic -icount shift=0"
        );
        let mut command = guests.plain(&line);
        // Use the environment of the embedded cluster.
        command.envs(guests.heddle.command().get_envs().filter_map(|(name, value)| Some((name, value?))));
        let started = Instant::now();
        let output = child::output(&mut command, Stdio::null());
        assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
        assert!(String::from_utf8_lossy(&output.stderr).contains(message), "{output:?}");
        let rows = guests.run("get recordings -o json").expect(0).json();
        assert!(rows[0]["committed_events"].as_u64().unwrap() < 2_000_000, "{rows}");
    }
}

/// QEMU pads the kernel's last page with uninitialized heap memory.
#[test]
fn kernel_with_a_partial_last_page_replays() {
    let guests = Guests::new();
    let source = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $t,%esi\n1: lodsb\ntest %al,%al\njz 2f\n\
                  mov $0x3f8,%dx\nout %al,%dx\njmp 1b\n2: hlt\njmp 2b\nt: .asciz \"ready\\n\"\n";
    multiboot(guests.dir.path(), source);
    // This also checks that the node finds `qemu-system-i386` without being configured for it.
    guests.check("padded", "--until ready", "qemu-system-i386 -nographic -nic none -kernel k.elf");
}

/// A guest that prints 200,000 bytes, waiting for the serial port before each, and then exits.
const FLOOD: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $200000,%ecx\n1: mov $0x3fd,%dx\n\
                     in %dx,%al\ntest $0x20,%al\njz 1b\nmov $0x3f8,%dx\nout %al,%dx\nloop 1b\n\
                     mov $0xfe,%al\nout %al,$0x64\n2: hlt\njmp 2b\n";

#[test]
fn guest_with_an_unread_console_replays() {
    let guests = Guests::new();
    multiboot(guests.dir.path(), FLOOD);
    let _unread_socket = std::os::unix::net::UnixListener::bind(guests.path("console")).unwrap();
    guests.check(
        "flood",
        "",
        &format!("{X86} -m 16 -no-reboot -nic none -kernel k.elf -serial unix:console"),
    );
}

/// A guest that prints the second-to-last byte of its disk's first sector, and a byte that it has written to
/// its flash.
const DISK_AND_FLASH: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start:\n\
    mov $0x1f2,%dx\n.irp byte,1,0,0,0,0xe0,0x20\nmov $\\byte,%al\nout %al,%dx\ninc %dx\n.endr\ndec %dx\n\
    1: in %dx,%al\ntest $0x80,%al\njnz 1b\nmov $0x1f0,%dx\nmov $256,%ecx\n2: in %dx,%ax\nloop 2b\n\
    mov $0x3f8,%dx\nout %al,%dx\n.irp byte,0x10,0x46,0xff\nmovb $\\byte,0xfffb0000\n.endr\n\
    mov 0xfffb0000,%al\nout %al,%dx\n3: hlt\njmp 3b\n";

#[test]
fn directory_drive_and_flash_replay_without_changing_host_files() {
    let guests = Guests::new();
    multiboot(guests.dir.path(), DISK_AND_FLASH);
    std::fs::create_dir(guests.path("files")).unwrap();
    let erased = vec![0xff; 64 << 10];
    std::fs::write(guests.path("variables"), &erased).unwrap();
    let bios = packaged("/usr/share/seabios/bios-256k.bin");
    let line = format!(
        "{X86} -m 16 -nic none -serial stdio -kernel k.elf -drive file=fat:rw:files,format=raw \
         -drive if=pflash,format=raw,readonly=on,file={bios} \
         -drive if=pflash,format=raw,file=variables"
    );
    assert_eq!(guests.check("flash", "--until F", &line).out.trim(), "UF");
    assert!(std::fs::read(guests.path("variables")).unwrap() == erased);
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_to_a_forwarded_port_is_recorded() {
    let guests = Guests::new();
    let port = free_port();
    multiboot(guests.dir.path(), ECHO);
    let line = format!(
        "record qemu --name port -- {X86} -m 16 -no-reboot -serial stdio -kernel k.elf \
         -nic user,model=rtl8139,ipv6=off,hostfwd=tcp:127.0.0.1:{port}-:22"
    );
    let mut recorder = guests.heddle.command();
    recorder.current_dir(guests.dir.path()).args(line.split_whitespace());
    let mut recorder = Child::spawn(recorder.stdin(Stdio::piped()).stdout(Stdio::piped()));
    recorder.stdout().read_exact(&mut [0; 6]).unwrap();
    let _caller = TcpStream::connect(("127.0.0.1", port)).unwrap();
    until("a packet", async || guests.run("events port").out.contains("async net").then_some(())).await;
    recorder.write_input(b"x").unwrap();
    assert!(recorder.wait().success());
    let _taken = TcpListener::bind(("127.0.0.1", port)).unwrap();
    guests.run("replay port --timeout 60").expect(0);
}

#[test]
fn unsupported_guests_are_rejected_before_recording() {
    let guests = Guests::new();
    std::fs::write(guests.path("empty"), "").unwrap();
    for file in ["empty", "/dev/zero", "missing"] {
        for line in ["record builtin --bios".into(), "run".into(), format!("record qemu -- {X86} -kernel")] {
            let output = guests.run(&format!("{line} {file}"));
            assert!(
                output.code == 2 && output.err.contains(file),
                "{line} {file}: {}: {}",
                output.code,
                output.err
            );
        }
    }
    for (option, value) in [("--snapshot-every", "1M"), ("--keep-last", "10m")] {
        let line = format!("record qemu {option} {value} -- {X86} -kernel tick.elf -device nvme,serial=1");
        let error = guests.run(&line).expect(1).err;
        assert!(error.contains(&format!("cannot use {option} because QEMU cannot save")), "{error}");
    }
    let output = guests.run("record qemu -- qemu-system-aarch64 -M raspi3b -smp 12").expect(2);
    assert!(output.err.contains("at most 8 CPUs"), "{}", output.err);
    assert_eq!(guests.run("get recordings -o name").out.trim(), "");
}

/// A guest that prints `A` on the second serial port and `Z` on the first, and then exits.
const TWO_LINES: &str = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: mov $0x2f8,%dx\nmov $0x41,%al\n\
    out %al,%dx\nmov $0x3f8,%dx\nmov $0x5a,%al\nout %al,%dx\nmov $0xfe,%al\nout %al,$0x64\n1: hlt\njmp 1b\n";

#[test]
fn console_can_be_a_file_or_a_character_device() {
    let guests = Guests::new();
    let line = format!("{X86} -no-reboot -nic none -kernel k.elf");
    multiboot(guests.dir.path(), TWO_LINES);
    guests.check("file", "", &format!("{line} -m 16MiB -serial file:printed"));
    assert_eq!(std::fs::read(guests.path("printed")).unwrap(), b"Z");
    assert_eq!(guests.run("replay file --console").expect(0).out, "Z");
    guests.run("events file --from text:Z").expect(0);
    guests.check("two", "", &format!("{line} -m 0.0625G -serial stdio -serial null"));
    assert!(guests.run("events two --from text:Z").expect(4).err.contains("several serial ports"));

    multiboot(guests.dir.path(), ECHO);
    let line = format!(
        "record qemu --name typed --prompt ready -- {line} -m 16 -chardev stdio,id=s -serial chardev:s"
    );
    let output =
        run(guests.heddle.command().current_dir(guests.dir.path()).args(line.split(' ')), b"\n").expect(0);
    assert_eq!(output.out, "ready\n\n");
    assert_eq!(guests.run("replay typed --console").expect(0).out, output.out);
}

/// A guest that prints a dot, and then prints `k` for each byte from the keyboard.
const KEYS: &str = ".globl _start; .long 0x1badb002, 0, -0x1badb002
_start: movw $0x3f8, %dx; movb $'.', %al; outb %al, %dx
1: incl %ebx; testw %bx, %bx; jnz 1b; inb $0x64, %al; testb $1, %al; jz 1b
inb $0x60, %al; movb $'k', %al; outb %al, %dx; jmp 1b\n";

/// Starts recording `guest`, and waits until the guest prints a byte. The recorder's stderr goes to the file
/// `stderr`.
fn recorder(guests: &Guests, options: &str, line: &str) -> Store {
    let mut command = guests.heddle.command();
    command.args(format!("record qemu --name guest {options} -- {line} -m 16 -serial stdio").split(' '));
    command.current_dir(guests.dir.path()).env("TMPDIR", guests.dir.path());
    command.stderr(std::fs::File::create(guests.path("stderr")).unwrap());
    let mut child = Child::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()));
    child.stdout().read_exact(&mut [0]).unwrap();
    Store { child }
}

#[tokio::test]
async fn keys_from_a_monitor_are_recorded() {
    let guests = Guests::new();
    multiboot(guests.dir.path(), KEYS);
    let mut recorder =
        recorder(&guests, "--until kk", &format!("{X86} -kernel k.elf -monitor unix:m,server=on,wait=off"));
    let mut monitor = UnixStream::connect(guests.path("m")).unwrap();
    monitor.write_all(b"sendkey a\n").unwrap();
    assert!(recorder.ended().await.success());
    assert_eq!(guests.run("replay guest --console --timeout 60").expect(0).out, ".kk");
}

/// Tests that a recording still replays if the recorder cannot read its snapshots. On ARM, QEMU reads the
/// host clock while it saves a snapshot, although its main loop does not read that clock.
#[tokio::test]
async fn failed_snapshot_does_not_corrupt_the_log() {
    let guests = Guests::new();
    // `mov x1, 0x9000000; mov w0, '.'; strb w0, [x1]; 1: add x0, x0, 1; b 1b`
    let code = [0xd2a1_2001u32, 0x5280_05c0, 0x3900_0020, 0x9100_0400, 0x17ff_ffff];
    std::fs::write(guests.path("code"), code.map(u32::to_le_bytes).concat()).unwrap();
    let mut recorder =
        recorder(&guests, "--snapshot-every 20M", "qemu-system-aarch64 -M virt -cpu cortex-a57 -bios code");
    // Unlink the state file. QEMU keeps writing to it, but the recorder cannot read it.
    let dirs = std::fs::read_dir(guests.dir.path()).unwrap().flatten();
    assert_eq!(dirs.filter(|dir| std::fs::remove_file(dir.path().join("vm-state")).is_ok()).count(), 1);
    let lost = || {
        std::fs::read_to_string(guests.path("stderr")).unwrap().matches("cannot capture a snapshot").count()
    };
    until("snapshots to be lost", async || (lost() >= 2).then_some(())).await;
    recorder.stop().await;
    let output = guests.run("replay guest --timeout 60").expect(0).out;
    assert!(output.contains("not compared: final state"), "{output}");
}

/// A guest that prints a dot, and then counts while its PIT ticks 1,000 times per second.
const TICKING: &str = ".globl _start; .long 0x1badb002, 0, -0x1badb002
_start: movb $0x36, %al; outb %al, $0x43; movb $4, %al; outb %al, $0x40; outb %al, $0x40
movw $0x3f8, %dx; movb $'.', %al; outb %al, %dx
1: incl %ebx; jmp 1b\n";

/// To pause the guest for a snapshot, QEMU needs the replay lock. The vCPU thread releases that lock only
/// when a timer is due, so most pauses begin with a timer about to fire. That timer must not fire until the
/// guest resumes.
#[tokio::test]
async fn no_timer_fires_while_a_snapshot_is_saved() {
    let guests = Guests::new();
    multiboot(guests.dir.path(), TICKING);
    let mut recorder = recorder(&guests, "--snapshot-every 1M", &format!("{X86} -kernel k.elf"));
    until("snapshots", async || {
        // Poll rarely, to leave the cores free. The race between QEMU's two threads occurs only while each
        // has its own core.
        tokio::time::sleep(Duration::from_secs(1)).await;
        let described = guests.run("describe recording guest -o json");
        (described.code == 0 && described.json()["snapshots"].as_array()?.len() >= 80).then_some(())
    })
    .await;
    recorder.stop().await;
    // While the guest runs, QEMU logs `ClockWarpAccount` before it fires timers. If a timer has no such event
    // at its icount, it fired during a pause.
    let mut running_at = None;
    let mut fired = 0;
    for event in guests.run("events guest --role vcpu").expect(0).out.lines() {
        let icount = event.split_whitespace().nth(1);
        if event.ends_with("ClockWarpAccount") {
            running_at = icount;
        } else if event.ends_with("ClockVirtual") {
            assert_eq!(icount, running_at, "a timer fired during a pause: {event}");
            fired += 1;
        }
    }
    assert!(fired > 80, "{fired} timers");
    guests.run("replay guest --timeout 60").expect(0);
}

#[test]
fn warns_if_qemu_timers_cannot_be_paused() {
    let guests = Guests::new();
    let mut program = std::fs::read(qemu_path("x86_64")).unwrap();
    let name = program.windows(14).position(|name| name == b"timerlist_new\0").unwrap();
    program[name] = b'T';
    std::fs::create_dir(guests.path("bin")).unwrap();
    for beside in ["lib", "share"] {
        std::os::unix::fs::symlink(format!("{}/{beside}", qemu_prefix()), guests.path(beside)).unwrap();
    }
    let own = guests.path("bin").join(X86);
    std::fs::copy(qemu_path("x86_64"), &own).unwrap();
    std::fs::write(&own, program).unwrap();
    let own = own.to_str().unwrap();
    for (qemu, shift, warns) in [(own, "auto", true), (own, "3", false), (X86, "auto", false)] {
        let line =
            format!("record qemu --snapshot-every 1M -- {qemu} -m 16 -kernel tick.elf -icount shift={shift}");
        let output = guests.run(&line).expect(0).err;
        assert_eq!(output.contains("use a fixed shift"), warns, "{line}: {output}");
    }
}
