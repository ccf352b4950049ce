//! Searches the recordings by selector and console text, newest first.

use super::{PAGE_ROWS, Step, not_found, send};
use crate::selection::{Diagnosis, Problem, Severity};
use crate::service::queries::Queries;
use crate::service::store_unavailable;
use crate::service::stored_notes::add_replay_results;
use heddle_archive::format::is_current;
use heddle_coordinator_client::Recording;
use heddle_coordinator_client::candidates::Candidates;
use heddle_coordinator_client::recordings::Listing;
use heddle_link::caller::Caller;
use heddle_link::channel::is_transient;
use heddle_link::clock::unix_ms;
use heddle_proto::query::Hit;
use heddle_proto::question::{Answer, Question, Search, Subject};
use heddle_proto::run::RunFailure;
use heddle_proto::selector::{Selector, Term};
use heddle_proto::view::{RecordingView, View};
use heddle_proto::wire::RecordingState;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::TrashScope;
use serde::Serialize;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tonic::Status;

/// The number of recordings whose consoles are searched at the same time.
const CONCURRENT_CONSOLES: usize = 16;
/// The number of recordings with which a selector is compared to find its mistakes.
const COMPARED_MAX: usize = 200;
/// The number of recordings that a search reads at a time.
const READ_ROWS: usize = 2 * PAGE_ROWS;

/// A question about recordings.
pub struct RecordingSearch {
    /// The selector that the recordings must match.
    pub selector: Selector,
    /// Text that their guests must have printed.
    pub console: Option<String>,
    /// The last recording of the previous page.
    pub after: Option<Cursor>,
}

/// A position in the list of recordings, which is ordered by age.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cursor {
    created_unix_ms: u64,
    id: RecordingId,
}

impl Cursor {
    fn of(view: &RecordingView) -> Cursor {
        Cursor { created_unix_ms: view.created_unix_ms, id: view.id }
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.created_unix_ms, self.id)
    }
}

impl FromStr for Cursor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Cursor, Self::Err> {
        let parse = |(time, id): (&str, &str)| {
            Some(Cursor { created_unix_ms: time.parse().ok()?, id: id.parse().ok()? })
        };
        text.split_once('-').and_then(parse).ok_or("expected the value of `next` from the previous page")
    }
}

/// A recording and the way in which its run ended.
#[derive(Serialize)]
pub struct RecordingSummary {
    #[serde(flatten)]
    view: RecordingView,
    /// The reason why the run did not pass, if the recorder noted one.
    failure: Option<String>,
    /// The first occurrence of the text that was searched for.
    console_hit: Option<Hit>,
}

impl RecordingSummary {
    fn new(recording: &Recording) -> RecordingSummary {
        RecordingSummary {
            view: RecordingView::new(&recording.row, &recording.manifest, is_current(&recording.row)),
            failure: RunFailure::from_labels(&recording.manifest.labels)
                .filter(|_| recording.row.state != RecordingState::Recording)
                .map(|failure| failure.reason),
            console_hit: None,
        }
    }
}

/// The list of recordings, and the summary of one recording.
pub struct RecordingPages {
    store: StoreClient,
    queries: Arc<Queries>,
}

impl RecordingPages {
    pub(in crate::service) fn new(store: StoreClient, queries: Arc<Queries>) -> RecordingPages {
        RecordingPages { store, queries }
    }

    /// Returns the newest recording with this name, or else the one whose id starts with `name`.
    pub async fn recording_page(&self, caller: &Caller, name: &str) -> Result<RecordingSummary, Status> {
        let listing =
            self.listing(caller, v1::ListRequest { name: name.into(), ..Default::default() }).await?;
        let cause = "it may have been deleted or moved to the trash (see `heddle undelete`)";
        let recording = listing
            .into_named(name)
            .map_err(|_| not_found(caller, format!("the recording {name:?}"), cause))?;
        caller.touches(recording.id());
        let mut summaries = [RecordingSummary::new(&recording)];
        self.add_results(&mut summaries).await?;
        let [summary] = summaries;
        Ok(summary)
    }

