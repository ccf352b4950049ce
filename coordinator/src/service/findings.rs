//! Computes, stores and accepts the findings of batches.

use super::commits::Commits;
use super::jobs::Jobs;
use super::scope::{Scope, in_scope, may_see_batch, out_of_scope, read_scope};
use super::store_unavailable;
use super::stored::{batch_row, stored_results};
use super::stored_notes::{NOTE_BYTES_MAX, read_row, row_key};
use super::stored_recordings::read_recordings;
use crate::findings::{Analysis, Baseline, Diverged, Found, Hunted, Replay};
use crate::work::job::{Job, Task};
use crate::work::summary::{found_no_divergence, judgement};
use heddle_coordinator_client::Recording;
use heddle_link::caller::Caller;
use heddle_proto::finding::{Finding, ReplayOptions, Share};
use heddle_proto::v1;
use heddle_proto::wire::{BatchState, JobKind, JobOutcome, JobState, notes};
use heddle_store::StoreClient;
use std::ops::Range;
use std::sync::Arc;
use tonic::Status;

/// Returns the result of a hunt's job, which may be missing or still running.
pub(super) fn hunted(job: Option<Job>) -> Hunted {
    let Some(job) = job.filter(|job| job.state != JobState::Running) else { return Hunted::Failed };
    let from = job.first_compared().unwrap_or(0);
    // The recording's own emulator has diverged from the temporary snapshot too.
    if job.until.is_some() && from < job.from_icount && job.tasks.iter().any(Task::is_replaced) {
        return Hunted::NoStart;
    }
    if let Some(mut diverged) = job.diverged_span().and_then(|task| diverged(task, u64::MAX)) {
        diverged.span.start = from;
        let result = job.hunt_result().cloned();
        return Hunted::Diverged(Box::new(Found {
            diverged,
            result,
            explanation: job.explanation().cloned(),
        }));
    }
    let is_unadaptable = judgement(&job).is_some_and(|judgement| judgement.is_unadaptable());
    match () {
        () if job.outcome == JobOutcome::Match => Hunted::Matched { from },
        // A missing comparison keeps the replay itself from passing too.
        () if found_no_divergence(&job) && job.until.is_none() => Hunted::Matched { from },
        () if job.has_no_start() || is_unadaptable => Hunted::NoStart,
        () => Hunted::Failed,
    }
}

/// Returns the instruction counts of a span that has a verdict, in a recording that ends at `end`.
fn icounts(task: &Task, end: u64) -> Option<Range<u64>> {
    Some(task.verdict()?.from.icount..if task.span.to_event == 0 { end } else { task.span.to_icount })
}

fn diverged(task: &Task, end: u64) -> Option<Diverged> {
    let verdict = task.verdict()?;
    Some(Diverged {
        span: icounts(task, end)?,
        divergence: verdict.divergence()?.clone(),
        digest: verdict.digest,
    })
}

/// Describes a replay that has diverged. `recording` is `None` if it has been deleted.
fn to_replay(job: Job, recording: Option<Recording>) -> Replay {
    let (name, all) = match recording {
        Some(Recording { row, manifest }) => {
            let all = manifest.first_icount(&row.snapshots)..row.committed_icount;
            (manifest.name, all)
        }
        None => {
            let ends = job.tasks.iter().map(|task| task.span.extended_to_power_on().instructions);
            (job.recording.short(), 0..ends.max().unwrap_or(0))
        }
    };
    let matched = job.tasks.iter().filter(|task| task.is_match() == Some(true));
    Replay {
        matched: matched.filter_map(|task| icounts(task, all.end)).collect(),
        diverged: job.tasks.iter().filter_map(|task| diverged(task, all.end)).collect(),
        job: job.id,
        recording: job.recording,
        name,
        icounts: all,
        build: job.build,
        against: job.against,
    }
}

/// Returns the share of each recording that a batch must compare.
fn min_compared(plan: &v1::BatchPlan) -> Share {
    Share::from_wire(plan.min_compared_ppm).unwrap_or_default()
}

fn to_json(findings: &[Finding]) -> Vec<u8> {
    serde_json::to_vec(findings).expect("cannot encode findings as JSON")
}

