//! Tests `heddle exec` and `heddle shim` with small shell scripts that use QEMU as test harnesses do.

use heddle_tests::{Child, CommandOutput, Embedded, multiboot, qemu_path, qemu_prefix, run, skip, until};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// The command line that every harness starts with, as `$QEMU`.
const QEMU: &str =
    "qemu-system-x86_64 -m 16 -nic none -display none -device isa-debug-exit,iobase=0xf4,iosize=4";
/// Prints "ready".
const READY: &str = ".long 0x1badb002,0,-0x1badb002; .globl _start; text: .asciz \"ready\\n\"
    _start: mov $text,%esi; mov $0x3f8,%dx; 1: lodsb; test %al,%al; jz 2f; out %al,%dx; jmp 1b; 2:\n";
/// The guests, by their code after [`READY`]. `key` exits with twice the value of the first key, plus one.
const GUESTS: [(&str, &str); 4] = [
    ("exits", "mov $16,%eax; out %eax,$0xf4"),
    ("halts", "3: hlt; jmp 3b"),
    ("key", "mov $0x3fd,%dx; 3: in %dx,%al; test $1,%al; jz 3b; mov $0x3f8,%dx; in %dx,%al; out %al,$0xf4"),
    (
        "floods",
        "mov $300000,%ecx; mov $46,%al; 3: out %al,%dx; loop 3b; mov $33,%al; out %al,%dx; mov $16,%eax; out %eax,$0xf4",
    ),
];

/// An embedded cluster and a directory of guests.
struct Suite {
    embedded: Embedded,
    dir: TempDir,
}

impl Suite {
    fn new() -> Suite {
        let dir = TempDir::new().unwrap();
        for (name, code) in GUESTS {
            multiboot(dir.path(), &format!("{READY}{code}\n"));
            std::fs::rename(dir.path().join("k.elf"), dir.path().join(format!("{name}.elf"))).unwrap();
        }
        Suite { embedded: Embedded::default(), dir }
    }

    fn heddle(&self, line: &str) -> Command {
        let mut command = self.embedded.command();
        command.current_dir(self.dir.path()).env("QEMU", QEMU).args(line.split_whitespace());
        command
    }

    /// Returns the command that runs a shell script under `heddle exec`.
    fn harness(&self, options: &str, script: &str) -> Command {
        let mut command = self.heddle(&format!("exec {options} -- sh -c"));
        command.arg(script);
        command
    }

    fn exec(&self, options: &str, script: &str) -> CommandOutput {
        run(&mut self.harness(options, script), b"")
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.dir.path().join(file)).unwrap_or_default()
    }

    /// Returns the name and state of every recording, sorted.
    fn recordings(&self) -> Vec<String> {
        let listed = run(&mut self.heddle("get recordings -o json"), b"").expect(0).json();
        let describe =
            |row: &Value| format!("{} {}", row["name"].as_str().unwrap(), row["state"].as_str().unwrap());
        let mut recordings: Vec<String> = listed.as_array().unwrap().iter().map(describe).collect();
        recordings.sort();
        recordings
    }
}

#[test]
fn parallel_guests_are_recorded_and_the_harness_sees_only_qemu() {
    let suite = Suite::new();
    let script = r#"umask > umask; for n in 1 2 3; do
        (env -i PATH="$PATH" LD_LIBRARY_PATH="$LD_LIBRARY_PATH" $QEMU -serial stdio -kernel exits.elf > out$n 2>&1; echo $? >> out$n) &
    done; wait; exit 7"#;
    let output = suite.exec("--label team=a --verify", script).expect(7);
    for n in 1..=3 {
        assert_eq!(suite.read(&format!("out{n}")), "ready\n33\n");
    }
    assert_eq!(suite.read("umask"), run(Command::new("sh").args(["-c", "umask"]), b"").out);
    assert_eq!(output.err.matches("heddle debug ").count(), 3, "{}", output.err);
    assert!(output.err.contains("verified 3 recordings"), "{}", output.err);
    let listed = run(&mut suite.heddle("get recordings -l team=a,exec,verified -o name"), b"").expect(0).out;
    let mut names: Vec<&str> = listed.lines().collect();
    names.sort_unstable();
    assert_eq!(names, ["exits", "exits-2", "exits-3"]);
}

