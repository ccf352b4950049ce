//! Assembles the data of the web UI's pages from the views that the command line prints.
//!
//! Every method applies the caller's label scope, and assumes that the caller has the role `reader`. An address is a
//! [`Hex`](heddle_proto::query::Hex), because JavaScript's numbers have only 53 bits.

mod batch;
mod batch_summary;
mod finding;
mod findings;
mod flame_graph;
mod health;
mod history;
mod inspection;
mod overview;
mod recordings;
mod result;
mod retry;
mod task_lanes;
mod test_grid;
mod test_runs;

pub use health::HealthPage;
pub use inspection::{Inspection, Inspector};
pub use recordings::{Cursor, RecordingPages, RecordingSearch};
pub use test_grid::{GridRequest, TestPages};

use super::findings::Findings;
use super::jobs::Jobs;
use super::stored_recordings::read_recordings;
use super::submit::Submitter;
use heddle_coordinator_client::Recording;
use heddle_link::caller::Caller;
use heddle_proto::trash::is_in_trash;
use heddle_proto::{Manifest, RecordingId};
use heddle_store::StoreClient;
use serde::Serialize;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use tokio::sync::mpsc;
use tonic::Status;

/// The number of rows that a page shows at once.
const PAGE_ROWS: usize = 50;

/// The pages of the web UI.
pub struct Pages {
    /// The pages about batches, jobs and their findings.
    pub results: ResultPages,
    /// The list of recordings, and the summary of one recording.
    pub recordings: RecordingPages,
    /// The grid of tests.
    pub tests: TestPages,
    /// The parts of a recording's page that need its log or a replay.
    pub inspector: Inspector,
    /// The health of the cluster.
    pub health: HealthPage,
}

/// One step of a search whose results are shown as they are found.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Step<T> {
    /// A result.
    Item(T),
    /// The number of objects that have been searched so far.
    Searched(usize),
    /// The share of the work that has been done, from 0 to 1.
    Progress(f64),
    /// A warning about the question, or about something that the search has missed.
    Note(String),
    /// The position at which the next page starts. Only a search that has not reached its end sends it.
    Next(String),
}

async fn send<T>(steps: &mpsc::Sender<Step<T>>, step: Step<T>) -> Result<(), Status> {
    steps.send(step).await.map_err(|_| Status::cancelled("the client has closed the search"))
}

/// Returns the error for an object that does not exist or that the caller may not see. `cause` is a likely reason.
fn not_found(caller: &Caller, object: String, cause: &str) -> Status {
    let scope = if caller.only().is_some() { ", or it may be outside your label scope" } else { "" };
    Status::not_found(format!("cannot find {object}; the address may be incomplete, or {cause}{scope}"))
}

/// A link to a recording.
#[derive(Clone, Serialize)]
pub struct RecordingLink {
    id: RecordingId,
    /// The name, or the short id if the recording was deleted.
    name: String,
    /// False if the recording was deleted or is in the trash.
    exists: bool,
}

/// The recordings that a page mentions, as one caller may see them.
struct Links {
    stored: HashMap<RecordingId, RecordingLink>,
    is_scoped: bool,
}

impl Links {
    /// Returns `None` if the recording is outside the caller's label scope. A deleted one is outside every scope.
    fn get(&self, id: RecordingId) -> Option<RecordingLink> {
        match self.stored.get(&id) {
            Some(link) => Some(link.clone()),
            None if self.is_scoped => None,
            None => Some(RecordingLink { id, name: id.short(), exists: false }),
        }
    }
}

/// The pages about batches, jobs and their findings.
pub struct ResultPages {
    store: StoreClient,
    jobs: Arc<Jobs>,
    findings: Arc<Findings>,
    submitter: Arc<Submitter>,
}

impl ResultPages {
    pub(super) fn new(
        store: StoreClient,
        jobs: Arc<Jobs>,
        findings: Arc<Findings>,
        submitter: Arc<Submitter>,
    ) -> ResultPages {
        ResultPages { store, jobs, findings, submitter }
    }

    async fn links(&self, caller: &Caller, ids: HashSet<RecordingId>) -> Result<Links, Status> {
        let mut stored = HashMap::new();
        let is_visible = |manifest: &Manifest| caller.may(&manifest.labels).is_ok();
        read_recordings(&self.store, ids.into_iter().map(|id| (id, id)).collect(), |id, recording| {
            if let Some(Recording { manifest, .. }) =
                recording.filter(|Recording { manifest, .. }| is_visible(manifest))
            {
                stored.insert(
                    id,
                    RecordingLink { id, exists: !is_in_trash(&manifest.labels), name: manifest.name },
                );
            }
            Ok(())
        })
        .await?;
        Ok(Links { stored, is_scoped: caller.only().is_some() })
    }
}
