//! Works out how a QEMU guest ended. QEMU's exit code does not show that, because it is 0 after a panic, a reset or a signal
//! too.

use crate::control::console::{GuestEnd, PanicWatch};
use crate::qemu::process::exit_code;
use heddle_proto::event::output::Output;
use heddle_proto::qemu::SHUTDOWN_CAUSES;
use heddle_proto::{Body, CheckpointKind, Event, QemuEvent, Role};
use serde_json::Value;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

/// The number of instructions within which a reset counts as the result of a fault. Other CPUs may run in between.
const CRASH_INSTRUCTIONS_MAX: u64 = 1_000_000;

/// Collects the signs of a guest's end from QEMU's log, its run state and its QMP events. The first sign counts. A guest
/// can end before Heddle has connected to the monitor, so QMP events alone would not do.
#[derive(Debug, Default)]
pub(super) struct EndWatch {
    logged: Option<GuestEnd>,
    reported: Option<GuestEnd>,
    /// Whether QEMU has shut the machine down. A reset under `-no-reboot` does that without logging a cause.
    is_shut_down: bool,
    has_quit: bool,
    icount: u64,
    last_exception: Option<u64>,
    /// The icount of the last exception whose delivery caused another. A triple fault has at least one.
    last_nested_exception: Option<u64>,
    /// Whether the machine was reset after a crash, and may have booted again.
    has_reset_after_crash: bool,
    panics: PanicWatch,
    /// Whether the guest has ever suspended itself.
    pub(super) has_suspended: bool,
}

impl EndWatch {
    /// Processes an event of the log.
    pub(super) fn push(&mut self, event: &Event) {
        self.has_suspended |= event.body == Body::Checkpoint(CheckpointKind::SuspendRequested);
        if let Some(Output::Write(write)) = Output::from_event(&event.body) {
            self.panics.printed(write.bytes);
        }
        self.icount = event.icount;
        if event.body == Body::Qemu(QemuEvent::Exception)
            && self.last_exception.replace(self.icount) == Some(self.icount)
        {
            self.last_nested_exception = self.last_exception;
        }
        self.has_reset_after_crash |=
            event.body == Body::Checkpoint(CheckpointKind::ResetRequested) && self.is_crashing();
        let Body::Qemu(QemuEvent::Shutdown { cause }) = event.body else { return };
        match SHUTDOWN_CAUSES.get(usize::from(cause)).copied() {
            Some("guest-panic") => self.logged = self.logged.or(Some(GuestEnd::Panic)),
            Some("guest-shutdown") => self.logged = self.logged.or(Some(GuestEnd::PowerOff)),
            Some("host-qmp-quit") => self.has_quit = true,
            _ => {}
        }
    }

    /// Processes a result of `query-status`.
    pub(super) fn push_state(&mut self, state: &str) {
        match state {
            "guest-panicked" => self.reported = self.reported.or(Some(GuestEnd::Panic)),
            "watchdog" => self.reported = self.reported.or(Some(GuestEnd::Watchdog)),
            "shutdown" => self.is_shut_down = true,
            _ => {}
        }
    }

    /// Processes a QMP event.
    pub(super) fn push_qmp(&mut self, name: &str, data: &Value) {
        self.has_reset_after_crash |= name == "WATCHDOG" && data["action"] == "reset";
        let end = match name {
            "WATCHDOG" if data["action"] == "poweroff" => GuestEnd::Watchdog,
            "SHUTDOWN" if data["reason"] == "host-signal" && !self.is_shut_down => GuestEnd::Signal,
            _ => return,
        };
        self.reported = self.reported.or(Some(end));
    }

    /// Returns the exit code that a replay must repeat, if the guest has ended QEMU. `closed_by` is the thread that closed
    /// the log.
    pub(super) fn guest_code(&self, status: ExitStatus, closed_by: Option<Role>) -> Option<u16> {
        let is_from_guest = match closed_by? {
            // QEMU aborts if a Cortex-M locks up. Any other signal comes from the host.
            Role::Vcpu => status.signal().is_none_or(|signal| signal == libc::SIGABRT),
            Role::Iothread => self.logged.is_some() && status.code().is_some(),
        };
        is_from_guest.then(|| exit_code(status))
    }

    /// Returns whether a guest with this end has ever crashed into a reset.
    pub(super) fn has_crashed(&self, end: GuestEnd) -> bool {
        self.has_reset_after_crash || (end == GuestEnd::Reset && self.is_crashing())
    }

    fn is_crashing(&self) -> bool {
        self.panics.has_panicked
            || self.last_nested_exception.is_some_and(|icount| self.icount - icount < CRASH_INSTRUCTIONS_MAX)
    }

    /// Returns the guest's end, after QEMU has exited. `was_stopped` is true if the recorder was asked to stop the guest.
    pub(super) fn finish(&self, status: ExitStatus, was_stopped: bool) -> GuestEnd {
        match self.reported.filter(|end| !(was_stopped && *end == GuestEnd::Signal)).or(self.logged) {
            // RISC-V's test device reports every exit code but 0 as a panic.
            Some(GuestEnd::Panic) if status.code().is_some_and(|code| code != 0) => GuestEnd::Exit,
            Some(end) => end,
            None if self.is_shut_down => GuestEnd::Reset,
            None if was_stopped || self.has_quit => GuestEnd::Stopped,
            // An exit device or a semihosting request ends QEMU without any sign.
            None => GuestEnd::Exit,
        }
    }
}