#[test]
fn queries_and_mistakes_get_the_answers_of_qemu() {
    let suite = Suite::new();
    let script = r#"for options in --version '-machine help' '-device ?' '-kernel missing' '-M missing' -bogus '-device bogus' '-m 1X'; do
        $QEMU $options 2>&1; echo "exit $?"
    done
    echo '{"execute":"qmp_capabilities"} {"execute":"quit"}' | qemu-system-x86_64 -M none -display none -qmp stdio | head -1"#;
    let plain =
        run(Command::new("sh").args(["-c", script]).env("QEMU", QEMU).current_dir(suite.dir.path()), b"");
    assert_eq!(suite.exec("", script).expect(0).out, plain.out);
    assert_eq!(suite.recordings(), [""; 0]);
}

#[test]
fn mistakes_in_replaced_options_get_the_answers_of_qemu() {
    let suite = Suite::new();
    let script = r#"truncate -s 1M raw.img; for options in '-smp tow' '-smp 9999' '-M isapc -smp 2' '-display gtkk' \
        '-accel tcg,thred=multi' '-drive file=raw.img,aio=native' '-mem-path missing/ram' '-hda raw.img -loadvm s' \
        '-smp 2 -accel tcg,thread=multi -hda raw.img'; do
        $QEMU -kernel exits.elf $options 2>&1; echo "exit $?"
    done"#;
    let plain =
        run(Command::new("sh").args(["-c", script]).env("QEMU", QEMU).current_dir(suite.dir.path()), b"").out;
    assert_eq!(plain.matches("exit 1\n").count(), 8, "{plain}");
    assert!(plain.ends_with("to remove the restrictions.\nexit 33\n"), "{plain}");
    let output = suite.exec("", script).expect(0);
    assert_eq!(output.out, plain);
    // Heddle cannot be sure that QEMU rejects the three options that its tables refuse, so only those are listed.
    assert_eq!(output.err.matches("not recorded, and left to plain QEMU").count(), 3, "{}", output.err);
    assert_eq!(suite.recordings(), ["exits-4 sealed"]);
    let strict = suite.exec("--strict", "$QEMU -kernel exits.elf -smp 9999 2>&1").expect(1);
    assert!(plain.contains(&strict.out) && strict.out.contains("9999"), "{}", strict.out);
}

#[test]
fn unrecordable_guest_runs_on_plain_qemu_unless_strict() {
    let suite = Suite::new();
    let script = "$QEMU -serial stdio -kernel exits.elf -gdb null; echo $?";
    let output = suite.exec("", script).expect(0);
    assert_eq!(output.out, "ready\n33\n");
    assert!(output.err.contains("exits: not recorded, and left to plain QEMU: -gdb"), "{}", output.err);
    assert_eq!(suite.exec("--strict", script).expect(6).out, "1\n");
}

#[test]
fn every_spelling_of_an_option_is_recorded() {
    let script = r#"for options in '-chardev id=c,backend=stdio,mux=on, -serial chardev:c -mon c,' \
        '-serial stdio --netdev id=n,restrict=off,type=user,restrict, -device {"driver":"rtl8139","netdev":"n"}' \
        '-serial stdio -m size=16, -smp 1, -M pc, -name a, -cpu max, -accel tcg, -rtc clock=rt,clock=host, -boot c,'
        do $QEMU -kernel exits.elf $options; echo $?; done"#;
    let output = Suite::new().exec("--strict", script).expect(0);
    assert_eq!(output.out, "ready\n33\n".repeat(3));
}

