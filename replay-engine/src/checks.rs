//! The two values that detect a divergence: a running checksum of the registers, and a history digest that
//! chains all state digests and events.
//!
//! Both depend on the whole execution so far, so they reveal a divergence even if the machine states become
//! equal again later.

use crate::machine::hart::Hart;
use heddle_proto::{Body, Event, Hash, QemuEvent};
use serde::{Deserialize, Serialize};

/// Checksums that accumulate over an execution.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checks {
    /// A checksum of the pc and registers, updated at every event and at each periodic state check.
    pub running: u64,
    /// A hash of all state digests and events up to the most recent digest event.
    pub history: Hash,
    /// A hash chain of the events since the most recent digest event.
    pub recent_events: Hash,
}

impl Checks {
    /// Adds `event` and the current registers of `hart` to the checksums.
    pub fn event(&mut self, event: &Event, hart: &Hart) {
        self.fold(hart);
        let mut bytes = Vec::with_capacity(64);
        bytes.extend_from_slice(&self.recent_events.0);
        bytes.extend_from_slice(&event.icount.to_le_bytes());
        bytes.extend_from_slice(&[event.body.code(), event.role as u8]);
        match &event.body {
            Body::Clock { value, .. } => bytes.extend_from_slice(&value.to_le_bytes()),
            Body::Async(event) => match event {
                heddle_proto::AsyncEvent::BottomHalf { id } | heddle_proto::AsyncEvent::Block { id } => {
                    bytes.extend_from_slice(&id.to_le_bytes());
                }
                heddle_proto::AsyncEvent::Char { data } => bytes.extend_from_slice(data),
            },
            Body::Shutdown { code } => bytes.extend_from_slice(&code.to_le_bytes()),
            Body::Qemu(
                QemuEvent::Net { data, .. }
                | QemuEvent::CharRead { data, .. }
                | QemuEvent::Random { data, .. },
            ) => bytes.extend_from_slice(data),
            // The remaining QEMU events never occur on the built-in machine.
            Body::Qemu(_) | Body::Checkpoint(_) | Body::Check { .. } | Body::Digest { .. } | Body::End => {}
        }
        self.recent_events = Hash::of(&bytes);
    }

    /// Mixes the pc and registers of `hart` into the running checksum.
    pub fn fold(&mut self, hart: &Hart) {
        self.running = (self.running.rotate_left(9) ^ hart.checksum()).wrapping_mul(0x2545_f491_4f6c_dd1d);
    }

    /// Extends the history digest with the state digest `root` and the events since the previous call, and
    /// returns the new value.
    pub fn digest(&mut self, root: Hash) -> Hash {
        self.history = Hash::of(&[self.history.0, self.recent_events.0, root.0].concat());
        self.recent_events = Hash::ZERO;
        self.history
    }
}
