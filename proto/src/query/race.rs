//! The question for a guest's races, and its answer.

use super::{Frame, Hit, HitKind, MemoryRef};
use serde::{Deserialize, Serialize};

/// A search for races.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaceSearch {
    /// The memory that one of the accesses must overlap.
    pub memory: Option<MemoryRef>,
    /// Whether each race is described by its last occurrence instead of its first.
    pub is_backward: bool,
    /// The number of races that the client shows. The others need no backtraces.
    pub limit: Option<u64>,
}

/// The way in which code has been interleaved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RaceKind {
    /// A write comes between a read and a write.
    LostUpdate,
    /// A write comes between two reads, or between a read and a write under a lock that is taken after the read.
    CheckThenAct,
    /// A write comes between a write and a read.
    Overwritten,
    /// A read comes between two writes.
    IntermediateValue,
    /// Two addresses are written between the reads of the one and the other.
    TornRead,
    /// Two addresses are used between the writes of the one and the other.
    TornWrite,
    /// An interrupt has arrived. Only `heddle diff` lists this.
    Interrupt,
}

impl RaceKind {
    /// Returns the name in text output.
    pub fn name(self) -> &'static str {
        match self {
            RaceKind::LostUpdate => "lost update",
            RaceKind::CheckThenAct => "check-then-act",
            RaceKind::Overwritten => "overwritten value",
            RaceKind::IntermediateValue => "intermediate value",
            RaceKind::TornRead => "torn read",
            RaceKind::TornWrite => "torn write",
            RaceKind::Interrupt => "interrupt",
        }
    }
}

/// One occurrence of a race.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Race {
    /// The kind of interleaving.
    pub kind: RaceKind,
    /// The number of occurrences with the same instructions.
    pub count: u64,
    /// The accesses, and the interrupt for [`RaceKind::Interrupt`], in the order of their icounts.
    pub steps: Vec<RaceStep>,
}

/// One event of a race.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaceStep {
    /// The event.
    pub hit: Hit,
    /// Whether the access is that of the other CPU, thread or handler.
    pub is_intruder: bool,
    /// The variable at the address, with an offset unless that is 0.
    pub variable: Option<String>,
    /// The stack, innermost frame first. It is empty if it has not been unwound.
    pub backtrace: Vec<Frame>,
}

impl Race {
    /// Returns the icount of the last step.
    /// The race lies at this position.
    pub fn icount(&self) -> u64 {
        self.steps.last().map_or(0, |step| step.hit.icount)
    }

    /// Returns the kind and the address of each step's instruction, which all occurrences have in common.
    pub fn instructions(&self) -> Vec<(bool, u64)> {
        let pc = |hit: &Hit| hit.at.as_ref().map_or(0, |at| at.pc.0);
        self.steps.iter().map(|step| (step.hit.kind == HitKind::Write, pc(&step.hit))).collect()
    }
}
