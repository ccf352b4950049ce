//! Follows the snapshots that a job is adding to a recording, so that a query can replay each span as soon as it exists.

use crate::service::jobs::Jobs;
use heddle_proto::manifest::Manifest;
use heddle_proto::wire::JobKind;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use std::sync::Arc;
use std::time::Duration;

/// How often a waiting query looks for new snapshots.
const POLL_INTERVAL: Duration = Duration::from_millis(40);

/// A recording that a node is indexing.
pub(super) struct Indexing {
    jobs: Arc<Jobs>,
    store: StoreClient,
    id: RecordingId,
}

impl Indexing {
    /// Returns `None` unless a query gains from waiting for the snapshots. It never waits for a job that is only queued.
    pub(super) fn find(
        jobs: &Arc<Jobs>,
        store: &StoreClient,
        row: &v1::RecordingRow,
        manifest: &Manifest,
    ) -> Option<Indexing> {
        let indexing = Indexing { jobs: jobs.clone(), store: store.clone(), id: manifest.id };
        (manifest.is_searchable_while_indexed(row) && indexing.is_running()).then_some(indexing)
    }

    /// Waits until the recording has more than `known` snapshots. Returns its row, and whether more may follow.
    pub(super) async fn next_row(&self, known: usize) -> (Option<v1::RecordingRow>, bool) {
        loop {
            let is_running = self.is_running();
            // Without the row, the query only has fewer spans.
            let row = self.store.get(self.id).await.ok();
            if !is_running || row.as_ref().is_some_and(|row| row.snapshots.len() > known) {
                return (row, is_running);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn is_running(&self) -> bool {
        self.jobs.scheduler().leased().any(|(job, _)| job.kind == JobKind::Index && job.recording == self.id)
    }
}
