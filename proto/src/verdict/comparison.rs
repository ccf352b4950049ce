//! The comparisons that a candidate emulator must pass, and the waivers that let it pass if one is impossible.

use super::Verdict;
use crate::event::action::{Action, TransferKind, Watched};
use crate::v1;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A comparison that a candidate emulator must pass, unless it is impossible and the user has waived it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Comparison {
    /// What the guest writes to its consoles.
    Output,
    /// The network packets that the guest sends.
    Packets,
    /// The guest's disk writes, discards and flushes.
    Disks,
    /// The guest's writes to shared folders.
    Folders,
    /// The times at which timers are due.
    Timers,
}

impl Comparison {
    /// All comparisons.
    pub const ALL: [Comparison; 5] =
        [Comparison::Output, Comparison::Packets, Comparison::Disks, Comparison::Folders, Comparison::Timers];

    /// Returns the name by which a user waives this comparison.
    pub fn name(self) -> &'static str {
        match self {
            Comparison::Output => "output",
            Comparison::Packets => "packets",
            Comparison::Disks => "disks",
            Comparison::Folders => "folders",
            Comparison::Timers => "timers",
        }
    }

    /// Returns the item that [`Verdict::not_compared`] lists if this comparison was impossible.
    pub fn item(self) -> &'static str {
        match self {
            Comparison::Output => "output",
            Comparison::Packets => "sent packets",
            Comparison::Disks => "disk writes",
            Comparison::Folders => "writes to shared folders",
            Comparison::Timers => "timers",
        }
    }

    /// Returns the comparison that `action` belongs to.
    pub fn of(action: &Action) -> Comparison {
        let Action::Transfer(transfer) = action else { return Comparison::Timers };
        match transfer.kind {
            TransferKind::Packet => Comparison::Packets,
            TransferKind::FolderRequest => Comparison::Folders,
            TransferKind::Write | TransferKind::Zeros | TransferKind::Discard | TransferKind::Flush => {
                Comparison::Disks
            }
        }
    }

    /// Returns whether the `watched` actions of a run include those for this comparison.
    pub fn is_among(self, watched: Watched) -> bool {
        let bit = match self {
            Comparison::Output => 0,
            Comparison::Packets => 1,
            Comparison::Disks => 2,
            Comparison::Folders => 4,
            Comparison::Timers => 8,
        };
        watched.0 & bit != 0
    }

    /// Returns the comparisons that one of `verdicts` lists as not compared.
    pub fn missing_from<'a>(verdicts: impl IntoIterator<Item = &'a Verdict>) -> Vec<Comparison> {
        let items = BTreeSet::from_iter(verdicts.into_iter().flat_map(Verdict::not_compared));
        Comparison::ALL.into_iter().filter(|comparison| items.contains(comparison.item())).collect()
    }

    fn to_wire(self) -> i32 {
        i32::from(match self {
            Comparison::Output => v1::Comparison::Output,
            Comparison::Packets => v1::Comparison::Packets,
            Comparison::Disks => v1::Comparison::Disks,
            Comparison::Folders => v1::Comparison::Folders,
            Comparison::Timers => v1::Comparison::Timers,
        })
    }
}

/// The comparisons that a candidate emulator may lack and still match, if they are impossible.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waivers(BTreeSet<Comparison>);

/// A value in the field `waived` of a request that names no comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`waived` has the unknown comparison {0}; the coordinator may be older than the client")]
pub struct UnknownComparison(pub i32);

impl Waivers {
    /// Decodes the field `waived` of a request.
    pub fn from_wire(values: &[i32]) -> Result<Waivers, UnknownComparison> {
        let decode = |value: &i32| {
            let known = Comparison::ALL.into_iter().find(|comparison| comparison.to_wire() == *value);
            known.ok_or(UnknownComparison(*value))
        };
        values.iter().map(decode).collect()
    }

    /// Returns the value of the field `waived` of a request.
    pub fn to_wire(&self) -> Vec<i32> {
        self.0.iter().map(|comparison| comparison.to_wire()).collect()
    }

    /// Returns whether `comparison` is waived.
    pub fn contains(&self, comparison: Comparison) -> bool {
        self.0.contains(&comparison)
    }
}

impl FromIterator<Comparison> for Waivers {
    fn from_iter<I: IntoIterator<Item = Comparison>>(comparisons: I) -> Waivers {
        Waivers(comparisons.into_iter().collect())
    }
}
