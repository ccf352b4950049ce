//! Corrects QEMU's run state after a pause has overtaken a request of the guest.
//!
//! QEMU's main loop runs monitor commands before it handles a pending shutdown, panic or reset. After `stop`, a guest that
//! has ended therefore stays `paused`, and `cont` would run it past its end. A guest that has reset becomes `prelaunch`, as
//! if it waited for the user. Only QMP's events show what has happened.

use serde_json::Value;

/// The guest's requests since it was last resumed.
#[derive(Debug, Default)]
pub(super) struct Requests {
    /// The run state to which the first request for a stop leads.
    stopped_as: Option<&'static str>,
    /// Whether the latest reset was the guest's own.
    has_reset: bool,
}

impl Requests {
    /// Processes a QMP event.
    pub(super) fn push(&mut self, name: &str, data: &Value) {
        let state = match name {
            "RESUME" | "RESET" => {
                *self = Requests { stopped_as: None, has_reset: data["guest"] == true };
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
    pub(super) fn correct<'a>(&self, reported: &'a str) -> &'a str {
        match reported {
            "paused" => self.stopped_as.unwrap_or(reported),
            "prelaunch" if self.has_reset => "paused",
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
            (vec![guest("RESET"), host("RESET")], "prelaunch", "prelaunch"),
        ] {
            let mut requests = Requests::default();
            events.iter().for_each(|(name, data)| requests.push(name, data));
            assert_eq!(requests.correct(reported), state, "{events:?}");
        }
    }
}
