//! Changes labels in the cluster and in the archive, so that a change survives the loss of the cluster.

use super::archive::{job_result, probe, readable_error, warn};
use crate::args::Scheduling;
use crate::catalog::listing;
use crate::catalog::recordings::Recording;
use crate::cluster::{Cluster, user_work};
use crate::exit::{UNEXPECTED, coded};
use anyhow::{Context, Result, ensure};
use heddle_archive::Catalog;
use heddle_archive::format::is_outdated;
use heddle_archive::push::push;
use heddle_coordinator_client::{Entry, JobSpec, Request, new_job_id, submit};
use heddle_node::archive::LABEL_JOBS;
use heddle_proto::archive::{ARCHIVER, ArchiveStep};
use heddle_proto::manifest::HOLD;
use heddle_proto::{RecordingId, v1};
use std::time::Duration;

/// The maximum time to wait for the worker nodes to update one more archive entry. The timeout restarts
/// whenever they finish an entry.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Applies a change of labels to each recording, and to its copy in the archive.
pub async fn change(cluster: &Cluster, ids: &[RecordingId], change: &v1::LabelRequest) -> Result<()> {
    let mut labelled = vec![];
    let mut result = Ok(());
    for id in ids {
        let change = v1::LabelRequest { recording: id.to_vec().into(), ..change.clone() };
        result = cluster.store.label(change).await;
        if result.is_err() {
            break;
        }
        labelled.push(*id);
    }
    // Update the archive entries even after an error, because some recordings may already have the new label.
    if !change.set.contains_key(HOLD) && change.remove.iter().all(|key| key != HOLD) {
        copy_to_archive(cluster, &labelled).await;
    } else if let Err(error) = update_entries(cluster, &labelled, true).await {
        let text = format!(
            "the legal hold was changed in the cluster, but not in the archive: {:#}. Run this command again when that \
             is fixed, or have an operator run `heddle archive push` for these recordings",
            readable_error(error)
        );
        return Err(coded(UNEXPECTED, text));
    }
    Ok(result?)
}

/// Copies the current labels of the archived recordings among `ids` to the archive, or warns that it cannot.
pub async fn copy_to_archive(cluster: &Cluster, ids: &[RecordingId]) {
    if let Err(error) = update_entries(cluster, ids, false).await {
        warn(&format!(
            "warning: the change has not reached the archive: {:#}. A policy that archives or deletes tries again in \
             its next run",
            readable_error(error)
        ));
    }
}

/// Rewrites the archive entry (the stored labels and metadata) of each archived recording in `ids` whose entry is out
/// of date. Nothing is evicted. Only a change of a legal hold may replace labels that the cluster has lost.
async fn update_entries(cluster: &Cluster, ids: &[RecordingId], is_hold: bool) -> Result<()> {
    let outdated = outdated(cluster, ids, is_hold).await?;
    if outdated.is_empty() {
        return Ok(());
    }
    // Let the worker nodes write the entries if possible, because they have the archive's credentials and
    // this machine may not.
    let nodes = listing::nodes(cluster).await?;
    if nodes.iter().any(|node| node.state == "ready" && node.builds.iter().any(|build| build == ARCHIVER)) {
        let error = push_on_nodes(cluster, &outdated, is_hold).await?;
        let left = self::outdated(cluster, ids, is_hold).await?;
        ensure!(
            left.is_empty(),
            error.unwrap_or_else(|| "the labels changed again while the archive was being updated".into())
        );
        return Ok(());
    }
    let catalog = Catalog { is_for_policy: !is_hold, ..cluster.catalog() };
    let archive = catalog.archive().await?;
    for recording in &outdated {
        push(&catalog, &archive, recording.id(), true).await?;
    }
    Ok(())
}

/// Returns the recordings whose archive entries are out of date.
async fn outdated(cluster: &Cluster, ids: &[RecordingId], is_hold: bool) -> Result<Vec<Recording>> {
    let mut outdated = vec![];
    let mut can_probe = is_hold;
    for id in ids {
        let recording = Recording::from_row(cluster.store.get(*id).await?)?;
        let row = &recording.row;
        let mut is_outdated = is_outdated(row);
        // If the cluster was rolled back or restored from a backup, the recording's row in the catalog may
        // not match the recording's entries in the archive. So ask a replica to read the entries from the
        // archive.
        if !is_outdated && can_probe {
            let reply =
                probe(cluster, v1::ProbeArchiveRequest { recording: id.to_vec().into(), objects: vec![] })
                    .await?;
            is_outdated = match reply.has_entry {
                true => reply.has_hold != recording.manifest.labels.contains_key(HOLD),
                false => row.archived.is_some() && reply.state != "unknown",
            };
            can_probe = !["none", "unknown"].contains(&reply.state.as_str());
            ensure!(reply.state != "unreachable", "a replica cannot read the archive: {}", reply.error);
            ensure!(reply.state != "missing", "the archive's location is empty; is its disk mounted?");
        }
        outdated.extend(is_outdated.then_some(recording));
    }
    Ok(outdated)
}

/// Pushes the recordings in a batch, without printing the results. Returns the error of the first job that
/// failed.
async fn push_on_nodes(cluster: &Cluster, recordings: &[Recording], is_hold: bool) -> Result<Option<String>> {
    let spec = JobSpec::Archive(ArchiveStep::Push { keeps_here: true });
    let mut plan =
        user_work(spec, &Scheduling { priority: i32::MAX, slots: 0 }).batch_plan("legal hold".into());
    if !is_hold {
        plan.id = new_job_id(LABEL_JOBS);
        plan.selected_by = "changed labels".into();
    }
    let timed_out = format!("the nodes did not finish batch {} within {} s", plan.id, TIMEOUT.as_secs());
    let entries = recordings.iter().map(Entry::for_archive).collect();
    let mut results = submit(&cluster.coordinator, Request::Batch(plan, entries)).await?;
    let mut first_error = None;
    let mut deadline = tokio::time::Instant::now() + TIMEOUT;
    while let Some(update) =
        tokio::time::timeout_at(deadline, results.next()).await.context(timed_out.clone())??
    {
        for job in update.ended {
            deadline = tokio::time::Instant::now() + TIMEOUT;
            first_error = first_error.or(job_result(&job).err().map(|error| format!("{error:#}")));
        }
    }
    Ok(first_error)
}
