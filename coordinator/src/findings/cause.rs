//! Derives the identity of a divergence.
//!
//! Users' accepted findings contain the strings that this module produces. Changing one would make those findings
//! count as new.

use super::{Difference, Diverged};
use heddle_proto::finding::{Cause, Evidence, Origin, is_remark};
use heddle_proto::report::Explanation;
use heddle_proto::{Divergence, DivergenceKind, Hash, verdict};

/// The name for the memory to which the blamed instruction itself has stored a wrong value.
const STORED: &str = "memory that it stores";
/// The kind of a finding in which the emulator has crashed.
const CRASH: &str = "crash";

/// Returns the cause of a divergence whose exact instruction no hunt has located.
pub(super) fn from_divergence(divergence: &Divergence) -> Cause {
    let kind = if divergence.is_crash() { CRASH } else { kind_name(divergence.kind) };
    Cause {
        kind: kind.into(),
        instruction: None,
        differs: vec![],
        device: divergence.device.clone(),
        pc: Some(divergence.pc),
    }
}

fn kind_name(kind: DivergenceKind) -> &'static str {
    // The names are spelled out instead of using `Display`, so that rewording a message cannot change the
    // identity of a finding.
    match kind {
        DivergenceKind::WrongKind => "wrong kind",
        DivergenceKind::WrongRole => "wrong role",
        DivergenceKind::WrongIcount => "wrong icount",
        DivergenceKind::WrongPayload => "wrong payload",
        DivergenceKind::State => "state",
        DivergenceKind::Output => "output",
        DivergenceKind::LogEndedEarly => "log ended early",
        DivergenceKind::LogLeftOver => "log left over",
        DivergenceKind::Stall => "stall",
    }
}

/// Returns the cause and the origin of the divergence `noticed`, whose first difference a hunt has `found`. Only a hunt on
/// QEMU has an explanation.
pub(super) fn from_hunt(
    found: &verdict::Finding,
    explanation: Option<&Explanation>,
    noticed: &Divergence,
    symptom: &str,
) -> (Cause, Origin) {
    let has_ended =
        found.kind == kind_name(DivergenceKind::WrongKind) || noticed.position.icount <= found.icount;
    let is_crash = noticed.is_crash() && has_ended;
    // A store that a crash has prevented is no fault of its own.
    let stores = explanation.filter(|_| !is_crash).map_or(&[][..], |explanation| &explanation.stores);
    // A page's name does not identify its writer, so the instruction's own stores take its place.
    let lines = found.differs.iter().filter(|line| stores.is_empty() || !line.starts_with("page "));
    let mut differences = Vec::from_iter(lines.chain(stores).map(|line| Difference::parse(line)));
    let mut values = found.differs.iter().chain(stores).cloned().collect::<Vec<String>>().join("\n");
    // A restart after this instruction would skip the wrong output, so the finding must name that too.
    if is_skipped_output(noticed, found.icount) {
        let name = noticed.device.as_ref().map_or("output".into(), |device| format!("output of {device}"));
        differences.push(Difference { name, values: None });
        values += &noticed.found.what;
    }
    // Without a trace of the instruction, the device that it accesses is unknown.
    let is_traced = explanation.is_none_or(|explanation| !explanation.bytes.is_empty());
    let is_named = |difference: &Difference| difference.values.is_some() && !is_remark(&difference.name);
    let is_general = !is_crash
        && is_traced
        && !found.instruction.is_empty()
        && !differences.is_empty()
        && differences.iter().all(is_named);
    if !is_general {
        // The lines do not identify such a difference. Without its contents, only its effect on the replay does.
        values += &found.contents.map_or(symptom.into(), |contents| contents.to_string());
    }
    let cause = Cause {
        kind: if is_crash { CRASH.into() } else { found.kind.clone() },
        instruction: Some(found.instruction.clone()),
        differs: differences.iter().map(name).collect(),
        device: explanation.and_then(|explanation| explanation.device.clone()),
        pc: None,
    };
    let bits = differences.iter().map(Difference::wrong_bit).collect();
    (
        cause,
        Origin {
            icount: found.icount,
            bits,
            values: Some(hash(&values)),
            is_local: !is_general,
            is_partial: found.contents.is_none(),
        },
    )
}

/// Returns whether the replay has `noticed` wrong output that a comparison from the icount `resumed` does not see again.
pub(super) fn is_skipped_output(noticed: &Divergence, resumed: u64) -> bool {
    noticed.kind == DivergenceKind::Output && noticed.position.icount <= resumed
}

/// Returns the name of a difference without values and addresses, which vary between recordings.
fn name(difference: &Difference) -> String {
    let name = &difference.name;
    let words = Vec::from_iter(name.split(' '));
    match words[..] {
        [first, ..] if is_remark(name) => first.into(),
        ["memory", "at", ..] => STORED.into(),
        ["page", ..] => words[..words.len() - 1].join(" "),
        ["disk", number, "block", _] => format!("disk {number}"),
        _ => format!("{name}{}", difference.offset().unwrap_or_default()),
    }
}

/// Returns the evidence for a divergence of the emulator build `against`, before any hunt.
pub(super) fn evidence(Diverged { span, divergence, digest }: &Diverged, against: &str) -> Evidence {
    let Divergence { kind, position, found, pc, .. } = divergence;
    // If QEMU stalled or exited, the description holds its messages, which vary from run to run. Only they tell two crashes apart.
    let is_stable = found.role.is_some()
        || divergence.is_crash()
        || matches!(kind, DivergenceKind::State | DivergenceKind::Output);
    let found = if is_stable { format!("{} {}", found.icount, found.what) } else { String::new() };
    // Many faults make the guest miss the same event, and only the state tells them apart. A state check describes the
    // state itself, and the state at a stall depends on the host.
    let digest = digest.filter(|_| !matches!(kind, DivergenceKind::State | DivergenceKind::Stall));
    let digest = digest.as_ref().map(Hash::to_string).unwrap_or_default();
    let symptom = format!("{} {} {pc} {found} {digest}", kind_name(*kind), position.event);
    Evidence { symptom: hash(&symptom), emulator: hash(against), from: Some(span.start), origin: None }
}

fn hash(text: &str) -> String {
    Hash::of(text.as_bytes()).to_string()[..16].to_string()
}
