//! Decides how much of the host a QEMU may use on its guest's behalf.
//!
//! Only the recording of a user's own guest runs without a sandbox. Its QEMU moves to the user's working directory
//! (`tap/directory.rs`), and serves semihosting requests for files and commands (`tap/semihosting.rs`).

use crate::qemu::process::Launch;
use crate::qemu::process::ring::{Ring, Semihosting, TapMode};
use anyhow::{Result, ensure};
use heddle_qemu::semihosting;
use std::process::Command;

fn is_own(launch: &Launch) -> bool {
    launch.mode == TapMode::Record && launch.sandbox.is_none()
}

/// Returns whether QEMU must be able to start programs, because its guest may use `SYS_SYSTEM`.
pub(super) fn may_run_commands(launch: &Launch) -> bool {
    is_own(launch) && semihosting::is_enabled(&launch.arguments)
}

/// Tells the tap what the QEMU that `command` starts may access.
pub(super) fn configure(launch: &Launch, ring: &Ring, command: &mut Command) -> Result<()> {
    let is_own = is_own(launch);
    if is_own && let Ok(directory) = std::env::current_dir() {
        command.env("HEDDLE_TAP_DIRECTORY", directory);
    } else {
        command.env_remove("HEDDLE_TAP_DIRECTORY");
    }
    // QEMU calls the socket `gdb`, unless the option names an existing one.
    let debugger = launch.arguments.windows(2).rfind(|pair| pair[0] == "-gdb");
    command.envs(debugger.map(|pair| ("HEDDLE_TAP_GDB", pair[1].strip_prefix("chardev:").unwrap_or("gdb"))));
    if semihosting::is_enabled(&launch.arguments) {
        ring.enable_semihosting(if is_own { Semihosting::WithHostAccess } else { Semihosting::Confined })?;
    }
    Ok(())
}

/// Fails if the recorded `arguments` enable semihosting, but the tap would not intercept the guest's requests in a
/// QEMU for the architecture `arch`.
pub(crate) fn check_semihosting(arguments: &[String], arch: &str, is_tapped: bool) -> Result<()> {
    if !semihosting::is_enabled(arguments) {
        return Ok(());
    }
    ensure!(semihosting::is_supported(arch), "cannot record or replay semihosting for {arch} guests");
    ensure!(
        is_tapped,
        "cannot record or replay semihosting with a QEMU that does not load Heddle's tap library; use a QEMU that \
         is dynamically linked with glibc"
    );
    Ok(())
}