#[test]
fn harness_with_a_fixed_path_is_recorded_with_qemu_option() {
    if run(Command::new("unshare").args(["-Urm", "true"]), b"").code != 0 {
        return skip("this host allows no user namespaces");
    }
    let suite = Suite::new();
    let bin = qemu_prefix() + "/bin";
    let path = &qemu_path("x86_64");
    let script = &format!(
        "env -i {bin}/$QEMU -serial stdio -kernel exits.elf; $QEMU -kernel exits.elf; echo $?
                  {bin}/$QEMU --version | head -c 4"
    );
    let output = suite.exec(&format!("--strict --verify --qemu {path}"), script).expect(0);
    assert_eq!(output.out, "ready\n33\nQEMU");
    assert_eq!(suite.recordings(), ["exits sealed", "exits-2 sealed"]);
    assert!(std::fs::read(path).unwrap().starts_with(b"\x7fELF"));
    suite.exec("--qemu /bin/true", "true").expect(2);
    run(&mut suite.heddle(&format!("exec --qemu {path} -- no-such-program")), b"").expect(127);
}

#[test]
fn sockets_listen_while_a_slow_disk_is_prepared() {
    // The conversion of the disk ends only after a client has connected.
    let script = r#"qemu-img create -q -f qcow2 base 1M; qemu-img create -q -f qcow2 -F qcow2 -b base top
        mkdir bin; printf '#!/bin/sh\nuntil [ -e connected ]; do sleep 0.1; done\nexec %s "$@"' $(command -v qemu-img) >bin/qemu-img
        chmod +x bin/qemu-img
        PATH=$PWD/bin:$PATH $QEMU -kernel exits.elf -drive file=top,if=virtio -serial unix:serial,server,nowait"#;
    let suite = Suite::new();
    let mut harness = Child::spawn(&mut suite.harness("--strict", script));
    let connecting = until("the socket", async || UnixStream::connect(suite.dir.path().join("serial")).ok());
    let mut serial = tokio::runtime::Runtime::new().unwrap().block_on(connecting);
    std::fs::write(suite.dir.path().join("connected"), "").unwrap();
    let mut printed = String::new();
    serial.read_to_string(&mut printed).unwrap();
    assert_eq!((&*printed, harness.wait().code()), ("ready\n", Some(33)));
}

#[test]
fn recordings_of_a_passing_command_are_deleted_on_request() {
    let suite = Suite::new();
    let summary = suite.exec("--keep fail -o json", "$QEMU -kernel exits.elf; true").expect(0).json();
    assert_eq!((&summary["kept"], &summary["guests"][0]["exit_code"]), (&false.into(), &33.into()));
    assert_eq!(suite.recordings(), [""; 0]);
    suite.exec("--keep fail", "$QEMU -kernel exits.elf").expect(33);
    assert_eq!(suite.recordings(), ["exits sealed"]);
}

#[test]
fn every_run_gets_the_input_and_the_first_failure_decides_the_exit_code() {
    let suite = Suite::new();
    let script =
        "$QEMU -serial stdio -kernel key.elf; echo $? >> codes; n=$(wc -l < codes); exit $((n % 2 ? 0 : n))";
    let output = run(&mut suite.harness("--repeat 5 --chaos=3", script), b"\x08").expect(2);
    assert_eq!(suite.read("codes"), "17\n".repeat(5));
    assert!(
        output.err.contains("key failed in 2 of 5 runs (40.0 %)\n   run 2 (--chaos=4)"),
        "{}",
        output.err
    );
    assert_eq!(suite.recordings(), ["key sealed", "key-2 sealed", "key-3 sealed", "key-4 sealed"]);
}

#[test]
fn signal_ends_a_series_and_keeps_the_interrupted_run() {
    let suite = Suite::new();
    let script = "$QEMU -kernel exits.elf; [ -e second ] || exec touch second; kill $PPID; exec sleep 600";
    let mut exec = Child::spawn(suite.harness("--repeat 9 -o json", script).stdin(Stdio::null()));
    assert_eq!(exec.wait().signal(), Some(15));
    assert_eq!(suite.recordings(), ["exits sealed", "exits-2 sealed"]);
}

