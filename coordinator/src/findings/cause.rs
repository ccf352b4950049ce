//! Derives the identity of a divergence.
//!
//! Users' accepted findings contain the strings that this module produces. Changing one would make those findings
//! count as new.

use heddle_proto::finding::{Cause, Evidence, Origin, escape_controls};
use heddle_proto::{Divergence, DivergenceKind, Hash, verdict};

/// Returns the cause of a divergence whose exact instruction no hunt has located.
pub(super) fn from_divergence(divergence: &Divergence) -> Cause {
    // The names are spelled out instead of using `Display`, so that rewording a message cannot change the
    // identity of a finding.
    let kind = match divergence.kind {
        DivergenceKind::WrongKind => "wrong kind",
        DivergenceKind::WrongRole => "wrong role",
        DivergenceKind::WrongIcount => "wrong icount",
        DivergenceKind::WrongPayload => "wrong payload",
        DivergenceKind::State => "state",
        DivergenceKind::Output => "output",
        DivergenceKind::LogEndedEarly => "log ended early",
        DivergenceKind::LogLeftOver => "log left over",
        DivergenceKind::Stall => "stall",
    };
    Cause { kind: kind.into(), instruction: None, differs: vec![], pc: Some(divergence.pc) }
}

/// Returns the cause for the first difference that a hunt found.
pub(super) fn from_hunt(difference: &verdict::Finding) -> Cause {
    // A node reports each difference as a line that starts with a name, such as `a0: 0x1 vs 0x9`. The values vary
    // between recordings, so only the name is part of the identity.
    let name = |line: &String| line.split([' ', ':']).next().unwrap_or_default().to_string();
    Cause {
        kind: difference.kind.clone(),
        instruction: Some(difference.instruction.clone()),
        differs: difference.differs.iter().map(name).collect(),
        pc: None,
    }
}

/// Returns the cause to report when the emulator build `against` cannot replay the logs that `build`
/// recorded.
pub(super) fn incompatible(build: &str, against: &str) -> Cause {
    let kind =
        format!("{} reads the log otherwise than {}", escape_controls(against), escape_controls(build));
    Cause { kind, instruction: None, differs: vec![], pc: None }
}

/// Returns the evidence for a divergence of the emulator build `against`, before any hunt. `digest` describes
/// the machine state in which the replay ended.
pub(super) fn evidence(divergence: &Divergence, digest: Option<&Hash>, against: &str) -> Evidence {
    let Divergence { kind, position, found, pc, .. } = divergence;
    // If QEMU stalled or exited, the description holds its messages, which vary from run to run. Only they tell two crashes apart.
    let is_stable = found.role.is_some()
        || divergence.is_crash()
        || matches!(kind, DivergenceKind::State | DivergenceKind::Output);
    let found = if is_stable { format!("{} {}", found.icount, found.what) } else { String::new() };
    // Many faults make the guest miss the same event, and only the state tells them apart. A state check describes the
    // state itself, and the state at a stall depends on the host.
    let digest = digest.filter(|_| !matches!(kind, DivergenceKind::State | DivergenceKind::Stall));
    let digest = digest.map(Hash::to_string).unwrap_or_default();
    let symptom = format!("{} {} {pc} {found} {digest}", from_divergence(divergence).kind, position.event);
    let hash = |text: &str| Hash::of(text.as_bytes()).to_string()[..16].to_string();
    Evidence { symptom: hash(&symptom), emulator: hash(against), origin: None }
}

/// Returns the origin of a divergence whose first difference a hunt found.
pub(super) fn origin(difference: &verdict::Finding) -> Origin {
    Origin {
        icount: difference.icount,
        bits: difference.differs.iter().map(|line| wrong_bit(line)).collect(),
    }
}

/// Returns the number of the only bit in which the two values of a line such as `a0 (0x1 / 0x9)` differ.
fn wrong_bit(line: &str) -> Option<u32> {
    let words = line.split([' ', ':', '(', ')', '/']).skip(1);
    let values: Vec<u128> =
        words.filter_map(|word| u128::from_str_radix(word.trim_start_matches("0x"), 16).ok()).collect();
    let [recorded, replayed] = values[..] else { return None };
    let wrong = recorded ^ replayed;
    wrong.is_power_of_two().then(|| wrong.trailing_zeros())
}
