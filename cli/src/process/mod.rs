//! Restarts this process, and catches its signals.

pub mod signals;

use std::os::unix::process::CommandExt;
use std::process::Command;

/// Replaces this process with a new instance that has the same arguments. Returns only if that fails.
pub fn restart() -> std::io::Error {
    // `/proc/self/exe` is still the running binary even if an upgrade has replaced the file on disk.
    Command::new("/proc/self/exe").args(std::env::args_os().skip(1)).exec()
}
