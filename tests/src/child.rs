//! Starts the processes of all tests, with a deadline, bounded output and kill-on-drop.

use crate::count;
use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use std::collections::{BTreeSet, VecDeque};
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The limit on the output of one stream that the test has not read yet.
const MAX_UNREAD_BYTES: usize = 64 << 20;
/// How much of the end of each stream a panic shows.
const TAIL_BYTES: usize = 4096;
/// The longest time that an operation blocks before it checks the limits again.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time between two checks of whether a process has exited.
const EXIT_INTERVAL: Duration = Duration::from_millis(5);
/// How long dropping a child waits for the killed process to exit.
const REAP_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// A child process of a test. It stays in the test's process group, unless its command says otherwise.
///
/// - A test may wait for one child for eight minutes in total, or two hours with `HEDDLE_FULL`. Waiting for its
///   exit, reading its output and writing its input all count. Other time does not, so a server may run for as long
///   as the test does. At the deadline, the process and its descendants are killed and the test panics.
/// - Threads drain piped output, so the process never blocks on it. The test panics if a stream has more than
///   64 MiB of unread output.
/// - Dropping the child kills the process, but not its descendants, and reaps it.
pub struct Child {
    process: std::process::Child,
    /// The exit status once the process is reaped. From then on, its id may belong to another process.
    status: Option<ExitStatus>,
    command_line: String,
    stdout: Option<Stream>,
    stderr: Option<Stream>,
    /// How much longer the test may wait for this process.
    time_left: Duration,
}

impl Child {
    /// Starts `command`, or panics. As with [`Command::spawn`], standard streams are inherited by default.
    pub fn spawn(command: &mut Command) -> Child {
        Child::try_spawn(command).unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"))
    }

    /// Like [`Child::spawn`], but returns an error if the program cannot be started.
    pub fn try_spawn(command: &mut Command) -> io::Result<Child> {
        let mut child = Child::start(command)?;
        child.stdout.iter_mut().for_each(Stream::drain);
        Ok(child)
    }

