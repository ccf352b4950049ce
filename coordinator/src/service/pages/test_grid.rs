//! The grid of tests and their recent runs, and the failures among those by message.

use super::test_runs::{TestKey, has_outcome, is_good, is_same_invocation, newest};
use super::{PAGE_ROWS, RecordingLink};
use futures_util::{StreamExt, TryStreamExt, stream};
use heddle_coordinator_client::Recording;
use heddle_link::caller::Caller;
use heddle_proto::question::run_diff::without_numbers;
use heddle_proto::run::{JOB, RunFailure, RunOutcome, TEST};
use heddle_proto::selector::Selector;
use heddle_proto::view::RecordingView;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use tonic::Status;

/// The number of the newest failed recordings, and of the newest of all, whose tests are listed.
const SCANNED: usize = 500;
/// The number of runs in a row.
const RUNS: usize = 30;
/// The number of failed runs of the latest command that a row has in addition.
const OLDER_FAILURES: usize = 2;
/// The number of rows that are read at the same time.
const CONCURRENT_ROWS: usize = 8;

/// A question about tests.
pub struct GridRequest {
    /// The labels that all runs must have.
    pub selector: Selector,
    /// Whether to leave out the tests that have no failed run.
    pub only_failures: bool,
    /// The number of tests to skip.
    pub offset: usize,
}

/// One page of tests.
#[derive(Serialize)]
pub struct TestGrid {
    tests: Vec<TestRow>,
    /// The failed runs of these tests, the most frequent message first.
    failures: Vec<FailureGroup>,
    total: usize,
    page_rows: usize,
    /// The number of recordings that each search has read, if there are older ones.
    scanned: Option<usize>,
}

#[derive(Serialize)]
struct TestRow {
    name: String,
    /// The key and the value of the selector term for all of its runs.
    term: (&'static str, String),
    status: TestStatus,
    /// The runs, newest first.
    runs: Vec<Run>,
    has_older_runs: bool,
}

/// The state of a test, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum TestStatus {
    Failed,
    Flaky,
    Unknown,
    Passed,
}

#[derive(Clone, Serialize)]
struct Run {
    #[serde(flatten)]
    recording: RecordingLink,
    /// The value of the selector key `outcome`.
    outcome: Option<&'static str>,
    is_recording: bool,
    /// The reason why the run failed, or is not known to have passed.
    message: Option<String>,
    created_unix_ms: u64,
}

/// The failed runs whose messages differ only in numbers.
#[derive(Serialize)]
struct FailureGroup {
    /// The newest run.
    latest: Run,
    runs: usize,
    /// Whether the messages differ.
    varies: bool,
    /// The newest such run of each test.
    tests: BTreeMap<String, RecordingId>,
}

/// The page of the tests.
pub struct TestPages {
    store: StoreClient,
}

impl TestPages {
    pub(in crate::service) fn new(store: StoreClient) -> TestPages {
        TestPages { store }
    }

    /// Returns one page of tests. Those with the latest failures come first.
    pub async fn grid(&self, caller: &Caller, request: GridRequest) -> Result<TestGrid, Status> {
        let GridRequest { selector, only_failures, offset } = request;
        if !selector.is_of_labels(&RecordingView::FIELDS) {
            return Err(Status::invalid_argument(
                "tests are selected only by labels, as in suite=nightly,board=mps2",
            ));
        }
        let all = v1::SearchRequest { labels: selector.labels(&RecordingView::FIELDS), ..Default::default() };
        let failed = v1::SearchRequest { outcome: RunOutcome::Failed.as_str().into(), ..all.clone() };
        let failed = newest(&self.store, caller, failed, SCANNED).await?;
        let mut is_cut = failed.is_cut;
        let mut seen = HashSet::new();
        let mut failed = failed.recordings;
        failed.retain(|run| is_listed(&run.manifest) && has_outcome(&run.manifest, RunOutcome::Failed));
        let mut keys = Vec::from_iter(failed.iter().map(|run| TestKey::of(&run.manifest)));
        if !only_failures {
            let recent = newest(&self.store, caller, all.clone(), SCANNED).await?;
            is_cut |= recent.is_cut;
            let listed = recent.recordings.iter().map(|run| &run.manifest).filter(|run| is_listed(run));
            keys.extend(BTreeSet::from_iter(listed.map(TestKey::of)));
        }
        keys.retain(|key| seen.insert(key.clone()));
        let total = keys.len();
        let rows =
            keys.into_iter().skip(offset).take(PAGE_ROWS).map(|key| self.row(caller, key, &all, &failed));
        let rows: Vec<Option<TestRow>> =
            stream::iter(Vec::from_iter(rows)).buffered(CONCURRENT_ROWS).try_collect().await?;
        let mut tests = Vec::from_iter(rows.into_iter().flatten());
        tests.retain(|test| !only_failures || test.status <= TestStatus::Flaky);
        tests.sort_by_key(|test| test.status);
        let failures = group_failures(&tests);
        Ok(TestGrid { tests, failures, total, page_rows: PAGE_ROWS, scanned: is_cut.then_some(SCANNED) })
    }

