//! Resolves the recording names, selectors and labels on a command line, and implements `heddle delete`.

use crate::args::{Delete, Format, Kind};
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, NOTHING, OK, USAGE, coded};
use crate::listing::{add_replay_results, needs_replay_results, recording_fields, recording_view};
use crate::output::{self, counted, plain};
use anyhow::Result;
pub use heddle_coordinator_client::Recording;
use heddle_coordinator_client::recordings::Listing;
use heddle_link::clock::unix_ms;
use heddle_proto::selector::Selector;
use heddle_proto::v1;
use heddle_proto::view::{RecordingView, View};
use heddle_proto::wire::RecordingState;
use heddle_store::StoreClient;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Returns the readable recordings that match a request, oldest first, and warns about unreadable ones.
///
/// Stores of older releases ignore the filters and return all recordings, so the caller must check the result.
pub async fn all(store: &StoreClient, request: v1::ListRequest) -> Result<Vec<Recording>> {
    Ok(warn_about_unreadable(Listing::fetch(store, request).await?)?.recordings)
}

/// Returns the newest recording with this name, or else the recording whose id starts with `name`.
pub async fn find(store: &StoreClient, name: &str) -> Result<Recording> {
    find_in(Listing::fetch_named(store, name).await?, name)
}

fn find_in(listing: Listing, name: &str) -> Result<Recording> {
    Ok(warn_about_unreadable(listing)?.into_named(name)?)
}

/// Prints a warning if some recordings are unreadable. Fails if all of the requested recordings are unreadable.
fn warn_about_unreadable(listing: Listing) -> Result<Listing> {
    let listing = listing.require_readable()?;
    if let Some(first) = listing.unreadable.first() {
        let skipped = listing.unreadable.len();
        let total = counted(listing.recordings.len() + skipped, "recording");
        eprintln!("heddle: skipping {skipped} of {total}: {}", first.error);
    }
    Ok(listing)
}

/// Returns the finished recordings that match a selector, oldest first. Fails if there are none.
pub async fn selected(cluster: &Cluster, selector: &Selector) -> Result<Vec<Recording>> {
    select(cluster, selector, &recording_fields()).await
}

/// Like [`selected`], but a term such as `epoch=1` or `harts=2` matches only a label, unless its key is in
/// [`RecordingView::FIELDS`]. A script that deletes by such a label must never delete recordings that lack the label.
pub async fn selected_for_deletion(cluster: &Cluster, selector: &Selector) -> Result<Vec<Recording>> {
    select(cluster, selector, &RecordingView::FIELDS).await
}

/// Evaluates a selector. A `KEY=VALUE` term can match a field only if its key is in `fields`.
async fn select(cluster: &Cluster, selector: &Selector, fields: &[&str]) -> Result<Vec<Recording>> {
    let request = v1::ListRequest { labels: selector.labels(fields), ..Default::default() };
    let mut list = all(&cluster.store, request).await?;
    list.retain(|recording| recording.row.state != RecordingState::Recording);
    let mut views: Vec<_> = list.iter().map(recording_view).collect();
    if needs_replay_results(selector) {
        add_replay_results(cluster, &mut views).await?;
    }
    let (mut views, now) = (views.iter(), unix_ms());
    list.retain(|_| views.next().is_some_and(|view| view.matches(selector, now)));
    if list.is_empty() {
        return Err(coded(NOTHING, format!("no recording matches the selector {selector}")));
    }
    Ok(list)
}

/// Parses the values of `--label KEY=VALUE` options.
pub fn parse_labels(arguments: &[String]) -> Result<BTreeMap<String, String>> {
    let labels = arguments.iter().map(|label| {
        let pair = label.split_once('=').map(|(key, value)| (key.to_string(), value.to_string()));
        pair.ok_or_else(|| coded(USAGE, format!("--label {label}: expected KEY=VALUE")))
    });
    labels.collect()
}

/// Fails if `--qemu` was given. Call this for a recording of the built-in machine, which QEMU cannot replay.
pub fn reject_qemu_option(qemu_paths: &[PathBuf], name: &str) -> Result<()> {
    if qemu_paths.is_empty() {
        return Ok(());
    }
    let text =
        format!("--qemu applies only to QEMU recordings, but {name} was recorded on the built-in machine");
    Err(coded(USAGE, text))
}

/// Prints the recordings that a `--dry-run` selected. `action` is a past participle such as "deleted".
pub fn print_dry_run(selected: &[Recording], action: &str, format: Format) -> Result<u8> {
    if output::is_machine_readable(format) {
        output::table::list(format, &selected.iter().map(recording_view).collect::<Vec<_>>())?;
        return Ok(OK);
    }
    for recording in selected {
        output::line(name_and_id(recording))?;
    }
    output::line(format!("{} would be {action}", counted(selected.len(), "recording")))?;
    Ok(OK)
}

/// Runs `heddle delete`, which deletes one recording or all that match a selector. Blocks that other recordings
/// also use stay in the store.
pub async fn delete(cluster: &Cluster, command: Delete, format: Format) -> Result<u8> {
    if command.kind != Kind::Recordings {
        return Err(coded(USAGE, "only recordings can be deleted"));
    }
    let Some(selector) = &command.selector else {
        delete_named(&cluster.store, &command.name.unwrap_or_default()).await?;
        return Ok(OK);
    };
    let selected = selected_for_deletion(cluster, selector).await?;
    if command.dry_run {
        return print_dry_run(&selected, "deleted", format);
    }
    for recording in &selected {
        cluster.store.delete(recording.id()).await?;
        eprintln!("deleted {}", name_and_id(recording));
    }
    Ok(OK)
}

async fn delete_named(store: &StoreClient, name: &str) -> Result<()> {
    let listing = Listing::fetch_named(store, name).await?;
    let (has_unreadable, unreadable_id) = (!listing.unreadable.is_empty(), listing.unreadable_id(name));
    let recording = match find_in(listing, name) {
        Ok(recording) => recording,
        Err(error) => {
            // The name of an unreadable recording is unknown, but the recording can still be deleted by its id.
            let id = unreadable_id.ok_or(error)?;
            store.delete(id).await?;
            eprintln!("deleted unreadable recording {}", id.short());
            return Ok(());
        }
    };
    if recording.manifest.name == name && has_unreadable {
        let text = format!(
            "cannot tell which recording named {name:?} is the newest, because some recordings are unreadable; \
             to delete the newest readable one, give its id: {}",
            recording.id()
        );
        return Err(coded(CORRUPT, text));
    }
    store.delete(recording.id()).await?;
    eprintln!("deleted {}", name_and_id(&recording));
    Ok(())
}

fn name_and_id(recording: &Recording) -> String {
    format!("{} ({})", plain(&recording.manifest.name), recording.id().short())
}