    /// Like [`Child::spawn`], but pipes standard output and reads it only when the test does. This is for tests
    /// of a slow reader or a closed pipe.
    pub fn spawn_undrained(command: &mut Command) -> Child {
        let child = Child::start(command.stdout(Stdio::piped()));
        child.unwrap_or_else(|error| panic!("cannot start {command:?}: {error}"))
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Sends a signal to this process only.
    pub fn signal(&self, signal: Signal) {
        assert_eq!(self.status, None, "cannot signal {}: it has exited", self.command_line);
        kill_process(Pid::from_child(&self.process), signal).unwrap();
    }

    /// Sends SIGKILL to this process only, unless it has exited, and reaps it.
    pub fn kill(&mut self) {
        self.process.kill().unwrap();
        self.wait();
    }

    /// Writes all of `bytes` to the piped standard input. Fails if the process has closed the pipe.
    pub fn write_input(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.block("its input to be read", |child| {
            let stdin = child.process.stdin.as_mut().expect("standard input is piped and open");
            if !bytes.is_empty() && is_ready(stdin, PollFlags::OUT) {
                match stdin.write(bytes) {
                    Ok(written) => bytes = &bytes[written..],
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(error) => return Some(Err(error)),
                }
            }
            bytes.is_empty().then_some(Ok(()))
        })
    }

    /// Returns a reader of the piped standard output.
    pub fn stdout(&mut self) -> impl Read {
        Reader { child: self, stream: |child| child.stdout.as_mut().expect("standard output is piped") }
    }

    /// Returns a reader of the piped standard error.
    pub fn stderr(&mut self) -> impl Read {
        Reader { child: self, stream: |child| child.stderr.as_mut().expect("standard error is piped") }
    }

    /// Closes the pipe of [`Child::spawn_undrained`], so that the process can no longer write to it.
    pub fn close_stdout(&mut self) {
        let stdout = self.stdout.as_mut().expect("standard output is piped");
        drop(stdout.undrained.take().expect("standard output is open and undrained"));
        stdout.shared.append(&[]);
    }

    /// Reaps the process and returns its exit status, if it has exited.
    pub fn try_wait(&mut self) -> Option<ExitStatus> {
        self.status = self.process.try_wait().unwrap();
        self.status
    }

    /// Closes standard input, and waits for the process to exit.
    pub fn wait(&mut self) -> ExitStatus {
        self.process.stdin = None;
        let started = Instant::now();
        self.block("its exit", |child| {
            let status = child.try_wait();
            if status.is_none() {
                // Short sleeps at first keep quick commands quick.
                std::thread::sleep(started.elapsed().min(EXIT_INTERVAL));
            }
            status
        })
    }

    /// Like [`Child::wait`], but also waits until the output pipes are closed, which descendants can delay.
    /// Returns the output that the test has not read yet.
    pub fn wait_with_output(mut self) -> Output {
        self.process.stdin = None;
        self.stdout.iter_mut().for_each(Stream::drain);
        self.block("the end of its output", |child| {
            child.streams().all(|stream| stream.is_closed_within(CHECK_INTERVAL)).then_some(())
        });
        let take = |stream: &Option<Stream>| stream.as_ref().map(Stream::take_unread).unwrap_or_default();
        Output { status: self.wait(), stdout: take(&self.stdout), stderr: take(&self.stderr) }
    }

    /// Waits for the same events as [`Child::wait_with_output`], without blocking the async runtime. That method
    /// then returns at once.
    pub async fn ended(&mut self) -> ExitStatus {
        self.process.stdin = None;
        self.stdout.iter_mut().for_each(Stream::drain);
        loop {
            let started = Instant::now();
            let is_closed = self.streams().all(|stream| stream.is_closed_within(Duration::ZERO));
            self.check_output_limit();
            if let Some(status) = self.try_wait().filter(|_| is_closed) {
                return status;
            }
            tokio::time::sleep(EXIT_INTERVAL).await;
            self.check_deadline(started, "its exit and the end of its output");
        }
    }

    /// Starts the process, and drains only its standard error.
    #[expect(clippy::disallowed_methods, reason = "every process of a test starts here")]
    fn start(command: &mut Command) -> io::Result<Child> {
        let mut process = command.spawn()?;
        let mut child = Child {
            stdout: process.stdout.take().map(Stream::new),
            stderr: process.stderr.take().map(Stream::new),
            process,
            status: None,
            command_line: format!("{command:?}"),
            time_left: Duration::from_secs(count(8 * 60, 2 * 60 * 60)),
        };
        child.stderr.iter_mut().for_each(Stream::drain);
        if let Some(stdin) = &child.process.stdin {
            rustix::io::ioctl_fionbio(stdin, true)?;
        }
        Ok(child)
    }

    fn streams(&self) -> impl Iterator<Item = &Stream> {
        self.stdout.iter().chain(&self.stderr)
    }

    /// Repeats `attempt`, which must block only briefly, until it returns a value or a limit is exceeded.
    fn block<T>(&mut self, awaited: &str, mut attempt: impl FnMut(&mut Child) -> Option<T>) -> T {
        loop {
            let started = Instant::now();
            let result = attempt(self);
            self.check_output_limit();
            self.check_deadline(started, awaited);
            if let Some(value) = result {
                return value;
            }
        }
    }

    /// Deducts the time since `started` from the time that is left, and fails the test if none remains.
    fn check_deadline(&mut self, started: Instant, awaited: &str) {
        self.time_left = self.time_left.saturating_sub(started.elapsed());
        if self.time_left.is_zero() {
            self.fail(&format!("timed out waiting for {awaited}"));
        }
    }

    fn check_output_limit(&self) {
        if self.streams().any(|stream| stream.shared.buffer.lock().has_overflowed) {
            self.fail(&format!("wrote more than {} MiB of unread output", MAX_UNREAD_BYTES >> 20));
        }
    }

    /// Kills the process and its descendants, and panics.
    fn fail(&self, problem: &str) -> ! {
        let root = self.status.is_none().then(|| self.id());
        let pipes = Vec::from_iter(self.streams().map(|stream| stream.proc_link.clone()));
        for id in process_tree(root, &pipes) {
            // The process may have exited meanwhile.
            let _ = kill_process(Pid::from_raw(id as i32).unwrap(), Signal::KILL);
        }
        let tail = |stream: &Option<Stream>| stream.as_ref().map_or("(not piped)".into(), Stream::tail);
        panic!(
            "{}: {problem}\nend of stdout: {}\nend of stderr: {}",
            self.command_line,
            tail(&self.stdout),
            tail(&self.stderr)
        );
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // A second panic would abort the test, so this does not use `kill`. The wait has a limit because a process
        // that is stuck in the kernel does not exit, even after SIGKILL.
        let _ = self.process.kill();
        let started = Instant::now();
        while self.try_wait().is_none() && started.elapsed() < REAP_TIMEOUT {
            std::thread::sleep(started.elapsed().min(EXIT_INTERVAL));
        }
        if !std::thread::panicking() {
            assert!(self.status.is_some(), "{} did not exit after SIGKILL", self.command_line);
            self.check_output_limit();
        }
    }
}

/// The read end of an output pipe.
struct Stream {
    /// The pipe, until a thread drains it or the test closes it.
    undrained: Option<File>,
    /// The target of the links to this pipe in `/proc/PID/fd`.
    proc_link: PathBuf,
    shared: Arc<Shared>,
}

/// The part of a [`Stream`] that its draining thread writes to.
#[derive(Default)]
struct Shared {
    buffer: Mutex<Buffer>,
    changed: Condvar,
}

#[derive(Default)]
struct Buffer {
    unread: VecDeque<u8>,
    /// The last bytes of the stream, whether or not the test has read them.
    tail: Vec<u8>,
    has_overflowed: bool,
    is_closed: bool,
}

impl Stream {
    fn new(pipe: impl Into<OwnedFd>) -> Stream {
        let pipe = File::from(pipe.into());
        let proc_link = format!("pipe:[{}]", pipe.metadata().unwrap().ino()).into();
        Stream { undrained: Some(pipe), proc_link, shared: Arc::default() }
    }

