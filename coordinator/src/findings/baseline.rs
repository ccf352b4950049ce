//! The findings that users have accepted, and the rules by which they cover later divergences.
//!
//! An accepted divergence covers itself: the same difference at the same position of the same recording. It covers other
//! positions only if a hunt has named everything that differs, and the later divergence has the same cause and the same
//! wrong bit. Values that differ in several bits all count as alike, because the wrong result of a faulty instruction depends
//! on its operands.

use super::short_names;
use heddle_proto::RecordingId;
use heddle_proto::finding::{Cause, Finding, Occurrence, Origin};
use std::collections::{BTreeMap, HashMap, HashSet};

/// The accepted findings of all batches. A batch fails only for findings that are not in the baseline.
#[derive(Clone, Debug, Default)]
pub struct Baseline {
    by_recording: HashMap<RecordingId, Vec<Accepted>>,
    /// The accepted values of `Origin::bits`, for each cause that covers other positions.
    general: BTreeMap<Cause, HashSet<Vec<Option<u32>>>>,
    /// The same for causes with [short names](short_names). `None` stands for all bits, because release 0.5.0 stored none.
    general_short: BTreeMap<Cause, HashSet<Option<Vec<Option<u32>>>>>,
}

/// One accepted divergence.
#[derive(Clone, Debug)]
pub(super) struct Accepted {
    pub(super) cause: Cause,
    pub(super) occurrence: Occurrence,
    /// The icount of the first difference, if it is known. Release 0.5.0 stored it only for a finding's first divergence.
    located_at: Option<u64>,
}

impl Baseline {
    /// Creates a baseline from the accepted findings.
    pub fn new(accepted: impl IntoIterator<Item = Finding>) -> Baseline {
        let mut baseline = Baseline::default();
        for Finding { cause, occurrences, icount, .. } in accepted {
            let mut first = cause.instruction.is_some().then_some(icount);
            for occurrence in occurrences {
                let located_at = occurrence.origin().map(|origin| origin.icount).or(first);
                first = None;
                match occurrence.origin() {
                    Some(Origin { is_local: true, .. }) => {}
                    Some(Origin { values: Some(_), bits, .. }) => {
                        baseline.general.entry(cause.clone()).or_default().insert(bits.clone());
                    }
                    None if occurrence.evidence.is_some() => {}
                    origin if short_names::names_only_registers(&cause) => {
                        let bits = origin.map(|origin| origin.bits.clone());
                        baseline.general_short.entry(cause.clone()).or_default().insert(bits);
                    }
                    _ => {}
                }
                let here = baseline.by_recording.entry(occurrence.id).or_default();
                here.push(Accepted { cause: cause.clone(), occurrence, located_at });
            }
        }
        baseline
    }

    /// Returns whether no finding has been accepted.
    pub fn is_empty(&self) -> bool {
        self.by_recording.is_empty()
    }

    /// Sets `is_known` on each finding according to whether all of its divergences have been accepted.
    pub fn mark_known(&self, findings: &mut [Finding]) {
        for finding in findings {
            finding.is_known = self.covers_finding(finding);
        }
    }

    /// Returns whether all divergences of a finding have been accepted.
    pub fn covers_finding(&self, finding: &Finding) -> bool {
        finding.occurrences.iter().all(|occurrence| self.covers(&finding.cause, occurrence))
    }

    /// Returns whether a divergence with this cause has been accepted.
    pub(super) fn covers(&self, cause: &Cause, occurrence: &Occurrence) -> bool {
        let mut here = self.in_recording(occurrence.id).iter();
        if here.clone().any(|accepted| accepted.is_same(cause, occurrence)) {
            return true;
        }
        let Some(origin) = occurrence.origin().filter(|origin| !origin.is_local) else { return false };
        // One fault has one effect at a given position. If the values there are now wrong in another way, so is the fault.
        let has_twin = here.any(|accepted| {
            let is_twin = |twin: &Origin| {
                twin.values.is_some() && twin.icount == origin.icount && twin.bits == origin.bits
            };
            accepted.cause == *cause && accepted.occurrence.origin().is_some_and(is_twin)
        });
        let is_general = self.general.get(cause).is_some_and(|bits| bits.contains(&origin.bits));
        !has_twin && (is_general || self.covers_by_short_names(cause, origin))
    }

    /// Returns an accepted divergence that looks like `occurrence`, which no hunt has located yet. Prefers one that a hunt
    /// has located on the same emulator build.
    pub(super) fn precedent(&self, occurrence: &Occurrence) -> Option<&Accepted> {
        let alike =
            self.in_recording(occurrence.id).iter().filter(|accepted| accepted.looks_like(occurrence));
        alike.max_by_key(|accepted| accepted.locates(occurrence))
    }

    fn covers_by_short_names(&self, cause: &Cause, origin: &Origin) -> bool {
        let bits = Some(origin.bits.clone());
        cause.device.is_none()
            && self.general_short.iter().any(|(stored, accepted)| {
                short_names::stands_for(stored, cause)
                    && (accepted.contains(&None) || accepted.contains(&bits))
            })
    }

    fn in_recording(&self, id: RecordingId) -> &[Accepted] {
        self.by_recording.get(&id).map_or(&[], Vec::as_slice)
    }
}

impl Accepted {
    /// Returns whether this is the divergence `occurrence` of the same recording.
    fn is_same(&self, cause: &Cause, occurrence: &Occurrence) -> bool {
        match (self.occurrence.origin(), occurrence.origin()) {
            (Some(own @ Origin { values: Some(_), .. }), Some(other)) => self.cause == *cause && own == other,
            // On another build, the hunt may have found a new fault that comes before the accepted one.
            (_, Some(other)) => {
                let is_there =
                    self.located_at.map_or(self.has_emulator_of(occurrence), |at| at == other.icount);
                let is_alike =
                    self.occurrence.evidence.is_some() || short_names::stands_for(&self.cause, cause);
                is_there && is_alike && self.looks_like(occurrence)
            }
            (_, None) => self.looks_like(occurrence),
        }
    }

    /// Returns whether the replays noticed both divergences at the same position and in the same way. Release 0.5.0 stored
    /// only the position.
    fn looks_like(&self, other: &Occurrence) -> bool {
        let mut both = self.occurrence.evidence.iter().zip(&other.evidence);
        self.occurrence.icount == other.icount && both.all(|(own, other)| own.symptom == other.symptom)
    }

    /// Returns whether a hunt of a divergence that looks like this one would only find this one's origin again.
    pub(super) fn locates(&self, other: &Occurrence) -> bool {
        // A replay that starts earlier may pass other differences before it notices the same divergence.
        let mut both = self.occurrence.evidence.iter().zip(&other.evidence);
        both.any(|(own, other)| {
            own.origin.is_some() && own.from == other.from && own.emulator == other.emulator
        })
    }

    fn has_emulator_of(&self, other: &Occurrence) -> bool {
        let mut both = self.occurrence.evidence.iter().zip(&other.evidence);
        both.any(|(own, other)| own.emulator == other.emulator)
    }
}
