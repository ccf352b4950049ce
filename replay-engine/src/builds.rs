//! Emulator builds of the built-in machine.
//!
//! A build is a machine version, optionally with an injected fault. Tests and the demo of `heddle hunt` use
//! injected faults to provoke a divergence.

use crate::machine::MachineVersion;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// An injected fault that flips one bit of one register at a given icount.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The icount at which the bit is flipped, which is the first icount at which the state differs from the
    /// recording.
    pub icount: u64,
    /// The number of the integer register, from 1 to 31.
    pub register: u8,
    /// The bit to flip, from 0 to 63.
    pub bit: u8,
}

/// A variant of the built-in emulator that a node can run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Build {
    /// The machine version.
    pub machine: MachineVersion,
    /// The injected fault, if any.
    pub fault: Option<Fault>,
}

/// The error for a build name that this binary does not provide.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("unknown emulator build {0:?}; available builds: {known} (to inject a fault, append +flip:ICOUNT:xN:BIT with plain numbers, N from 1 to 31 and BIT from 0 to 63, as in +flip:50000:x10:5)", known = available_builds())]
pub struct UnknownBuild(String);

fn available_builds() -> String {
    MachineVersion::all().map(MachineVersion::build).collect::<Vec<_>>().join(", ")
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.machine.build())?;
        match self.fault {
            None => Ok(()),
            Some(Fault { icount, register, bit }) => write!(f, "+flip:{icount}:x{register}:{bit}"),
        }
    }
}

impl FromStr for Build {
    type Err = UnknownBuild;
    fn from_str(name: &str) -> Result<Build, UnknownBuild> {
        let unknown = || UnknownBuild(name.to_string());
        let (build, flip) =
            name.split_once("+flip:").map_or((name, None), |(build, flip)| (build, Some(flip)));
        let machine = MachineVersion::all().find(|machine| machine.build() == build).ok_or_else(unknown)?;
        let Some(flip) = flip else { return Ok(Build { machine, fault: None }) };
        let parts: Vec<&str> = flip.split(':').collect();
        let [icount, register, bit] = parts[..] else { return Err(unknown()) };
        let fault = Fault {
            icount: icount.parse().map_err(|_| unknown())?,
            register: register
                .strip_prefix('x')
                .and_then(|n| n.parse().ok())
                .filter(|n| (1..=31).contains(n))
                .ok_or_else(unknown)?,
            bit: bit.parse().ok().filter(|bit| *bit < 64).ok_or_else(unknown)?,
        };
        Ok(Build { machine, fault: Some(fault) })
    }
}