    /// Moves the pipe to a thread that reads it until it ends or the stream is dropped.
    fn drain(&mut self) {
        let Some(pipe) = self.undrained.take() else { return };
        let shared = Arc::downgrade(&self.shared);
        std::thread::spawn(move || {
            let mut bytes = vec![0; 64 << 10];
            loop {
                let length = read_pipe(&pipe, &mut bytes);
                let Some(shared) = shared.upgrade() else { return };
                shared.append(&bytes[..length]);
                if length == 0 {
                    return;
                }
            }
        });
    }

    /// Reads like [`Read::read`], but returns `None` if nothing arrives within [`CHECK_INTERVAL`].
    fn read(&mut self, bytes: &mut [u8]) -> Option<usize> {
        if bytes.is_empty() {
            return Some(0);
        }
        if let Some(pipe) = &self.undrained {
            let length = is_ready(pipe, PollFlags::IN).then(|| read_pipe(pipe, bytes))?;
            self.shared.buffer.lock().extend_tail(&bytes[..length]);
            return Some(length);
        }
        let is_waiting = |buffer: &mut Buffer| buffer.unread.is_empty() && !buffer.is_closed;
        let mut buffer = self.shared.buffer.lock();
        self.shared.changed.wait_while_for(&mut buffer, is_waiting, CHECK_INTERVAL);
        (!is_waiting(&mut buffer)).then(|| buffer.unread.read(bytes).unwrap())
    }

    fn is_closed_within(&self, timeout: Duration) -> bool {
        let mut buffer = self.shared.buffer.lock();
        self.shared.changed.wait_while_for(&mut buffer, |buffer| !buffer.is_closed, timeout);
        buffer.is_closed
    }

    fn take_unread(&self) -> Vec<u8> {
        std::mem::take(&mut self.shared.buffer.lock().unread).into()
    }

    fn tail(&self) -> String {
        String::from_utf8_lossy(&self.shared.buffer.lock().tail).into_owned()
    }
}

impl Shared {
    /// Stores the result of one read from the pipe. An empty read marks the end of the stream.
    fn append(&self, bytes: &[u8]) {
        let mut buffer = self.buffer.lock();
        buffer.is_closed |= bytes.is_empty();
        buffer.has_overflowed |= buffer.unread.len() + bytes.len() > MAX_UNREAD_BYTES;
        if !buffer.has_overflowed {
            buffer.unread.extend(bytes);
        }
        buffer.extend_tail(bytes);
        self.changed.notify_all();
    }
}

impl Buffer {
    fn extend_tail(&mut self, bytes: &[u8]) {
        self.tail.extend(bytes);
        self.tail.drain(..self.tail.len().saturating_sub(TAIL_BYTES));
    }
}

/// Reads one stream of a child under the child's deadline.
struct Reader<'a> {
    child: &'a mut Child,
    stream: fn(&mut Child) -> &mut Stream,
}

