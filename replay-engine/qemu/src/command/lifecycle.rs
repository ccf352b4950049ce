//! Handles the options that control the QEMU process instead of the machine.

use super::{PlanMode, Planner, Refused, refuse};
use crate::options::NO_MONITOR;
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

impl Lifecycle {
    pub(super) fn new(mode: PlanMode) -> Lifecycle {
        Lifecycle { is_stand_in: mode == PlanMode::StandIn, ..Lifecycle::default() }
    }
}

impl Planner<'_> {
    /// Handles the option `name` if it controls the process, and returns whether it did. `value` takes the option's
    /// value from the command line.
    pub(super) fn lifecycle_option<'a>(
        &mut self,
        name: &str,
        value: impl FnOnce() -> Option<&'a String>,
    ) -> bool {
        let lifecycle = &mut self.plan.lifecycle;
        match (name, self.target.mode) {
            ("S", PlanMode::StandIn | PlanMode::Adaptive | PlanMode::Strict) => {
                lifecycle.starts_paused = true
            }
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

    /// Rejects `-S` unless a monitor or a debugger can start the guest. A stand-in waits for ever in that case, as
    /// QEMU does.
    pub(super) fn check_paused_start(&self, can_be_started: bool) -> Result<(), Refused> {
        if self.plan.lifecycle.starts_paused && !can_be_started && self.target.mode != PlanMode::StandIn {
            return refuse("-S", NO_MONITOR);
        }
        Ok(())
    }
}
