//! Events, which are the non-deterministic inputs of an execution, and their positions in the log.

pub mod action;
pub mod output;

use crate::{Hash, QemuEvent};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The logical emulator thread that an event occurs on. It is unrelated to host CPU cores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Executes the guest.
    Vcpu,
    /// Runs timers, device completions and input.
    Iothread,
}

impl Role {
    /// Returns the other of the two thread roles.
    pub fn other(self) -> Role {
        match self {
            Role::Vcpu => Role::Iothread,
            Role::Iothread => Role::Vcpu,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Vcpu => "vcpu",
            Role::Iothread => "iothread",
        })
    }
}

/// A position in an execution. It includes the event index because several events can share one instruction
/// count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The number of instructions executed.
    pub icount: u64,
    /// The index of the next event in the log.
    pub event: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "icount {}, event {}", self.icount, self.event)
    }
}

/// A clock whose every read is an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum ClockKind {
    /// The wall clock, in nanoseconds since 1970.
    Host,
    /// The real-time clock that advances the virtual clock while all vCPUs sleep.
    VirtualRt,
}

/// The kind of a checkpoint, which is a synchronization point where queued async events run. Unlike a
/// snapshot, a checkpoint saves no state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CheckpointKind {
    /// The start of the execution, before the first instruction.
    Init,
    /// The emulator calls `start_warp_timer` because every vCPU is idle, to advance the virtual clock while
    /// they sleep.
    ClockWarpStart,
    /// The emulator calls `account_warp_timer` before guest code runs again, to add the idle time to the
    /// virtual clock.
    ClockWarpAccount,
    /// Timers of the virtual clock are due.
    ClockVirtual,
    /// Timers of the host clock are due.
    ClockHost,
    /// Timers of the VirtualRt clock are due.
    ClockVirtualRt,
    /// The machine is being switched off.
    Shutdown,
    /// A reset was requested (QEMU only).
    ResetRequested,
    /// A suspend was requested (QEMU only).
    SuspendRequested,
    /// The machine is being reset (QEMU only).
    Reset,
}

impl CheckpointKind {
    /// All kinds, in the order of their codes.
    pub const ALL: [CheckpointKind; 10] = [
        CheckpointKind::Init,
        CheckpointKind::ClockWarpStart,
        CheckpointKind::ClockWarpAccount,
        CheckpointKind::ClockVirtual,
        CheckpointKind::ClockHost,
        CheckpointKind::ClockVirtualRt,
        CheckpointKind::Shutdown,
        CheckpointKind::ResetRequested,
        CheckpointKind::SuspendRequested,
        CheckpointKind::Reset,
    ];
    /// Returns the kind whose `Debug` output is `name`.
    pub fn by_name(name: &str) -> Option<CheckpointKind> {
        Self::ALL.into_iter().find(|kind| format!("{kind:?}") == name)
    }
}

/// An event that comes from outside the instruction stream.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum AsyncEvent {
    /// A bottom half (deferred device work) ran.
    BottomHalf {
        /// The id assigned when the work was scheduled. Ids count up from zero in each execution.
        id: u64,
    },
    /// A block device request completed.
    Block {
        /// The request's id. Ids count up from zero in each execution.
        id: u64,
    },
    /// Console input.
    Char {
        /// The bytes typed.
        data: Vec<u8>,
    },
}

/// The kind and payload of an event.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Body {
    /// A read of a recorded clock, in nanoseconds.
    Clock {
        /// The clock that was read.
        clock: ClockKind,
        /// The value that the clock returned.
        value: i64,
    },
    /// A synchronization point where queued async events run.
    Checkpoint(CheckpointKind),
    /// An async event, which runs at the preceding checkpoint.
    Async(AsyncEvent),
    /// The guest, or the user, switched the machine off.
    Shutdown {
        /// The guest's exit code.
        code: u16,
    },
    /// Cheap running checksums, logged at fixed instruction counts to detect a divergence early.
    Check {
        /// The running checksum of the pc and registers. Their values are added to the checksum at every
        /// event, including check events.
        value: u64,
        /// The checksum of all console output so far.
        output: u64,
    },
    /// Cryptographic digests of the machine state, logged at fixed instruction counts.
    Digest {
        /// The root hash of the Merkle tree over the machine state.
        root: Hash,
        /// A hash that covers the whole execution so far. It is computed from the previous `history` value,
        /// the events since then, and `root`. Once two executions differ, all their later `history` values
        /// differ.
        history: Hash,
    },
    /// The log is complete.
    End,
    /// An event kind from QEMU's log format. The built-in machine's virtio devices also use `Net`, `CharRead`
    /// and `Random`. The other kinds occur only in QEMU recordings.
    Qemu(QemuEvent),
}

