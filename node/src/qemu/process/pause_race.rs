//! Corrects QEMU's run state after a pause has overtaken a request of the guest.
//!
//! QEMU's main loop runs monitor commands before it handles a pending shutdown, panic or reset. After `stop`, a guest that
//! has ended therefore stays `paused`, and `cont` would run it past its end. Only QMP's events show what has happened.
//! A guest that anyone resets during a pause becomes `prelaunch`, as if it had never started.

use serde_json::Value;

/// The guest's requests since it was last resumed.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// The run state to which the first request for a stop leads.
    stopped_as: Option<&'static str>,
    /// Whether QEMU has ever reported a running guest.
    has_run: bool,
}

impl Requests {
    /// Processes a QMP event.
    pub(super) fn push(&mut self, name: &str, data: &Value) {
        let state = match name {
            "RESUME" | "RESET" if data["guest"] != true => {
                self.stopped_as = None;
                return;
            }
            "SHUTDOWN" if data["guest"] == true => "shutdown",
            "GUEST_PANICKED" if data["action"] != "run" => "guest-panicked",
            "WATCHDOG" if data["action"] == "pause" => "watchdog",
            _ => return,
        };
        self.stopped_as.get_or_insert(state);
    }

    /// Returns the state that QEMU would report if it had handled the requests before the pause.
    pub(super) fn correct<'a>(&mut self, reported: &'a str) -> &'a str {
        match reported {
            "paused" => self.stopped_as.unwrap_or(reported),
            "prelaunch" if self.has_run => self.stopped_as.unwrap_or("paused"),
            "running" => {
                // QEMU delays repeated `WATCHDOG` events, so one can follow the `RESUME` that has ended its pause.
                *self = Requests { stopped_as: None, has_run: true };
                reported
            }
            _ => reported,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn requests_of_the_guest_precede_a_pause() {
        let guest = |name| (name, json!({ "guest": true }));
        let host = |name| (name, json!({ "guest": false }));
        let action = |name, action| (name, json!({ "action": action }));
        for (events, reported, state) in [
            (vec![guest("SHUTDOWN")], "paused", "shutdown"),
            (vec![host("SHUTDOWN")], "paused", "paused"),
            (vec![action("GUEST_PANICKED", "poweroff"), guest("SHUTDOWN")], "paused", "guest-panicked"),
            (vec![action("GUEST_PANICKED", "run")], "paused", "paused"),
            (vec![action("WATCHDOG", "pause")], "paused", "watchdog"),
            (vec![action("WATCHDOG", "pause"), ("RESUME", Value::Null)], "paused", "paused"),
            (vec![guest("RESET")], "prelaunch", "paused"),
            (vec![guest("RESET")], "running", "running"),
            (vec![guest("SHUTDOWN"), host("RESET")], "prelaunch", "paused"),
            (vec![action("WATCHDOG", "pause"), guest("RESET")], "prelaunch", "watchdog"),
            (vec![], "prelaunch", "paused"),
        ] {
            let mut requests = Requests::default();
            assert_eq!(requests.correct("prelaunch"), "prelaunch");
            requests.push("WATCHDOG", &json!({ "action": "pause" }));
            requests.correct("running");
            events.iter().for_each(|(name, data)| requests.push(name, data));
            assert_eq!(requests.correct(reported), state, "{events:?}");
        }
    }
}
