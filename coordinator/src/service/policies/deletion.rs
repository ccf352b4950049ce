//! Moves the recordings that have expired under a policy to the trash.
//!
//! If the cluster has an archive or a backup, nodes first check them for legal holds and labels that it has lost.
//! That batch may wait for a long time. The coordinator therefore selects the recordings again afterwards, and deletes
//! only those that passed the check and are still expired.

use super::selection::{Decision, Selection, fingerprint};
use super::steps::StepBatch;
use super::{ActiveStep, Policies};
use crate::policies::Record;
use crate::service::store_unavailable;
use crate::service::stored_notes::{archive_settings, row_key};
use crate::service::stored_recordings::read_recording;
use heddle_archive::settings::BACKUP_NOTES;
use heddle_coordinator_client::Recording;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::Maintenance;
use heddle_proto::policy::expiry::{Expiry, Retention};
use heddle_proto::policy::{RunResult, Step, StepReport};
use heddle_proto::trash::TrashMark;
use heddle_store::StoreError;
use std::time::Duration;
use tokio::time::Instant;
use tonic::{Code, Status};

/// The interval at which a coordinator that is deleting recordings confirms that it still leads.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);

impl Policies {
    pub(super) async fn delete_expired(
        &self,
        active: &ActiveStep,
        selection: &Selection,
    ) -> Result<StepReport, Status> {
        let Some(mut decision) = self.find_expired(active, selection).await? else {
            return Ok(StepReport::new(Step::Delete));
        };
        let mut report = StepReport::new(Step::Delete);
        if !decision.expiry.exceeds_limit() && self.has_copies().await? {
            let checks =
                StepBatch::maintenance(Maintenance::CheckLabels, decision.expiry.deleted.keys().copied());
            if !self.has_batch(active).await? && !self.start_step_batch(active, checks).await? {
                return Ok(with_stop(report, active, &decision.expiry));
            }
            let (checked, passed) = self.wait_for_step_batch(active).await?;
            report = StepReport { succeeded: 0, ..checked };
            if report.result == RunResult::Cancelled {
                return Ok(report);
            }
            let Some(current) = self.find_expired(active, &self.selection()).await? else {
                return Ok(report);
            };
            decision = current;
            decision.recordings.retain(|(id, _)| passed.contains(id));
        }
        let Decision { expiry, recordings, policies, .. } = decision;
        let expired = if expiry.exceeds_limit() { vec![] } else { recordings };
        let mut confirmed: Option<Instant> = None;
        for (id, selected) in expired {
            // The store accepts a deletion from a replaced leader, which does not know that a user has since paused the
            // policy. It rejects that leader's write of the policy's row.
            if confirmed.is_none_or(|at| at.elapsed() >= CONFIRM_INTERVAL) {
                confirmed = Some(Instant::now());
                self.update_policy(&active.policy.name, |_, _| ()).await?;
            }
            if !self.is_active(active) {
                break;
            }
            if !is_same(&self.retentions(), &policies) {
                return Err(Status::unavailable(
                    "another policy that deletes has changed during the deletion",
                ));
            }
            let mark = TrashMark::new(&active.policy.name, unix_ms(), expiry.deleted[&id]);
            let manifest = match read_recording(&self.store, id).await {
                Ok(Recording { row, manifest }) if fingerprint(&row) == selected => manifest,
                Err(status) if status.code() == Code::Unavailable => return Err(status),
                Err(status) if status.code() != Code::NotFound => {
                    report.add_failure(format!("{}: {}", id.short(), status.message()));
                    continue;
                }
                // It was deleted, relabelled or resumed since its selection.
                _ => continue,
            };
            match self.store.move_to_trash(id, &mark).await {
                Err(StoreError::NotFound(_)) => {}
                Ok(()) => {
                    let policy = &active.policy.name;
                    // After the purge, only the log has the recording's name, so this must appear at the default level.
                    tracing::warn!(policy, recording = %id, name = manifest.name, "deleted an expired recording");
                    report.succeeded += 1;
                }
                Err(error @ StoreError::Unavailable(_)) => return Err(store_unavailable(error)),
                Err(error) => report.add_failure(format!("{} ({}): {error}", manifest.name, id.short())),
            }
        }
        Ok(with_stop(report, active, &expiry))
    }

    /// Returns whether the cluster has an archive or a backup.
    pub(super) async fn has_copies(&self) -> Result<bool, Status> {
        let backups = self.store.meta_scan(&row_key(BACKUP_NOTES)).await.map_err(store_unavailable)?;
        Ok(!backups.is_empty() || archive_settings(&self.store).await?.is_some())
    }

    /// Decides what the run deletes, and stores for later runs whether its limit stops it. Returns `None` if the policy
    /// no longer deletes.
    async fn find_expired(
        &self,
        active: &ActiveStep,
        selection: &Selection,
    ) -> Result<Option<Decision>, Status> {
        let name = &active.policy.name;
        let policies = self.retentions();
        let Some(rule) = policies.iter().find(|rule| rule.name() == name) else { return Ok(None) };
        let decision = selection.decide_expiry(rule, &policies, active.confirmed_deletions, false).await?;
        let is_stopped = decision.expiry.exceeds_limit();
        if is_stopped != rule.was_stopped() {
            let remember = |record: &mut Record, _now: u64| {
                if ActiveStep::of(record).as_ref() == Some(active) {
                    record.is_deletion_stopped = is_stopped;
                }
            };
            self.update_policy(name, remember).await?;
        }
        Ok(Some(decision))
    }
}

/// Returns whether two lists of rules have the same settings.
fn is_same(these: &[Retention], those: &[Retention]) -> bool {
    these.iter().map(Retention::policy).eq(those.iter().map(Retention::policy))
}

/// Adds to a step's report that a deletion limit has kept expired recordings, if one has.
fn with_stop(report: StepReport, active: &ActiveStep, expiry: &Expiry) -> StepReport {
    let policy = &active.policy;
    let count = expiry.expired.len() as u64;
    let selected = expiry.selected;
    let own_stop = expiry.exceeds_limit().then(|| {
        let reason = match count > policy.deletion_limit(selected) {
            true => format!("which is more than {}%", policy.max_delete_percent),
            false => "and the deletion limit stopped an earlier run".to_string(),
        };
        format!(
            "deleted nothing, because {count} of the {selected} selected recordings have expired, {reason}; list them \
             with `heddle policy run {name} --dry-run`, and if that is intended, run \
             `heddle policy run {name} --confirm-delete {count}`",
            name = policy.name,
        )
    });
    let Some(error) = own_stop.or_else(|| expiry.explain_stopped_by()) else { return report };
    StepReport {
        result: RunResult::Stopped,
        failed: count.saturating_sub(report.succeeded),
        error: Some(error),
        ..report
    }
}
