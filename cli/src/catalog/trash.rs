//! Lists and selects the recordings in the trash, and takes them out of it.

use crate::catalog::labels;
use crate::catalog::recordings::{self, Recording, require_labels};
use crate::catalog::selection::{self, Purpose, Selectable};
use crate::catalog::views::recording_views;
use crate::cluster::Cluster;
use crate::exit::{ErrorKind, NOTHING, exit_code};
use crate::output::quoted;
use anyhow::Result;
use heddle_archive::format::labels_of;
use heddle_coordinator_client::recordings::Listing;
use heddle_link::clock::unix_ms;
use heddle_proto::selector::Selector;
use heddle_proto::trash::{CLOCK_NOTE, DEADLINE_NOTES, Deadline, TrashMark, is_in_trash};
use heddle_proto::view::{RecordingView, TrashedView, View};
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::TrashScope;
use std::collections::HashMap;
use std::time::Duration;

/// The error for `--deleted` with another type of resource.
pub const ONLY_RECORDINGS: &str = "--deleted applies only to recordings";
/// How long a listing waits for the rest of the grace periods, in case the coordinator hangs.
const DEADLINES_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the recordings in the trash, oldest first.
pub async fn all(store: &StoreClient) -> Result<Vec<Recording>> {
    Ok(Listing::fetch_in(store, v1::ListRequest::default(), TrashScope::Only).await?.recordings)
}

/// Returns whether a stored recording is in the trash.
pub async fn contains(store: &StoreClient, id: RecordingId) -> Result<bool> {
    Ok(is_in_trash(&labels_of(&store.get(id).await?.manifest)))
}

/// Returns the recordings in the trash that match a selector. Fails if there are none.
pub async fn selected(cluster: &Cluster, selector: &Selector, purpose: Purpose) -> Result<Vec<Recording>> {
    let recordings = all(&cluster.store).await?;
    let views = views_of(cluster, &recordings, Some(selector)).await?;
    selection::check_against(selector, &views, TrashedView::NOUN, purpose)?;
    let mut recordings = matching(&views, recordings, selector, purpose.unix_ms(cluster).await?);
    if recordings.is_empty() {
        let selector = quoted(&selector.to_string());
        return Err(ErrorKind::NoMatch
            .error(NOTHING, format!("no recording in the trash matches the selector {selector}")));
    }
    if purpose == Purpose::Delete {
        require_labels(selector, &mut recordings);
    }
    Ok(recordings)
}

/// Like [`recordings::selected_or_named`], but includes the trash.
pub async fn selected_or_named_anywhere(
    cluster: &Cluster,
    selector: Option<&Selector>,
    name: &str,
) -> Result<Vec<Recording>> {
    let listed = recordings::selected_or_named(cluster, selector, name).await;
    let trashed = match selector {
        Some(selector) => {
            let recordings = all(&cluster.store).await?;
            matching(&views_of(cluster, &recordings, Some(selector)).await?, recordings, selector, unix_ms())
        }
        None if listed.is_err() => Vec::from_iter(recordings::find_in_trash(&cluster.store, name).await),
        None => vec![],
    };
    match listed {
        Err(error) if exit_code(&error) == NOTHING && !trashed.is_empty() => Ok(trashed),
        listed => Ok([listed?, trashed].concat()),
    }
}

fn matching(
    views: &[TrashedView],
    recordings: Vec<Recording>,
    selector: &Selector,
    now: u64,
) -> Vec<Recording> {
    let pairs = recordings.into_iter().zip(views);
    pairs.filter(|(_, view)| view.matches(selector, now)).map(|(recording, _)| recording).collect()
}

async fn views_of(
    cluster: &Cluster,
    recordings: &[Recording],
    selector: Option<&Selector>,
) -> Result<Vec<TrashedView>> {
    let views =
        recording_views(cluster, recordings, selector.is_some_and(RecordingView::needs_replay_results))
            .await?;
    let marks = recordings.iter().filter_map(|recording| TrashMark::of(&recording.manifest.labels));
    Ok(views.into_iter().zip(marks).map(|(view, mark)| TrashedView::new(view, mark)).collect())
}

/// Returns the views of the whole trash, with the fields that `selector` needs.
pub async fn listing(cluster: &Cluster, selector: Option<&Selector>) -> Result<Vec<TrashedView>> {
    let mut views = views_of(cluster, &all(&cluster.store).await?, selector).await?;
    // The listing must work while the coordinator is down, and for label-scoped users.
    let _optional = tokio::time::timeout(DEADLINES_TIMEOUT, add_grace_left(cluster, &mut views)).await;
    Ok(views)
}

async fn add_grace_left(cluster: &Cluster, views: &mut [TrashedView]) -> Result<()> {
    let catalog = cluster.catalog();
    let notes = catalog.notes(DEADLINE_NOTES).await?;
    let deadlines = notes.iter().filter_map(|note| serde_json::from_slice::<Deadline>(&note.value).ok());
    let deadlines: HashMap<RecordingId, Deadline> =
        deadlines.map(|deadline| (deadline.recording, deadline)).collect();
    let clock_ms: u64 = catalog.note(CLOCK_NOTE).await?.unwrap_or(0);
    for view in views {
        let deadline = deadlines.get(&view.recording.id).filter(|deadline| deadline.is_for(&view.mark));
        let left = deadline.map(|deadline| deadline.clock_ms.saturating_sub(clock_ms) / 1000);
        view.grace_left_seconds = Some(left.unwrap_or(view.mark.grace_seconds));
    }
    Ok(())
}

/// Takes recordings out of the trash, in the archive too.
pub async fn undelete(cluster: &Cluster, ids: &[RecordingId]) -> Result<()> {
    let change = v1::LabelRequest { remove: vec![TrashMark::LABEL.into()], ..Default::default() };
    labels::change(cluster, ids, &change).await
}
