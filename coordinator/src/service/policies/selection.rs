//! Finds the recordings that the steps of a policy apply to.

use crate::policies::{Retention, needs_verified_label, unconfirmed_limit};
use crate::service::notes::row_key;
use crate::service::{Coordinator, store_unavailable};
use heddle_archive::cost::Cost;
use heddle_archive::format::is_current;
use heddle_archive::retention::{ArchiveRule, audit_sample, is_expired};
use heddle_archive::settings::{self, Settings};
use heddle_coordinator_client::Recording;
use heddle_coordinator_client::recordings::Listing;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{AUDITED_NOTES, AuditAttempt, DAMAGED_NOTES, Damaged};
use heddle_proto::policy::Policy;
use heddle_proto::report::LastReplay;
use heddle_proto::run::TEMPLATE;
use heddle_proto::selector::Selector;
use heddle_proto::verification::{VerificationNote, VerificationState};
use heddle_proto::view::{PolicyOverlapView, PolicyPlanView, RecordingView, View};
use heddle_proto::wire::{JobKind, RecordingState, notes};
use heddle_proto::{RecordingId, v1};
use serde::de::DeserializeOwned;
use std::collections::HashMap;
use std::time::Duration;
use tonic::Status;

/// A finished recording that a policy's selector matches.
pub(super) struct Selected {
    pub(super) recording: Recording,
    /// The recording's view, with its replay results.
    view: RecordingView,
    /// Whether the policy must keep the recording, even if it is older than the policy's age for deletion.
    is_exempt: bool,
}

impl Selected {
    pub(super) fn is_expired(&self, policy: &Policy, now_unix_ms: u64) -> bool {
        !self.is_exempt
            && is_expired(&self.recording, policy.delete_after_seconds.map(Duration::from_secs), now_unix_ms)
    }

    pub(super) fn is_unverified(&self) -> bool {
        self.recording.row.committed_events > 0 && self.view.verified == Some(VerificationState::No)
    }
}

impl Coordinator {
    /// Returns the settings of the cluster's archive, if it has one.
    pub(in crate::service) async fn archive_settings(&self) -> Result<Option<Settings>, Status> {
        let row = self.read_row(&row_key(settings::NOTE)).await?;
        let parsed = row.map(|json| serde_json::from_slice(&json)).transpose();
        parsed.map_err(|error| Status::data_loss(format!("cannot parse the archive's settings: {error}")))
    }

    /// Returns the policy's selector, and the recordings that have, or may have, the label values that it requires.
    async fn list_candidates(&self, policy: &Policy) -> Result<(Selector, Listing), Status> {
        let selector =
            policy.parse_selector().map_err(|error| Status::invalid_argument(error.to_string()))?;
        let request =
            v1::ListRequest { labels: selector.labels(&RecordingView::FIELDS), ..Default::default() };
        let listing = Listing::fetch(&self.store, request).await.map_err(store_unavailable)?;
        Ok((selector, listing))
    }

    /// Returns an error message for each recording that the policy may cover, but whose manifest cannot be decoded.
    pub(super) async fn unreadable_recordings(&self, policy: &Policy) -> Result<Vec<String>, Status> {
        let (_, listing) = self.list_candidates(policy).await?;
        Ok(listing.unreadable.iter().map(|recording| recording.error.to_string()).collect())
    }

    /// Returns the finished recordings that the policy's selector matches, oldest first.
    pub(super) async fn select(&self, policy: &Policy) -> Result<Vec<Selected>, Status> {
        self.select_among(policy, &[]).await
    }

    /// Like [`Self::select`], but a recording does not count as expired while one of `others` keeps it.
    pub(super) async fn select_among(
        &self,
        policy: &Policy,
        others: &[Retention],
    ) -> Result<Vec<Selected>, Status> {
        let (selector, Listing { mut recordings, .. }) = self.list_candidates(policy).await?;
        recordings.retain(|recording| recording.row.state != RecordingState::Recording);
        let needs_label = needs_verified_label(&selector);
        let view = |recording: Recording| {
            let view = RecordingView::new(&recording.row, &recording.manifest, is_current(&recording.row));
            let has_label = |key| recording.manifest.labels.contains_key(key);
            // A running batch of `record --on-cluster` reads its guest from a template.
            let is_exempt = (needs_label && !has_label(RecordingView::VERIFIED))
                || (has_label(TEMPLATE) && self.is_in_recording_batch(recording.id()));
            Selected { recording, view, is_exempt }
        };
        let mut selected: Vec<Selected> = recordings.into_iter().map(view).collect();
        let needs_results = RecordingView::needs_replay_results(&selector)
            || others.iter().any(|other| RecordingView::needs_replay_results(&other.selector));
        if policy.verify || policy.audit.is_some() || needs_results {
            let replays = self.recording_notes::<LastReplay>(notes::LAST_REPLAY).await?;
            let matches = self.recording_notes::<LastReplay>(notes::LAST_MATCH).await?;
            let verifications = self.recording_notes::<VerificationNote>(notes::VERIFIED).await?;
            let damage = self.recording_notes::<Damaged>(DAMAGED_NOTES).await?;
            for Selected { view, .. } in &mut selected {
                let id = &view.id.clone();
                view.set_replay_results(replays.get(id), matches.get(id), verifications.get(id));
                view.archive_damage = damage.get(id).map(|note| note.reason.clone());
            }
        }
        let now = unix_ms();
        selected.retain(|selected| selected.view.matches(&selector, now));
        for Selected { recording, view, is_exempt } in &mut selected {
            let age_ms = now.saturating_sub(recording.manifest.created_unix_ms);
            *is_exempt |=
                others.iter().any(|other| other.keeps(age_ms) && view.matches(&other.selector, now));
        }
        Ok(selected)
    }