#[test]
fn recording_is_sealed_however_the_harness_ends_the_guest() {
    let suite = Suite::new();
    let script = "mkfifo console; for signal in TERM HUP KILL; do
        $QEMU -serial stdio -kernel halts.elf -name $signal -pidfile pid > console 2>> err &
        read line < console; [ $(cat pid) = $! ] || exit 9
        kill -$signal $!; wait $!; echo $?
    done";
    assert_eq!(suite.exec("--verify", script).expect(0).out, "0\n0\n137\n");
    assert!(suite.read("err").starts_with("qemu-system-x86_64: terminating on signal 15"));
    assert_eq!(suite.recordings(), ["HUP sealed", "KILL sealed", "TERM sealed"]);
}

#[test]
fn signal_for_exec_reaches_the_command() {
    let suite = Suite::new();
    let mut command = suite.harness(
        "",
        "$QEMU -serial stdio -kernel halts.elf & trap 'kill $!; trap - TERM; kill $$' TERM; wait",
    );
    let mut exec = Child::spawn_undrained(command.stdin(Stdio::null()));
    exec.stdout().read_exact(&mut [0; 6]).unwrap();
    exec.close_stdout();
    exec.signal(Signal::TERM);
    assert_eq!(exec.wait().signal(), Some(15));
    assert_eq!(suite.recordings(), ["halts sealed"]);
}

#[test]
fn control_c_on_a_terminal_reaches_the_guest() {
    let suite = Suite::new();
    let script = r#"script -qec "$QEMU -nographic -kernel key.elf" /dev/null"#;
    // The keyboard stays open during the wait, because `script` reacts to the end of its input.
    let (keyboard, mut keys) = std::io::pipe().unwrap();
    let mut exec = Child::spawn(suite.harness("--verify", script).stdin(keyboard).stdout(Stdio::piped()));
    assert!(BufReader::new(exec.stdout()).lines().any(|line| line.unwrap().contains("ready")));
    keys.write_all(b"\x03").unwrap();
    assert_eq!(exec.wait().code(), Some(7));
}

#[tokio::test]
async fn paused_daemon_outlives_exec_and_is_started_through_qmp() {
    let suite = Suite::new();
    let script = "$QEMU -S -daemonize -pidfile pid -qmp unix:qmp,server=on,wait=off -serial file:out -kernel halts.elf";
    assert!(suite.exec("", script).expect(0).err.contains("halts: still running"));
    assert_eq!(suite.read("out"), "");
    let mut qmp = UnixStream::connect(suite.dir.path().join("qmp")).unwrap();
    qmp.write_all(br#"{"execute":"qmp_capabilities"} {"execute":"cont"}"#).unwrap();
    until("the guest's output", async || (suite.read("out") == "ready\n").then_some(())).await;
    kill_process(Pid::from_raw(suite.read("pid").trim().parse().unwrap()).unwrap(), Signal::TERM).unwrap();
    until("the seal", async || (suite.recordings() == ["halts sealed"]).then_some(())).await;
    assert!(!suite.dir.path().join("pid").exists());
    run(&mut suite.heddle("replay halts"), b"").expect(0);
}

#[tokio::test]
async fn output_waits_for_a_harness_that_reads_late() {
    let suite = Suite::new();
    let mut command = suite.harness("", "$QEMU -serial stdio -kernel floods.elf");
    let exec = Child::spawn_undrained(command.stdin(Stdio::null()));
    until("the seal", async || (suite.recordings() == ["floods sealed"]).then_some(())).await;
    assert_eq!(exec.wait_with_output().stdout.len(), 300_007);
}

#[tokio::test]
async fn end_conditions_see_the_output_that_waits_for_its_reader() {
    let suite = Suite::new();
    let line = format!(
        "record qemu --name g --success-code 33 --fail-on .! -- {QEMU} -serial stdio -kernel floods.elf"
    );
    let record = Child::spawn_undrained(suite.heddle(&line).stdin(Stdio::null()).stderr(Stdio::piped()));
    until("the seal", async || (suite.recordings() == ["g sealed"]).then_some(())).await;
    let output = record.wait_with_output();
    assert_eq!(output.stdout.len(), 300_007);
    assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains("printed \".!\""));
}

