//! Adds snapshots to recordings before a long hunt, or a test of another release of QEMU.
//!
//! Releases really differ, often in the tables that firmware reads. Each span must therefore start from its own snapshot,
//! so that one difference does not hide the rest of the recording.

use crate::args::Scheduling;
use crate::catalog::recordings::Recording;
use crate::cluster::{Cluster, user_work};
use crate::exit::{TIMEOUT, coded};
use crate::output::progress::Progress;
use crate::output::{self, counted, plain};
use anyhow::Result;
use heddle_coordinator_client::{Entry, Error as ClientError, JobSpec, Request, submit};
use heddle_proto::qemu::is_other_release;
use heddle_proto::v1;
use heddle_proto::wire::{JobState, RecordingState};
use heddle_qemu::capabilities::{Capabilities, Quirk};
use heddle_qemu::command::has_nvme;
use std::time::{Duration, Instant};

/// The number of snapshots that a recording gets if it has none.
const SNAPSHOTS: u32 = 15;

/// Returns whether `against` is another release of QEMU than the one that made `recording`.
pub fn is_tested(recording: &Recording, against: Option<&str>) -> bool {
    against.is_some_and(|against| is_other_release(&recording.manifest.build, against))
}

/// Adds snapshots to those `recordings` that need them to replay on `against`. Only warns if that fails. Subtracts the
/// time that it takes from `timeout`, which is in seconds.
pub async fn add_snapshots(
    cluster: &Cluster,
    recordings: &[Recording],
    against: Option<&str>,
    scheduling: &Scheduling,
    timeout: &mut Option<u64>,
) -> Result<()> {
    let tested = recordings.iter().filter(|recording| is_tested(recording, against));
    add_missing(cluster, tested, "so that one difference does not hide the others", scheduling, timeout).await
}

/// Like [`add_snapshots`], for any QEMU recordings. `purpose` completes the message to the user.
pub async fn add_missing(
    cluster: &Cluster,
    recordings: impl IntoIterator<Item = &Recording>,
    purpose: &str,
    scheduling: &Scheduling,
    timeout: &mut Option<u64>,
) -> Result<()> {
    let lacking = recordings.into_iter().filter(|recording| lacks_snapshots(recording));
    let entries = Vec::from_iter(lacking.map(|recording| Entry::new(recording, None)));
    if entries.is_empty() {
        return Ok(());
    }
    let count = counted(entries.len(), "recording");
    output::eprint_line(format_args!("heddle: adding snapshots to {count}, {purpose}"));
    let plan = user_work(JobSpec::Index { snapshots: SNAPSHOTS }, scheduling).batch_plan(count);
    let batch = plan.id.clone();
    let started = Instant::now();
    let limit = Duration::from_secs(timeout.unwrap_or(u32::MAX.into()));
    match tokio::time::timeout(limit, index(cluster, plan, entries)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => output::eprint_line(format_args!(
            "heddle: warning: cannot add snapshots: {}",
            plain(&error.to_string())
        )),
        Err(_) => {
            cluster.cancel(&v1::CancelRequest { batch, ..Default::default() }).await?;
            return Err(coded(TIMEOUT, "timed out while adding snapshots"));
        }
    }
    *timeout = timeout.map(|seconds| seconds.saturating_sub(started.elapsed().as_secs()));
    Ok(())
}

/// Runs a batch of index jobs to its end, and returns the first error.
async fn index(cluster: &Cluster, plan: v1::BatchPlan, entries: Vec<Entry>) -> Result<(), ClientError> {
    let total = entries.len();
    let mut progress = Progress::new("indexing", total as u64);
    let mut follower = submit(&cluster.coordinator, Request::Batch(plan, entries)).await?;
    let mut done = 0;
    let mut failure = None;
    while let Some(update) = follower.next().await? {
        done += update.ended.len();
        progress.update(done as u64, &format!("{done} of {total}"));
        let failed = update.ended.iter().find(|job| job.state == JobState::Failed);
        failure = failure.or(failed.map(ClientError::from_failed_job));
    }
    failure.map_or(Ok(()), Err)
}

/// Returns whether the recording's QEMU is known not to save its state. Most versions cannot save an NVMe controller, and one
/// that can has usually saved the final state.
pub(super) fn is_unsavable(Recording { row, manifest }: &Recording) -> bool {
    row.snapshots.is_empty() && manifest.qemu().is_some_and(|spec| has_nvme(&spec.arguments))
}

/// Returns whether a finished recording has only one span, although its board could replay from snapshots.
fn lacks_snapshots(recording: &Recording) -> bool {
    let Recording { row, manifest } = recording;
    let inside = manifest.first_icount(&row.snapshots) + 1..row.committed_icount;
    let faults = [Quirk::OmitsTimer, Quirk::UnreliableSnapshots, Quirk::CrashesWhenSaving];
    row.state != RecordingState::Recording
        && !inside.is_empty()
        && !is_unsavable(recording)
        && !row.snapshots.iter().any(|snapshot| inside.contains(&snapshot.icount))
        && Capabilities::of_recording(manifest)
            .is_some_and(|qemu| !faults.into_iter().any(|fault| qemu.has(fault)))
}
