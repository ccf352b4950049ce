//! A stand-in takes the place of a `qemu-system-*` program, and records the guest that a test harness starts with it.
//!
//! ```text
//! harness > script > front > recorder > QEMU
//!                      \ real QEMU, for a query or a line that cannot be recorded
//! ```
//!
//! The *front* has the process id, the terminal and the standard streams that the harness knows. It exits as soon as QEMU
//! has. The *recorder* is in its own process group, so it can seal the recording after that, even if the harness has
//! killed the front. With `-daemonize`, the front exits early, and a *daemon* has the process id instead.

mod channel;
pub mod cover;
pub mod daemon;
pub mod front;
mod link;
pub mod naming;
pub mod outage;
mod pending_writes;
mod pid_file;
pub mod recorder;
pub mod report;
pub mod script;
pub mod test_name;

use heddle_node::host::user_settings;
use heddle_node::qemu::install::builds::{PROBE_VARIABLE, STAND_IN_ANSWER};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus};

/// Answers a probe, and returns whether there was one. A wrapper that calls Heddle must not be taken for a real QEMU.
pub fn answer_probe() -> bool {
    let is_probe = std::env::var_os(PROBE_VARIABLE).is_some();
    if is_probe {
        println!("{STAND_IN_ANSWER}");
    }
    is_probe
}

/// Returns the exit code of a child process. If a signal ended the child, ends this process with the same signal.
pub fn exit_like(status: ExitStatus) -> u8 {
    let Some(signal) = status.signal() else { return status.code().unwrap_or(1) as u8 };
    // This process may have a handler for the signal, and only a new program starts without handlers.
    let _error = user_settings::exec(
        Command::new("/bin/sh")
            .arg("-c")
            .arg(format!("ulimit -c 0; kill -{signal} $$; exit {}", 128 + signal)),
    );
    128 + signal as u8
}
