//! RISC-V privilege modes.

use crate::stored::stored_whole;
use serde::{Deserialize, Serialize};

/// A privilege mode. The discriminant is its architectural encoding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[repr(u8)]
#[allow(missing_docs)]
pub enum Privilege {
    User = 0,
    Supervisor = 1,
    Machine = 3,
}

stored_whole!(Privilege);

impl Privilege {
    /// Decodes a mode from the low two bits, as stored in `mstatus.MPP`. That field never holds the reserved
    /// value 2.
    pub fn from_bits(bits: u64) -> Privilege {
        match bits & 3 {
            0 => Privilege::User,
            1 => Privilege::Supervisor,
            _ => Privilege::Machine,
        }
    }
}