impl Read for Reader<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        Ok(self.child.block("its output", |child| (self.stream)(child).read(bytes)))
    }
}

/// Returns whether `pipe` becomes ready or is closed within [`CHECK_INTERVAL`].
fn is_ready(pipe: &impl AsFd, events: PollFlags) -> bool {
    let timeout = Timespec::try_from(CHECK_INTERVAL).unwrap();
    poll(&mut [PollFd::new(pipe, events)], Some(&timeout)) == Ok(1)
}

fn read_pipe(pipe: &File, bytes: &mut [u8]) -> usize {
    rustix::io::retry_on_intr(|| rustix::io::read(pipe, &mut *bytes)).unwrap()
}

/// Returns the ids of `root`, of the processes that hold one of `pipes`, and of all their descendants. The pipes
/// identify descendants whose parent has exited.
fn process_tree(root: Option<u32>, pipes: &[PathBuf]) -> BTreeSet<u32> {
    let parent_of = |id: u32| -> Option<u32> {
        let stat = std::fs::read(format!("/proc/{id}/stat")).ok()?;
        String::from_utf8_lossy(&stat).rsplit_once(") ")?.1.split(' ').nth(1)?.parse().ok()
    };
    let holds_pipe = |id: u32| {
        let mut files = std::fs::read_dir(format!("/proc/{id}/fd")).into_iter().flatten().flatten();
        files.any(|file| std::fs::read_link(file.path()).is_ok_and(|link| pipes.contains(&link)))
    };
    // The test holds the read ends, and so do its other children between `fork` and `exec`.
    let test = std::process::id();
    let mut parents = vec![];
    let mut pending = Vec::from_iter(root);
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        let Ok(id) = entry.file_name().to_string_lossy().parse() else { continue };
        let Some(parent) = parent_of(id) else { continue };
        parents.push((id, parent));
        if id != test && parent != test && holds_pipe(id) {
            pending.push(id);
        }
    }
    let mut tree = BTreeSet::new();
    while let Some(next) = pending.pop() {
        if tree.insert(next) {
            pending.extend(parents.iter().filter(|(_, parent)| *parent == next).map(|(id, _)| id));
        }
    }
    tree
}

/// Runs a command to completion with `input` on its standard input.
pub fn run(command: &mut Command, input: &[u8]) -> CommandOutput {
    let mut child = Child::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()));
    // The write fails if the child exits without reading its input.
    let _ = child.write_input(input);
    CommandOutput::new(child.wait_with_output())
}

/// Runs a command to completion with `stdin` as its standard input, and returns its output as bytes.
pub fn output(command: &mut Command, stdin: impl Into<Stdio>) -> Output {
    Child::spawn(command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped())).wait_with_output()
}

/// Returns whether `program --version` can be started.
pub fn is_installed(program: &str) -> bool {
    let mut command = Command::new(program);
    command.arg("--version").stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    Child::try_spawn(&mut command).map(|mut child| child.wait()).is_ok()
}

/// The exit code and output of a finished command.
pub struct CommandOutput {
    /// The exit code, or -1 if a signal killed the process.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl CommandOutput {
    pub(crate) fn new(output: Output) -> CommandOutput {
        CommandOutput {
            code: output.status.code().unwrap_or(-1),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// Parses standard output as JSON.
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.out).unwrap_or_else(|e| panic!("{e}: {} {}", self.out, self.err))
    }

    /// Returns whether the JIT executed any instruction. The command must have run with [`crate::JIT_LOG`] as
    /// `RUST_LOG`, and must have recorded or replayed in its own process.
    pub fn has_used_jit(&self) -> bool {
        let counts: Vec<&str> = self.err.split("the JIT executed ").skip(1).collect();
        assert!(!counts.is_empty(), "the command did not log its use of the JIT: {}", self.err);
        counts.iter().any(|count| !count.starts_with("0 "))
    }

