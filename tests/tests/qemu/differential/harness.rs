//! Runs a case on whichever QEMU is on the `PATH`, and collects what a user can observe.

use super::case::{Case, Ending, Step};
use super::shell;
use heddle_tests::Child;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

/// The time after which a guest counts as hung.
const TIMEOUT: Duration = Duration::from_secs(120);
/// The harness outlives QEMU until its input is closed.
const SCRIPT: &str = r#"(exec qemu-system-x86_64 "$@" >../out 2>../err </dev/null); echo $? >../status; cat"#;
const MACHINE: &str = "-m 16 -nodefaults -display none -no-reboot -kernel ../guest.elf -pidfile pid \
                       -device isa-debug-exit,iobase=0xf4,iosize=4 -serial unix:../serial -qmp unix:../qmp";

/// The results of a run, apart from its files.
#[derive(Debug, PartialEq)]
pub struct Observed {
    status: String,
    stdout: String,
    stderr: Vec<String>,
    /// The answer of the guest or the monitor to each step.
    answers: Vec<String>,
}

/// Runs `case` in `dir/images`, and copies that directory to `dir/result` when a harness may first read it. `sh` is a
/// command that starts a shell, and its output is returned too.
pub fn run(case: &Case, dir: &Path, mut sh: Command) -> (Observed, Output) {
    let listen = |name: &str| UnixListener::bind(dir.join(name)).unwrap();
    let serial = listen("serial");
    let qmp = listen("qmp");
    sh.args(["-c", SCRIPT, "sh"]).args(MACHINE.split_whitespace());
    // Plain QEMU leaves its working directory when it detaches, and then cannot reopen a relative path.
    let images = if case.is_daemon { format!("{}/images/", dir.display()) } else { String::new() };
    sh.args(case.options.join(" ").replace("DIR", &images).split_whitespace())
        .args(case.is_daemon.then_some("-daemonize"));
    sh.current_dir(dir.join("images")).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let harness = Child::spawn(&mut sh);
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
    let accept = |listener: UnixListener| {
        listener.set_nonblocking(true).unwrap();
        let (stream, _) = wait_for("a connection", || {
            assert!(["", "0\n"].contains(&&*read("status")), "QEMU did not start: {}", read("err"));
            listener.accept().ok()
        });
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream
    };
    let mut machine = Machine { serial: accept(serial), qmp: BufReader::new(accept(qmp)) };
    let mut answers = vec![machine.guest_answer(), machine.monitor(&json!({"execute": "qmp_capabilities"}))];
    answers.extend(case.steps.iter().map(|step| machine.carry_out(step)));
    if case.is_daemon {
        wait_for("QEMU to detach", || read("status").ends_with('\n').then_some(()));
    }
    let pid = Pid::from_raw(read("images/pid").trim().parse().unwrap()).unwrap();
    machine.end(case.ending, pid);
    wait_for("the end of QEMU", || (!is_running(pid) && read("status").ends_with('\n')).then_some(()));
    // After SIGKILL, the writes arrive only by the end of `heddle exec`.
    let copy = || shell(dir, "cp -r images result");
    if case.ending != Ending::Kill {
        copy();
    }
    let output = harness.wait_with_output();
    if case.ending == Ending::Kill {
        copy();
    }
    // A stand-in repairs a dirty image silently. The message about a signal names its sender.
    let is_repair =
        |line: &str| ["ERROR ", "Rebuilding ", "Repairing "].iter().any(|word| line.starts_with(word));
    let stderr = read("err");
    let stderr = stderr.lines().filter(|line| !is_repair(line));
    let stderr = stderr.map(|line| line.split(" from pid ").next().unwrap().into()).collect();
    (Observed { status: read("status"), stdout: read("out"), stderr, answers }, output)
}

struct Machine {
    serial: UnixStream,
    qmp: BufReader<UnixStream>,
}

impl Machine {
    fn carry_out(&mut self, step: &Step) -> String {
        match step {
            Step::Monitor(command) => self.monitor(command),
            Step::Guest { .. } => {
                self.serial.write_all(&step.request()).unwrap();
                self.guest_answer()
            }
        }
    }

    fn guest_answer(&mut self) -> String {
        let mut answer = [0; 8];
        self.serial.read_exact(&mut answer).expect("the guest answers");
        format!("status {}, checksum {:02x?}", answer[0], &answer[4..])
    }

    fn monitor(&mut self, command: &Value) -> String {
        writeln!(self.qmp.get_mut(), "{command}").unwrap();
        let mut lines = (&mut self.qmp).lines().map(Result::unwrap);
        lines.find(|line| line.starts_with(r#"{"return""#) || line.starts_with(r#"{"error""#)).unwrap()
    }

    fn end(&mut self, ending: Ending, pid: Pid) {
        match ending {
            Ending::Guest(operation) => {
                self.serial.write_all(&[operation as u8, 0, 0, 0, 0, 0, 0, 0]).unwrap()
            }
            Ending::Quit => self.qmp.get_mut().write_all(br#"{"execute": "quit"}"#).unwrap(),
            Ending::Terminate => kill_process(pid, Signal::TERM).unwrap(),
            Ending::Kill => kill_process(pid, Signal::KILL).unwrap(),
        }
    }
}

/// Returns whether a process exists and is not a zombie.
fn is_running(pid: Pid) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
    stat.is_ok_and(|stat| !stat.contains(") Z "))
}

fn wait_for<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = check() {
            return value;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out while waiting for {what}");
        std::thread::sleep(Duration::from_millis(2));
    }
}
