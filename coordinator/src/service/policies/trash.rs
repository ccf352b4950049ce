//! Keeps the trash's clock, and purges the recordings whose grace periods have passed.
//!
//! A purge runs the same check of labels as a policy's deletion. Its `Delete` request is limited to the trash, so
//! the store refuses it if a user has just undeleted the recording.

use super::steps::StepBatch;
use super::{ActiveStep, PURGE, Policies};
use crate::policies::GracePeriods;
use crate::service::commits::Commits;
use crate::service::jobs::Jobs;
use crate::service::stop::StopSignal;
use crate::service::store_unavailable;
use crate::service::stored_notes::{read_number, recording_notes, row_key};
use crate::service::stored_recordings::read_recording;
use heddle_coordinator_client::Recording;
use heddle_coordinator_client::recordings::Listing;
use heddle_link::clock::unix_ms;
use heddle_proto::RecordingId;
use heddle_proto::archive::Maintenance;
use heddle_proto::policy::{Policy, Step};
use heddle_proto::trash::{CLOCK_NOTE, DEADLINE_NOTES, Deadline, TrashMark};
use heddle_store::wire::TrashScope;
use heddle_store::{StoreClient, StoreError};
use parking_lot::Mutex;
use serde::Serialize;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The pause between two listings of the trash: a minimum, and a part that bounds the cost of a large trash.
const PAUSE: Duration = Duration::from_secs(2);
const PAUSE_PER_RECORDING: Duration = Duration::from_millis(10);
/// The interval at which the clock is stored while the trash is not empty. A restart loses up to this much time.
const CLOCK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after a purge that could not delete all recordings.
const RETRY_DELAY: Duration = Duration::from_secs(5 * 60);

/// The trash's clock and deadlines, as this leader has continued them.
struct TrashClock {
    periods: GracePeriods,
    /// The stored reading of the clock, and the moment at which this leader continued from it.
    first_reading_ms: u64,
    loaded: Instant,
    clock_stored: Instant,
    next_purge: Instant,
}

fn note(key: &str, value: &impl Serialize) -> (String, Vec<u8>) {
    (row_key(key), serde_json::to_vec(value).expect("cannot encode a note as JSON"))
}

fn deadline_key(id: RecordingId) -> String {
    format!("{DEADLINE_NOTES}{id}")
}

/// Purges the trash.
pub(in crate::service) struct Trash {
    store: StoreClient,
    commits: Commits,
    stop: StopSignal,
    jobs: Arc<Jobs>,
    policies: Arc<Policies>,
    size: Mutex<Option<u64>>,
}

impl Trash {
    pub(in crate::service) fn new(
        store: StoreClient,
        commits: Commits,
        stop: StopSignal,
        jobs: Arc<Jobs>,
        policies: Arc<Policies>,
    ) -> Trash {
        Trash { store, commits, stop, jobs, policies, size: Mutex::default() }
    }

    /// Tends the trash until this coordinator stops.
    pub(in crate::service) async fn run(self: Arc<Self>) {
        let mut state = None;
        while !self.stop.is_raised() {
            let size = self.size().unwrap_or(0);
            tokio::time::sleep(PAUSE + PAUSE_PER_RECORDING * u32::try_from(size).unwrap_or(u32::MAX)).await;
            if let Err(status) = self.tend_trash(&mut state).await {
                tracing::debug!(error = status.message(), "cannot check the trash");
            }
        }
    }

    /// Returns the number of recordings in the trash when it was last listed.
    pub(in crate::service) fn size(&self) -> Option<u64> {
        *self.size.lock()
    }

    async fn load_trash(&self) -> Result<TrashClock, Status> {
        let periods =
            GracePeriods::new(recording_notes::<Deadline>(&self.store, DEADLINE_NOTES).await?.into_values());
        let first_reading_ms = read_number(&self.store, CLOCK_NOTE).await?.unwrap_or(0);
        let now = Instant::now();
        Ok(TrashClock { periods, first_reading_ms, loaded: now, clock_stored: now, next_purge: now })
    }