#[tokio::test]
async fn socket_that_is_read_only_after_the_exit_gets_all_output() {
    let suite = Suite::new();
    let mut exec = Child::spawn(
        &mut suite.harness("--strict", "$QEMU -serial unix:serial,server=on -kernel floods.elf"),
    );
    let mut serial =
        until("the socket", async || UnixStream::connect(suite.dir.path().join("serial")).ok()).await;
    assert_eq!(exec.wait().code(), Some(33));
    assert_eq!(std::io::copy(&mut serial, &mut std::io::sink()).unwrap(), 300_007);
}

#[test]
fn inherited_socket_gets_all_output() {
    let suite = Suite::new();
    let (mut serial, guest_end) = UnixStream::pair().unwrap();
    let script = "$QEMU -chardev socket,id=c,fd=7 -serial chardev:c -kernel floods.elf 7<&0";
    let mut exec =
        Child::spawn(suite.harness("--strict --verify", script).stdin(std::os::fd::OwnedFd::from(guest_end)));
    assert_eq!(std::io::copy(&mut serial, &mut std::io::sink()).unwrap(), 300_007);
    assert_eq!(exec.wait().code(), Some(33));
}

#[test]
fn shim_records_alone_and_under_exec_and_replaces_no_other_file() {
    let suite = Suite::new();
    run(&mut suite.heddle("shim bin --qemu qemu-system-x86_64"), b"").expect(0);
    let script = "bin/$QEMU -kernel exits.elf; heddle=$0; $heddle replay exits";
    let mut alone = Command::new("sh");
    alone.args(["-c", script]).arg(heddle_tests::program()).current_dir(suite.dir.path()).env("QEMU", QEMU);
    run(alone.env("XDG_DATA_HOME", suite.embedded.path().parent().unwrap()), b"").expect(0);
    assert_eq!(suite.exec("-o name", "bin/$QEMU -kernel exits.elf").expect(33).out, "exits\n");

    let output = run(&mut suite.heddle("shim bin --qemu /bin/ls"), b"").expect(2);
    assert!(output.err.contains("did not print a QEMU version"), "{}", output.err);
    std::fs::write(suite.dir.path().join("qemu-system-x86_64"), "mine").unwrap();
    run(&mut suite.heddle("shim ."), b"").expect(2);
    assert_eq!(suite.read("qemu-system-x86_64"), "mine");
    assert!(!suite.dir.path().join("qemu-system-arm").exists());
}

#[test]
fn record_passes_on_queries_and_all_of_standard_error() {
    let suite = Suite::new();
    let record =
        |options: &str| run(&mut suite.heddle(&format!("record qemu --quiet -- {QEMU} {options}")), b"");
    assert!(record("--version").expect(0).out.starts_with("QEMU emulator version"));
    let output = record("-serial stdio -kernel exits.elf").expect(33);
    assert_eq!((output.out.as_str(), output.err.as_str()), ("ready\n", ""));
    let log = record("-kernel exits.elf -d in_asm").expect(33).err;
    assert!(log.len() > 64 << 10 && log.lines().rev().take(9).any(|line| line.contains("0xf4")));
}

#[test]
fn next_guest_waits_for_the_image_of_a_killed_one() {
    let suite = Suite::new();
    let script = "mkfifo console; truncate -s 1M disk.img; for n in 1 2 3; do
        $QEMU -serial stdio -kernel halts.elf -drive file=disk.img,format=raw > console &
        read line < console || exit 9; kill -KILL $!; wait $!
    done; true";
    suite.exec("--strict", script).expect(0);
    assert_eq!(suite.recordings(), ["halts sealed", "halts-2 sealed", "halts-3 sealed"]);
}

#[test]
fn rerun_ends_as_the_recorded_guest_did() {
    let suite = Suite::new();
    let script = "$QEMU -serial stdio -kernel exits.elf; mkfifo console
        $QEMU -serial stdio -kernel halts.elf > console & read line < console; kill $!; wait $!";
    suite.exec("", script).expect(0);
    let rerun = |name: &str| run(&mut suite.heddle(&format!("rerun {name}")), b"").expect(0).out;
    assert!(rerun("exits").contains("exit code 33 counts as success"));
    assert!(rerun("halts").contains("repeated the last line"));
}
