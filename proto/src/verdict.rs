//! Verdicts, which describe how a replay ended. A divergence is a result, not an error.

mod comparison;

use crate::archive::Archived;
use crate::manifest::Image;
use crate::run::Recorded;
use crate::{Hash, Position, RecordingId, Role, SnapshotPlace};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

pub use comparison::{Comparison, UnknownComparison, Waivers};

const SUBSTITUTE_MARK: &str = "; replayed on the substitute ";
/// The start of [`Side::what`] if the emulator has crashed.
pub const CRASH: &str = "a crash: ";
/// The start of the list of what a replay did not compare. Commas separate its items, and a semicolon ends it.
pub(crate) const NOT_COMPARED: &str = "not compared: ";
/// The remark on a replay whose emulator could not be made to pass each checkpoint on its recorded thread.
pub(crate) const ROLES_ONLY_CHECKED: &str = "thread roles were only checked, not enforced";

/// Returns the items of the lists in `text` that start with [`NOT_COMPARED`].
pub(crate) fn not_compared_in(text: &str) -> impl Iterator<Item = &str> {
    text.split("; ").filter_map(|part| part.strip_prefix(NOT_COMPARED)).flat_map(|list| list.split(", "))
}

/// Returns the remark on a result that the QEMU build `substitute` has produced in place of `recorded`.
pub fn substitute_remark(recorded: &str, substitute: &str) -> String {
    format!("{recorded}, which made the recording, is not installed, so {substitute} ran in its place")
}

/// The outcome of a replay, with statistics on what was checked.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// Whether the replay matched or diverged.
    pub outcome: Outcome,
    /// The position at which the replay started.
    pub from: Position,
    /// The position at which the replay ended.
    pub to: Position,
    /// The number of instructions executed.
    pub instructions: u64,
    /// The number of events consumed.
    pub events: u64,
    /// The number of events whose recorded thread role was compared with the thread that replayed them.
    pub role_checked: u64,
    /// The number of those events that ran on the wrong thread.
    pub role_mismatches: u64,
    /// The number of checkpoints that ran, by kind and then by thread role.
    #[serde(default)]
    pub checkpoints: BTreeMap<String, BTreeMap<String, u64>>,
    /// The digest of the final machine state.
    pub digest: Option<Hash>,
    /// A description of the parts of the machine state that the digests cover.
    pub coverage: String,
    /// Whether the recording was replayed in one piece, or as separate spans between snapshots.
    pub proof: Proof,
}

/// The method by which a match was established.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Proof {
    /// One replay from power-on to the end.
    Whole,
    /// Separate replays of the spans between snapshots. This verifies only the state that the digests cover.
    Spans,
}

/// Whether a replay matched its recording.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// All events, thread roles, output and state digests agreed with the recording, up to the end of the replay, except
    /// for what [`Verdict::not_compared`] lists and [`Verdict::role_mismatches`] counts.
    Match,
    /// The replay differed from the recording.
    Diverged(Box<Divergence>),
}

/// The way in which a replay differed from its recording.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DivergenceKind {
    /// The replay produced a different kind of event.
    WrongKind,
    /// The expected event occurred on the wrong thread.
    WrongRole,
    /// The expected event occurred at a different instruction count.
    WrongIcount,
    /// The expected event had a different payload.
    WrongPayload,
    /// A checksum or digest of the machine state differs.
    State,
    /// The guest's output or exit code differs.
    Output,
    /// The log ended while the guest was still running.
    LogEndedEarly,
    /// The guest stopped before the end of the log.
    LogLeftOver,
    /// The replay stopped making progress.
    Stall,
}

impl fmt::Display for DivergenceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DivergenceKind::WrongKind => "wrong kind",
            DivergenceKind::WrongRole => "wrong role",
            DivergenceKind::WrongIcount => "wrong icount",
            DivergenceKind::WrongPayload => "wrong payload",
            DivergenceKind::State => "state",
            DivergenceKind::Output => "output",
            DivergenceKind::LogEndedEarly => "log ended early",
            DivergenceKind::LogLeftOver => "log left over",
            DivergenceKind::Stall => "stall",
        })
    }
}

