//! Finds the runs of a test through the store's index, so that the cost does not depend on the number of recordings.

use crate::service::store_unavailable;
use heddle_coordinator_client::Recording;
use heddle_coordinator_client::recordings::Listing;
use heddle_link::caller::Caller;
use heddle_proto::run::{EXEC, JOB, RunFailure, RunOutcome, SERIES, TEST};
use heddle_proto::{Manifest, v1};
use heddle_store::StoreClient;
use heddle_store::wire::TrashScope;
use tonic::Status;

/// The number of replies after which a search ends. Only hidden recordings make it need more than one or two.
const PAGES_MAX: usize = 8;

/// The thing that several runs have in common.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum TestKey {
    /// The label of a test in a harness.
    Test(String),
    /// The label of a `record --repeat`.
    Series(String),
    /// The label of an `exec` whose harness does not name its tests.
    Command(String),
    /// The name of any other recording.
    Name(String),
}

/// The newest recordings that a search has found.
pub(super) struct Newest {
    /// The recordings, newest first.
    pub recordings: Vec<Recording>,
    /// Whether there may be older ones.
    pub is_cut: bool,
}

impl TestKey {
    pub fn of(manifest: &Manifest) -> TestKey {
        let label = |key| manifest.labels.get(key).cloned();
        let key = label(TEST).map(TestKey::Test).or_else(|| label(SERIES).map(TestKey::Series));
        key.or_else(|| label(EXEC).map(TestKey::Command))
            .unwrap_or_else(|| TestKey::Name(manifest.name.clone()))
    }

    /// Returns the key and the value of the selector term that finds the runs.
    pub fn term(&self) -> (&'static str, &str) {
        match self {
            TestKey::Test(name) => (TEST, name),
            TestKey::Series(id) => (SERIES, id),
            TestKey::Command(id) => (EXEC, id),
            TestKey::Name(name) => ("name", name),
        }
    }

    /// Returns a search that finds the runs, and possibly others.
    pub fn search(&self) -> v1::SearchRequest {
        let (key, value) = self.term();
        match self {
            TestKey::Name(name) => v1::SearchRequest { name: name.clone(), ..Default::default() },
            _ => v1::SearchRequest { labels: [(key.into(), value.into())].into(), ..Default::default() },
        }
    }
}

pub(super) fn has_outcome(manifest: &Manifest, outcome: RunOutcome) -> bool {
    manifest.labels.get(RunOutcome::LABEL).is_some_and(|word| word == outcome.as_str())
}

/// Returns whether a run has passed, and so has the command around it, as far as that could be its fault.
pub(super) fn is_good(manifest: &Manifest) -> bool {
    has_outcome(manifest, RunOutcome::Passed) && !manifest.labels.contains_key(RunFailure::LABEL)
}

/// Returns the id of the command that has made a recording. A rerun inherits the labels of its original's command.
pub(super) fn invocation(manifest: &Manifest) -> Option<&str> {
    let batch = manifest.labels.get(JOB).and_then(|job| job.split('.').next());
    batch.or_else(|| [SERIES, EXEC].iter().find_map(|key| manifest.labels.get(*key)).map(String::as_str))
}

pub(super) fn is_same_invocation(a: &Manifest, b: &Manifest) -> bool {
    invocation(a).is_some() && invocation(a) == invocation(b)
}

/// Returns up to `count` recordings that the caller may see. An older store may ignore the name and the outcome.
pub(super) async fn newest(
    store: &StoreClient,
    caller: &Caller,
    mut search: v1::SearchRequest,
    count: usize,
) -> Result<Newest, Status> {
    for (key, value) in caller.only().into_iter().flatten() {
        search.labels.entry(key.clone()).or_insert_with(|| value.clone());
    }
    search.limit = count as u32 + 1;
    let mut pages = store.pages_by_age(search, TrashScope::Excluded);
    let mut recordings = vec![];
    for _ in 0..PAGES_MAX {
        let Some(rows) = pages.next_page().await.map_err(store_unavailable)? else {
            return Ok(Newest { recordings, is_cut: false });
        };
        let listing = Listing::from_rows(rows, "", TrashScope::Excluded).map_err(store_unavailable)?;
        recordings.extend(
            listing.recordings.into_iter().rev().filter(|one| caller.may(&one.manifest.labels).is_ok()),
        );
        if recordings.len() > count {
            break;
        }
    }
    recordings.truncate(count);
    Ok(Newest { recordings, is_cut: true })
}
