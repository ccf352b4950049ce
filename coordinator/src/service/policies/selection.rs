//! Finds the recordings that the steps of a policy apply to.
//!
//! A step reads only the part of the store's index in which recordings can be due, one page at a time, and keeps a few
//! bytes for each one that is.

use crate::policies::disk::Excess;
use crate::service::jobs::Jobs;
use crate::service::store_unavailable;
use crate::service::stored_notes::{add_replay_results, notes_about};
use heddle_archive::cost::Costs;
use heddle_archive::format::is_current;
use heddle_archive::retention::{ArchiveRule, audit_sample};
use heddle_coordinator_client::candidates::{Candidates, created_before};
use heddle_coordinator_client::{Entry, Recording};
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{AUDITED_NOTES, AuditAttempt};
use heddle_proto::policy::Policy;
use heddle_proto::policy::expiry::{Expired, Expiry, Retention, Tally, needs_replay_results};
use heddle_proto::recovery::INCOMPLETE;
use heddle_proto::run::TEMPLATE;
use heddle_proto::selector::Selector;
use heddle_proto::verification::VerificationState;
use heddle_proto::view::{PolicyOverlapView, PolicyPlanView, RecordingView, View};
use heddle_proto::wire::{JobKind, RecordingState};
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::{SEARCH_MAX, TrashScope};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The number of evicted recordings with nothing to verify after which a run leaves the others to the next run.
const RECHECKED_MAX: usize = 4096;

/// A finished recording that a selector matches.
struct Selected {
    recording: Recording,
    view: RecordingView,
}

impl Selected {
    fn is_unverified(&self) -> bool {
        self.recording.row.committed_events > 0 && self.view.verified == Some(VerificationState::No)
    }
}

/// The result of [`Selection::decide_expiry`].
pub(super) struct Decision {
    pub(super) expiry: Expiry,
    /// The recordings to delete or, if the policy's own limit stops the run, all that have expired. The oldest comes
    /// first, and each has its [`fingerprint`].
    pub(super) recordings: Vec<(RecordingId, Hash)>,
    /// The rules on which the decision is based.
    pub(super) policies: Vec<Retention>,
}

/// Returns a hash that changes if a recording is relabelled or resumed.
pub(super) fn fingerprint(row: &v1::RecordingRow) -> Hash {
    Hash::of(&[&row.manifest, row.state.as_bytes(), &row.committed_events.to_le_bytes()].concat())
}

/// Selects recordings for one step of a policy. It changes nothing.
pub(super) struct Selection {
    store: StoreClient,
    jobs: Arc<Jobs>,
    now: u64,
    /// An error message for each recording that was read, but whose manifest cannot be decoded.
    unreadable: Mutex<BTreeMap<RecordingId, String>>,
}

/// The finished recordings that a selector matches, newest first.
struct Scan<'a> {
    selection: &'a Selection,
    selector: Selector,
    candidates: Candidates,
    with_results: bool,
}

impl Scan<'_> {
    async fn next_page(&mut self) -> Result<Option<Vec<Selected>>, Status> {
        let Selection { store, now, unreadable, .. } = self.selection;
        let Some(listing) = self.candidates.next_page().await.map_err(store_unavailable)? else {
            return Ok(None);
        };
        unreadable.lock().extend(listing.unreadable.iter().map(|one| (one.id, one.error.to_string())));
        let finished =
            listing.recordings.into_iter().rev().filter(|one| one.row.state != RecordingState::Recording);
        let with_view = |recording: Recording| {
            let view = RecordingView::new(&recording.row, &recording.manifest, is_current(&recording.row));
            Selected { recording, view }
        };
        let mut page = Vec::from_iter(finished.map(with_view));
        if self.with_results || RecordingView::needs_replay_results(&self.selector) {
            add_replay_results(store, page.iter_mut().map(|selected| &mut selected.view).collect()).await?;
        }
        page.retain(|selected| selected.view.matches(&self.selector, *now));
        Ok(Some(page))
    }
}

impl Selection {
    pub(super) fn new(store: StoreClient, jobs: Arc<Jobs>) -> Selection {
        Selection { store, jobs, now: unix_ms(), unreadable: Mutex::default() }
    }

    /// Returns an error message for each recording that may have been due, but whose manifest cannot be decoded.
    pub(super) fn into_unreadable(self) -> impl Iterator<Item = String> {
        self.unreadable.into_inner().into_values()
    }

