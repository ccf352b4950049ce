//! Formats the divergence report of a hunt for a terminal.

mod range;

pub use heddle_coordinator::findings::{debug_icount, noticed_at};
pub use range::{Range, Stop};

use super::source::Source;
use super::{counted, grouped, plain, quoted};
use heddle_proto::RecordingId;
use heddle_proto::report::{DivergenceReport, Explanation, HuntResult, Interval, Repeated};
use heddle_proto::verdict::{Masked, on_hart};
use heddle_proto::wire::JobOutcome;
use serde::Serialize;
use std::collections::BTreeSet;

/// The maximum number of events that the text report lists.
const LISTED_EVENTS_MAX: usize = 20;

/// The facts that `heddle hunt` adds to the cluster's report.
#[derive(Default, Serialize)]
pub struct Details {
    /// The source code at the divergence.
    #[serde(flatten)]
    pub source: Source,
    /// The details of the instruction, and the limits of the search.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub explanation: Option<Explanation>,
    /// The result of `--reproducer`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reproducer: Option<SavedReproducer>,
    /// The range that contains the divergence, if a hunt in a QEMU recording found no single instruction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub range: Option<Range>,
    /// The `heddle debug` command that stops at the divergence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The page in the web UI, if the cluster has a public URL.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
}

/// The result of `--reproducer`.
#[derive(Serialize)]
#[serde(untagged)]
pub enum SavedReproducer {
    /// The files have been written.
    Written {
        /// The script that runs the program.
        script: String,
        /// The printed values that differ, as `NAME RECORDED / CANDIDATE`.
        differs: Vec<String>,
    },
    /// Nothing has been written.
    Refused {
        /// The reason.
        refused: String,
    },
}

impl std::fmt::Display for SavedReproducer {
    fn fmt(&self, out: &mut std::fmt::Formatter) -> std::fmt::Result {
        match self {
            SavedReproducer::Written { script, differs } => {
                write!(out, "{} prints {}", quoted(script), plain(&differs.join(", ")))
            }
            SavedReproducer::Refused { refused } => write!(out, "none: {}", plain(refused)),
        }
    }
}

/// Returns the command that pauses a recording at `icount`. It uses the id, because several recordings can
/// have the same name.
pub fn debug_command(id: RecordingId, icount: u64) -> String {
    format!("heddle debug {} --at {icount}", id.short())
}

/// Formats a program counter with its hart, function and instruction, as far as they are known.
pub fn location(pc: u64, hart: Option<u32>, function: Option<&str>, instruction: &str) -> String {
    let function = function.map_or_else(String::new, |name| format!(" in {}", plain(name)));
    format!("{pc:#x}{}{function}  {}", on_hart(hart), plain(instruction)).trim_end().into()
}

/// Formats the lines of a report that describe the instruction, and say whether it is certainly the first.
fn explanation_text(explanation: &Explanation) -> String {
    let Explanation { is_first, caveat, bytes, operands, device, notes, .. } = explanation;
    let bytes = Vec::from_iter(bytes.as_bytes().chunks(2).map(String::from_utf8_lossy)).join(" ");
    let first = match is_first {
        true => "certainly the first with another result in registers or memory".into(),
        false => format!("not certainly the first: {caveat}"),
    };
    let lines = [
        ("bytes", bytes),
        ("before", operands.join(" ")),
        ("device", device.clone().unwrap_or_default()),
        ("certainty", first),
    ];
    let lines = lines.into_iter().chain(notes.iter().map(|note| ("note", note.clone())));
    lines
        .filter(|(_, text)| !text.is_empty())
        .map(|(label, text)| format!("   {label:<9} {}\n", plain(&text)))
        .collect()
}

/// Formats a divergence report as text. `options` is appended to the suggested command line that repeats the
/// hunt.
pub fn report_text(card: &DivergenceReport, details: &Details, name: &str, options: &str) -> String {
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
        if let Some(explanation) = &details.explanation {
            out.push_str(&format!("\n   limits    {}", plain(&explanation.caveat)));
        }
        return out;
    }
    match (finding, interval) {
        (Some(finding), _) => out.push_str(&format!(
            "\n DIVERGED at icount {}, event {}\n",
            grouped(finding.icount),
            grouped(finding.event)
        )),
        (None, Some(Interval { from, to, .. })) => {
            let (from, to) = details.range.as_ref().map_or((from, to), |range| (&range.from, &range.to));
            out.push_str(&format!(
                "\n DIVERGED between icount {}, event {} and icount {}, event {}\n",
                grouped(from.icount),
                grouped(from.event),
                grouped(to.icount),
                grouped(to.event)
            ));
        }
        (None, None) => out.push_str("\n DIVERGED\n"),
    }
    if let Some(Interval { expected, found, .. }) = interval {
        out.push_str(&format!("   expected  {expected}\n   found     {found}\n"));
    }
    let debug = details.next.as_ref().map_or_else(String::new, |next| format!("   debug     {next}\n"));
    let debug = debug + &details.url.as_ref().map_or_else(String::new, |url| format!("   see       {url}\n"));
    let backtrace = details.source.backtrace_text();
    let debug = backtrace.strip_prefix('\n').map_or_else(String::new, |lines| format!("{lines}\n")) + &debug;
    let Some(finding) = finding else {
        let mut events = card.events.as_deref().unwrap_or_default();
        if let Some(range) = &details.range {
            out.push_str(&range.text(details.source.place().as_deref()));
            events = range.last_events(events);
        }
        for event in events.iter().take(LISTED_EVENTS_MAX) {
            out.push_str(&format!(
                "   event     {} at icount {} on {}: {}\n",
                event.event,
                grouped(event.icount),
                event.role,
                event.what
            ));
        }
        out.push_str(&debug);
        return out.trim_end().to_string();
    };
    out.push_str(&format!(
        "   kind      {}\n   pc        {}\n   differs   {}  [recorded / candidate]\n",
        finding.kind,
        location(finding.pc, finding.hart, details.source.place().as_deref(), &finding.instruction),
        finding.differs.join(", ")
    ));
    out.extend(details.explanation.iter().map(explanation_text));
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
    out.push_str(&debug);
    out.push_str(&format!("   again     heddle hunt {} --against {}{options}", quoted(name), card.against));
    out
}
