//! The ways in which the run of a recording QEMU can end.

use crate::control::console::{Cutoff, GuestEnd};
use heddle_proto::{Hash, Position};
use std::process::ExitStatus;

/// The result of a finished recording.
pub(super) struct Finished {
    pub(super) end: Position,
    pub(super) digest: Option<Hash>,
    pub(super) exit_code: u16,
    pub(super) is_truncated: bool,
    pub(super) guest_end: GuestEnd,
    pub(super) has_crashed: bool,
    pub(super) cutoff: Option<Cutoff>,
    pub(super) snapshots: u64,
    pub(super) cpu_seconds: f64,
}

/// The reasons why a recording can fail before the guest has run.
#[derive(Debug, thiserror::Error)]
pub(super) enum StartError {
    #[error("cannot start QEMU")]
    Launch,
    #[error("QEMU exited before starting the guest ({0}){separator}{1}", separator = if .1.is_empty() { "" } else { ": " })]
    Ended(ExitStatus, String),
    /// An option needs snapshots while the guest runs, but QEMU cannot save this machine's state.
    #[error("cannot use {option} because QEMU cannot save this machine's state: {reasons}")]
    CannotSave { option: &'static str, reasons: String },
}