    /// Parses the text of the search field, which is a selector or the name of a recording.
    pub async fn parse_search(&self, caller: &Caller, text: &str) -> Result<Selector, Status> {
        if text.is_empty() {
            return Ok(Selector::default());
        }
        if !text.contains(['=', ',']) && !RecordingView::FIELDS.contains(&text) {
            let named =
                self.listing(caller, v1::ListRequest { name: text.into(), ..Default::default() }).await?;
            if named.recordings.iter().any(|recording| recording.manifest.name == text)
                && let Ok(selector) = format!("name={text}").parse()
            {
                return Ok(selector);
            }
        }
        text.parse::<Selector>().map_err(|error| Status::invalid_argument(error.to_string()))
    }

    /// Sends one page of the recordings that answer a question. Reads only as far back as it must to fill the page.
    pub async fn search_recordings(
        &self,
        caller: &Caller,
        search: RecordingSearch,
        steps: &mpsc::Sender<Step<RecordingSummary>>,
    ) -> Result<(), Status> {
        let RecordingSearch { selector, console, after } = search;
        let needs_results = RecordingView::needs_replay_results(&selector);
        if after.is_none() && selector.terms().iter().any(Term::is_negative) {
            self.diagnose(
                caller,
                &selector,
                |problem| problem.is_negative && problem.severity != Severity::Doubtful,
                steps,
            )
            .await?;
        }
        let search = v1::SearchRequest {
            labels: caller
                .only()
                .into_iter()
                .flatten()
                .map(|(key, value)| (key.clone(), value.clone()))
                .collect(),
            before: after
                .map(|after| v1::Age { unix_ms: after.created_unix_ms, recording: after.id.to_vec().into() }),
            limit: READ_ROWS as u32,
            ..Default::default()
        };
        let mut candidates =
            Candidates::search(&self.store, &selector, search, TrashScope::Excluded, unix_ms())
                .await
                .map_err(store_unavailable)?;
        let mut unreadable = vec![];
        let mut searched = 0;
        let mut found = 0;
        let mut has_match = after.is_some();
        while let Some(listing) = candidates.next_page().await.map_err(store_unavailable)? {
            unreadable.extend(listing.unreadable);
            let visible =
                listing.recordings.iter().rev().filter(|one| caller.may(&one.manifest.labels).is_ok());
            let mut older = Vec::from_iter(visible.map(RecordingSummary::new));
            let listed = older.len();
            if needs_results {
                self.add_results(&mut older).await?;
            }
            let now = unix_ms();
            older.retain(|recording| recording.view.matches(&selector, now));
            has_match |= !older.is_empty();
            searched += listed - older.len();
            let mut older = older.into_iter();
            while older.len() > 0 {
                let size =
                    (PAGE_ROWS - found).min(if console.is_some() { CONCURRENT_CONSOLES } else { PAGE_ROWS });
                let mut group = Vec::from_iter(older.by_ref().take(size));
                let last = Cursor::of(&group[group.len() - 1].view);
                searched += group.len();
                if let Some(text) = &console {
                    group = self.search_consoles(caller, group, text, steps).await?;
                }
                if !needs_results {
                    self.add_results(&mut group).await?;
                }
                found += group.len();
                for recording in group {
                    send(steps, Step::Item(recording)).await?;
                }
                send(steps, Step::Searched(searched)).await?;
                if found == PAGE_ROWS {
                    if older.len() > 0 || candidates.next_page().await.map_err(store_unavailable)?.is_some() {
                        return send(steps, Step::Next(last.to_string())).await;
                    }
                    break;
                }
            }
            send(steps, Step::Searched(searched)).await?;
        }
        send(steps, Step::Searched(searched)).await?;
        if let Some(first) = unreadable.first().filter(|_| caller.only().is_none()) {
            send(steps, Step::Note(format!("{} skipped: {}", unreadable.len(), first.error))).await?;
        }
        if has_match {
            return Ok(());
        }
        let is_wanted = |problem: &Problem| !problem.is_negative || problem.severity == Severity::Doubtful;
        self.diagnose(caller, &selector, is_wanted, steps).await
    }

