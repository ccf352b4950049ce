//! Deletes the recordings that have expired under a policy.
//!
//! If the cluster has an archive or a backup, nodes first check them for legal holds and labels that it has lost.
//! That batch may wait for a long time. The coordinator therefore selects the recordings again afterwards, and deletes
//! only those that passed the check and are still expired.

use super::ActiveStep;
use super::steps::StepBatch;
use crate::policies::{Record, Retention, confirmed_limit, unconfirmed_limit};
use crate::service::notes::row_key;
use crate::service::{Coordinator, store_unavailable};
use heddle_archive::settings::BACKUP_NOTES;
use heddle_coordinator_client::Recording;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::Maintenance;
use heddle_proto::policy::{RunResult, Step, StepReport};
use heddle_store::StoreError;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The interval at which a coordinator that is deleting recordings confirms that it still leads.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

impl Coordinator {
    pub(super) async fn delete_expired(&self, active: &ActiveStep) -> Result<StepReport, Status> {
        let others = self.other_retentions(&active.policy.name);
        let mut expired = match self.find_expired(active, &others).await? {
            Ok(expired) => expired,
            Err(stopped) => return Ok(stopped),
        };
        let mut report = StepReport::new(Step::Delete);
        let backups = self.store.meta_scan(&row_key(BACKUP_NOTES)).await.map_err(store_unavailable)?;
        if !backups.is_empty() || self.archive_settings().await?.is_some() {
            let checks = StepBatch::maintenance(Maintenance::CheckLabels, expired.iter().map(Recording::id));
            if !self.has_batch(active).await? && !self.start_step_batch(active, checks).await? {
                return Ok(report);
            }
            let (checked, passed) = self.wait_for_step_batch(active).await?;
            report = StepReport { succeeded: 0, ..checked };
            if report.result == RunResult::Cancelled {
                return Ok(report);
            }
            expired = match self.find_expired(active, &others).await? {
                Ok(expired) => expired,
                Err(stopped) => return Ok(StepReport { batch: report.batch, ..stopped }),
            };
            expired.retain(|recording| passed.contains(&recording.id()));
        }
        let mut confirmed: Option<Instant> = None;
        for recording in expired {
            // The store accepts a deletion from a replaced leader, which does not know that a user has since paused the
            // policy. It rejects that leader's write of the policy's row.
            if confirmed.is_none_or(|at| at.elapsed() >= CONFIRM_INTERVAL) {
                confirmed = Some(Instant::now());
                self.update_policy(&active.policy.name, |_, _| ()).await?;
            }
            if !self.is_active(active) {
                break;
            }
            if self.other_retentions(&active.policy.name) != others {
                return Err(Status::unavailable(
                    "another policy that deletes has changed during the deletion",
                ));
            }
            match self.delete_unless_relabelled(&recording).await {
                Ok(false) | Err(StoreError::NotFound(_)) => {}
                Ok(true) => {
                    let (policy, name) = (&active.policy.name, &recording.manifest.name);
                    // This is the only record of the recording's name, so it must appear at the default log level.
                    tracing::warn!(policy, recording = %recording.id(), name, "deleted an expired recording");
                    report.succeeded += 1;
                }
                Err(error @ StoreError::Unavailable(_)) => return Err(store_unavailable(error)),
                Err(error) => {
                    report.add_failure(format!(
                        "{} ({}): {error}",
                        recording.manifest.name,
                        recording.id().short()
                    ));
                }
            }
        }
        Ok(report)
    }

    /// Returns the expired recordings, or the step's report if there are more than the run may delete. Stores
    /// which of the two it was, for later runs.
    async fn find_expired(
        &self,
        active: &ActiveStep,
        others: &[Retention],
    ) -> Result<Result<Vec<Recording>, StepReport>, Status> {
        let (policy, mut expired) = (&active.policy, self.select_among(&active.policy, others).await?);
        let (selected, now) = (expired.len() as u64, unix_ms());
        expired.retain(|selected| selected.is_expired(policy, now));
        let (count, was_stopped) = (expired.len() as u64, self.is_deletion_stopped(policy));
        let confirmed = confirmed_limit(policy, selected, active.confirmed_deletions);
        let is_stopped = count > unconfirmed_limit(policy, selected, was_stopped).max(confirmed);
        if is_stopped != was_stopped {
            let remember = |record: &mut Record, _now: u64| {
                if ActiveStep::of(record).as_ref() == Some(active) {
                    record.is_deletion_stopped = is_stopped;
                }
            };
            self.update_policy(&policy.name, remember).await?;
        }
        if !is_stopped {
            return Ok(Ok(expired.into_iter().map(|selected| selected.recording).collect()));
        }
        let reason = match count > policy.deletion_limit(selected) {
            true => format!("which is more than {}%", policy.max_delete_percent),
            false => "and the deletion limit stopped an earlier run".to_string(),
        };
        let error = format!(
            "deleted nothing, because {count} of the {selected} selected recordings have expired, {reason}; list them \
             with `heddle policy run {name} --dry-run`, and if that is intended, run \
             `heddle policy run {name} --confirm-delete {count}`",
            name = policy.name,
        );
        let report = StepReport::new(Step::Delete);
        Ok(Err(StepReport { result: RunResult::Stopped, failed: count, error: Some(error), ..report }))
    }

    /// Deletes a recording unless its labels have changed since it was selected. Returns whether it was deleted.
    async fn delete_unless_relabelled(&self, recording: &Recording) -> Result<bool, StoreError> {
        if self.store.get(recording.id()).await?.manifest != recording.row.manifest {
            return Ok(false);
        }
        self.store.delete(recording.id()).await.map(|()| true)
    }
}
