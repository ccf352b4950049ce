//! Tests character devices: bursts of input on each backend, multiplexers, and devices with `chardev=`.

use heddle_node::control::console::{Console, Watermarks};
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::record::{PlanOptions, QemuRequest, plan, record};
use heddle_qemu::command::PlanMode;
use heddle_tests::stores::free_port;
use heddle_tests::{
    Child, CommandOutput, Embedded, Processes, multiboot, qemu_path, qemu_prefix, run, until,
};
use parking_lot::Mutex;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tempfile::TempDir;
use tokio::sync::mpsc;

const QEMU: &str = "qemu-system-x86_64 -M pc -m 16 -vga none -nic none -no-reboot";
const TIMEOUT: Duration = Duration::from_secs(60);
/// More input than a UART holds. The guests exit after the full stop.
const BURST: &str = "the quick brown fox jumps over the lazy dog.";

/// A guest that prints ">" to COM1 and "<" to port 0xe9, and then echoes COM1 slowly.
const SERIAL_ECHO: &str = "
    mov $0x3f8,%dx; mov $'>',%al; out %al,%dx; mov $'<',%al; out %al,$0xe9
1:  mov $20000,%ecx; loop .
    mov $0x3fd,%dx; in %dx,%al; test $1,%al; jz 1b
    mov $0x3f8,%dx; in %dx,%al; out %al,%dx; cmp $'.',%al; jne 1b";

/// A guest that echoes the console of the legacy virtio-serial device in PCI slot 5. Its receive queue is at
/// 0x200000, its transmit queue at 0x210000, and the one-byte buffer of both at 0x220000.
const VIRTIO_ECHO: &str = "
    mov $0x80002804,%eax; mov $0xcf8,%dx; out %eax,%dx; mov $0xcfc,%dx; mov $7,%ax; out %ax,%dx
    mov $0x80002810,%eax; mov $0xcf8,%dx; out %eax,%dx; mov $0xcfc,%dx; in %dx,%eax; and $0xfffc,%eax; mov %eax,%ebp
    lea 14(%ebp),%edx; mov $0,%eax; out %ax,%dx; lea 8(%ebp),%edx; mov $0x200,%eax; out %eax,%dx
    lea 14(%ebp),%edx; mov $1,%eax; out %ax,%dx; lea 8(%ebp),%edx; mov $0x210,%eax; out %eax,%dx
    lea 18(%ebp),%edx; mov $7,%al; out %al,%dx
    movl $0x220000,0x200000; movl $1,0x200008; movw $2,0x20000c; movl $0x220000,0x210000; movl $1,0x210008
    lea 16(%ebp),%edx
1:  incw 0x200802; mov $0,%eax; out %ax,%dx; mov 0x200802,%ax
2:  cmp 0x201002,%ax; jne 2b
    incw 0x210802; mov $1,%eax; out %ax,%dx; cmpb $'.',0x220000; jne 1b";

struct Guest {
    dir: TempDir,
    heddle: Embedded,
}

impl Guest {
    fn new(code: &str) -> Guest {
        let dir = TempDir::new().unwrap();
        let header = ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start:";
        multiboot(dir.path(), &format!("{header}{code}\nmov $0xfe,%al; out %al,$0x64\n9: hlt; jmp 9b\n"));
        Guest { dir, heddle: Embedded::default() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.heddle.command();
        command.current_dir(self.dir.path()).args(line.split_whitespace());
        command
    }

    fn run(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), b"")
    }

    fn recorder(&self, name: &str, options: &str) -> Command {
        self.command(&format!(
            "record qemu --name {name} --timeout 60 --success-code 0 -- {QEMU} -kernel k.elf {options}"
        ))
    }

    fn start(&self, name: &str, options: &str) -> Child {
        Child::spawn(self.recorder(name, options).stdin(Stdio::null()).stdout(Stdio::piped()))
    }

    /// Runs `line` with the QEMU at the path `program` as the candidate, and with JSON output.
    fn run_against(&self, line: &str, program: &str) -> CommandOutput {
        let build = QemuBuild::probe(program.as_ref()).unwrap();
        let mut command = self.heddle.command_with_qemu(&build.program);
        run(command.args(line.split(' ')).args(["--against", &build.name, "-o", "json"]), b"")
    }

    /// Checks that the recording replays, and returns its console output.
    fn replay(&self, name: &str) -> String {
        self.run(&format!("replay {name} --console --timeout 60")).expect(0).out
    }
}