/// One entry of a recording's log.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Event {
    /// The number of instructions executed before the event.
    pub icount: u64,
    /// The thread that the event occurred on.
    pub role: Role,
    /// The event's kind and payload.
    pub body: Body,
}

/// The number of kind codes. A chunk header has one event count for each code.
pub const KINDS: usize = 19 + QemuEvent::KINDS;

/// The display name of each kind code.
pub const KIND_NAMES: [&str; KINDS] = {
    let mut names = [""; KINDS];
    let mut at = 0;
    while at < KINDS {
        names[at] = if at < 19 { OWN_NAMES[at] } else { QemuEvent::NAMES[at - 19] };
        at += 1;
    }
    names
};

const OWN_NAMES: [&str; 19] = [
    "clock-host",
    "clock-virtual-rt",
    "init",
    "clock-warp-start",
    "clock-warp-account",
    "clock-virtual",
    "clock-host-timers",
    "clock-virtual-rt-timers",
    "shutdown-checkpoint",
    "bottom-half",
    "block",
    "char",
    "shutdown",
    "check",
    "digest",
    "end",
    "reset-requested",
    "suspend-requested",
    "reset",
];

impl Body {
    /// Returns the code of the event's kind in a chunk. The code is less than [`KINDS`].
    pub fn code(&self) -> u8 {
        match self {
            Body::Clock { clock: ClockKind::Host, .. } => 0,
            Body::Clock { clock: ClockKind::VirtualRt, .. } => 1,
            Body::Checkpoint(kind) if (*kind as u8) < 7 => 2 + *kind as u8,
            Body::Checkpoint(kind) => 9 + *kind as u8,
            Body::Async(AsyncEvent::BottomHalf { .. }) => 9,
            Body::Async(AsyncEvent::Block { .. }) => 10,
            Body::Async(AsyncEvent::Char { .. }) => 11,
            Body::Shutdown { .. } => 12,
            Body::Check { .. } => 13,
            Body::Digest { .. } => 14,
            Body::End => 15,
            Body::Qemu(event) => 19 + event.kind(),
        }
    }

    /// Returns whether this is an async event, which belongs to the preceding checkpoint.
    pub fn is_async(&self) -> bool {
        match self {
            Body::Async(_) => true,
            Body::Qemu(event) => event.is_async(),
            _ => false,
        }
    }

    /// Returns the CPU that runs next, if this is a switch between the CPUs of a QEMU guest.
    pub fn next_cpu(&self) -> Option<u8> {
        match self {
            Body::Qemu(QemuEvent::Random { result: crate::qemu::SWITCH_TAG, data }) => data.first().copied(),
            _ => None,
        }
    }

    /// Returns whether this is a check or digest event. Such events only verify the state and do not affect
    /// the guest.
    pub fn is_mark(&self) -> bool {
        matches!(self, Body::Check { .. } | Body::Digest { .. })
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Body::Clock { clock, value } => write!(f, "clock {clock:?} = {value} ns"),
            Body::Checkpoint(kind) => write!(f, "checkpoint {kind:?}"),
            Body::Async(AsyncEvent::BottomHalf { id }) => write!(f, "async bottom-half {id}"),
            Body::Async(AsyncEvent::Block { id }) => write!(f, "async block {id}"),
            Body::Async(AsyncEvent::Char { data }) => {
                write!(f, "async char \"{}\"", data.escape_ascii())
            }
            Body::Shutdown { code } => write!(f, "shutdown, code {code}"),
            Body::Check { value, output } => write!(f, "check {value:016x} output {output:016x}"),
            Body::Digest { root, history } => {
                write!(f, "digest {} history {}", root.short(), history.short())
            }
            Body::End => f.write_str("end"),
            Body::Qemu(event) => match output::Output::from_event(self) {
                Some(output) => write!(f, "{output}"),
                None => write!(f, "{event}"),
            },
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:>14}  {:<8}  {}", self.icount, self.role.to_string(), self.body)
    }
}
