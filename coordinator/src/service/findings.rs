//! Computes, stores and accepts the findings of batches.

use super::commits::Commits;
use super::jobs::Jobs;
use super::rows::job_row;
use super::scope::{Scope, in_scope, may_see_batch, out_of_scope, read_scope};
use super::store_unavailable;
use super::stored::{batch_row, stored_results};
use super::stored_notes::{NOTE_BYTES_MAX, read_row, row_key};
use super::stored_recordings::read_recordings;
use crate::findings::{Analysis, Baseline, Hunt, Replay};
use crate::work::job::Job;
use crate::work::summary::found_no_divergence;
use heddle_coordinator_client::Recording;
use heddle_link::caller::Caller;
use heddle_proto::finding::{Finding, ReplayOptions};
use heddle_proto::report::{HuntResult, JobResult, ReplayReport};
use heddle_proto::v1;
use heddle_proto::wire::{BatchState, JobKind, JobOutcome, JobState, notes};
use heddle_store::StoreClient;
use std::collections::HashSet;
use std::sync::Arc;
use tonic::Status;

/// Returns the id of the job that hunts in the span of a replay that starts at `from_icount`. The id cannot collide with
/// a client's job id, because it contains underscores, which clients may not use.
pub(super) fn hunt_id(replay_job: &str, from_icount: u64) -> String {
    format!("hunt_{}_{from_icount}", replay_job.replace('.', "_"))
}

/// Adds the result of a hunt's job to the analysis, unless the job is still running or has failed.
pub(super) fn apply_hunt(analysis: &mut Analysis, hunt: &Hunt, job: Option<Job>) {
    if job.as_ref().is_some_and(found_no_divergence) {
        analysis.apply_hunt(hunt, JobOutcome::Match, &HuntResult::default());
    } else if let Some(Job { result: JobResult::Hunt { hunted, .. }, outcome, .. }) = job
        && let Ok(outcome) = outcome.parse()
    {
        analysis.apply_hunt(hunt, outcome, &hunted);
    }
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
    pub(super) async fn store(&self, batch: &str, analysis: &Analysis) -> Result<(), Status> {
        // If the findings are too large to store as a note, they are recomputed from the batch's jobs on each
        // request.
        match to_note(&analysis.findings()) {
            Some(note) => self.commits.put_row(row_key(&notes::findings(batch)), Some(note)).await,
            None => Ok(()),
        }
    }

    /// Starts an analysis of the batch's stored results, leaving out the recordings that are not in `scope`.
    pub(super) async fn analyze(&self, row: &v1::BatchRow, scope: &Scope) -> Result<Analysis, Status> {
        let mut replays = match &row.plan {
            Some(plan) if plan.kind == JobKind::Replay => self.stored_replays(&plan.id, scope).await?,
            _ => vec![],
        };
        let diverged = replays.iter().enumerate().filter(|(_, replay)| !replay.divergences.is_empty());
        let diverged = diverged.map(|(index, replay)| (index, replay.recording)).collect();
        read_recordings(&self.store, diverged, |index: usize, recording| {
            if let Some(Recording { row, manifest }) = recording {
                (replays[index].name, replays[index].instructions) = (manifest.name, row.committed_icount);
            }
            Ok(())
        })
        .await?;
        // Accepted findings cover all recordings of the cluster. Do not use them if the batch's submitter may
        // access only recordings with certain labels.
        let baseline = if row.only.is_empty() { self.baseline().await? } else { Baseline::default() };
        Ok(Analysis::new(replays, &baseline))
    }

    /// Returns all replays of the batch that diverged. Also returns one replay that did not, if there is one,
    /// for each combination of the build that recorded and the build that replayed.
    async fn stored_replays(&self, batch: &str, scope: &Scope) -> Result<Vec<Replay>, Status> {
        let mut replays = vec![];
        let mut matched_builds = HashSet::new();
        let mut next_row = 0;
        loop {
            let rows = stored_results(&self.store, batch, next_row).await?;
            let Some((last, _)) = rows.last() else { return Ok(replays) };
            next_row = last + 1;
            let jobs = rows.into_iter().flat_map(|(_, jobs)| jobs).flatten();
            for job in jobs.filter(|job| in_scope(scope, job.recording)) {
                let is_wanted = match found_no_divergence(&job) {
                    true => matched_builds.insert((job.build.clone(), job.against.clone())),
                    false => job.state == JobState::Done,
                };
                if !is_wanted {
                    continue;
                }
                let Ok(report) = ReplayReport::from_job(&job_row(&job), 0.0) else { continue };
                replays.push(Replay {
                    job: job.id,
                    recording: job.recording,
                    // The name and length are placeholders, which are replaced later unless the recording has
                    // been deleted.
                    name: job.recording.short(),
                    instructions: 0,
                    build: job.build,
                    against: job.against,
                    divergences: Replay::divergences_in(&report),
                    digests: Replay::digests_in(&report),
                });
            }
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
        let options = row.plan.as_ref().map(ReplayOptions::from_plan).unwrap_or_default();
        for hunt in analysis.hunts(options.hunts) {
            let job = self.jobs.job(&hunt_id(&hunt.replay_job, hunt.from_icount)).await?;
            apply_hunt(&mut analysis, &hunt, job);
        }
        Ok(analysis.findings())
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
        let (findings, is_final) = self.findings_for(caller, batch).await?;
        if !is_final {
            return Err(Status::failed_precondition(format!(
                "{batch} has not ended: run `heddle wait {batch}` first"
            )));
        }
        if !request.undo && !findings.is_empty() {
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