/// The expected or the actual side of a divergence.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Side {
    /// A description of the event or state.
    pub what: String,
    /// The thread that the event occurred on, if known.
    pub role: Option<Role>,
    /// The instruction count of the event or state.
    pub icount: u64,
}

impl fmt::Display for Side {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.what)?;
        if let Some(role) = self.role {
            write!(f, " on {role}")?;
        }
        write!(f, " at icount {}", self.icount)
    }
}

/// The position and kind of a difference between a replay and its recording.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Divergence {
    /// The kind of difference.
    pub kind: DivergenceKind,
    /// The position in the log at which the difference was detected.
    pub position: Position,
    /// The event or state in the recording.
    pub expected: Side,
    /// The event or state in the replay.
    pub found: Side,
    /// The last position at which a state checksum or digest agreed with the recording.
    pub last_good: Position,
    /// The guest's program counter.
    pub pc: u64,
    /// The hart that `pc` belongs to, if the machine has several harts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hart: Option<u32>,
    /// The network, disk, shared folder or timer whose action differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
}

impl Divergence {
    /// Returns whether the emulator has crashed.
    pub fn is_crash(&self) -> bool {
        self.found.what.starts_with(CRASH)
    }
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // QEMU does not report the program counter for most kinds of divergence.
        let pc =
            if self.pc == 0 { String::new() } else { format!("; pc {:#x}{}", self.pc, on_hart(self.hart)) };
        write!(
            f,
            "{} at {}: expected {}; found {}{pc}; last good at {}",
            self.kind, self.position, self.expected, self.found, self.last_good
        )
    }
}

/// Returns " on hart N" for appending to a program counter, or an empty string if `hart` is `None`.
pub fn on_hart(hart: Option<u32>) -> String {
    hart.map_or_else(String::new, |hart| format!(" on hart {hart}"))
}

impl Verdict {
    /// Returns whether the replay matched.
    pub fn is_match(&self) -> bool {
        self.outcome == Outcome::Match
    }

    /// Notes in [`Verdict::coverage`] that the QEMU build `name` ran in place of the one that made the recording.
    pub fn set_substitute(&mut self, name: &str) {
        self.coverage += &format!("{SUBSTITUTE_MARK}{name}");
    }

    /// Returns the QEMU build that ran in place of the one that made the recording, if any.
    pub fn substitute(&self) -> Option<&str> {
        self.coverage.split_once(SUBSTITUTE_MARK).map(|(_, name)| name)
    }

    /// Notes in [`Verdict::coverage`] that the replay did not compare `what`, which must have no comma or semicolon.
    pub fn add_not_compared(&mut self, what: &str) {
        if self.not_compared().all(|known| known != what) {
            let item = match self.not_compared().next() {
                Some(_) => format!(", {what}"),
                None => format!("; {NOT_COMPARED}{what}"),
            };
            // Earlier releases take everything after the mark for the substitute's name.
            let end = self.coverage.find(SUBSTITUTE_MARK).unwrap_or(self.coverage.len());
            self.coverage.insert_str(end, &item);
        }
    }

    /// Returns what the replay did not compare.
    pub fn not_compared(&self) -> impl Iterator<Item = &str> {
        not_compared_in(&self.coverage)
    }

    /// Notes in [`Verdict::coverage`] that nothing kept a thread from passing the other thread's checkpoints.
    pub fn set_roles_only_checked(&mut self) {
        if !self.are_roles_only_checked() {
            // The other notes must stay at the end.
            let at = self.coverage.find("; ").unwrap_or(self.coverage.len());
            self.coverage.insert_str(at, &format!("; {ROLES_ONLY_CHECKED}"));
        }
    }

    /// Returns whether thread roles were checked but not enforced. Only then can a match have [`Verdict::role_mismatches`].
    pub fn are_roles_only_checked(&self) -> bool {
        self.coverage.contains(ROLES_ONLY_CHECKED)
    }

    /// Adds the notes on what `other` did not compare or enforce.
    pub(crate) fn add_caveats_of(&mut self, other: &Verdict) {
        other.not_compared().for_each(|what| self.add_not_compared(what));
        if other.are_roles_only_checked() {
            self.set_roles_only_checked();
        }
    }