/// Encodes findings as a note, or returns `None` if they are too large for one.
///
/// The note has the form that release 0.5.0 stored, because a coordinator of that release can take over during a rolling
/// upgrade and passes notes to its clients unchanged.
fn to_note(findings: &[Finding]) -> Option<Vec<u8>> {
    let note = to_json(&findings.iter().map(Finding::to_view).collect::<Vec<_>>());
    (note.len() <= NOTE_BYTES_MAX).then_some(note)
}

/// The findings of all batches, and those that users have accepted.
pub(super) struct Findings {
    store: StoreClient,
    commits: Commits,
    jobs: Arc<Jobs>,
}

impl Findings {
    pub(super) fn new(store: StoreClient, commits: Commits, jobs: Arc<Jobs>) -> Findings {
        Findings { store, commits, jobs }
    }

    /// Stores the findings of a batch whose hunts have ended.
    pub(super) async fn store(&self, plan: &v1::BatchPlan, analysis: &Analysis) -> Result<(), Status> {
        // If the findings are too large to store as a note, they are recomputed from the batch's jobs on each
        // request.
        match to_note(&analysis.findings(min_compared(plan))) {
            Some(note) => self.commits.put_row(row_key(&notes::findings(&plan.id)), Some(note)).await,
            None => Ok(()),
        }
    }

    /// Starts an analysis of the batch's stored results, leaving out the recordings that are not in `scope`.
    pub(super) async fn analyze(&self, row: &v1::BatchRow, scope: &Scope) -> Result<Analysis, Status> {
        let plan = row.plan.clone().unwrap_or_default();
        let jobs =
            if plan.kind == JobKind::Replay { self.diverged_jobs(&plan.id, scope).await? } else { vec![] };
        let mut replays = vec![];
        let ids = Vec::from_iter(jobs.iter().map(|job| job.recording));
        read_recordings(&self.store, jobs.into_iter().zip(ids).collect(), |job, recording| {
            replays.push(to_replay(job, recording));
            Ok(())
        })
        .await?;
        // Accepted findings cover all recordings of the cluster. Do not use them if the batch's submitter may
        // access only recordings with certain labels.
        let baseline = if row.only.is_empty() { self.baseline().await? } else { Baseline::default() };
        Ok(Analysis::new(replays, baseline, ReplayOptions::from_plan(&plan)))
    }

    /// Returns the replays of a batch that diverged.
    async fn diverged_jobs(&self, batch: &str, scope: &Scope) -> Result<Vec<Job>, Status> {
        let mut diverged = vec![];
        let mut next_row = 0;
        loop {
            let rows = stored_results(&self.store, batch, next_row).await?;
            let Some((last, _)) = rows.last() else { return Ok(diverged) };
            next_row = last + 1;
            let jobs = rows.into_iter().flat_map(|(_, jobs)| jobs).flatten();
            diverged.extend(jobs.filter(|job| {
                let has_divergence = job.tasks.iter().any(|task| task.is_match() == Some(false));
                job.state == JobState::Done && has_divergence && in_scope(scope, job.recording)
            }));
        }
    }

    pub(super) async fn baseline(&self) -> Result<Baseline, Status> {
        Ok(Baseline::new(self.accepted_findings().await?.into_iter().flat_map(|(_, findings)| findings)))
    }

    /// Returns the id and the findings of each accepted batch. A note that cannot be parsed is skipped, so that it does
    /// not block every batch.
    pub(super) async fn accepted_findings(&self) -> Result<Vec<(String, Vec<Finding>)>, Status> {
        let prefix = row_key(notes::ACCEPTED);
        let rows = self.store.meta_scan(&prefix).await.map_err(store_unavailable)?;
        let parse = |row: &v1::MetaRow| {
            let findings = serde_json::from_slice(&row.value).unwrap_or_else(|error| {
                tracing::warn!(key = row.key, %error, "ignoring accepted findings that cannot be parsed");
                vec![]
            });
            (row.key[prefix.len()..].to_string(), findings)
        };
        Ok(rows.iter().map(parse).collect())
    }

