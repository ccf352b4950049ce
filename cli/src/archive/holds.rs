//! Updates the archive after a legal hold was set or removed, so that the change survives the loss of the cluster.

use super::probe;
use crate::args::Scheduling;
use crate::cluster::{Cluster, user_work};
use crate::recordings::Recording;
use crate::{batch, listing};
use anyhow::{Context, Result, ensure};
use heddle_archive::format::is_current;
use heddle_archive::push::push;
use heddle_coordinator_client::{Entry, JobSpec, Request, submit};
use heddle_proto::archive::{ARCHIVER, ArchiveStep};
use heddle_proto::manifest::HOLD;
use heddle_proto::{RecordingId, v1};
use std::time::Duration;

/// The maximum time to wait for the worker nodes to update one more archive entry. The timeout restarts
/// whenever they finish an entry.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Rewrites the archive entry (the stored labels and metadata) of each archived recording in `ids` whose
/// entry is out of date. No recording data is moved or evicted.
pub async fn update_entries(cluster: &Cluster, ids: &[RecordingId]) -> Result<()> {
    let outdated = outdated(cluster, ids).await?;
    if outdated.is_empty() {
        return Ok(());
    }
    // Let the worker nodes write the entries if possible, because they have the archive's credentials and
    // this machine may not.
    let nodes = listing::nodes(cluster).await?;
    if nodes.iter().any(|node| node.state == "ready" && node.builds.iter().any(|build| build == ARCHIVER)) {
        let error = push_on_nodes(cluster, &outdated).await?;
        let left = self::outdated(cluster, ids).await?;
        ensure!(
            left.is_empty(),
            error.unwrap_or_else(|| "the labels changed again while the archive was being updated".into())
        );
        return Ok(());
    }
    let catalog = cluster.catalog();
    let archive = catalog.archive().await?;
    for recording in &outdated {
        push(&catalog, &archive, recording.id(), true).await?;
    }
    Ok(())
}

/// Returns the recordings whose archive entries are out of date.
async fn outdated(cluster: &Cluster, ids: &[RecordingId]) -> Result<Vec<Recording>> {
    let (mut outdated, mut can_probe) = (vec![], true);
    for id in ids {
        let recording = Recording::from_row(cluster.store.get(*id).await?)?;
        let row = &recording.row;
        let mut is_outdated = row.archived.is_some() && !is_current(row);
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
async fn push_on_nodes(cluster: &Cluster, recordings: &[Recording]) -> Result<Option<String>> {
    let spec = JobSpec::Archive(ArchiveStep::Push { keeps_here: true });
    let plan = user_work(spec, &Scheduling { priority: i32::MAX, slots: 0 }).batch_plan("legal hold".into());
    let timed_out = format!("the nodes did not finish batch {} within {} s", plan.id, TIMEOUT.as_secs());
    let entries = recordings.iter().map(Entry::for_archive).collect();
    let mut results = submit(&cluster.coordinator, Request::Batch(plan, entries)).await?;
    let (mut first_error, mut deadline) = (None, tokio::time::Instant::now() + TIMEOUT);
    while let Some(update) =
        tokio::time::timeout_at(deadline, results.next()).await.context(timed_out.clone())??
    {
        for job in update.ended {
            deadline = tokio::time::Instant::now() + TIMEOUT;
            first_error = first_error.or(batch::result::FinishedJob::new(&job, None)
                .output
                .err()
                .map(|error| format!("{error:#}")));
        }
    }
    Ok(first_error)
}
