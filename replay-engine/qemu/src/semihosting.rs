//! Recognizes semihosting in a recorded command line and in a log.
//!
//! The tap logs the result of each host call in the form of QEMU's event for random bytes.
//! `node/tap/semihosting/records.rs` describes the format.

use crate::tap_record::TapRecord;
use heddle_proto::Body;

/// The tap's number for a write to standard output or standard error.
const PRINT: u8 = 2;
/// The tap's number for a read from standard input.
const INPUT: u8 = 3;
/// The tap's numbers for a write to a file, and for a seek.
const WRITE: u8 = 7;
const SEEK: u8 = 8;
/// The tap's numbers for opening, removing and renaming a file, and for running a command.
const HOST_ACCESSES: [u8; 4] = [4, 11, 12, 13];

/// Returns whether a recorded command line enables semihosting.
pub fn is_enabled(recorded: &[String]) -> bool {
    recorded.windows(2).any(|pair| pair[0] == "-semihosting-config" && pair[1].starts_with("enable=on"))
}

/// Returns whether Heddle can record semihosting on the guest architecture `arch`. These architectures share Arm's
/// interface, whereas the others can make host calls that the tap does not intercept.
pub fn is_supported(arch: &str) -> bool {
    matches!(arch, "arm" | "aarch64" | "riscv32" | "riscv64")
}

/// A host call that QEMU made for the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostCall {
    /// The guest printed this number of bytes.
    Print(u64),
    /// The guest read this number of bytes from standard input.
    Input(u64),
    /// The guest wrote to a file, or moved its position.
    Write,
    /// The guest asked for a file or a command of the host.
    HostAccess {
        /// Whether the call succeeded.
        is_granted: bool,
    },
    /// Any other call.
    Other,
}

impl HostCall {
    /// Returns the call that the event records, or `None` if the event is QEMU's own.
    pub fn from_event(body: &Body) -> Option<HostCall> {
        let (TapRecord::HostCall, data) = TapRecord::from_event(body)? else { return None };
        let Some([call, _error, result @ ..]) = data.first_chunk::<10>() else {
            return Some(HostCall::Other);
        };
        let result = i64::from_be_bytes(*result);
        let bytes = u64::try_from(result).unwrap_or(0);
        Some(match *call {
            PRINT => HostCall::Print(bytes),
            WRITE | SEEK => HostCall::Write,
            INPUT => HostCall::Input(bytes),
            call if HOST_ACCESSES.contains(&call) => HostCall::HostAccess { is_granted: result >= 0 },
            _ => HostCall::Other,
        })
    }
}

/// Returns the bytes that the guest read, if the event records a read from standard input.
pub fn input_bytes(body: &Body) -> Option<&[u8]> {
    let (TapRecord::HostCall, data) = TapRecord::from_event(body)? else { return None };
    let (&[call, .., handles], rest) = data.split_first_chunk::<11>()?;
    rest.get(usize::from(handles)..).filter(|_| call == INPUT)
}
