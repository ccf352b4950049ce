//! The actions that a replay of a span expects of the guest's devices.

use super::{PROLOGUE_EVENTS, QemuSpan};
use heddle_proto::event::action::{Action, Watched};
use heddle_proto::event::output::Output;

/// All actions of a span, as one replay has reported them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Actions {
    pub(crate) watched: Watched,
    pub(crate) list: Vec<Placed>,
}

/// The record of an action, and the icount at which it happened.
#[derive(Clone, Debug)]
pub(crate) struct Placed {
    pub(crate) icount: u64,
    pub(crate) record: Vec<u8>,
}

impl Placed {
    pub(crate) fn action(&self) -> Option<Action<'_>> {
        match Output::decode(&self.record)? {
            Output::Action(action) => Some(action),
            _ => None,
        }
    }
}

impl QemuSpan {
    /// Returns the kinds of action that the recording has, or `None` if it is from before 0.9.0 or its QEMU has no symbols.
    pub(crate) fn watched_actions(&self) -> Option<Watched> {
        let log = if self.start.is_some() { &self.first_events } else { &self.events };
        log.iter().take(PROLOGUE_EVENTS as usize).find_map(|event| match Output::from_event(&event.body)? {
            Output::Watched(watched) => Some(watched),
            _ => None,
        })
    }
}
