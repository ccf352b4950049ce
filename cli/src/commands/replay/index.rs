//! `heddle index`: adds snapshots to finished recordings by replaying them.

use crate::args::{Format, Index};
use crate::catalog::recordings;
use crate::cluster::{Cluster, user_work};
use crate::exit::OK;
use crate::output::{self, counted, grouped};
use crate::work::batch;
use anyhow::Result;
use heddle_coordinator_client::JobSpec;
use heddle_proto::report::JobResult;
use serde::Serialize;
use std::time::Instant;

/// The result of indexing one recording, as printed by `-o json`.
#[derive(Serialize)]
struct IndexSummary {
    recording: String,
    /// The icounts of the new snapshots.
    snapshots: Vec<u64>,
    seconds: f64,
    job: String,
}

/// Indexes one recording, or all recordings that match a selector.
pub async fn run(cluster: &Cluster, command: Index, format: Format) -> Result<u8> {
    let work = user_work(JobSpec::Index { snapshots: command.snapshots }, &command.batch.scheduling);
    if let Some(selector) = &command.batch.selector {
        let plan = work.batch_plan(selector.to_string());
        return batch::run_selected(
            cluster,
            plan,
            selector,
            command.batch.dry_run,
            None,
            command.timeout,
            format,
        )
        .await;
    }
    let recording = recordings::find(&cluster.store, &command.recording).await?;
    if command.batch.dry_run {
        return recordings::print_dry_run(&[recording], "indexed", format);
    }
    let started = Instant::now();
    let job = cluster.run_job(work.for_recording(&recording, None), command.timeout, format).await?;
    let snapshots = match serde_json::from_slice(&job.result) {
        Ok(JobResult::Index { snapshots }) => snapshots,
        _ => vec![],
    };
    let seconds = started.elapsed().as_secs_f64();
    let summary = IndexSummary { recording: command.recording, snapshots, seconds, job: job.id };
    match format {
        Format::Json | Format::Yaml => output::value(format, &summary)?,
        _ => output::line(text(&summary))?,
    }
    Ok(OK)
}

fn text(IndexSummary { recording, snapshots, seconds, .. }: &IndexSummary) -> String {
    if snapshots.is_empty() {
        return format!("{recording}: no new snapshots; the recording already has them or is too short");
    }
    let icounts: Vec<String> = snapshots.iter().map(|icount| grouped(*icount)).collect();
    format!(
        "{recording}: {} in {seconds:.1} s, at {}",
        counted(snapshots.len(), "snapshot"),
        icounts.join(" ")
    )
}
