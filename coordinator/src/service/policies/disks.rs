//! Watches the replicas' disks, and archives the oldest recordings when they pass a policy's threshold.
//!
//! Such a *disk run* has only the step that archives. It proceeds beside the policy's regular run, whose verification or
//! backup may take hours. Only one disk run is in progress at a time, so each starts from a fresh measurement.

use super::steps::StepBatch;
use super::{ActiveStep, Policies};
use crate::policies::Record;
use crate::service::archive_state::probe_archive_state;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::policy::RunResult;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The interval between measurements.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a run that a user has cancelled, or that has failed like the one before it.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The time after which the archive counts as unreachable.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// A search that finds nothing to archive is followed by a pause of this many times its duration.
const FRUITLESS_FACTOR: u32 = 10;

impl Policies {
    /// Performs the disk runs until this coordinator stops.
    pub(in crate::service) async fn watch_disks(self: Arc<Self>) {
        while !self.stop.is_raised() {
            tokio::time::sleep(INTERVAL).await;
            let mut watching = Vec::from_iter(
                self.records
                    .lock()
                    .iter()
                    .filter_map(|(name, record)| Some((record.max_disk_percent?, name.clone()))),
            );
            watching.sort();
            let mut pause = Duration::ZERO;
            for (_, name) in watching {
                pause = pause.max(self.relieve_disks(&name).await.unwrap_or_else(|status| {
                    tracing::debug!(
                        policy = name,
                        error = status.message(),
                        "cannot free the replicas' disks"
                    );
                    Duration::ZERO
                }));
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Gives a policy a new measurement, and returns the policy if it still exists.
    async fn observe_disks(&self, name: &str) -> Option<Record> {
        let disks = self.store.disk_usage().await;
        self.records.lock().get_mut(name).map(|record| {
            record.observe_disks(&disks);
            record.clone()
        })
    }

    async fn keep_measuring(&self, name: &str) -> Infallible {
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.observe_disks(name).await;
        }
    }

    /// Returns whether a step is a disk run that should end early.
    pub(super) fn has_freed_enough(&self, active: &ActiveStep) -> bool {
        active.is_for_disks
            && self.records.lock().get(&active.policy.name).is_some_and(Record::has_freed_enough)
    }

    /// Performs or continues a policy's disk run, if one is due. Returns the pause before the next.
    async fn relieve_disks(&self, name: &str) -> Result<Duration, Status> {
        let Some(record) = self.observe_disks(name).await else { return Ok(Duration::ZERO) };
        let mut active = ActiveStep::of_disk_run(&record);
        if let (None, Some(excess)) = (&active, record.disk_excess()) {
            // Each failed run makes the next one larger, and its results take space.
            if record.has_failed_disk_run()
                && probe_archive_state(&self.store, PROBE_TIMEOUT).await == "unreachable"
            {
                return Ok(Duration::ZERO);
            }
            let started = Instant::now();
            let due = self.selection().choose_for_disk(&record.policy, excess).await?;
            if due.is_empty() {
                if let Some(record) = self.records.lock().get_mut(name)
                    && !std::mem::replace(&mut record.is_out_of_recordings, true)
                {
                    tracing::warn!(
                        policy = name,
                        "a disk is above the limit, but nothing is left to archive"
                    );
                }
                return Ok(started.elapsed() * FRUITLESS_FACTOR);
            }
            let start = |current: &mut Record, now| {
                if current.spec() == record.spec() {
                    current.start_disk_run(now);
                    active = ActiveStep::of_disk_run(current);
                }
            };
            self.update_policy(name, start).await?;
            if let Some(active) = &active {
                self.start_step_batch(
                    active,
                    StepBatch::archive(ArchiveStep::Push { keeps_here: false }, due),
                )
                .await?;
            }
        }
        match active {
            Some(active) => self.finish_disk_run(&active).await,
            None => Ok(Duration::ZERO),
        }
    }

    async fn finish_disk_run(&self, active: &ActiveStep) -> Result<Duration, Status> {
        // A run has no batch if an error or a failover interrupted its start.
        let report = match self.has_batch(active).await? {
            true => tokio::select! {
                ended = self.wait_for_step_batch(active) => Some(ended?.0),
                never = self.keep_measuring(&active.policy.name) => match never {},
            },
            false => None,
        };
        let result = report.as_ref().map(|report| report.result);
        let mut pauses = result == Some(RunResult::Cancelled);
        if let Some(error) = report.as_ref().and_then(|report| report.error.as_ref()) {
            tracing::warn!(
                policy = active.policy.name,
                error,
                "cannot archive recordings to free the replicas' disks"
            );
        }
        let end = |record: &mut Record, now| {
            if ActiveStep::of_disk_run(record).as_ref() == Some(active) {
                pauses |= result == Some(RunResult::Failed) && record.has_failed_disk_run();
                record.end_disk_run(report, now);
            }
        };
        self.update_policy(&active.policy.name, end).await?;
        Ok(if pauses { RETRY_DELAY } else { Duration::ZERO })
    }
}
