//! Reads a cluster's recordings one page at a time, so that a command holds only those that it needs.

use crate::catalog::unreadable::warn_about_skipped;
use crate::catalog::views::{LOOKUPS_IN_LARGE_CLUSTER_MAX, ReplayResults, recording_view};
use crate::cluster::Cluster;
use anyhow::Result;
use heddle_coordinator_client::Recording;
use heddle_coordinator_client::candidates::Candidates;
use heddle_coordinator_client::recordings::Unreadable;
use heddle_proto::selector::Selector;
use heddle_proto::v1;
use heddle_proto::view::{RecordingView, View};
use heddle_store::wire::TrashScope;
use std::collections::VecDeque;

/// A pass over the readable recordings outside the trash, newest first.
pub struct Scan<'a> {
    pages: Candidates,
    /// The selector that a recording must match.
    filter: Selector,
    now_unix_ms: u64,
    /// The number of recordings that the scan may still return.
    remaining: usize,
    results: Option<ReplayResults<'a>>,
    /// The recordings that have been read but not yet examined.
    ahead: VecDeque<Found>,
    readable: usize,
    unreadable: Vec<Unreadable>,
}

/// A recording that a [`Scan`] has found.
pub struct Found {
    pub recording: Recording,
    pub view: RecordingView,
}

impl<'a> Scan<'a> {
    /// Starts a scan of all recordings. The views have replay results if `with_results` is true.
    pub async fn all(cluster: &'a Cluster, with_results: bool) -> Result<Self> {
        let scan = Scan::candidates(cluster, &Selector::default(), 0).await?;
        Ok(Scan { results: with_results.then(|| ReplayResults::new(cluster)), ..scan })
    }

    /// Starts a scan of the recordings that match `selector`, or of the newest `limit` of them. The views have replay
    /// results if the selector needs them.
    pub async fn matches(
        cluster: &'a Cluster,
        selector: &Selector,
        now_unix_ms: u64,
        limit: Option<u32>,
    ) -> Result<Self> {
        let store_limit = limit.filter(|_| selector.is_of_labels(&RecordingView::FIELDS));
        Ok(Scan {
            filter: selector.clone(),
            remaining: limit.map_or(usize::MAX, |limit| limit.max(1) as usize),
            results: RecordingView::needs_replay_results(selector).then(|| ReplayResults::new(cluster)),
            ..Scan::search(cluster, selector, now_unix_ms, store_limit).await?
        })
    }

    /// Starts a scan of the recordings that the store's index cannot exclude. The views have no replay results.
    pub async fn candidates(cluster: &'a Cluster, selector: &Selector, now_unix_ms: u64) -> Result<Self> {
        Scan::search(cluster, selector, now_unix_ms, None).await
    }

    /// Returns the next recording, or `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Found>> {
        while self.remaining > 0 {
            let Some(found) = self.ahead.pop_front() else {
                if self.read_ahead().await? { continue } else { break }
            };
            if found.view.matches(&self.filter, self.now_unix_ms) {
                self.remaining -= 1;
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    /// Visits each recording. Warns about unreadable recordings, and fails if there are no others.
    pub async fn for_each(mut self, mut visit: impl FnMut(Found)) -> Result<()> {
        while let Some(found) = self.next().await? {
            visit(found);
        }
        warn_about_skipped(self.readable, self.unreadable)
    }

    /// Like [`Scan::for_each`], but returns the result of `keep` for each recording, oldest first.
    pub async fn collect<T>(self, keep: impl Fn(Found) -> T) -> Result<Vec<T>> {
        let mut kept = vec![];
        self.for_each(|found| kept.push(keep(found))).await?;
        kept.reverse();
        Ok(kept)
    }

    async fn search(
        cluster: &Cluster,
        selector: &Selector,
        now_unix_ms: u64,
        page_limit: Option<u32>,
    ) -> Result<Self> {
        let search = v1::SearchRequest { limit: page_limit.unwrap_or(0), ..Default::default() };
        Ok(Scan {
            pages: Candidates::search(&cluster.store, selector, search, TrashScope::Excluded, now_unix_ms)
                .await?,
            filter: Selector::default(),
            now_unix_ms,
            remaining: usize::MAX,
            results: None,
            ahead: VecDeque::new(),
            readable: 0,
            unreadable: vec![],
        })
    }

    /// Reads further recordings, and returns whether there were any.
    async fn read_ahead(&mut self) -> Result<bool> {
        // The fastest way to read replay results depends on the number of recordings.
        let wanted = if self.results.is_some() { LOOKUPS_IN_LARGE_CLUSTER_MAX + 1 } else { 1 };
        let mut recordings = vec![];
        while recordings.len() < wanted
            && let Some(listing) = self.pages.next_page().await?
        {
            self.unreadable.extend(listing.unreadable);
            recordings.extend(listing.recordings.into_iter().rev());
        }
        self.readable += recordings.len();
        let mut views = Vec::from_iter(recordings.iter().map(recording_view));
        if let Some(results) = &mut self.results {
            results.add_to(&mut views).await?;
        }
        self.ahead
            .extend(recordings.into_iter().zip(views).map(|(recording, view)| Found { recording, view }));
        Ok(!self.ahead.is_empty())
    }
}
