//! `heddle retry`: runs the jobs of a finished batch again, in a new batch.

use crate::args::{Format, Retry};
use crate::batch::{self, WaitOptions};
use crate::cluster::{Cluster, user_work};
use crate::exit::{NOTHING, USAGE, coded};
use crate::output::counted;
use anyhow::Result;
use heddle_coordinator_client::policies::policy_of_batch;
use heddle_coordinator_client::{Entry, JobSpec, Recording, batches};
use heddle_proto::archive::Maintenance;
use heddle_proto::finding::ReplayOptions;
use heddle_proto::run::GuestPlan;
use heddle_proto::v1;
use heddle_proto::wire::JobKind;
use heddle_store::StoreError;

/// Submits the new batch and reports its results. With `--failed`, skips the jobs that succeeded.
pub async fn run(cluster: &Cluster, command: Retry, format: Format) -> Result<u8> {
    let name = &command.batch;
    let row = cluster.batch(name).await?;
    if !batches::is_over(&row) {
        return Err(coded(
            USAGE,
            format!("{name} is still running; run `heddle wait {name}` or `heddle cancel {name}` first"),
        ));
    }
    let old = row.plan.unwrap_or_default();
    if let Some(policy) = policy_of_batch(name)
        && serde_json::from_slice::<Maintenance>(&old.guest).is_ok()
    {
        let text = format!(
            "cannot retry {name}, because only a policy may start its jobs; run `heddle policy run {policy}`"
        );
        return Err(coded(USAGE, text));
    }
    if old.kind == JobKind::Record
        && serde_json::from_slice::<GuestPlan>(&old.guest).is_ok_and(|guest| guest.is_template)
    {
        return Err(coded(
            NOTHING,
            format!(
                "cannot retry {name}: the cluster stores the guest of `record --on-cluster` only while its batch runs; \
                 run that command again, or run the guest of a kept recording with `heddle rerun NAME`"
            ),
        ));
    }
    let jobs = cluster.call(|client| async move { batches::submitted_jobs(&client, name).await }).await?;
    let (mut entries, mut recordings, mut deleted) = (vec![], vec![], 0);
    for job in jobs.iter().filter(|job| !(command.failed && job.has_succeeded)) {
        match cluster.store.get(job.recording).await {
            Ok(row) => {
                let recording = Recording::from_row(row)?;
                entries.push(match job.against == heddle_proto::archive::ARCHIVER {
                    true => Entry::for_archive(&recording),
                    false => Entry::new(&recording, Some(&job.against)),
                });
                recordings.push(recording);
            }
            Err(StoreError::NotFound(_)) => deleted += 1,
            Err(error) => return Err(error.into()),
        }
    }
    if deleted > 0 {
        eprintln!("heddle: skipping {} of {name}", counted(deleted, "deleted recording"));
    }
    if entries.is_empty() {
        return Err(coded(NOTHING, format!("{name} has no jobs to retry")));
    }
    let ReplayOptions { hunts } = ReplayOptions::from_plan(&old);
    // The new batch performs the same operation as the old one. Only its id and its scheduling options are new.
    let scheduling =
        user_work(JobSpec::Replay { spans: 0 }, &command.scheduling).batch_plan(format!("batch={name}"));
    let plan = v1::BatchPlan {
        kind: old.kind.parse::<JobKind>()?.into(),
        snapshots: old.snapshots,
        spans: old.spans,
        guest: old.guest,
        ..scheduling
    };
    let options = WaitOptions { hunts, cancels_on_timeout: true, ..WaitOptions::default() };
    batch::run(cluster, plan, entries, recordings, &options, format).await
}