fn retry<T>(description: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {description}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Reads from a non-blocking source up to the end of `text`, and returns what it has read.
fn read_until(source: &mut impl Read, text: &str) -> String {
    let mut read = String::new();
    let mut byte = [0];
    retry(text, || {
        while !read.ends_with(text) && source.read(&mut byte).ok()? == 1 {
            read.push(byte[0].into());
        }
        read.ends_with(text).then_some(())
    });
    read
}

fn open(path: impl Into<PathBuf>) -> File {
    let flags = rustix::fs::OFlags::NONBLOCK | rustix::fs::OFlags::NOCTTY;
    File::options().read(true).write(true).custom_flags(flags.bits() as i32).open(path.into()).unwrap()
}

/// This is how Zephyr's test runner connects a guest.
#[test]
fn multiplexed_pipe_records_input_and_has_a_monitor() {
    let guest = Guest::new(SERIAL_ECHO);
    let mut mkfifo = Command::new("mkfifo");
    run(mkfifo.args(["con.in", "con.out"]).current_dir(guest.dir.path()), b"").expect(0);
    let mut input = open(guest.path("con.in"));
    let mut output = open(guest.path("con.out"));
    let options = "-chardev pipe,id=con,mux=on,path=con,logfile=log -serial chardev:con -mon chardev=con \
                   -device isa-debugcon,chardev=con -echr 0x14";
    let mut recorder = guest.start("pipe", options);
    assert_eq!(read_until(&mut output, "<"), "><");
    // The second switch passes the debug console.
    input.write_all(b"\x14c\x14cinfo status\n").unwrap();
    assert!(read_until(&mut output, "VM status: running").contains("monitor - type 'help'"));
    input.write_all(format!("\x14c{BURST}").as_bytes()).unwrap();
    read_until(&mut output, "dog.");
    assert!(recorder.wait().success());
    assert!(std::fs::read_to_string(guest.path("log")).unwrap().ends_with(BURST));
    assert!(guest.replay("pipe").starts_with(&format!("><{BURST}")));
    for pipe in ["con.in", "con.out"] {
        std::fs::remove_file(guest.path(pipe)).unwrap();
    }
    guest.run("rerun pipe --timeout 60").expect(0);
}

#[test]
fn sockets_wait_for_a_client_and_lose_no_input() {
    let guest = Guest::new(SERIAL_ECHO);
    let mut recorder =
        guest.start("unix", "-serial unix:s,server -debugcon file:debug -parallel file:printer");
    let mut client = retry("the socket", || UnixStream::connect(guest.path("s")).ok());
    client.set_nonblocking(true).unwrap();
    assert_eq!(read_until(&mut client, ">"), ">");
    client.write_all(BURST.as_bytes()).unwrap();
    assert_eq!(read_until(&mut client, "."), BURST);
    assert!(recorder.wait().success());
    assert_eq!(std::fs::read(guest.path("debug")).unwrap(), b"<");
    std::fs::remove_file(guest.path("debug")).unwrap();
    assert!(guest.replay("unix").starts_with(&format!(">{BURST}")));
    assert!(!guest.path("s").exists() && !guest.path("debug").exists());

    let port = free_port();
    let mut recorder = guest.start("telnet", &format!("-serial mon:telnet:127.0.0.1:{port},server"));
    let mut client = retry("the port", || TcpStream::connect(("127.0.0.1", port)).ok());
    client.set_nonblocking(true).unwrap();
    read_until(&mut client, ">");
    client.write_all(b"\xff\xfd\x01a\x01\x01b").unwrap();
    assert_eq!(read_until(&mut client, "b"), "a\x01b");
    client.write_all(b"\x01x").unwrap();
    read_until(&mut client, "QEMU: Terminated\n\r");
    assert!(recorder.wait().success());
    guest.replay("telnet");
}

#[test]
fn stand_in_loses_no_input_of_a_uart_with_or_without_a_fifo() {
    let numbers: String = (0..1000).map(|number| format!("{number} ")).collect();
    for fifo_control in [0, 0xc1] {
        let echo = SERIAL_ECHO.replace("$20000", "$200");
        let guest = Guest::new(&format!("mov $0x3fa,%dx; mov ${fifo_control},%al; out %al,%dx{echo}"));
        let mut exec = guest.command(&format!("exec --strict -- {QEMU} -name uart -kernel k.elf"));
        exec.args(["-display", "none", "-serial", "stdio"]).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut harness = Child::spawn(&mut exec);
        // Turning the FIFO on clears it, so the input must wait for the prompt.
        harness.stdout().read_exact(&mut [0]).unwrap();
        harness.write_input(format!("{numbers}.").as_bytes()).unwrap();
        assert_eq!(String::from_utf8_lossy(&harness.wait_with_output().stdout), format!("{numbers}."));
        assert!(guest.replay("uart").starts_with(&format!(">{numbers}.")));
    }
}

#[test]
fn monitor_of_a_paused_guest_works_while_input_waits() {
    let guest = Guest::new(SERIAL_ECHO);
    for (options, switch) in
        [("-serial mon:unix:serial", &b"\x01c"[..]), ("-serial unix:serial -monitor stdio", b"")]
    {
        let listener = UnixListener::bind(guest.path("serial")).unwrap();
        let mut exec =
            guest.command(&format!("exec --strict -- {QEMU} -kernel k.elf -display none -S {options}"));
        let mut harness = Child::spawn(exec.stdin(Stdio::piped()).stdout(Stdio::piped()));
        let mut serial = listener.accept().unwrap().0;
        serial.set_read_timeout(Some(TIMEOUT)).unwrap();
        serial.write_all(&[BURST.as_bytes(), switch].concat()).unwrap();
        // The monitor reads one byte in each iteration of the main loop, so the guest's input is queued long before `cont`.
        let commands = format!("{}cont\n", "info status\n".repeat(20));
        match switch {
            b"" => harness.write_input(commands.as_bytes()).unwrap(),
            _ => serial.write_all(commands.as_bytes()).unwrap(),
        }
        read_until(&mut serial, "lazy dog.");
        assert!(harness.wait().success(), "{options}");
        std::fs::remove_file(guest.path("serial")).unwrap();
    }
}

#[test]
fn multiplexer_prints_what_qemu_does_and_quits_without_resuming() {
    let guest = Guest::new(SERIAL_ECHO);
    let line = format!("{QEMU} -name mux -kernel k.elf -display none -serial mon:stdio");
    let (program, arguments) = line.split_once(' ').unwrap();
    let mut plain = Command::new(program);
    plain.current_dir(&guest.dir).args(arguments.split(' '));
    let [expected, found] = [plain, guest.command(&format!("exec --strict -- {line}"))].map(|mut command| {
        let mut harness = Child::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        harness.stdout().read_exact(&mut [0]).unwrap();
        // The guest would echo the `z` if it ran again.
        harness.write_input(b"\x01cstop\n\x01cz\x01cinfo status\n\x01c\x01x").unwrap();
        let ended = harness.wait_with_output();
        assert!(ended.status.success());
        String::from_utf8(ended.stdout).unwrap()
    });
    assert!(expected.contains("VM status: paused") && !expected.contains('z'), "{expected:?}");
    assert_eq!(found, expected);
    assert_eq!(guest.replay("mux"), ">");
}

#[test]
fn virtio_console_records_input_from_a_pty_and_from_stdio() {
    let guest = Guest::new(VIRTIO_ECHO);
    let device = "-device virtio-serial-pci,addr=5 -device virtconsole,chardev=c";
    let mut recorder = guest.start("pty", &format!("{device} -chardev pty,id=c"));
    let message = read_until(&mut recorder.stdout(), " (label c)\n");
    let mut terminal = open(message.split(' ').find(|word| word.starts_with("/dev/")).unwrap());
    // A pseudo-terminal discards unread output when it is closed, so the guest exits only after the test has read.
    terminal.write_all(BURST.trim_end_matches('.').as_bytes()).unwrap();
    assert_eq!(read_until(&mut terminal, "dog") + ".", BURST);
    terminal.write_all(b".").unwrap();
    assert!(recorder.wait_with_output().status.success());
    assert!(guest.replay("pty").starts_with(BURST));
    guest.run("rerun pty --timeout 60").expect(0);
    assert!(guest.run("export pty --qemu-log log").err.contains("plain QEMU cannot replay"));

    let mut recorder = guest.recorder("stdio", &format!("{device} -chardev stdio,id=c"));
    assert!(run(&mut recorder, BURST.as_bytes()).expect(0).out.starts_with(BURST));
    assert!(guest.replay("stdio").starts_with(BURST));
    guest.run("index stdio --snapshots 1 --timeout 60").expect(0);
    let spans = guest.run("replay stdio --spans 2 --timeout 60").expect(0);
    assert!(!format!("{}{}", spans.out, spans.err).contains("power-on"), "{}{}", spans.out, spans.err);
}

/// kvm-unit-tests exits in this way on Arm.
#[test]
fn testdev_ends_the_guest_with_its_code() {
    let guest = Guest::new("mov $'3',%al; out %al,$0xe9; mov $'q',%al; out %al,$0xe9");
    run(&mut guest.recorder("exit", "-chardev testdev,id=t -device isa-debugcon,chardev=t"), b"").expect(7);
    guest.replay("exit");
}

#[tokio::test(flavor = "multi_thread")]
async fn stand_in_has_the_keys_of_nographic() {
    let guest = Guest::new(SERIAL_ECHO);
    let cluster = Processes::start(1, 60_000).await;
    let line = format!("{QEMU} -nographic -kernel {}", guest.path("k.elf").display());
    let line: Vec<String> = line.split(' ').map(String::from).collect();
    let request = QemuRequest {
        name: Some("keys".into()),
        labels: Default::default(),
        planned: plan(&line, PlanOptions { mode: PlanMode::StandIn, ..Default::default() }).unwrap(),
        snapshot_every: 0,
        last_snapshot: true,
        keep_last: None,
        outbox_dir: guest.dir.path().into(),
        outbox_bytes: 1 << 26,
        is_foreign: false,
        caller: Default::default(),
        writes_back: false,
    };
    let (keyboard, input) = mpsc::channel(1);
    let (_stopper, stop) = mpsc::unbounded_channel();
    let screen = Arc::new(Mutex::new(String::new()));
    let printed = screen.clone();
    let output = Box::new(move |bytes: &[u8]| printed.lock().push_str(&String::from_utf8_lossy(bytes)));
    let typing = async {
        for (cue, keys) in
            [(">", "a\x03b"), ("a\x03b", "\x01cinfo status\n"), ("VM status: running", "\x01x")]
        {
            until(cue, async || screen.lock().contains(cue).then_some(())).await;
            keyboard.send(keys.into()).await.unwrap();
        }
    };
    let console = Console { input, output, stop };
    let recording = record(&cluster.client.store, None, request, console, Watermarks::default());
    let (recorded, ()) = tokio::join!(recording, typing);
    assert_eq!(recorded.unwrap().exit_code, 0);
    assert!(screen.lock().contains("QEMU: Terminated\n\r"));
    let replayed = cluster.heddle(&["replay", "keys", "--console", "--timeout", "60"]).await.expect(0).out;
    assert!(replayed.contains(">a\x03b") && !replayed.contains("(qemu)"), "{replayed}");
}

/// Copies the installed QEMU to `name/bin`, and hides the symbols that the tap needs for devices, as in a build without
/// module support. Unless the copy `is_stripped`, its symbol table still has them. Returns the copy's path.
fn qemu_without_exports(guest: &Guest, name: &str, is_stripped: bool) -> String {
    let installed = qemu_path("x86_64");
    let prefix = guest.path(name);
    let mut bytes = std::fs::read(&installed).unwrap();
    std::fs::create_dir_all(prefix.join("bin")).unwrap();
    std::os::unix::fs::symlink(qemu_prefix() + "/share", prefix.join("share")).unwrap();
    // The sandbox would not follow a link to modules outside the system's directories.
    let mut copy = Command::new("cp");
    copy.current_dir(qemu_prefix()).args(["-r", "--parents", "lib/x86_64-linux-gnu/qemu"]).arg(&prefix);
    run(&mut copy, b"").expect(0);
    let exported = run(Command::new("nm").args(["-D", &installed]), b"").expect(0).out;
    let mut objcopy = Command::new("objcopy");
    for symbol in ["qemu_chr_new", "replay_get_current_icount"] {
        let entry = format!("\0{symbol}\0");
        let at = bytes.windows(entry.len()).position(|window| window == entry.as_bytes()).unwrap();
        bytes[at + 1] = b'_';
        let address = exported.lines().find_map(|line| line.strip_suffix(&format!(" T {symbol}"))).unwrap();
        objcopy.args((!is_stripped).then(|| format!("--add-symbol={symbol}=0x{address},function,global")));
    }
    let patched = prefix.join("patched");
    let program = prefix.join("bin/qemu-system-x86_64");
    std::fs::write(&patched, bytes).unwrap();
    run(objcopy.arg(patched).arg(&program), b"").expect(0);
    std::fs::set_permissions(&program, std::fs::metadata(&installed).unwrap().permissions()).unwrap();
    program.display().to_string()
}

#[test]
fn candidate_without_module_support_matches_or_has_no_verdict() {
    let guest = Guest::new(VIRTIO_ECHO);
    let options = "-device virtio-serial-pci,addr=5 -device virtconsole,chardev=c -chardev stdio,id=c";
    run(&mut guest.recorder("r", options), b"abc.").expect(0);
    guest.run("index r --snapshots 1 --timeout 60").expect(0);

    let candidate = qemu_without_exports(&guest, "unstripped", false);
    let spans = guest.run_against("replay r --spans 2", &candidate).expect(0).json();
    assert_eq!(spans["conclusion"], "match");
    assert_ne!(spans["spans"][1]["from"].as_u64().unwrap(), 0);

    let candidate = qemu_without_exports(&guest, "stripped", true);
    for command in ["replay r", "replay r --console", "hunt r"] {
        let report = guest.run_against(command, &candidate).expect(6).json();
        assert_eq!(report["conclusion"], "inconclusive", "{command}");
        assert!(report["reason"].as_str().unwrap().contains("--enable-modules"), "{report}");
    }
}

#[test]
fn recording_without_module_support_replays_on_a_qemu_that_has_it() {
    let guest = Guest::new("mov $'<',%al; out %al,$0xe9");
    let qemu = QEMU.replace("qemu-system-x86_64", &qemu_without_exports(&guest, "stripped", true));
    let options = "-kernel k.elf -chardev stdio,id=c -device isa-debugcon,chardev=c";
    assert_eq!(
        guest.run(&format!("record qemu --name r -- {qemu} {options}")).expect(0).out.chars().next(),
        Some('<')
    );
    guest.run_against("replay r", &qemu_path("x86_64")).expect(0);
}
