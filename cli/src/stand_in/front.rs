//! The process that a harness takes for QEMU. It relays signals and the standard streams, and exits as QEMU does.

use super::channel::{Message, encode_arguments};
use super::script::Script;
use super::{cover, exit_like, recorder, report};
use crate::exit::UNEXPECTED;
use crate::output::eprint_line;
use crate::process::signals::Signals;
use crate::terminal::RawTerminal;
use anyhow::{Context, Result};
use heddle_node::control::spool::Spool;
use heddle_node::host::user_settings;
use heddle_qemu::command::StdinUse;
use heddle_qemu::query::is_query;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, getpgrp, kill_process};
use rustix::termios::tcgetpgrp;
use std::ffi::OsString;
use std::io::{BufReader, Write};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The time that a reader gets to take the remaining output after a signal has ended QEMU.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between checks whether this process has moved to its terminal's foreground.
const FOREGROUND_POLL: Duration = Duration::from_millis(100);

/// Runs the stand-in. `arguments` are the script's path followed by QEMU's arguments.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> u8 {
    if super::answer_probe() {
        return UNEXPECTED;
    }
    let path = arguments.next().unwrap_or_default();
    run(path.as_ref(), &arguments.collect::<Vec<_>>()).unwrap_or_else(|error| {
        eprint_line(format_args!("heddle: {error:#}"));
        UNEXPECTED
    })
}

fn run(path: &Path, arguments: &[OsString]) -> Result<u8> {
    let script = Script::load(path)?;
    let path = &cover::uncover(&script, path)?;
    // If the real QEMU is a wrapper that searches the `PATH`, it must not find a stand-in again.
    let search_path = std::env::var_os("PATH").and_then(|dirs| {
        let is_ours = |dir: &Path| {
            Some(dir) == path.parent() || script.run_dir.as_ref().is_some_and(|run| dir.starts_with(run))
        };
        let others = std::env::split_paths(&dirs).filter(|dir| !is_ours(dir));
        Some(("PATH", std::env::join_paths(others).ok()?))
    });
    let texts: Vec<String> = arguments.iter().map(|argument| argument.to_string_lossy().into()).collect();
    if !is_query(&texts) {
        let (socket, recorder_end) = UnixStream::pair().context("cannot create a socket")?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let signals = runtime.block_on(async { Signals::catch() })?;
        // The command is a temporary, so that this process does not keep the recorder's end of the socket open.
        let recorder = Command::new("/proc/self/exe")
            .arg0("heddle")
            .arg(recorder::ENTER)
            .envs(search_path.clone())
            .envs(&script.settings.environment)
            // A harness that is written in Rust sets this variable for itself.
            .env_remove("RUST_LOG")
            .stdin(OwnedFd::from(recorder_end))
            .stdout(Stdio::null())
            .stderr(report::open_log(script.run_dir.as_deref()).map_or_else(Stdio::null, Stdio::from))
            .process_group(0)
            .spawn()
            .context("cannot start the recorder")?;
        let line = [path.as_os_str()].into_iter().chain(arguments.iter().map(OsString::as_os_str));
        (&socket).write_all(&encode_arguments(line)).context("cannot send the arguments to the recorder")?;
        if let Some(status) = runtime.block_on(relay(socket, Pid::from_child(&recorder), signals))? {
            return Ok(exit_like(status));
        }
    }
    let error = user_settings::exec(Command::new(&script.qemu).args(arguments).envs(search_path));
    Err(error).with_context(|| format!("cannot start {}", script.qemu.display()))
}

/// Relays signals and streams until QEMU has ended, and returns its status. Returns `None` if the guest must run on
/// plain QEMU.
async fn relay(socket: UnixStream, recorder: Pid, mut signals: Signals) -> Result<Option<ExitStatus>> {
    let socket = Arc::new(socket);
    let (mut messages, mut flushed) = receive(socket.clone())?;
    let mut _terminal = None;
    let mut signal = None::<Signal>;
    let by_signal = |signal: Signal| ExitStatus::from_raw(signal.as_raw());
    let status = loop {
        tokio::select! {
            received = signals.next() => {
                signal = Some(received);
                // The recorder may have exited already.
                let _ = kill_process(recorder, received);
            }
            message = messages.recv() => match message {
                Some(Message::RunPlain) => return Ok(signal.map(by_signal)),
                Some(Message::Exit(status)) => break status,
                Some(Message::Started(used)) if used != StdinUse::Unused => {
                    if used != StdinUse::Cooked {
                        _terminal = RawTerminal::enter(used == StdinUse::WithSignals);
                    }
                    let socket = socket.clone();
                    std::thread::spawn(move || forward_stdin(&socket, used));
                }
                Some(_) => {}
                None => break signal.map(by_signal).context("the process that records QEMU has died")?,
            },
        }
    };
    if signal.is_none() {
        tokio::select! {
            _ = &mut flushed => return Ok(Some(status)),
            _ = signals.next() => {}
        }
    }
    let _is_flushed = tokio::time::timeout(FLUSH_TIMEOUT, flushed).await;
    Ok(Some(status))
}

/// Receives the recorder's messages, and writes QEMU's output. Returns the other messages, and a channel that closes
/// when all output has been written.
fn receive(socket: Arc<UnixStream>) -> Result<(mpsc::UnboundedReceiver<Message>, oneshot::Receiver<()>)> {
    let (control, messages) = mpsc::unbounded_channel();
    let (is_writing, flushed) = oneshot::channel();
    let spool = Spool::start(|is_stdout, bytes| match is_stdout {
        true => write_all(std::io::stdout().as_fd(), bytes),
        false => write_all(std::io::stderr().as_fd(), bytes),
    })
    .context("cannot start a thread")?;
    std::thread::spawn(move || {
        let mut socket = BufReader::new(&*socket);
        while let Ok(message) = Message::read(&mut socket) {
            match message {
                Message::Stdout(bytes) => spool.push(true, &bytes),
                Message::Stderr(bytes) => spool.push(false, &bytes),
                Message::Started(_) => drop(control.send(message)),
                Message::RunPlain | Message::Exit(_) => {
                    drop(control.send(message));
                    break;
                }
            }
        }
        drop(control);
        spool.flush();
        drop(is_writing);
    });
    Ok((messages, flushed))
}

/// Writes to a stream that may be non-blocking. Like QEMU, ignores a reader that has gone.
fn write_all(stream: BorrowedFd, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        match rustix::io::write(stream, bytes) {
            Ok(written) => bytes = &bytes[written..],
            Err(Errno::AGAIN | Errno::INTR) => drop(poll(&mut [PollFd::new(&stream, PollFlags::OUT)], None)),
            Err(_) => return,
        }
    }
}

/// Sends standard input, which may be non-blocking, to the recorder, and then passes on its end.
fn forward_stdin(mut socket: &UnixStream, used: StdinUse) {
    let stdin = std::io::stdin();
    let mut buffer = [0; 4096];
    loop {
        // Reading a terminal from the background stops the process. Plain QEMU reads only when its guest does.
        while used == StdinUse::Cooked && tcgetpgrp(&stdin).is_ok_and(|group| group != getpgrp()) {
            std::thread::sleep(FOREGROUND_POLL);
        }
        match rustix::io::read(&stdin, &mut buffer) {
            Ok(count @ 1..) if socket.write_all(&buffer[..count]).is_ok() => {}
            Err(Errno::AGAIN | Errno::INTR) => drop(poll(&mut [PollFd::new(&stdin, PollFlags::IN)], None)),
            _ => break,
        }
    }
    // The recorder may have exited already.
    let _ = socket.shutdown(Shutdown::Write);
}
