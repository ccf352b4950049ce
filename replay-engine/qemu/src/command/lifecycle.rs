//! Handles the options that control the QEMU process instead of the machine.

use super::{PlanMode, Planner};
use std::path::PathBuf;

/// The way in which the QEMU process starts and ends. None of this is stored in the recording.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lifecycle {
    /// Whether a harness takes the recorder for QEMU, and expects it to exit only when QEMU would.
    pub is_stand_in: bool,
    /// Whether the guest waits for the monitor command `cont` (`-S`).
    pub starts_paused: bool,
    /// Whether QEMU keeps running after the guest has powered off (`-no-shutdown`).
    pub outlives_guest: bool,
    /// Whether the stand-in detaches once QEMU is ready (`-daemonize`).
    pub is_daemon: bool,
    /// The file to which the stand-in writes its process id (`-pidfile`).
    pub pid_file: Option<PathBuf>,
}

/// Returns whether a command line has a monitor through which a user can start a paused guest.
pub(super) fn has_monitor(arguments: &[String]) -> bool {
    arguments.windows(2).any(|pair| {
        ["qmp", "qmp-pretty", "mon", "monitor"].contains(&pair[0].trim_start_matches('-'))
            && !["none", "null", "stdio", "vc"].contains(&pair[1].as_str())
    })
}

impl Planner<'_> {
    /// Handles the option `name` if it controls the process, and returns whether it did. `value` takes the option's
    /// value from the command line.
    pub(super) fn lifecycle_option<'a>(
        &mut self,
        name: &str,
        has_monitor: bool,
        value: impl FnOnce() -> Option<&'a String>,
    ) -> bool {
        let lifecycle = &mut self.plan.lifecycle;
        match (name, self.target.mode) {
            ("S", PlanMode::StandIn) => lifecycle.starts_paused = true,
            ("S", PlanMode::Adaptive | PlanMode::Strict) if has_monitor => lifecycle.starts_paused = true,
            ("no-shutdown", PlanMode::StandIn) => lifecycle.outlives_guest = true,
            ("daemonize", PlanMode::StandIn) => lifecycle.is_daemon = true,
            ("pidfile", PlanMode::StandIn) => {
                lifecycle.pid_file = value().map(PathBuf::from);
                return lifecycle.pid_file.is_some();
            }
            // Heddle always enables QEMU's system call filter.
            ("sandbox", PlanMode::StandIn) => return value().is_some(),
            _ => return false,
        }
        true
    }
}