    /// Computes findings from the results and hunts that a batch has so far. Starts no hunt and stores nothing.
    async fn compute_findings(&self, row: &v1::BatchRow, scope: &Scope) -> Result<Vec<Finding>, Status> {
        let mut analysis = self.analyze(row, scope).await?;
        while let Some(hunt) = analysis.next_hunt() {
            analysis.apply_hunt(&hunt, hunted(self.jobs.job(&hunt.job).await?));
        }
        Ok(analysis.findings(row.plan.as_ref().map(min_compared).unwrap_or_default()))
    }

    /// Returns the findings of a batch as the caller may see them, and whether the batch has ended.
    pub(super) async fn findings_for(
        &self,
        caller: &Caller,
        batch: &str,
    ) -> Result<(Vec<Finding>, bool), Status> {
        let row = batch_row(&self.store, batch).await?.filter(|row| may_see_batch(caller, row));
        let is_final = row.as_ref().is_none_or(|row| row.state != BatchState::Running);
        // The note can outlive the batch's row. A label-scoped caller must not read the note, because it may name
        // recordings that have left the caller's scope.
        if is_final
            && caller.only().is_none()
            && let Some(note) = read_row(&self.store, &row_key(&notes::findings(batch))).await?
        {
            let findings = serde_json::from_slice(&note).map_err(|error| {
                Status::data_loss(format!("cannot parse the findings of {batch}: {error}"))
            })?;
            return Ok((findings, true));
        }
        let row = row.ok_or_else(|| {
            Status::not_found(format!("no batch {batch:?}; `heddle get batches` lists them"))
        })?;
        if is_final && row.diverged == 0 {
            return Ok((vec![], true));
        }
        Ok((self.compute_findings(&row, &read_scope(&self.store, caller).await?).await?, is_final))
    }

    /// Like [`Self::findings_for`], but marks the accepted findings unless the caller has a label scope.
    pub(super) async fn marked_findings(
        &self,
        caller: &Caller,
        batch: &str,
    ) -> Result<(Vec<Finding>, bool), Status> {
        let (mut findings, is_final) = self.findings_for(caller, batch).await?;
        if caller.only().is_none() {
            self.baseline().await?.mark_known(&mut findings);
        }
        Ok((findings, is_final))
    }

    /// Handles `Findings`.
    pub(super) async fn read_findings(
        &self,
        caller: &Caller,
        batch: &str,
    ) -> Result<v1::FindingsReply, Status> {
        let (findings, is_final) = self.marked_findings(caller, batch).await?;
        let ignores_accepted = caller.only().is_some();
        Ok(v1::FindingsReply { findings: to_json(&findings).into(), is_final, ignores_accepted })
    }

    /// Handles `AcceptFindings`.
    pub(super) async fn write_acceptance(
        &self,
        caller: &Caller,
        request: v1::AcceptFindingsRequest,
    ) -> Result<v1::AcceptFindingsReply, Status> {
        if caller.only().is_some() {
            return Err(out_of_scope(caller));
        }
        let batch = &request.batch;
        let key = row_key(&notes::accepted(batch));
        // An acceptance can outlive both the batch and its findings, so withdrawing it must not depend on them.
        if request.undo
            && let Some(note) = read_row(&self.store, &key).await?
        {
            self.commits.put_row(key, None).await?;
            let findings = serde_json::from_slice::<Vec<Finding>>(&note).map_or(0, |findings| findings.len());
            return Ok(v1::AcceptFindingsReply { findings: findings as u32 });
        }
        let (mut findings, is_final) = self.findings_for(caller, batch).await?;
        if !is_final {
            return Err(Status::failed_precondition(format!(
                "{batch} has not ended: run `heddle wait {batch}` first"
            )));
        }
        if !request.undo && !findings.is_empty() {
            // An acceptance does not need these, and must fit into one note.
            findings
                .iter_mut()
                .flat_map(|finding| &mut finding.occurrences)
                .for_each(|one| one.coverage = None);
            let note = to_note(&findings).ok_or_else(|| {
                Status::invalid_argument(format!(
                    "cannot accept the findings of {batch}: they exceed {NOTE_BYTES_MAX} bytes; replay fewer recordings"
                ))
            })?;
            self.commits.put_row(key, Some(note)).await?;
        }
        Ok(v1::AcceptFindingsReply { findings: findings.len() as u32 })
    }
}
