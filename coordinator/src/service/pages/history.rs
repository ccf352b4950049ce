//! Finds the replays and hunts of one recording among the stored results, which are not indexed by recording.

use super::result::ResultView;
use super::{PAGE_ROWS, ResultPages, Step, send};
use crate::service::DAY_MS;
use crate::service::stored::stored_submission;
use crate::service::stored_recordings::read_recording;
use crate::work::job::Job;
use heddle_link::caller::Caller;
use heddle_proto::view::BatchView;
use heddle_proto::wire::{JobKind, JobState};
use heddle_proto::{RecordingId, verification};
use tokio::sync::mpsc;
use tonic::Status;

impl ResultPages {
    /// Sends the results of the newest single jobs on a recording, and then those in the newest batches.
    pub async fn replay_history(
        &self,
        caller: &Caller,
        id: RecordingId,
        steps: &mpsc::Sender<Step<ResultView>>,
    ) -> Result<(), Status> {
        let links = self.links(caller, [id].into()).await?;
        let mut single = self.single_jobs_of(id).await?;
        single.sort_by_key(|job| std::cmp::Reverse(job.ended_unix_ms));
        let mut is_cut = single.len() > PAGE_ROWS;
        for result in single.iter().take(PAGE_ROWS).filter_map(|job| ResultView::new(job, &links)) {
            send(steps, Step::Item(result)).await?;
        }
        // The margin allows for a recorder whose clock was ahead.
        let earliest = read_recording(&self.store, id).await?.manifest.created_unix_ms.saturating_sub(DAY_MS);
        let batches = self.jobs.current_batches(caller, "").await?.into_iter().rev().map(BatchView::from);
        let batches = batches
            .filter(|batch| batch.kind.parse().is_ok_and(has_verdict) && batch.created_unix_ms >= earliest);
        let mut found = 0;
        for (searched, batch) in (1..).zip(batches) {
            if found >= PAGE_ROWS {
                is_cut = true;
                break;
            }
            let numbers = self.job_numbers(&batch, id).await?;
            for result in self
                .batch_jobs(&batch.name, &numbers)
                .await?
                .iter()
                .filter_map(|job| ResultView::new(job, &links))
            {
                found += 1;
                send(steps, Step::Item(result)).await?;
            }
            send(steps, Step::Searched(searched)).await?;
        }
        if caller.only().is_some() {
            let note = "This lists only the batches of users with your label scope, and none of policies.";
            send(steps, Step::Note(note.into())).await?;
        }
        if is_cut {
            send(steps, Step::Note("Older replays are not listed.".into())).await?;
        }
        Ok(())
    }

    /// Returns the numbers of a batch's first jobs on a recording. A submission is cheaper to read than its results.
    async fn job_numbers(&self, batch: &BatchView, id: RecordingId) -> Result<Vec<u32>, Status> {
        if let Some(index) = self.jobs.indexes().get(batch) {
            return Ok(index
                .iter()
                .filter(|job| job.recording == id)
                .map(|job| job.number)
                .take(PAGE_ROWS)
                .collect());
        }
        let submission = stored_submission(&self.store, &batch.name, &None).await?;
        let entries = (0..).zip(submission.iter().flat_map(|part| &part.entries));
        Ok(entries
            .filter(|(_, entry)| entry.recording[..] == id.0)
            .map(|(number, _)| number)
            .take(PAGE_ROWS)
            .collect())
    }

    /// Returns the replays and hunts of a recording that have ended and belong to no batch.
    async fn single_jobs_of(&self, id: RecordingId) -> Result<Vec<Job>, Status> {
        let is_verification = |job: &Job| verification::recording_of(&job.id).is_some();
        let mut found = Vec::from_iter(self.jobs.job(&verification::job_id(id)).await?);
        let mut after = String::new();
        loop {
            let (jobs, has_more) = self.jobs.single_jobs(&after).await?;
            let next = match jobs.last().filter(|_| has_more) {
                // Every recording may have a verification, so skip the rest of those.
                Some(last) if is_verification(last) => Some(verification::job_id(RecordingId([0xff; 16]))),
                last => last.map(|last| last.id.clone()),
            };
            found.extend(jobs.into_iter().filter(|job| job.recording == id && !is_verification(job)));
            let Some(next) = next else { break };
            after = next;
        }
        found.retain(|job| job.state != JobState::Running && job.batch.is_empty() && has_verdict(job.kind));
        Ok(found)
    }
}

fn has_verdict(kind: JobKind) -> bool {
    matches!(kind, JobKind::Replay | JobKind::Hunt)
}
