//! `heddle-runner test`: runs one test for nextest, logs it, and kills the processes that it leaves behind.
//!
//! nextest signals only the test's process group, which emulators and daemons leave.

use crate::log::{Log, tell};
use crate::processes::{Family, reaped_cpu_time};
use anyhow::Result;
use signal_hook::consts::{SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGXFSZ};
use signal_hook::iterator::Signals;
use std::io::{self, PipeWriter, Read, Write};
use std::path::Path;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::Instant;

/// The first argument that selects this command.
pub const MODE: &str = "test";
/// The limit on each output stream of a test, all of which nextest keeps in memory.
const OUTPUT_BYTES_MAX: u64 = 64 << 20;

/// Runs a test binary with its arguments, and returns the exit code.
///
/// The watchdog sends SIGUSR1 to end a test that uses too much memory, and SIGUSR2 for too many threads.
pub fn run(command: &[String]) -> Result<u8> {
    let mut signals = Signals::new([SIGCHLD, SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2, SIGXFSZ])?;
    let log = Log::open()?;
    let name = name(command);
    if let Some(name) = &name {
        log.write(format_args!("start {name}"));
    }
    let started = Instant::now();
    let (stdout, stdout_relay) = relay(io::stdout())?;
    let (stderr, stderr_relay) = relay(io::stderr())?;
    let mut family =
        Family::spawn(Command::new(&command[0]).args(&command[1..]).stdout(stdout).stderr(stderr))?;
    let mut stopped: Option<&str> = None;
    while stopped.is_none() && family.try_wait().is_none() {
        stopped = signals.wait().find_map(|signal| match signal {
            SIGCHLD => None,
            SIGUSR1 => Some("stopped, because the run reached its memory limit and this test used the most"),
            SIGUSR2 => Some("stopped, because the run reached its thread limit and this test used the most"),
            SIGXFSZ => Some("stopped, because it printed more than 64 MiB"),
            _ => Some("stopped, because its deadline passed or the run was cancelled"),
        });
    }
    let code = family.try_wait().filter(|_| stopped.is_none()).unwrap_or(1);
    family.kill()?;
    // All writers are gone, so the relays end.
    let _ = (stdout_relay.join(), stderr_relay.join());
    let outcome = match stopped {
        Some(why) => why.to_string(),
        None if code > 128 => format!("killed by signal {}", code - 128),
        None => format!("exit code {code}"),
    };
    if stopped.is_some() || code > 128 {
        tell(&outcome);
    }
    if let Some(name) = &name {
        let seconds = started.elapsed().as_secs_f64();
        let cpu_seconds = reaped_cpu_time().as_secs_f64();
        log.write(format_args!("end {name} after {seconds:.1} s and {cpu_seconds:.1} CPU s: {outcome}"));
    }
    Ok(code)
}

/// Returns a pipe, and a thread that copies it to `output`. At the limit the thread raises SIGXFSZ.
fn relay(mut output: impl Write + Send + 'static) -> io::Result<(PipeWriter, JoinHandle<()>)> {
    let (reader, writer) = io::pipe()?;
    let thread = std::thread::Builder::new().spawn(move || {
        let copied = io::copy(&mut (&reader).take(OUTPUT_BYTES_MAX), &mut output);
        let _ = output.flush();
        if copied.is_ok_and(|bytes| bytes == OUTPUT_BYTES_MAX) {
            let _ = signal_hook::low_level::raise(SIGXFSZ);
        }
        let _ = io::copy(&mut &reader, &mut io::sink());
    })?;
    Ok((writer, thread))
}

/// Returns the binary and the name of the test that `command` runs, or `None` if it only lists tests.
pub fn name(command: &[String]) -> Option<String> {
    let file = Path::new(command.first()?).file_name()?.to_str()?;
    let binary = file.rsplit_once('-').map_or(file, |(binary, _hash)| binary);
    let test = command.iter().skip_while(|word| *word != "--exact").nth(1)?;
    Some(format!("{binary} {test}"))
}
