//! `heddle diff batch A B`: lists the findings that appeared and disappeared between two batches.

use super::comparison::Comparison;
use crate::args::Format;
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, NOTHING, OK, TIMEOUT, UNEXPECTED, USAGE, coded};
use crate::output;
use crate::work::findings;
use anyhow::Result;
use heddle_coordinator::findings::Baseline;
use heddle_coordinator_client::{self as client, Error, batches};
use heddle_proto::finding::{Finding, Occurrence};
use heddle_proto::wire::{BatchState, JobKind};
use std::collections::HashSet;

impl Comparison<Finding> {
    fn new(before: &[Finding], after: &[Finding]) -> Self {
        let not_covered = |findings: &[Finding], others: &[Finding]| -> Vec<Finding> {
            let others = Baseline::new(others.iter().cloned());
            findings.iter().filter(|finding| !others.covers_finding(finding)).map(Finding::to_view).collect()
        };
        let new = not_covered(after, before);
        let mut gone = not_covered(before, after);
        // A finding of an earlier release covers its new form, but not the other way round.
        gone.retain(|old| {
            let old = Baseline::new([old.clone()]);
            !after.iter().any(|finding| old.covers_finding(finding))
        });
        Comparison { same: after.len() - new.len(), new, gone }
    }
}

/// Compares the findings of two batches. Exits with code 3 if the second batch has new findings.
pub async fn run(cluster: &Cluster, a: &str, b: &str, format: Format) -> Result<u8> {
    let (first_kind, _) = inspect(cluster, a).await?;
    let (second_kind, code) = inspect(cluster, b).await?;
    match [first_kind, second_kind] {
        [JobKind::Replay, JobKind::Replay] => {}
        [JobKind::Record, JobKind::Record] => return super::reruns::run(cluster, a, b, format).await,
        _ => {
            let message =
                format!("cannot compare {a} with {b}; name two batches of replays, or two batches of reruns");
            return Err(coded(USAGE, message));
        }
    }
    let before = final_findings(cluster, a).await?;
    let after = final_findings(cluster, b).await?;
    let comparison = Comparison::new(&before, &after);
    comparison.print(format, findings::text)?;
    if !comparison.new.is_empty() {
        return Ok(DIVERGED);
    }
    if code == OK && may_hide_new_findings(&before, &after) {
        output::eprint_line(format_args!(
            "heddle: inconclusive: {b} has not compared all instructions after its findings; accept any new ones, and run `heddle wait {b}` for the next step"
        ));
        return Ok(TIMEOUT);
    }
    Ok(code)
}

/// Returns whether `after` has left instructions uncompared on another emulator than that of `before`.
fn may_hide_new_findings(before: &[Finding], after: &[Finding]) -> bool {
    fn emulator(occurrence: &Occurrence) -> Option<&str> {
        Some(&occurrence.evidence.as_ref()?.emulator)
    }
    let known = HashSet::<_>::from_iter(before.iter().flat_map(|finding| &finding.occurrences).map(emulator));
    let mut occurrences = after.iter().flat_map(|finding| &finding.occurrences);
    occurrences.any(|occurrence| !occurrence.is_compared() && !known.contains(&emulator(occurrence)))
}

/// Returns the kind of a batch's jobs, and the exit code if this batch has no new findings. Warns if the batch lacks
/// results, and fails if it is still running.
async fn inspect(cluster: &Cluster, batch: &str) -> Result<(JobKind, u8)> {
    let row = match cluster.batch(batch).await {
        // The findings of a replay outlive their batch.
        Err(Error::BatchNotFound(_))
            if findings::stored(cluster, batch).await.is_ok_and(|stored| stored.is_some()) =>
        {
            return Ok((JobKind::Replay, OK));
        }
        row => row?,
    };
    let kind = row.plan.as_ref().and_then(|plan| plan.kind.parse().ok()).unwrap_or(JobKind::Replay);
    let missing = row.jobs.saturating_sub(row.matched + row.diverged);
    if !batches::is_over(&row) && (missing > row.failed || kind != JobKind::Replay) {
        return Err(still_running(batch));
    }
    if missing > 0 {
        output::eprint_line(format_args!(
            "heddle: warning: {batch} has no verdict for {missing} of {}, so the comparison is incomplete",
            output::counted(row.jobs, "job")
        ));
    }
    let code = match missing {
        _ if missing > row.failed || (missing > 0 && row.state == BatchState::Cancelled) => UNEXPECTED,
        1.. => TIMEOUT,
        _ => OK,
    };
    Ok((kind, code))
}

fn still_running(batch: &str) -> anyhow::Error {
    coded(NOTHING, format!("{batch} is still running; run `heddle wait {batch}` first"))
}

/// Returns the findings of a batch that has ended.
async fn final_findings(cluster: &Cluster, batch: &str) -> Result<Vec<Finding>> {
    let stored = findings::stored(cluster, batch).await;
    if let Ok(Some(findings)) = stored {
        return Ok(findings);
    }
    let row = cluster.batch(batch).await?;
    if row.diverged == 0 && batches::is_over(&row) {
        return Ok(vec![]);
    }
    // If reading the stored findings failed, return that error only now. A user who is not allowed to read
    // findings can then still compare batches in which nothing diverged.
    stored?;
    if !batches::is_over(&row) {
        return Err(still_running(batch));
    }
    // The batch has no stored findings, so ask the coordinator to compute them. This happens if the findings
    // were too large to store, or if the batch ended under release 0.5.0 while no client was waiting for it.
    Ok(client::findings::fetch(&cluster.coordinator, batch).await?.list)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn finding(register: &str, icount: u64) -> Finding {
        let origin = serde_json::json!({ "icount": icount, "bits": [3], "values": "v" });
        let evidence = serde_json::json!({ "symptom": "s", "emulator": "e", "origin": origin });
        let finding = serde_json::json!({
            "kind": "state", "instruction": "mul", "differs": [register], "standing": "defect", "known": false,
            "recordings": ["a"], "icount": icount,
            "places": [{ "id": heddle_proto::RecordingId::default(), "icount": 9, "evidence": evidence }],
        });
        serde_json::from_value(finding).unwrap()
    }

    #[test]
    fn compares_findings_by_cause() {
        let before = [finding("a1", 1), finding("a2", 2)];
        let after = [finding("a2", 3), finding("a3", 4)];
        let Comparison { new, gone, same } = Comparison::new(&before, &after);
        assert_eq!((new, gone, same), (vec![after[1].to_view()], vec![before[0].to_view()], 1));
    }
}