    async fn scan(
        &self,
        selector: Selector,
        search: v1::SearchRequest,
        with_results: bool,
    ) -> Result<Scan<'_>, Status> {
        self.scan_in(TrashScope::Excluded, selector, search, with_results).await
    }

    async fn scan_in(
        &self,
        trash: TrashScope,
        selector: Selector,
        search: v1::SearchRequest,
        with_results: bool,
    ) -> Result<Scan<'_>, Status> {
        let candidates = Candidates::search(&self.store, &selector, search, trash, self.now)
            .await
            .map_err(store_unavailable)?;
        Ok(Scan { selection: self, selector, candidates, with_results })
    }

    /// Returns the search for the recordings that are older than `seconds`.
    fn older_than(&self, seconds: u64) -> v1::SearchRequest {
        let before = created_before(self.now.saturating_sub(seconds.saturating_mul(1000)).max(1));
        v1::SearchRequest { before: Some(before), ..Default::default() }
    }

    /// Returns the entries that replay these recordings.
    pub(super) async fn replay_entries(&self, ids: &[RecordingId]) -> Result<Vec<Entry>, Status> {
        let mut entries = vec![];
        for ids in ids.chunks(SEARCH_MAX) {
            entries.extend(self.read(ids).await?.iter().map(|recording| Entry::new(recording, None)));
        }
        Ok(entries)
    }

    async fn read(&self, ids: &[RecordingId]) -> Result<Vec<Recording>, Status> {
        let rows = self.store.get_many(ids).await.map_err(store_unavailable)?;
        Ok(rows.into_iter().filter_map(|row| Recording::from_row(row).ok()).collect())
    }

    /// Returns the unverified recordings, oldest first.
    ///
    /// Without `resume_at`, this reads all recordings. With it, this reads those that are not settled in the archive, and
    /// some of the others from there on. Also returns the place at which the next run continues.
    pub(super) async fn choose_for_verification(
        &self,
        policy: &Policy,
        resume_at: Option<(u64, RecordingId)>,
    ) -> Result<(Vec<RecordingId>, (u64, RecordingId)), Status> {
        let mut unverified = BTreeSet::new();
        let age = |selected: &Selected| (selected.view.created_unix_ms, selected.view.id);
        let search = v1::SearchRequest { unsettled: resume_at.is_some(), ..Default::default() };
        let mut scan = self.scan(selector_of(policy)?, search, true).await?;
        while let Some(page) = scan.next_page().await? {
            unverified.extend(page.iter().filter(|selected| selected.is_unverified()).map(age));
        }
        let mut next = (u64::MAX, RecordingId::default());
        if let Some((unix_ms, id)) = resume_at {
            let before = Some(v1::Age { unix_ms, recording: id.to_vec().into() });
            let mut scan = self
                .scan(selector_of(policy)?, v1::SearchRequest { before, ..Default::default() }, true)
                .await?;
            let mut verified = 0;
            while let Some(page) = scan.next_page().await? {
                verified += page.iter().filter(|selected| !selected.is_unverified()).count();
                unverified.extend(page.iter().filter(|selected| selected.is_unverified()).map(age));
                if let Some(last) = page.last().filter(|_| verified >= RECHECKED_MAX) {
                    next = age(last);
                    break;
                }
            }
        }
        Ok((unverified.into_iter().map(|(_, id)| id).collect(), next))
    }

    /// Determines the recordings that a run of `rule` deletes. `policies` must include `rule`. Unless `counts_all` is
    /// set, the count of selected recordings and the limit are exact only if that limit stops the run.
    pub(super) async fn decide_expiry(
        &self,
        rule: &Retention,
        policies: &[Retention],
        confirmed: u64,
        counts_all: bool,
    ) -> Result<Decision, Status> {
        let mut expired = Expired::default();
        let mut recordings = vec![];
        let own = self.tally(rule, policies, counts_all, |selected| {
            expired.add(policies, &selected.view, self.now);
            recordings.push((selected.view.id, fingerprint(&selected.recording.row)));
        });
        let own = own.await?;
        let mut others = BTreeMap::new();
        for other in expired.other_policies(rule, policies) {
            others.insert(other.name(), self.tally(other, policies, false, |_| ()).await?);
        }
        let expiry = expired.decide(rule, policies, own, &others, confirmed);
        recordings.retain(|(id, _)| expiry.exceeds_limit() || expiry.deleted.contains_key(id));
        recordings.reverse();
        Ok(Decision { expiry, recordings, policies: policies.into() })
    }

    /// Counts a rule's recordings, and calls `on_expired` for each that has expired. Unless `counts_all` is set, counts
    /// the younger ones only until the rule's deletion limit is certain to allow the deletions.
    async fn tally(
        &self,
        rule: &Retention,
        policies: &[Retention],
        counts_all: bool,
        mut on_expired: impl FnMut(&Selected),
    ) -> Result<Tally, Status> {
        let mut tally = Tally::default();
        let Some(seconds) = rule.shortest_lifetime(policies) else { return Ok(tally) };
        let old = self.older_than(seconds);
        let young_from = old.before.as_ref().map_or(0, |before| before.unix_ms);
        let mut scan = self.scan(rule.selector().clone(), old, needs_replay_results(policies)).await?;
        while let Some(page) = scan.next_page().await? {
            for selected in page.iter().filter(|selected| !self.is_in_recording_batch(&selected.recording)) {
                if tally.add(rule, policies, &selected.view, self.now) {
                    on_expired(selected);
                }
            }
        }
        let mut scan = self.scan(rule.selector().clone(), Default::default(), false).await?;
        while (counts_all || !tally.is_within_limit_of(rule))
            && let Some(page) = scan.next_page().await?
        {
            let young =
                Vec::from_iter(page.iter().filter(|selected| selected.view.created_unix_ms >= young_from));
            tally.selected +=
                young.iter().filter(|one| !self.is_in_recording_batch(&one.recording)).count() as u64;
            if young.len() < page.len() {
                break;
            }
        }
        Ok(tally)
    }

    /// Returns whether a running batch of `record --on-cluster` reads its guest from this recording.
    fn is_in_recording_batch(&self, recording: &Recording) -> bool {
        recording.manifest.labels.contains_key(TEMPLATE) && {
            let scheduler = self.jobs.scheduler();
            let mut batches = scheduler.batches().values().filter(|batch| batch.kind() == JobKind::Record);
            batches.any(|batch| batch.all_recordings().any(|other| other == recording.id()))
        }
    }

    /// Returns the recordings that the policy moves to the archive, oldest first. It ignores those that are `deleted`.
    pub(super) async fn choose_for_archive(
        &self,
        policy: &Policy,
        deleted: &HashSet<RecordingId>,
    ) -> Result<Vec<RecordingId>, Status> {
        let search = match (policy.archive_after_seconds, policy.max_local_bytes) {
            (None, None) => return Ok(vec![]),
            (Some(seconds), None) => self.older_than(seconds),
            (_, Some(_)) => v1::SearchRequest::default(),
        };
        let after = policy.archive_after_seconds.map(Duration::from_secs);
        let mut choice = ArchiveRule { after, max_local_bytes: policy.max_local_bytes }.start(self.now);
        let mut scan =
            self.scan(selector_of(policy)?, v1::SearchRequest { unsettled: true, ..search }, false).await?;
        let mut due = vec![];
        while let Some(page) = scan.next_page().await? {
            for Selected { recording, .. } in
                page.iter().filter(|selected| !deleted.contains(&selected.view.id))
            {
                if choice.is_due(&self.store, recording).await.map_err(store_unavailable)? {
                    due.push(recording.id());
                }
            }
        }
        due.reverse();
        Ok(due)
    }

    /// Returns the oldest recordings on the replicas' disks that make up `excess`, oldest first. This includes the trash,
    /// which could otherwise fill the disks.
    pub(super) async fn choose_for_disk(
        &self,
        policy: &Policy,
        excess: Excess,
    ) -> Result<Vec<RecordingId>, Status> {
        let search = v1::SearchRequest { unsettled: true, ..Default::default() };
        let mut scan = self.scan_in(TrashScope::Included, selector_of(policy)?, search, false).await?;
        let mut local = vec![];
        while let Some(page) = scan.next_page().await? {
            let is_local =
                |one: &&Selected| one.recording.row.archived.as_ref().is_none_or(|copy| !copy.shelved);
            let is_whole = |one: &&Selected| !one.recording.manifest.labels.contains_key(INCOMPLETE);
            local.extend(page.iter().filter(is_local).filter(is_whole).map(|selected| selected.view.id));
        }
        local.reverse();
        let mut costs = Costs::default();
        let mut due = vec![];
        for ids in local.chunks(SEARCH_MAX) {
            for recording in self.read(ids).await? {
                if costs.total.local >= excess.bytes && due.len() as u64 >= excess.recordings {
                    return Ok(due);
                }
                costs.add(&self.store, &recording.row).await.map_err(store_unavailable)?;
                due.push(recording.id());
            }
        }
        Ok(due)
    }

    /// Returns the sample of the audit that started at `started_unix_ms`, and whether each recording is archived. If that
    /// audit has already recorded its attempts, they are the sample.
    pub(super) async fn choose_for_audit(
        &self,
        policy: &Policy,
        started_unix_ms: u64,
    ) -> Result<Vec<(RecordingId, bool)>, Status> {
        let Some(sample) = policy.audit else { return Ok(vec![]) };
        let mut scan = self.scan(selector_of(policy)?, Default::default(), true).await?;
        let mut chosen = vec![];
        let mut candidates = vec![];
        while let Some(page) = scan.next_page().await? {
            let ids = Vec::from_iter(page.iter().map(|selected| selected.view.id));
            let attempts = notes_about::<AuditAttempt>(&self.store, AUDITED_NOTES, &ids).await?;
            for Selected { view, .. } in page {
                let attempted = attempts.get(&view.id).map(|attempt| attempt.at_unix_ms);
                let recording = (view.id, view.archived.is_some());
                if attempted == Some(started_unix_ms) {
                    chosen.push(recording);
                } else if view.committed_events > 0 {
                    candidates.push((attempted.max(view.verified_unix_ms).unwrap_or(0), recording));
                }
            }
        }
        chosen.reverse();
        candidates.reverse();
        Ok(if chosen.is_empty() { audit_sample(candidates, sample) } else { chosen })
    }

    /// Returns the work that a run of the policy would do now, if all policies had the rules `policies`. With an
    /// `excess`, includes the work of a disk run.
    pub(super) async fn dry_run(
        &self,
        policy: &Policy,
        policies: &[Retention],
        excess: Option<Excess>,
    ) -> Result<PolicyPlanView, Status> {
        let rule = policies.iter().find(|rule| rule.name() == policy.name);
        let others =
            policies.iter().filter(|other| rule.is_some_and(|rule| rule.seconds() != other.seconds()));
        let mut overlaps = Vec::from_iter(others.map(|other| (other, 0)));
        let mut plan = PolicyPlanView::default();
        let with_results = policy.verify || needs_replay_results(policies);
        let mut scan = self.scan(selector_of(policy)?, Default::default(), with_results).await?;
        while let Some(page) = scan.next_page().await? {
            plan.selected += page.len() as u64;
            let unverified = page.iter().filter(|selected| policy.verify && selected.is_unverified());
            plan.verify.extend(unverified.map(|selected| selected.view.name.clone()));
            for (other, count) in &mut overlaps {
                *count +=
                    page.iter().filter(|selected| other.selects(&selected.view, self.now)).count() as u64;
            }
        }
        plan.verify.reverse();
        for (other, recordings) in overlaps.into_iter().filter(|(_, count)| *count > 0) {
            plan.overlaps.push(PolicyOverlapView {
                policy: other.name().into(),
                delete_after_seconds: other.seconds(),
                recordings,
            });
        }
        let audited =
            Vec::from_iter(self.choose_for_audit(policy, self.now).await?.into_iter().map(|(id, _)| id));
        for ids in audited.chunks(SEARCH_MAX) {
            plan.audit.extend(self.read(ids).await?.into_iter().map(|recording| recording.manifest.name));
        }
        plan.deletion_limit = policy.deletion_limit(plan.selected);
        let mut deleted = HashSet::new();
        if let Some(rule) = rule {
            let Decision { expiry, recordings, .. } = self.decide_expiry(rule, policies, 0, true).await?;
            plan.deletion_limit = expiry.limit;
            deleted = expiry.deleted.into_keys().collect();
            let costs;
            (plan.delete, costs) =
                self.measure(&Vec::from_iter(recordings.into_iter().map(|(id, _)| id))).await?;
            plan.delete_bytes = costs.total.local + costs.total.archive_only;
        }
        let mut archived = match excess {
            Some(excess) => self.choose_for_disk(policy, excess).await?,
            None => vec![],
        };
        deleted.extend(&archived);
        archived.extend(self.choose_for_archive(policy, &deleted).await?);
        let costs;
        (plan.archive, costs) = self.measure(&archived).await?;
        plan.archive_bytes = costs.total.local;
        Ok(plan)
    }

    /// Returns the names and the size of recordings.
    async fn measure(&self, ids: &[RecordingId]) -> Result<(Vec<String>, Costs), Status> {
        let mut names = vec![];
        let mut costs = Costs::default();
        for ids in ids.chunks(SEARCH_MAX) {
            for Recording { row, manifest } in self.read(ids).await? {
                costs.add(&self.store, &row).await.map_err(store_unavailable)?;
                names.push(manifest.name);
            }
        }
        Ok((names, costs))
    }
}

fn selector_of(policy: &Policy) -> Result<Selector, Status> {
    policy.parse_selector().map_err(|error| Status::invalid_argument(error.to_string()))
}