    /// Returns `None` if the test's runs have just been deleted. `failed` has the newest failed runs of all tests.
    async fn row(
        &self,
        caller: &Caller,
        key: TestKey,
        all: &v1::SearchRequest,
        failed: &[Recording],
    ) -> Result<Option<TestRow>, Status> {
        let mut search = key.search();
        search.labels.extend(all.labels.clone());
        let mut found = newest(&self.store, caller, search, RUNS).await?;
        let is_own = |run: &Recording| is_listed(&run.manifest) && TestKey::of(&run.manifest) == key;
        found.recordings.retain(is_own);
        // The passing runs of a long command must not push its failures out of the row.
        let latest = found.recordings.first().or_else(|| failed.iter().find(|run| is_own(run)));
        if let Some(latest) = latest.map(|run| run.manifest.clone()) {
            let shown = HashSet::<RecordingId>::from_iter(found.recordings.iter().map(Recording::id));
            let hidden = failed.iter().filter(|run| {
                is_same_invocation(&run.manifest, &latest) && is_own(run) && !shown.contains(&run.id())
            });
            let hidden = Vec::from_iter(hidden.take(OLDER_FAILURES).cloned());
            found.recordings.extend(hidden);
        }
        let manifests = Vec::from_iter(found.recordings.iter().map(|run| &run.manifest));
        let Some(latest) = manifests.first() else { return Ok(None) };
        let (term, value) = key.term();
        let name = match key {
            TestKey::Test(_) | TestKey::Name(_) => value.into(),
            TestKey::Series(_) | TestKey::Command(_) => format!("{} ({value})", without_number(&latest.name)),
        };
        Ok(Some(TestRow {
            name,
            term: (term, value.into()),
            status: status(&manifests),
            runs: found.recordings.iter().map(Run::new).collect(),
            has_older_runs: found.is_cut,
        }))
    }
}

impl Run {
    fn new(Recording { row, manifest }: &Recording) -> Run {
        let own_name = manifest.labels.get(TEST).map(|test| format!("{test} failed: ")).unwrap_or_default();
        let reason = RunFailure::from_labels(&manifest.labels).map(|failure| failure.reason);
        let is_recording = row.state == RecordingState::Recording;
        Run {
            recording: RecordingLink { id: manifest.id, name: manifest.name.clone(), exists: true },
            outcome: outcome(manifest).map(RunOutcome::as_str),
            is_recording,
            message: reason
                .filter(|_| !is_recording)
                .map(|reason| reason.strip_prefix(&own_name).unwrap_or(&reason).into()),
            created_unix_ms: manifest.created_unix_ms,
        }
    }
}

/// Returns whether a recording is the run of a test. The runs of a batch have their own page, unless they name a test.
fn is_listed(Manifest { labels, .. }: &Manifest) -> bool {
    labels.contains_key(TEST) || (labels.contains_key(RunOutcome::LABEL) && !labels.contains_key(JOB))
}

fn outcome(manifest: &Manifest) -> Option<RunOutcome> {
    [RunOutcome::Passed, RunOutcome::Failed].into_iter().find(|outcome| has_outcome(manifest, *outcome))
}

/// Removes the endings by which a series numbers its runs.
fn without_number(name: &str) -> &str {
    let numbered = name.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok());
    numbered.map_or(name, |(stem, _)| stem.strip_suffix("-good").unwrap_or(stem))
}

/// Judges a test by its runs, newest first. One change of the outcome is a regression or a fix, and so is a single stretch
/// of failures, unless one command has seen both outcomes.
fn status(runs: &[&Manifest]) -> TestStatus {
    let failed = Vec::from_iter(runs.iter().filter(|run| has_outcome(run, RunOutcome::Failed)));
    let is_beside_failure = |run: &Manifest| failed.iter().any(|other| is_same_invocation(run, other));
    if runs.iter().any(|run| is_good(run) && is_beside_failure(run)) {
        return TestStatus::Flaky;
    }
    // The other guests of a failed command say nothing about the one that has failed.
    let verdict =
        |run: &Manifest| if is_beside_failure(run) { Some(RunOutcome::Failed) } else { outcome(run) };
    let verdicts = Vec::from_iter(runs.iter().filter_map(|run| verdict(run)));
    match verdicts.first() {
        _ if verdicts.array_windows().filter(|[a, b]| a != b).count() > 2 => TestStatus::Flaky,
        Some(RunOutcome::Failed) => TestStatus::Failed,
        // A later run without an outcome may have failed.
        Some(_) if verdict(runs[0]).is_some() => TestStatus::Passed,
        _ => TestStatus::Unknown,
    }
}

fn group_failures(tests: &[TestRow]) -> Vec<FailureGroup> {
    let mut failed =
        Vec::from_iter(tests.iter().flat_map(|test| test.runs.iter().map(move |run| (test, run))));
    failed.retain(|(_, run)| run.outcome == Some(RunOutcome::Failed.as_str()));
    failed.sort_by_key(|(_, run)| Reverse(run.created_unix_ms));
    let mut groups = BTreeMap::new();
    for (test, run) in failed {
        let first = || FailureGroup { latest: run.clone(), runs: 0, varies: false, tests: BTreeMap::new() };
        let group = groups.entry(run.message.as_deref().map(without_numbers)).or_insert_with(first);
        group.runs += 1;
        group.varies |= run.message != group.latest.message;
        group.tests.entry(test.name.clone()).or_insert(run.recording.id);
    }
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_by_key(|group| Reverse((group.runs, group.latest.created_unix_ms)));
    groups
}
