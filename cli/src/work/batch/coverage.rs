//! Explains how much of a recording was compared, after its findings were accepted.

use crate::output::grouped;
use heddle_proto::finding::{Coverage, Gap, Share};

/// Returns the remark on a recording that passes although instructions were not compared.
pub fn remark(coverage: &Coverage) -> Option<String> {
    let gap = coverage.gap?;
    let missing = coverage.instructions - coverage.compared_instructions.min(coverage.instructions);
    let because = match gap {
        Gap::NotAccepted => "a finding had not been accepted when the batch ran",
        Gap::NoVerdict => "the replay after an accepted difference has no verdict",
        Gap::NotLocated => "the hunt for an accepted divergence has failed, or --max-hunts is 0",
        Gap::RestartLimit => "a span has more accepted differences than --max-restarts allows",
        Gap::NoSnapshot => "no usable snapshot lies directly before them",
    };
    let noun = if missing == 1 { "instruction was" } else { "instructions were" };
    Some(format!("{} {noun} not compared, because {because}", grouped(missing)))
}

/// Returns the reason why a recording whose findings are all accepted does not pass, and what to do next.
pub fn reason(coverage: Option<&Coverage>) -> String {
    let Some((coverage, remark)) = coverage.and_then(|coverage| Some((coverage, remark(coverage)?))) else {
        return "its findings are accepted, but an earlier release compared nothing after them; replay it again".into();
    };
    let share = Share::of(coverage.compared_instructions, coverage.instructions).in_tenths();
    let next = match coverage.gap {
        Some(Gap::RestartLimit) => {
            format!("raise that limit, or to pass with less, add --min-compared {share}")
        }
        Some(gap) if gap.is_waivable() => format!("to pass with less, add --min-compared {share}"),
        _ => "replay it again".into(),
    };
    format!("its findings are accepted, but {remark}; {next}")
}
