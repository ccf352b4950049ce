//! Runs the user's command with stand-ins on its `PATH`, and passes on signals and input.

use crate::args::Exec;
use crate::exit::coded;
use crate::process::signals::unless_ignored;
use crate::stand_in::cover;
use crate::stand_in::script::{RUN_VARIABLE, Script, Settings};
use anyhow::{Context, Result};
use heddle_node::host::user_settings;
use heddle_node::qemu::install::discovery::{installed_qemus, is_qemu};
use parking_lot::Mutex;
use rustix::fs::{FileType, fstat};
use rustix::process::{Pid, Signal, getpgrp, kill_process};
use std::convert::Infallible;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{ChildStdin, Command, ExitStatus, Stdio};
use std::sync::{Arc, OnceLock};
use tokio::io::AsyncWriteExt;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

/// A command that may run several times.
pub struct UserCommand {
    command: Command,
    /// The standard input, if each run needs its own copy.
    input: Option<Input>,
    signals: Arc<Signals>,
    forwarding: JoinSet<()>,
}

/// The state that a command shares with the tasks that forward signals to it.
#[derive(Default)]
struct Signals {
    running: Mutex<Option<Pid>>,
    first: OnceLock<Signal>,
}

/// A pipe or a file, which is read only as far as a run asks for it, because a pipe may never end.
struct Input {
    known: Vec<u8>,
    rest: mpsc::Receiver<Vec<u8>>,
}

impl UserCommand {
    /// Writes the stand-ins into the run's directory.
    pub fn new(arguments: &Exec, run_dir: &Path) -> Result<UserCommand> {
        let write = |dir: &str, qemu: PathBuf| {
            let dir = run_dir.join(dir);
            std::fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
            Script { qemu, run_dir: Some(run_dir.into()), settings: Settings::default() }.write(&dir)
        };
        for qemu in installed_qemus() {
            write("bin", qemu)?;
        }
        let mut program = PathBuf::from(&arguments.command[0]);
        if program.components().count() > 1 && is_qemu(&program) {
            program = write("command", std::path::absolute(program)?)?;
        }
        let others = std::env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
        let search_path = [run_dir.join("bin").as_os_str(), &others].join(std::ffi::OsStr::new(":"));
        let mut command = Command::new(&program);
        if !arguments.qemu.is_empty() {
            command = Command::new("/proc/self/exe");
            command.arg(cover::ENTER).arg(run_dir).arg(program);
        }
        command.args(&arguments.command[1..]).env("PATH", search_path).env(RUN_VARIABLE, run_dir);
        let input = arguments.repeat.and_then(|_| Input::open());
        if input.is_some() {
            command.stdin(Stdio::piped());
        }
        Ok(UserCommand { command, input, signals: Arc::default(), forwarding: JoinSet::new() })
    }

    /// Returns the first signal that this process has received since the first run started.
    pub fn signal(&self) -> Option<Signal> {
        self.signals.first.get().copied()
    }

    /// Runs the command to its end.
    pub async fn run(&mut self) -> Result<ExitStatus> {
        // Install the handlers first, so that no signal leaves the command running alone.
        if self.forwarding.is_empty() {
            self.forward_signals();
        }
        let mut child = {
            let mut running = self.signals.running.lock();
            let child = user_settings::spawn(&mut self.command).map_err(|error| {
                let program = self.command.get_program().display();
                coded(cover::exit_code(&error), format!("cannot run {program}: {error}"))
            })?;
            let pid = *running.insert(Pid::from_child(&child));
            self.signal().inspect(|signal| _ = kill_process(pid, *signal));
            child
        };
        let stdin = child.stdin.take();
        let status = tokio::select! {
            status = tokio::task::spawn_blocking(move || child.wait()) => status?,
            never = Input::send(self.input.as_mut().zip(stdin)) => match never {},
        };
        self.signals.running.lock().take();
        status.context("cannot wait for the command")
    }

    fn forward_signals(&mut self) {
        for signal in [Signal::TERM, Signal::HUP, Signal::INT, Signal::QUIT] {
            let first = unless_ignored(signal);
            let signals = self.signals.clone();
            self.forwarding.spawn(async move {
                first.await;
                signals.first.get_or_init(|| signal);
                loop {
                    let running = *signals.running.lock();
                    // The terminal sends the signals of Ctrl-C and Ctrl-\ to the command itself.
                    if let Some(pid) = running
                        && !(matches!(signal, Signal::INT | Signal::QUIT) && is_in_foreground())
                    {
                        let _ = kill_process(pid, signal);
                    }
                    unless_ignored(signal).await;
                }
            });
        }
    }
}

impl Input {
    /// Starts to read standard input, unless it is a device such as a terminal.
    fn open() -> Option<Input> {
        if FileType::from_raw_mode(fstat(std::io::stdin()).ok()?.st_mode) == FileType::CharacterDevice {
            return None;
        }
        let (sender, rest) = mpsc::channel(1);
        std::thread::spawn(move || {
            let mut buffer = [0; 8192];
            while let Ok(count @ 1..) = std::io::stdin().read(&mut buffer)
                && sender.blocking_send(buffer[..count].into()).is_ok()
            {}
        });
        Some(Input { known: vec![], rest })
    }

    /// Sends the whole input to one run, and then closes its pipe.
    async fn send(target: Option<(&mut Input, ChildStdin)>) -> Infallible {
        if let Some((input, stdin)) = target
            && let Ok(mut pipe) = pipe::Sender::from_owned_fd(stdin.into())
        {
            let mut sent = 0;
            while pipe.write_all(&input.known[sent..]).await.is_ok()
                && let Some(more) = input.rest.recv().await
            {
                sent = input.known.len();
                input.known.extend(more);
            }
        }
        std::future::pending().await
    }
}

fn is_in_foreground() -> bool {
    let terminal = std::fs::File::open("/dev/tty");
    terminal.is_ok_and(|terminal| rustix::termios::tcgetpgrp(terminal).is_ok_and(|group| group == getpgrp()))
}