    async fn tend_trash(&self, state: &mut Option<TrashClock>) -> Result<(), Status> {
        let trash = match state {
            Some(trash) => trash,
            None => state.insert(self.load_trash().await?),
        };
        let mut pages = self.store.pages_by_age(Default::default(), TrashScope::Only);
        let mut marks = BTreeMap::new();
        let mut size = 0;
        while let Some(rows) = pages.next_page().await.map_err(store_unavailable)? {
            let recordings =
                Listing::from_rows(rows, "", TrashScope::Only).map_err(store_unavailable)?.recordings;
            size += recordings.len() as u64;
            marks.extend(
                recordings.iter().filter_map(|one| Some((one.id(), TrashMark::of(&one.manifest.labels)?))),
            );
        }
        *self.size.lock() = Some(size);

        self.commits.can_write()?;
        let clock_ms = trash.first_reading_ms + trash.loaded.elapsed().as_millis() as u64;
        let update = trash.periods.update(&marks, clock_ms);
        let purges = !update.due.is_empty() && Instant::now() >= trash.next_purge;
        let is_clock_old = !marks.is_empty() && trash.clock_stored.elapsed() >= CLOCK_INTERVAL;
        self.commits.delete(update.left.iter().map(|id| row_key(&deadline_key(*id))));
        if purges || is_clock_old || !update.started.is_empty() {
            let deadlines =
                update.started.iter().map(|deadline| note(&deadline_key(deadline.recording), deadline));
            // The write fails if another coordinator has taken over, whose clock may be behind this one.
            self.commits
                .written(self.commits.add_encoded(deadlines.chain([note(CLOCK_NOTE, &clock_ms)])))
                .await?;
            trash.clock_stored = Instant::now();
        }
        if purges {
            let due = update.due.iter().map(|id| (*id, marks[id].clone())).collect();
            if let Err(status) = self.purge(due).await {
                tracing::warn!(
                    error = status.message(),
                    "cannot purge all recordings whose grace period has passed"
                );
                trash.next_purge = Instant::now() + RETRY_DELAY;
            }
        }
        Ok(())
    }

    /// Deletes recordings for good, unless they have left the trash since they had these marks.
    async fn purge(&self, mut due: BTreeMap<RecordingId, TrashMark>) -> Result<(), Status> {
        let mut error = None;
        // A cluster that was restored from an older copy may have forgotten that a user undeleted a recording.
        if self.policies.has_copies().await? {
            let policy = Policy { name: PURGE.into(), ..Policy::default() };
            let active = ActiveStep {
                policy: policy.into(),
                run_started_unix_ms: unix_ms(),
                confirmed_deletions: 0,
                step: Step::Delete,
                is_for_disks: false,
            };
            let checks = StepBatch::maintenance(Maintenance::CheckLabels, due.keys().copied());
            if !self.policies.start_step_batch(&active, checks).await? {
                return Ok(());
            }
            let (report, passed) = self.policies.wait_for_step_batch(&active).await?;
            self.jobs.delete_batch(&active.batch_id()).await?;
            due.retain(|id, _| passed.contains(id));
            error = report
                .error
                .or((report.failed > 0).then(|| "a user cancelled the check of the labels".into()));
        }
        for (id, mark) in due {
            let manifest = match read_recording(&self.store, id).await {
                Ok(Recording { manifest, .. }) if TrashMark::of(&manifest.labels).as_ref() == Some(&mark) => {
                    manifest
                }
                _ => continue,
            };
            match self.store.purge(id).await {
                Ok(()) => {
                    tracing::warn!(recording = %id, name = manifest.name, "purged a recording from the trash")
                }
                Err(StoreError::Conflict(_)) => {}
                Err(failure) => return Err(store_unavailable(failure)),
            }
        }
        error.map_or(Ok(()), |error| Err(Status::failed_precondition(error)))
    }
}