    /// Merges this verdict with `before`, the verdict of the directly preceding part of the recording.
    pub fn behind(mut self, before: &Verdict) -> Verdict {
        self.from = before.from;
        self.instructions = self.instructions.saturating_add(before.instructions);
        self.events = self.events.saturating_add(before.events);
        self.role_checked = self.role_checked.saturating_add(before.role_checked);
        self.role_mismatches = self.role_mismatches.saturating_add(before.role_mismatches);
        for (kind, roles) in &before.checkpoints {
            let counted = self.checkpoints.entry(kind.clone()).or_default();
            roles.iter().for_each(|(role, count)| *counted.entry(role.clone()).or_default() += count);
        }
        self.add_caveats_of(before);
        self.proof = Proof::Spans;
        self
    }

    /// Returns the divergence, or `None` if the replay matched.
    pub fn divergence(&self) -> Option<&Divergence> {
        match &self.outcome {
            Outcome::Match => None,
            Outcome::Diverged(divergence) => Some(divergence),
        }
    }
}

/// The result of a hunt: the first difference between the baseline and the candidate execution.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Finding {
    /// The first instruction count at which the states differ, or at which the difference was detected.
    pub icount: u64,
    /// The index of the next event at that instruction count.
    pub event: u64,
    /// The program counter of the last instruction before the difference.
    pub pc: u64,
    /// The hart that executed that instruction, if the machine has several harts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hart: Option<u32>,
    /// The disassembly of the instruction at `pc`.
    pub instruction: String,
    /// The registers, pages and device states that differ, each with both values.
    pub differs: Vec<String>,
    /// A hash of the candidate's state in all that differs, including the contents that `differs` does not show.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contents: Option<Hash>,
    /// The name of the kind of divergence.
    pub kind: String,
    /// The range in which the states differed, if they later became equal again.
    pub masked: Option<Masked>,
    /// The number of instructions that this task replayed, summed over both executions.
    pub replayed_instructions: u64,
    /// The expected differences between the two executions, which do not count as a divergence. They are the
    /// inputs that the user replaced in the candidate execution, and the parts of the machine state that
    /// those inputs have reached.
    #[serde(default)]
    pub inputs: Vec<String>,
}

/// A range of instructions in which two executions differed before they converged again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Masked {
    /// The first instruction count at which the states differ.
    pub from: u64,
    /// The first instruction count at which the states are equal again.
    pub to: u64,
}

/// The result that a worker node reports for a task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TaskResult {
    /// The verdict of a replay.
    Replay(Verdict),
    /// The result of running two executions in lockstep.
    Lockstep {
        /// The first difference, or `None` if the executions are identical.
        finding: Option<Finding>,
        /// The number of instructions replayed, summed over both executions.
        replayed_instructions: u64,
    },
    /// The result of recording a guest.
    Recorded(Recorded),
    /// The result of a replay that creates snapshots.
    Index {
        /// The instruction counts of the snapshots.
        snapshots: Vec<u64>,
    },
    /// The temporary snapshot from which a hunt starts, or `None` if the emulator cannot save one in the span.
    Snapshot(Option<SnapshotPlace>),
    /// The result of an archive task.
    Archived(Archived),
}

/// The inputs that a hunt replaces in the candidate execution. A hunt compares that execution with an
/// unchanged baseline execution to find their first difference. The emulator version is specified separately.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overrides {
    /// Replacements for files on the command line, by file index.
    #[serde(default)]
    pub files: Vec<(usize, Image)>,
    /// Replacements for disks, by disk index.
    #[serde(default)]
    pub disks: Vec<(usize, Image)>,
    /// Another recording whose log the candidate replays instead.
    #[serde(default)]
    pub log: Option<RecordingId>,
}

impl Overrides {
    /// Returns whether there are no overrides.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty() && self.disks.is_empty() && self.log.is_none()
    }
}

/// The former name of [`Overrides`].
#[deprecated = "use `Overrides`"]
pub type SideB = Overrides;
