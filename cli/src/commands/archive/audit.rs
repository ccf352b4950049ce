//! `heddle audit`: verifies and replays a sample of the recordings, least recently checked first.

use super::periodic::run_periodically;
use super::steps;
use crate::args::{Audit, Format};
use crate::catalog::archive::readable_error;
use crate::catalog::recordings::{self, Recording};
use crate::catalog::views::recording_views;
use crate::cluster::{Cluster, user_work};
use crate::exit::{INTERRUPTED, OK, TIMEOUT};
use crate::output;
use crate::work::batch::{self, WaitOptions, with_events};
use anyhow::Result;
use heddle_archive::retention::audit_sample;
use heddle_coordinator_client::new_job_id;
use heddle_coordinator_client::{Entry, JobSpec};
use heddle_link::clock::unix_ms;
use heddle_node::archive::AUDIT_JOBS;
use heddle_proto::RecordingId;
use heddle_proto::archive::{AUDITED_NOTES, ArchiveStep, AuditAttempt};
use heddle_proto::finding::ReplayOptions;
use heddle_proto::view::RecordingView;
use std::collections::HashMap;

/// Audits once, or periodically until Ctrl-C. Exits with code 3 if a recording no longer replays to a match.
pub async fn run(cluster: &Cluster, command: Audit, format: Format) -> Result<u8> {
    run_periodically(command.every, async || audit_once(cluster, &command, format).await).await
}

async fn audit_once(cluster: &Cluster, command: &Audit, format: Format) -> Result<u8> {
    let selected = with_events(recordings::selected(cluster, &command.selector).await?, &command.selector)?;
    let views = recording_views(cluster, &selected, true).await?;
    let attempts = last_attempts(cluster).await?;
    let last_checked = |(view, recording): (&RecordingView, Recording)| {
        let verified = view.verified_unix_ms.unwrap_or(0);
        (verified.max(attempts.get(&recording.id()).copied().unwrap_or(0)), recording)
    };
    let sample = audit_sample(views.iter().zip(selected).map(last_checked).collect(), command.sample);
    if command.dry_run {
        return recordings::print_dry_run(&sample, "replayed", format);
    }
    // Storing the audit times fails if the coordinator runs release 0.5.0 or the store is full. Continue
    // anyway, because the audit is still useful.
    if let Err(error) = record_attempts(cluster, &sample).await {
        output::eprint_line(format_args!(
            "heddle: the next audit may choose the same recordings: {:#}",
            readable_error(error)
        ));
    }
    // Verify the archived copies separately, because a matching replay does not prove that they are intact. A
    // replay may read from the replicas' disks or caches instead of the archive, and it does not read
    // intermediate snapshots.
    let archived = sample.iter().filter(|recording| recording.row.archived.is_some()).cloned().collect();
    let description = format!("audit of {}", command.selector);
    let verified = steps::apply_step(
        cluster,
        archived,
        description.clone(),
        ArchiveStep::Verify,
        &command.scheduling,
        format,
    )
    .await?;
    if verified == INTERRUPTED {
        return Ok(verified);
    }
    let mut plan = user_work(JobSpec::Replay { spans: 0 }, &command.scheduling).batch_plan(description);
    plan.id = new_job_id(AUDIT_JOBS);
    ReplayOptions { hunts: 0, restarts: 0 }.write_to(&mut plan);
    let entries = sample.iter().map(|recording| Entry::new(recording, None)).collect();
    let replayed = batch::run(
        cluster,
        plan,
        entries,
        sample,
        &WaitOptions { cancels_on_timeout: true, ..WaitOptions::default() },
        format,
    )
    .await?;
    // A replay that needs a damaged block of a disk is inconclusive, and the damage is the finding.
    Ok(if replayed == OK || (replayed == TIMEOUT && verified != OK) { verified } else { replayed })
}

/// Returns the time at which an audit last chose each recording.
async fn last_attempts(cluster: &Cluster) -> Result<HashMap<RecordingId, u64>> {
    let notes = cluster.catalog().notes(AUDITED_NOTES).await?;
    let attempts = notes.iter().filter_map(|note| serde_json::from_slice::<AuditAttempt>(&note.value).ok());
    Ok(attempts.map(|attempt| (attempt.recording, attempt.at_unix_ms)).collect())
}

/// Records in the cluster that an audit has just chosen these recordings.
async fn record_attempts(cluster: &Cluster, sample: &[Recording]) -> Result<()> {
    let at_unix_ms = unix_ms();
    for recording in sample.iter().map(Recording::id) {
        let attempt = AuditAttempt { recording, at_unix_ms };
        cluster.catalog().set_note(&format!("{AUDITED_NOTES}{recording}"), &attempt).await?;
    }
    Ok(())
}
