//! Derives the identity of a divergence.
//!
//! Users' accepted findings contain the strings that this module produces. Changing one would make those findings
//! count as new.

use heddle_proto::finding::{Cause, escape_controls};
use heddle_proto::{Divergence, DivergenceKind, verdict};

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