    /// Asserts that the command exited with `code`, and returns `self`.
    pub fn expect(self, code: i32) -> CommandOutput {
        assert_eq!(self.code, code, "stderr: {}\nstdout: {}", self.err, self.out);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};
    use std::panic::{AssertUnwindSafe, catch_unwind};

    const SHORT: Duration = Duration::from_millis(100);

    fn shell(script: &str) -> Child {
        let mut command = Command::new("sh");
        Child::spawn(command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()))
    }

    fn first_line(child: &mut Child) -> String {
        BufReader::new(child.stdout()).lines().next().unwrap().unwrap()
    }

    fn panic_message<T>(action: impl FnOnce() -> T) -> String {
        *catch_unwind(AssertUnwindSafe(action)).err().expect("the action panics").downcast().unwrap()
    }

    /// Returns whether a process exists and is not a zombie.
    fn is_running(id: &str) -> bool {
        std::fs::read_to_string(format!("/proc/{id}/stat")).is_ok_and(|stat| !stat.contains(") Z "))
    }

    fn assert_exits(id: &str) {
        let started = Instant::now();
        while is_running(id) {
            assert!(started.elapsed() < Duration::from_secs(20), "process {id} is still running");
            std::thread::sleep(EXIT_INTERVAL);
        }
    }

    #[test]
    fn every_operation_kills_the_descendants_at_the_deadline() {
        let operations: [fn(Child); 5] = [
            |mut child| _ = child.wait(),
            |child| _ = child.wait_with_output(),
            |mut child| _ = child.stdout().read(&mut [0]),
            |mut child| _ = child.write_input(&vec![0; 4 << 20]),
            |mut child| _ = tokio::runtime::Runtime::new().unwrap().block_on(child.ended()),
        ];
        for operation in operations {
            let mut child = shell("sleep 60 > /dev/null & echo $!; wait");
            let grandchild = first_line(&mut child);
            child.time_left = SHORT;
            let message = panic_message(|| operation(child));
            assert!(message.contains("timed out") && message.contains("sleep 60"), "{message}");
            assert!(message.contains(&format!("end of stdout: {grandchild}")), "{message}");
            assert_exits(&grandchild);
        }
    }

    #[test]
    fn deadline_kills_an_orphan_that_holds_the_pipe() {
        let mut child = shell("sleep 60 & echo $!");
        let orphan = first_line(&mut child);
        assert!(child.wait().success());
        child.time_left = SHORT;
        assert!(panic_message(|| child.wait_with_output()).contains("timed out"));
        assert_exits(&orphan);
    }

    #[test]
    fn deadline_counts_only_time_spent_waiting() {
        let mut child = shell("read line");
        child.time_left = SHORT;
        std::thread::sleep(2 * SHORT);
        assert_eq!(child.try_wait(), None);
        assert_eq!(child.time_left, SHORT);
    }

    #[test]
    fn endless_output_fails_the_test() {
        let message = panic_message(|| shell("exec cat /dev/zero").wait());
        assert!(message.contains("more than 64 MiB"));
    }

    #[test]
    fn drop_reaps_the_process_and_spares_its_descendants() {
        let mut child = shell("sleep 60 & echo $!; wait");
        let grandchild = first_line(&mut child);
        let id = child.id();
        drop(child);
        assert!(!std::fs::exists(format!("/proc/{id}")).unwrap());
        assert!(is_running(&grandchild));
        kill_process(Pid::from_raw(grandchild.parse().unwrap()).unwrap(), Signal::KILL).unwrap();
    }

    #[test]
    fn large_input_and_output_do_not_deadlock() {
        let input = "warp and weft\n".repeat(300_000);
        assert!(run(&mut Command::new("cat"), input.as_bytes()).expect(0).out == input);
        run(&mut Command::new("true"), input.as_bytes()).expect(0);
    }

    #[test]
    fn undrained_output_waits_for_the_reader() {
        let start = || Child::spawn_undrained(Command::new("head").args(["-c", "4000000", "/dev/zero"]));
        let mut late = start();
        late.stdout().read_exact(&mut [0; 10]).unwrap();
        assert_eq!(late.wait_with_output().stdout.len(), 3_999_990);

        let mut closed = start();
        closed.stdout().read_exact(&mut [0; 10]).unwrap();
        closed.close_stdout();
        assert!(!closed.wait().success());
    }
}
