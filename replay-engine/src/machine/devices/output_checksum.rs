//! A running checksum of a device's output, which replays compare with the recording.

use crate::stored::stored;
use serde::Serialize;

/// A checksum of all output of one device. Snapshots include the checksum, so it continues correctly after a
/// restore.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct OutputChecksum {
    /// An order-dependent checksum of the bytes sent.
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    pub fold: u64,
    /// The number of bytes sent.
    pub bytes: u64,
}

stored!(OutputChecksum { fold, bytes });

impl OutputChecksum {
    /// Adds one output byte to the checksum.
    pub fn add_byte(&mut self, byte: u8) {
        self.bytes = self.bytes.wrapping_add(1);
        self.mix(u64::from(byte));
    }

    /// Adds a network frame to the checksum, including its length so that frame boundaries matter.
    pub fn add_frame(&mut self, frame: &[u8]) {
        frame.iter().for_each(|byte| self.add_byte(*byte));
        self.mix(1 << 32 | frame.len() as u64);
    }

    /// Returns this checksum combined with the checksum of another device.
    pub fn combine(mut self, other: OutputChecksum) -> OutputChecksum {
        self.mix(other.fold);
        self
    }

    fn mix(&mut self, value: u64) {
        self.fold = (self.fold.rotate_left(7) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}
