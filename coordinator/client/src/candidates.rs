//! Reads the recordings that may match a selector, one page at a time and newest first.

use crate::Result;
use crate::recordings::Listing;
use heddle_proto::run::RunOutcome;
use heddle_proto::selector::Selector;
use heddle_proto::v1;
use heddle_proto::view::RecordingView;
use heddle_store::wire::TrashScope;
use heddle_store::{Pages, StoreClient};

/// The margin on the limits of a recording's age, because the caller evaluates the selector a little later.
const MARGIN_MS: u64 = 3600 * 1000;

/// The recordings that the store's index cannot exclude from a selection.
pub struct Candidates {
    pages: Option<Pages>,
    /// The creation time below which no recording matches.
    oldest_unix_ms: u64,
    trash: TrashScope,
}

impl Candidates {
    /// Starts a search. `search` has any further conditions, and `now_unix_ms` is the time from which ages count.
    pub async fn search(
        store: &StoreClient,
        selector: &Selector,
        mut search: v1::SearchRequest,
        trash: TrashScope,
        now_unix_ms: u64,
    ) -> Result<Candidates> {
        let mut fixed = selector.labels(&[]);
        search.name = fixed.remove("name").unwrap_or_default();
        search.outcome = fixed.remove(RunOutcome::FIELD).unwrap_or_default();
        search.labels.extend(selector.labels(&RecordingView::FIELDS));
        let mut oldest_unix_ms = 0;
        let ages = selector.bounds("age");
        if ages != (0..=u64::MAX) && !has_age_labels(store).await? {
            let created_at = |seconds: u64| now_unix_ms.saturating_sub(seconds.saturating_mul(1000));
            oldest_unix_ms = created_at(*ages.end()).saturating_sub(MARGIN_MS);
            let newest_unix_ms = created_at(*ages.start()) + MARGIN_MS;
            if *ages.start() > 0
                && search.before.as_ref().is_none_or(|before| before.unix_ms > newest_unix_ms)
            {
                search.before = Some(created_before(newest_unix_ms));
            }
        }
        Ok(Candidates { pages: Some(store.pages_by_age(search, trash)), oldest_unix_ms, trash })
    }

    /// Returns the next page, or `None` at the end. Within a page, the oldest recording comes first.
    pub async fn next_page(&mut self) -> Result<Option<Listing>> {
        let Some(pages) = &mut self.pages else { return Ok(None) };
        let Some(rows) = pages.next_page().await? else { return Ok(None) };
        let listing = Listing::from_rows(rows, "", self.trash)?;
        if listing
            .recordings
            .first()
            .is_some_and(|oldest| oldest.manifest.created_unix_ms < self.oldest_unix_ms)
        {
            self.pages = None;
        }
        Ok(Some(listing))
    }
}

/// Returns the limit of a search for the recordings that were created before a time.
pub fn created_before(unix_ms: u64) -> v1::Age {
    v1::Age { unix_ms, recording: vec![0; 16].into() }
}

/// Returns whether a recording may have the label `age`, which a selector tests in place of its age.
async fn has_age_labels(store: &StoreClient) -> Result<bool> {
    let search = v1::SearchRequest { has_age_label: true, limit: 1, ..Default::default() };
    Ok(store.pages_by_age(search, TrashScope::Excluded).next_page().await?.is_some())
}
