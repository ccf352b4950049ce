//! Formats the divergence report of a hunt for a terminal.

use super::{counted, grouped, quoted};
use heddle_proto::report::{DivergenceReport, HuntResult, Interval, Repeated};
use heddle_proto::verdict::{Masked, on_hart};
use heddle_proto::wire::JobOutcome;
use std::collections::BTreeSet;

/// The maximum number of events that the text report lists.
const LISTED_EVENTS_MAX: usize = 20;

/// Formats a divergence report as text. `options` is appended to the suggested command line that repeats the
/// hunt.
pub fn report_text(card: &DivergenceReport, name: &str, options: &str) -> String {
    let span_verdicts: Vec<&str> = card
        .spans
        .iter()
        .map(|span| match span.verdict {
            Some(JobOutcome::Match) => "ok",
            Some(_) => "BAD",
            None => ".",
        })
        .collect();
    let nodes: BTreeSet<&str> =
        card.spans.iter().map(|span| span.node.as_str()).filter(|node| !node.is_empty()).collect();
    let HuntResult { finding, interval, repeated, .. } = &card.hunted;
    let mut out = format!(
        " spans           {} on {}   {}   {:.1} s total, {} instructions replayed\n",
        card.spans.len(),
        counted(nodes.len(), "node"),
        span_verdicts.join(" "),
        card.seconds,
        grouped(card.hunted.replayed_instructions)
    );
    if let Some(Repeated { node, same, .. }) = repeated {
        out.push_str(&match same {
            true => format!(" repeated on     {node}: same divergence, so the defect is reproducible\n"),
            false => format!(
                " repeated on     {node}: different result; suspect non-determinism or a faulty host\n"
            ),
        });
    }
    if card.outcome == JobOutcome::Match {
        out.push_str("\n no divergence");
        for line in card.hunted.inputs.iter().flatten() {
            out.push_str(&format!("\n   input     {line}"));
        }
        return out;
    }
    match (finding, interval) {
        (Some(finding), _) => out.push_str(&format!(
            "\n DIVERGED at icount {}, event {}\n",
            grouped(finding.icount),
            grouped(finding.event)
        )),
        (None, Some(Interval { from, to, .. })) => out.push_str(&format!(
            "\n DIVERGED between icount {}, event {} and icount {}, event {}\n",
            grouped(from.icount),
            grouped(from.event),
            grouped(to.icount),
            grouped(to.event)
        )),
        (None, None) => out.push_str("\n DIVERGED\n"),
    }
    if let Some(Interval { expected, found, .. }) = interval {
        out.push_str(&format!("   expected  {expected}\n   found     {found}\n"));
    }
    let Some(finding) = finding else {
        for event in card.events.iter().flatten().take(LISTED_EVENTS_MAX) {
            out.push_str(&format!(
                "   event     {} at icount {} on {}: {}\n",
                event.event,
                grouped(event.icount),
                event.role,
                event.what
            ));
        }
        return out.trim_end().to_string();
    };
    out.push_str(&format!(
        "   kind      {}\n   pc        {:#x}{}  {}\n   differs   {}  [recorded / candidate]\n",
        finding.kind,
        finding.pc,
        on_hart(finding.hart),
        finding.instruction,
        finding.differs.join(", ")
    ));
    for line in &finding.inputs {
        out.push_str(&format!("   input     {line}\n"));
    }
    if let Some(Masked { from, to }) = finding.masked {
        out.push_str(&format!(
            "   masked    the states are equal again from icount {} (after {})\n",
            grouped(to),
            counted(to.saturating_sub(from), "instruction")
        ));
    }
    if let Some(snapshot) = card.hunted.last_good_snapshot {
        out.push_str(&format!("   last good snapshot at {}\n", grouped(snapshot)));
    }
    out.push_str(&format!("   again     heddle hunt {} --against {}{options}", quoted(name), card.against));
    out
}
