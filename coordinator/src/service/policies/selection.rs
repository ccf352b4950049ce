//! Finds the recordings that the steps of a policy apply to.

use crate::service::jobs::Jobs;
use crate::service::store_unavailable;
use crate::service::stored_notes::{add_replay_results, recording_notes};
use heddle_archive::cost::Cost;
use heddle_archive::format::is_current;
use heddle_archive::retention::{ArchiveRule, audit_sample};
use heddle_coordinator_client::Recording;
use heddle_coordinator_client::recordings::Listing;
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{AUDITED_NOTES, AuditAttempt};
use heddle_proto::policy::Policy;
use heddle_proto::policy::expiry::{Expiry, Retention, needs_replay_results};
use heddle_proto::run::TEMPLATE;
use heddle_proto::selector::Selector;
use heddle_proto::verification::VerificationState;
use heddle_proto::view::{PolicyOverlapView, PolicyPlanView, RecordingView, View};
use heddle_proto::wire::{JobKind, RecordingState};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// A finished recording that a policy's selector matches.
pub(super) struct Selected {
    pub(super) recording: Recording,
    /// The recording's view, with its replay results.
    view: RecordingView,
}

/// The result of [`Selection::decide_expiry`].
pub(super) struct Decision {
    pub(super) expiry: Expiry,
    /// The recordings to delete or, if the policy's own limit stops the run, all that have expired.
    pub(super) recordings: Vec<Recording>,
    /// The rules on which the decision is based.
    pub(super) policies: Vec<Retention>,
    overlaps: Vec<PolicyOverlapView>,
}

impl Selected {
    pub(super) fn is_unverified(&self) -> bool {
        self.recording.row.committed_events > 0 && self.view.verified == Some(VerificationState::No)
    }
}

/// Selects recordings for policies. It changes nothing.
pub(super) struct Selection {
    store: StoreClient,
    jobs: Arc<Jobs>,
}

impl Selection {
    pub(super) fn new(store: StoreClient, jobs: Arc<Jobs>) -> Selection {
        Selection { store, jobs }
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
        let (selector, Listing { mut recordings, .. }) = self.list_candidates(policy).await?;
        recordings.retain(|recording| recording.row.state != RecordingState::Recording);
        let needs_results =
            policy.verify || policy.audit.is_some() || RecordingView::needs_replay_results(&selector);
        let views = self.views_of(&recordings, needs_results).await?;
        let now = unix_ms();
        let all = recordings.into_iter().zip(views).map(|(recording, view)| Selected { recording, view });
        Ok(all.filter(|selected| selected.view.matches(&selector, now)).collect())
    }

    async fn views_of(
        &self,
        recordings: &[Recording],
        with_results: bool,
    ) -> Result<Vec<RecordingView>, Status> {
        let view =
            |Recording { row, manifest }: &Recording| RecordingView::new(row, manifest, is_current(row));
        let mut views: Vec<RecordingView> = recordings.iter().map(view).collect();
        if with_results {
            add_replay_results(&self.store, views.iter_mut().collect()).await?;
        }
        Ok(views)
    }

    /// Determines the recordings that a run of `rule` deletes. `policies` must include `rule`.
    pub(super) async fn decide_expiry(
        &self,
        rule: &Retention,
        policies: &[Retention],
        confirmed: u64,
    ) -> Result<Decision, Status> {
        let mut request = v1::ListRequest::default();
        if policies.len() == 1 {
            request.labels = rule.selector().labels(&RecordingView::FIELDS);
        }
        let mut recordings =
            Listing::fetch(&self.store, request).await.map_err(store_unavailable)?.recordings;
        // A running batch of `record --on-cluster` reads its guest from a template.
        recordings.retain(|recording| {
            !(recording.manifest.labels.contains_key(TEMPLATE) && self.is_in_recording_batch(recording.id()))
        });
        let views = self.views_of(&recordings, needs_replay_results(policies)).await?;
        let now = unix_ms();
        let expiry = Expiry::decide(rule, policies, &views, confirmed, now);
        let due: HashSet<&RecordingId> = match expiry.exceeds_limit() {
            true => expiry.expired.iter().collect(),
            false => expiry.deleted.keys().collect(),
        };
        recordings.retain(|recording| due.contains(&recording.id()));
        Ok(Decision {
            overlaps: find_overlaps(rule, &views, policies, now),
            expiry,
            recordings,
            policies: policies.into(),
        })
    }

    fn is_in_recording_batch(&self, id: RecordingId) -> bool {
        let scheduler = self.jobs.scheduler();
        let mut batches = scheduler.batches().values().filter(|batch| batch.kind() == JobKind::Record);
        batches.any(|batch| batch.all_recordings().any(|other| other == id))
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
        let attempts = recording_notes::<AuditAttempt>(&self.store, AUDITED_NOTES).await?;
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

    /// Returns the work that a run of the policy would do now, if all policies had the rules `policies`.
    pub(super) async fn dry_run(
        &self,
        policy: &Policy,
        policies: &[Retention],
    ) -> Result<PolicyPlanView, Status> {
        let selected = self.select(policy).await?;
        let now = unix_ms();
        let name = |recording: &Recording| recording.manifest.name.clone();
        let unverified = selected.iter().filter(|selected| policy.verify && selected.is_unverified());
        let mut plan = PolicyPlanView {
            selected: selected.len() as u64,
            verify: unverified.map(|selected| name(&selected.recording)).collect(),
            audit: self.choose_for_audit(policy, &selected, now).await?.iter().map(name).collect(),
            deletion_limit: policy.deletion_limit(selected.len() as u64),
            ..PolicyPlanView::default()
        };
        let mut expired = vec![];
        let mut deleted = HashSet::new();
        if let Some(rule) = policies.iter().find(|rule| rule.name() == policy.name) {
            let Decision { expiry, recordings, overlaps, .. } = self.decide_expiry(rule, policies, 0).await?;
            plan.deletion_limit = expiry.limit;
            plan.overlaps = overlaps;
            expired = recordings;
            deleted = expiry.deleted.into_keys().collect();
        }
        let kept = selected.into_iter().map(|selected| selected.recording);
        let kept = kept.filter(|recording| !deleted.contains(&recording.id())).collect();
        let archived = self.choose_for_archive(policy, kept).await?;
        let costs =
            Cost::measure_each(&self.store, archived.iter().collect()).await.map_err(store_unavailable)?;
        plan.archive = archived.iter().map(name).collect();
        plan.archive_bytes = costs.iter().map(|cost| cost.local).sum();
        let costs =
            Cost::measure_each(&self.store, expired.iter().collect()).await.map_err(store_unavailable)?;
        plan.delete = expired.iter().map(name).collect();
        plan.delete_bytes = costs.iter().map(|cost| cost.local + cost.archive_only).sum();
        Ok(plan)
    }
}

/// Returns those of `policies` that would delete some of the same recordings as `rule`, at another age.
fn find_overlaps(
    rule: &Retention,
    recordings: &[RecordingView],
    policies: &[Retention],
    now: u64,
) -> Vec<PolicyOverlapView> {
    let selected = Vec::from_iter(recordings.iter().filter(|view| rule.selects(view, now)));
    let others = policies.iter().filter(|other| other.seconds() != rule.seconds());
    let overlaps = others.map(|other| PolicyOverlapView {
        policy: other.name().into(),
        delete_after_seconds: other.seconds(),
        recordings: selected.iter().filter(|view| other.selects(view, now)).count() as u64,
    });
    overlaps.filter(|overlap| overlap.recordings > 0).collect()
}
