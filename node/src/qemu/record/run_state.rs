//! Decides what QEMU's run state means for a recording.
//!
//! Heddle makes QEMU pause instead of exiting when the guest powers off, in order to save the final state. It must
//! therefore work out by itself when, and with which code, QEMU would have exited.

use heddle_qemu::command::Plan;

/// The consequence of a run state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    /// The recording continues.
    Continues,
    /// The guest has ended.
    Ended,
    /// QEMU has stopped the guest because of an error on the host.
    HostError,
}

/// The options that determine when QEMU exits.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ExitRules {
    /// Whether a harness expects QEMU to stay alive whenever plain QEMU would.
    is_stand_in: bool,
    outlives_guest: bool,
    pauses_on_panic: bool,
    fails_on_panic: bool,
}

impl ExitRules {
    pub(super) fn new(plan: &Plan) -> ExitRules {
        let has_action =
            |action| plan.arguments.windows(2).any(|pair| pair[0] == "-action" && pair[1].contains(action));
        ExitRules {
            is_stand_in: plan.lifecycle.is_stand_in,
            outlives_guest: plan.lifecycle.outlives_guest,
            pauses_on_panic: has_action("panic=pause"),
            fails_on_panic: has_action("panic=exit-failure"),
        }
    }

    /// Returns whether QEMU would exit with 1 after a panic.
    pub(super) fn fails_on_panic(&self) -> bool {
        self.fails_on_panic && !self.outlives_guest
    }

    /// Interprets a result of `query-status`.
    pub(super) fn progress(&self, state: &str) -> Progress {
        match state {
            "prelaunch" | "running" | "paused" | "debug" | "suspended" => Progress::Continues,
            "io-error" | "internal-error" => Progress::HostError,
            _ if self.outlives_guest => Progress::Continues,
            "guest-panicked" if !self.pauses_on_panic => Progress::Ended,
            "shutdown" => Progress::Ended,
            _ if self.is_stand_in => Progress::Continues,
            _ => Progress::Ended,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stand_in_exits_only_when_qemu_would() {
        let plain = ExitRules { is_stand_in: true, ..ExitRules::default() };
        for (rules, state, progress) in [
            (plain, "shutdown", Progress::Ended),
            (plain, "guest-panicked", Progress::Ended),
            (plain, "watchdog", Progress::Continues),
            (plain, "io-error", Progress::HostError),
            (ExitRules { outlives_guest: true, ..plain }, "shutdown", Progress::Continues),
            (ExitRules { pauses_on_panic: true, ..plain }, "guest-panicked", Progress::Continues),
            (ExitRules::default(), "watchdog", Progress::Ended),
        ] {
            assert_eq!(rules.progress(state), progress, "{state} with {rules:?}");
        }
    }
}