    fn is_in_recording_batch(&self, id: RecordingId) -> bool {
        let scheduler = self.scheduler();
        let mut batches = scheduler.batches.values().filter(|batch| batch.kind() == JobKind::Record);
        batches.any(|batch| batch.all_recordings().any(|other| other == id))
    }

    /// Reads the notes whose keys consist of `prefix` and the id of a recording.
    pub(in crate::service) async fn recording_notes<T: DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<HashMap<RecordingId, T>, Status> {
        let prefix = row_key(prefix);
        let rows = self.store.meta_scan(&prefix).await.map_err(store_unavailable)?;
        let parse = |row: v1::MetaRow| {
            Some((row.key.strip_prefix(&prefix)?.parse().ok()?, serde_json::from_slice(&row.value).ok()?))
        };
        Ok(rows.into_iter().filter_map(parse).collect())
    }

    /// Returns those of `recordings` that the policy moves to the archive.
    pub(super) async fn choose_for_archive(
        &self,
        policy: &Policy,
        recordings: Vec<Recording>,
    ) -> Result<Vec<Recording>, Status> {
        let after = policy.archive_after_seconds.map(Duration::from_secs);
        let rule = ArchiveRule { after, max_local_bytes: policy.max_local_bytes };
        rule.choose(&self.store, recordings, unix_ms()).await.map_err(store_unavailable)
    }

    /// Returns the sample of the audit that started at `started_unix_ms`. If that audit has already recorded its
    /// attempts, they are the sample.
    pub(super) async fn choose_for_audit(
        &self,
        policy: &Policy,
        selected: &[Selected],
        started_unix_ms: u64,
    ) -> Result<Vec<Recording>, Status> {
        let Some(sample) = policy.audit else { return Ok(vec![]) };
        let attempts = self.recording_notes::<AuditAttempt>(AUDITED_NOTES).await?;
        let attempted =
            |selected: &Selected| attempts.get(&selected.view.id).map(|attempt| attempt.at_unix_ms);
        let mut chosen: Vec<&Selected> =
            selected.iter().filter(|selected| attempted(selected) == Some(started_unix_ms)).collect();
        if chosen.is_empty() {
            let candidates = selected.iter().filter(|selected| selected.recording.row.committed_events > 0);
            let dated = candidates.map(|selected| {
                (attempted(selected).max(selected.view.verified_unix_ms).unwrap_or(0), selected)
            });
            chosen = audit_sample(dated.collect(), sample);
        }
        Ok(chosen.into_iter().map(|selected| selected.recording.clone()).collect())
    }

    /// Returns the work that a run of the policy would do now, if the other policies had the retentions `others`.
    pub(super) async fn dry_run(
        &self,
        policy: &Policy,
        others: &[Retention],
    ) -> Result<PolicyPlanView, Status> {
        let (selected, now) = (self.select_among(policy, others).await?, unix_ms());
        let name = |recording: &Recording| recording.manifest.name.clone();
        let unverified = selected.iter().filter(|selected| policy.verify && selected.is_unverified());
        let mut plan = PolicyPlanView {
            selected: selected.len() as u64,
            verify: unverified.map(|selected| name(&selected.recording)).collect(),
            audit: self.choose_for_audit(policy, &selected, now).await?.iter().map(name).collect(),
            deletion_limit: unconfirmed_limit(
                policy,
                selected.len() as u64,
                self.is_deletion_stopped(policy),
            ),
            overlaps: find_overlaps(policy, &selected, others, now),
            ..PolicyPlanView::default()
        };
        let expired = selected.iter().filter(|selected| selected.is_expired(policy, now));
        let expired: Vec<Recording> = expired.map(|selected| selected.recording.clone()).collect();
        let is_stopped = expired.len() as u64 > plan.deletion_limit;
        let kept = selected.into_iter().filter(|selected| is_stopped || !selected.is_expired(policy, now));
        let kept = kept.map(|selected| selected.recording).collect();
        let archived = self.choose_for_archive(policy, kept).await?;
        let costs =
            Cost::measure_each(&self.store, archived.iter().collect()).await.map_err(store_unavailable)?;
        (plan.archive, plan.archive_bytes) =
            (archived.iter().map(name).collect(), costs.iter().map(|cost| cost.local).sum());
        let costs =
            Cost::measure_each(&self.store, expired.iter().collect()).await.map_err(store_unavailable)?;
        (plan.delete, plan.delete_bytes) = (
            expired.iter().map(name).collect(),
            costs.iter().map(|cost| cost.local + cost.archive_only).sum(),
        );
        Ok(plan)
    }
}

/// Returns those of `others` that would delete some of `selected` at another age than `policy` does.
fn find_overlaps(
    policy: &Policy,
    selected: &[Selected],
    others: &[Retention],
    now: u64,
) -> Vec<PolicyOverlapView> {
    let Some(seconds) = policy.delete_after_seconds else { return vec![] };
    let overlaps =
        others.iter().filter(|other| other.seconds != Some(seconds)).map(|other| PolicyOverlapView {
            policy: other.policy.clone(),
            delete_after_seconds: other.seconds,
            recordings: selected.iter().filter(|selected| selected.view.matches(&other.selector, now)).count()
                as u64,
        });
    overlaps.filter(|overlap| overlap.recordings > 0).collect()
}