    /// Lists the recordings in the caller's label scope that match a request.
    async fn listing(&self, caller: &Caller, mut request: v1::ListRequest) -> Result<Listing, Status> {
        request
            .labels
            .extend(caller.only().into_iter().flatten().map(|(key, value)| (key.clone(), value.clone())));
        let listing = match request.name.is_empty() {
            true => Listing::fetch(&self.store, request).await,
            false => Listing::fetch_newest(&self.store, request).await,
        };
        let mut listing = listing.map_err(store_unavailable)?;
        listing.recordings.retain(|recording| caller.may(&recording.manifest.labels).is_ok());
        Ok(listing)
    }

    /// Sends those likely mistakes of a selector that `is_wanted` accepts. Compares it only with the newest recordings.
    async fn diagnose(
        &self,
        caller: &Caller,
        selector: &Selector,
        is_wanted: fn(&Problem) -> bool,
        steps: &mpsc::Sender<Step<RecordingSummary>>,
    ) -> Result<(), Status> {
        let listing = self
            .listing(caller, v1::ListRequest { newest: COMPARED_MAX as u32, ..Default::default() })
            .await?;
        let mut summaries = Vec::from_iter(listing.recordings.iter().map(RecordingSummary::new));
        if RecordingView::needs_replay_results(selector) {
            self.add_results(&mut summaries).await?;
        }
        let views = Vec::from_iter(summaries.into_iter().map(|summary| summary.view));
        for problem in Diagnosis::new(selector, &views, unix_ms()).problems.into_iter().filter(is_wanted) {
            let is_certain = views.len() < COMPARED_MAX || problem.severity == Severity::Malformed;
            let limit =
                if is_certain { String::new() } else { format!(" (among the newest {COMPARED_MAX})") };
            send(steps, Step::Note(problem.text + &limit)).await?;
        }
        Ok(())
    }

    /// Returns the recordings whose guests printed `text`, and sends a note for each one that cannot be searched.
    async fn search_consoles(
        &self,
        caller: &Caller,
        recordings: Vec<RecordingSummary>,
        text: &str,
        steps: &mpsc::Sender<Step<RecordingSummary>>,
    ) -> Result<Vec<RecordingSummary>, Status> {
        let mut searches = JoinSet::new();
        let has_console =
            |view: &RecordingView| view.committed_events > 0 || view.state == RecordingState::Recording;
        for recording in recordings.into_iter().filter(|recording| has_console(&recording.view)) {
            let search = Search::first(Subject::Console(text.into()));
            let queries = self.queries.clone();
            let caller = caller.clone();
            searches.spawn(async move {
                (queries.ask(&caller, recording.view.id, Question::Search(search)).await, recording)
            });
        }
        let first_hit = |answer| match answer {
            Answer::Hits(hits) => hits.into_iter().next().map(|first| first.hit),
            _ => None,
        };
        let mut found = vec![];
        for (answers, recording) in searches.join_all().await {
            match answers.map(|answers| answers.into_iter().find_map(first_hit)) {
                Ok(None) => {}
                Ok(console_hit) => found.push(RecordingSummary { console_hit, ..recording }),
                Err(status) if is_transient(&status) => return Err(status),
                Err(status) => {
                    let note = format!("{} was not searched: {}", recording.view.name, status.message());
                    send(steps, Step::Note(note)).await?;
                }
            }
        }
        found.sort_by_key(|recording| std::cmp::Reverse(Cursor::of(&recording.view)));
        Ok(found)
    }

    async fn add_results(&self, recordings: &mut [RecordingSummary]) -> Result<(), Status> {
        add_replay_results(&self.store, recordings.iter_mut().map(|recording| &mut recording.view).collect())
            .await
    }
}
