//! The process that a harness takes for QEMU after `-daemonize` has made the front exit.
//!
//! The PID file must not name the recorder, because the guest's disk writes would be lost if the harness killed it. It
//! names this child of the recorder, which passes on signals, and exits when the recorder closes its standard input.

use crate::exit::{OK, UNEXPECTED};
use crate::output::eprint_line;
use crate::process::signals::Signals;
use anyhow::{Context, Result};
use heddle_node::host::user_settings::close_inherited_files;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process};
use std::io::Read;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{ChildStdin, Command, Stdio};
use std::thread::JoinHandle;

/// The first argument with which the recorder starts the daemon.
pub const ENTER: &str = "stand-in-daemon";

/// The recorder's handle to the daemon.
pub struct Daemon {
    pub pid: Pid,
    input: ChildStdin,
    reaper: JoinHandle<()>,
}

impl Daemon {
    /// Starts the daemon. If it is killed, this process gets SIGTERM, as it does if a front is killed.
    ///
    /// The daemon ignores `qemu` and `arguments`. They are on its command line for `pgrep -f` and `pkill -f`.
    pub fn start(qemu: &Path, arguments: &[String]) -> Result<Daemon> {
        let mut child = Command::new("/proc/self/exe")
            .arg0("heddle")
            .arg(ENTER)
            .arg(qemu)
            .args(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .process_group(0)
            .spawn()
            .context("cannot start the process for -daemonize")?;
        let input = child.stdin.take().context("the daemon has no standard input")?;
        let mut output = child.stdout.take().context("the daemon has no standard output")?;
        output.read_exact(&mut [0]).context("the process for -daemonize did not start")?;
        let pid = Pid::from_child(&child);
        let reaper = std::thread::spawn(move || {
            if !child.wait().is_ok_and(|status| status.success()) {
                let _ = kill_process(getpid(), Signal::TERM);
            }
        });
        Ok(Daemon { pid, input, reaper })
    }

    /// Returns whether the daemon has been killed.
    pub fn is_dead(&self) -> bool {
        rustix::process::test_kill_process(self.pid).is_err()
    }

    /// Makes the daemon exit, and waits for that.
    pub fn stop(self) {
        drop(self.input);
        let _ = self.reaper.join();
    }
}

/// Runs the daemon.
pub fn main() -> u8 {
    close_inherited_files();
    let run =
        || tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(relay_signals());
    run().unwrap_or_else(|error| {
        eprint_line(format_args!("heddle: {error:#}"));
        UNEXPECTED
    })
}

async fn relay_signals() -> Result<u8> {
    let recorder = getppid().context("the recorder has exited")?;
    let mut signals = Signals::catch()?;
    // The recorder waits for this line, so that no signal arrives before the handlers are installed.
    println!();
    let mut closed = tokio::task::spawn_blocking(|| std::io::stdin().read(&mut [0]));
    loop {
        tokio::select! {
            // The recorder may have exited already.
            signal = signals.next() => drop(kill_process(recorder, signal)),
            _ = &mut closed => return Ok(OK),
        }
    }
}
