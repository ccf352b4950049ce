//! A temporary snapshot shortly before the place where gdb is working.
//!
//! For each backward move, QEMU loads the nearest of its own snapshots and replays from there.

use crate::qemu::index::is_shutdown;
use crate::qemu::span::QemuSpan;
use crate::qemu::stepper::Stepper;
use crate::qemu::target::has_quirk;
use anyhow::{Result, ensure};
use heddle_proto::qemu::EVENT_COST;
use heddle_proto::{Event, Manifest};
use heddle_qemu::capabilities::Quirk;

/// The cost of the replay from a new snapshot to the current position, in instructions.
const NEAR_COST: u64 = 300_000;
/// The cost of a backward step above which a new snapshot is saved.
const FAR_COST: u64 = 10 * NEAR_COST;
/// The number of icounts to try. QEMU refuses to save while async events are queued.
const CANDIDATES: usize = 6;

/// Returns whether such a snapshot is reliable, given that QEMU can reload the board. Saving changes an e1000.
pub(super) fn is_reliable(manifest: &Manifest) -> bool {
    let mut arguments = manifest.qemu().into_iter().flat_map(|spec| &spec.arguments);
    has_quirk(manifest, Quirk::RestoresAnywhere) && !arguments.any(|argument| argument.contains("e1000"))
}

/// Returns the icounts at which to try saving, in ascending order, for backward steps from `here`. Returns none if the
/// snapshot at icount `base` is near enough.
pub(super) fn candidates(span: &QemuSpan, base: u64, here: u64) -> Vec<u64> {
    let count_before = |icount: u64| span.events.partition_point(|event| event.icount < icount);
    candidates_among(&span.events[count_before(base)..count_before(here)], base, here)
}

fn candidates_among(events: &[Event], base: u64, here: u64) -> Vec<u64> {
    if here - base + events.len() as u64 * EVENT_COST <= FAR_COST {
        return vec![];
    }
    let mut icounts = vec![];
    let mut to = here;
    // Only strictly between two events does the log alone determine how a replay continues.
    for (passed, event) in (0..).zip(events.iter().rev().map(Some).chain([None])) {
        let from = event.map_or(base, |event| event.icount);
        let icount =
            here.saturating_sub(NEAR_COST.saturating_sub(passed * EVENT_COST)).min(to.saturating_sub(1));
        if icount > from && icount + 1 < here && !event.is_some_and(is_shutdown) {
            icounts.insert(0, icount);
        }
        if icounts.len() == CANDIDATES {
            break;
        }
        to = from;
    }
    icounts
}

/// Saves a snapshot at the current icount. Returns false if QEMU refuses.
pub(super) fn save(stepper: &mut Stepper) -> Result<bool> {
    stepper.try_save(&name(stepper.icount))
}

/// Deletes the snapshot of `icount`. Call this only at an icount where QEMU has saved, because it would otherwise
/// wait for the guest's disk requests.
pub(super) fn delete(stepper: &mut Stepper, icount: u64) -> Result<()> {
    let error = stepper.hmp(&format!("delvm {}", name(icount)))?;
    ensure!(error.is_empty(), "cannot delete the temporary snapshot at icount {icount}: {error}");
    Ok(())
}

fn name(icount: u64) -> String {
    format!("heddle-near-{icount}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::{Body, QemuEvent, Role};

    #[test]
    fn chooses_icounts_between_events() {
        let events = |icounts: &[u64]| {
            let event = |icount: &u64| Event {
                icount: *icount,
                role: Role::Vcpu,
                body: Body::Qemu(QemuEvent::Interrupt),
            };
            Vec::from_iter(icounts.iter().map(event))
        };
        let here = 100 * NEAR_COST;
        assert_eq!(candidates_among(&[], here - FAR_COST, here), [0u64; 0]);
        assert_eq!(candidates_among(&[], 0, here), [here - NEAR_COST]);
        assert_eq!(candidates_among(&events(&[50, 51, 60]), 40, here), [49, 59, here - NEAR_COST]);
    }
}
