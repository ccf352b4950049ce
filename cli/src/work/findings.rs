//! Reads the stored findings of batches, and formats findings for a terminal.

use crate::catalog::archive::readable_error;
use crate::cluster::Cluster;
use crate::output::{counted, grouped, plain};
use anyhow::{Context, Result};
use heddle_proto::finding::{Cause, Classification, Finding};
use heddle_proto::v1;
use heddle_proto::wire::notes;
use std::collections::HashSet;

/// Returns the stored findings of a batch, if it has any. Fails for a label-scoped user.
pub async fn stored(cluster: &Cluster, batch: &str) -> Result<Option<Vec<Finding>>> {
    let key = notes::findings(batch);
    let notes = cluster.catalog().notes(&key).await.map_err(readable_error)?;
    notes.iter().find(|note| note.key == key).map(parse).transpose()
}

fn parse(note: &v1::NoteRequest) -> Result<Vec<Finding>> {
    serde_json::from_slice(&note.value).with_context(|| format!("cannot parse the note {}", note.key))
}

/// Formats findings for a terminal, each followed by its item of `details`. The findings of one operation form a group.
pub fn grouped_text(findings: &[Finding], details: impl Iterator<Item = String>) -> String {
    let mut groups: Vec<(Option<String>, Vec<&Finding>, String)> = vec![];
    for (finding, details) in findings.iter().zip(details) {
        let operation = finding.cause.operation();
        let known = groups.iter().position(|(other, ..)| other.is_some() && *other == operation);
        let at = known.unwrap_or(groups.len());
        groups.extend(known.is_none().then(|| (operation, vec![], String::new())));
        let (_, members, lines) = &mut groups[at];
        members.push(finding);
        *lines += &(text(finding) + &details + "\n");
    }
    let group_text = |(operation, members, lines): (Option<String>, Vec<&Finding>, String)| {
        let Some(operation) = operation.filter(|_| members.len() > 1) else { return lines };
        let occurrences = members.iter().flat_map(|finding| &finding.occurrences);
        let recordings = counted(HashSet::<_>::from_iter(occurrences.map(|one| one.id)).len(), "recording");
        let indented = String::from_iter(lines.lines().map(|line| format!("  {line}\n")));
        format!(" {}: {} in {recordings}\n{indented}", plain(&operation), counted(members.len(), "finding"))
    };
    groups.into_iter().map(group_text).collect()
}

/// Formats a finding for a terminal, in one or two lines.
pub fn text(finding: &Finding) -> String {
    let Cause { kind, instruction, device, pc, .. } = &finding.cause;
    let differs = finding.cause.distinct_differs();
    let device = device.as_ref().map(|device| format!(" ({device})")).unwrap_or_default();
    let cause = plain(&match (instruction, pc) {
        (Some(instruction), _) if differs.is_empty() => format!("{instruction}{device}, {kind}"),
        (Some(instruction), _) => format!("{instruction}{device}, differs in {}", differs.join(", ")),
        (None, Some(pc @ 1..)) => format!("{kind}, pc {pc:#x}"),
        (None, _) => format!("{kind}{device}"),
    });
    let recordings = counted(finding.recordings.len(), "recording");
    let remark = match finding.classification {
        _ if finding.is_known => " (known)",
        Classification::Defect => "",
        Classification::Flaky => " (flaky: a second replay gave a different result)",
    };
    let shortest = plain(finding.recordings.first().map_or("", String::as_str));
    format!(
        " {recordings} diverged{remark}: {cause}\n   the shortest recording is {shortest}, which diverges at or before instruction {}; next: {}",
        grouped(finding.icount),
        plain(&finding.next_step())
    )
}
