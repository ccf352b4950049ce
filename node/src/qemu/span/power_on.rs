//! Describes how another release of QEMU creates a recording's machine.

use super::{PROLOGUE_EVENTS, QemuSpan};
use heddle_proto::Position;
use heddle_qemu::adaptation::fields::{DifferingField, ResetStates};

/// The differences between two releases before the guest's first instruction.
pub(crate) struct PowerOn {
    pub(crate) states: ResetStates,
    /// The fields that differ. A guest that has read one shows that elsewhere, so the fields themselves are no divergence
    /// while they keep these values.
    pub(crate) changed_defaults: Vec<DifferingField>,
    /// The recorded release's version of the pages with the device tree, which replaces the candidate's.
    pub(crate) pages: Vec<InitialPage>,
}

/// A page of RAM at power-on.
pub(crate) struct InitialPage {
    pub(crate) block: String,
    pub(crate) offset: u64,
    pub(crate) bytes: Vec<u8>,
}

impl QemuSpan {
    /// Returns a span of the same recording that is just long enough to create the machine.
    pub(crate) fn at_power_on(&self) -> QemuSpan {
        let log = if self.start.is_some() { &self.first_events } else { &self.events };
        let events = Vec::from_iter(log.iter().take(PROLOGUE_EVENTS as usize).cloned());
        let to = Position { icount: events.last().map_or(0, |last| last.icount), event: events.len() as u64 };
        QemuSpan {
            events,
            to,
            ..QemuSpan::empty(self.manifest.clone(), self.contents.clone(), self.blocks.clone())
        }
    }

    /// Returns [`PowerOn::changed_defaults`], if they are known.
    pub(crate) fn changed_defaults(&self) -> &[DifferingField] {
        self.power_on.as_ref().map_or(&[], |power_on| &power_on.changed_defaults)
    }

    /// Returns the pages that the tap must replace before the span's first instruction.
    pub(crate) fn initial_pages(&self) -> &[InitialPage] {
        self.power_on.as_ref().filter(|_| self.start.is_none()).map_or(&[], |power_on| &power_on.pages)
    }
}
