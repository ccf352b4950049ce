//! The findings that users have accepted, and the rules by which they cover later divergences.
//!
//! An equal cause is not enough, because different faults can have the same cause:
//!
//! - A divergence that a hunt has located must also corrupt the same bit as an accepted one. Values that differ in
//!   several bits all count as alike, because the wrong result of a faulty instruction depends on its operands.
//! - Any other divergence must have the same symptom as an accepted one in the same recording.
//!
//! Release 0.5.0 stored no [`Evidence`]. Its accepted findings cover every divergence with the same cause, and every
//! divergence at the same instruction count of the same recording.

use heddle_proto::RecordingId;
use heddle_proto::finding::{Cause, Classification, Evidence, Finding, Occurrence};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The accepted findings of all batches. A batch fails only for findings that are not in the baseline.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    causes: BTreeMap<Cause, AcceptedCause>,
    /// The accepted divergences, by recording and by the instruction count at which a replay noticed them.
    by_position: HashMap<(RecordingId, u64), Vec<(Cause, Option<Evidence>)>>,
}

/// The divergences that are accepted for one cause.
#[derive(Clone, Debug, Default)]
struct AcceptedCause {
    /// Whether every divergence with this cause is accepted.
    covers_all: bool,
    /// The accepted values of `Origin::bits`.
    bits: HashSet<Vec<Option<u32>>>,
}

impl Baseline {
    /// Creates a baseline from the accepted findings.
    pub fn new(accepted: impl IntoIterator<Item = Finding>) -> Baseline {
        let mut baseline = Baseline::default();
        for Finding { cause, classification, occurrences, .. } in accepted {
            let accepted = baseline.causes.entry(cause.clone()).or_default();
            // The cause of an incompatibility names both builds, so it identifies the finding by itself.
            let is_incompatible = classification == Classification::Incompatible;
            accepted.covers_all |=
                is_incompatible || occurrences.iter().all(|occurrence| occurrence.evidence.is_none());
            for occurrence in occurrences {
                accepted.bits.extend(occurrence.origin().map(|origin| origin.bits.clone()));
                if !is_incompatible || occurrence.evidence.is_none() {
                    let here = baseline.by_position.entry((occurrence.id, occurrence.icount)).or_default();
                    here.push((cause.clone(), occurrence.evidence));
                }
            }
        }
        baseline
    }

    /// Returns whether no finding has been accepted.
    pub fn is_empty(&self) -> bool {
        self.causes.is_empty()
    }

    /// Sets `is_known` on each finding according to whether all of its divergences have been accepted.
    pub fn mark_known(&self, findings: &mut [Finding]) {
        for finding in findings {
            finding.is_known = (self.causes.contains_key(&finding.cause)
                || self.has_legacy_form(&finding.cause))
                && finding.occurrences.iter().all(|occurrence| self.covers(&finding.cause, occurrence));
        }
    }

    /// Returns whether a divergence with this cause has been accepted.
    pub(super) fn covers(&self, cause: &Cause, occurrence: &Occurrence) -> bool {
        let Some(accepted) = self.causes.get(cause) else { return self.has_legacy_form(cause) };
        let Some(evidence) = occurrence.evidence.as_ref().filter(|_| !accepted.covers_all) else {
            return true;
        };
        let here = || {
            let same_cause = self.at(occurrence).iter().filter(|(accepted, _)| accepted == cause);
            same_cause.filter_map(|(_, evidence)| evidence.as_ref())
        };
        let has_symptom = |accepted: &Evidence| accepted.symptom == evidence.symptom;
        let Some(origin) = &evidence.origin else { return here().any(has_symptom) };
        // One fault has one effect on a given recording. If an accepted divergence starts at the same instruction but
        // has another symptom, a value is wrong in another way, or a second fault follows the first.
        let twins: Vec<&Evidence> = here().filter(|accepted| accepted.origin == evidence.origin).collect();
        accepted.bits.contains(&origin.bits) && (twins.is_empty() || twins.into_iter().any(has_symptom))
    }

    /// Returns an accepted divergence that looks like `occurrence`, which no hunt has located yet. Prefers one of the
    /// same emulator build, and then the one that was accepted last.
    pub(super) fn precedent(&self, occurrence: &Occurrence) -> Option<&(Cause, Option<Evidence>)> {
        let evidence = occurrence.evidence.as_ref()?;
        let alike = self.at(occurrence).iter().filter(|(_, accepted)| {
            accepted.as_ref().is_none_or(|accepted| accepted.symptom == evidence.symptom)
        });
        alike.max_by_key(|(_, accepted)| {
            accepted.as_ref().is_none_or(|accepted| accepted.emulator == evidence.emulator)
        })
    }

    fn has_legacy_form(&self, cause: &Cause) -> bool {
        self.causes.keys().any(|accepted| covers_without_instruction(accepted, cause))
    }

    fn at(&self, occurrence: &Occurrence) -> &[(Cause, Option<Evidence>)] {
        self.by_position.get(&(occurrence.id, occurrence.icount)).map_or(&[], Vec::as_slice)
    }
}

/// Returns whether `accepted` is the cause that release 0.5.0 reported for what is now `cause`. For most QEMU
/// architectures, that release stored an error message as the instruction. On RISC-V, it also listed `mideleg`.
fn covers_without_instruction(accepted: &Cause, cause: &Cause) -> bool {
    let is_real = |name: &&String| *name != "mideleg";
    accepted.instruction.as_deref() == Some("unknown register")
        && cause.instruction.is_some()
        && accepted.kind == cause.kind
        && accepted.differs.iter().filter(is_real).eq(cause.differs.iter().filter(is_real))
}
