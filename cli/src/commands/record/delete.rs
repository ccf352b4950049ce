//! `heddle delete`: deletes one recording, or all recordings that match a selector.

use crate::args::{Delete, Format, Kind};
use crate::catalog::recordings::{
    self, Recording, find_in, name_and_id, print_dry_run, print_for_programs, report_misspelled_hold,
    selected_for,
};
use crate::catalog::selection::Purpose;
use crate::catalog::trash;
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, INTERRUPTED, OK, USAGE, coded};
use crate::process::signals::shutdown_signal;
use anyhow::Result;
use heddle_coordinator_client::recordings::Listing;
use heddle_node::host::answer_cache;
use heddle_proto::{RecordingId, v1};
use heddle_store::StoreClient;
use std::io::IsTerminal;
use std::time::Duration;

/// On a terminal, the deletion of more live recordings than this starts only after [`ANNOUNCEMENT`].
const UNANNOUNCED_MAX: usize = 10;
const ANNOUNCEMENT: Duration = Duration::from_secs(5);

/// Deletes the recordings. Blocks that other recordings also use stay in the store.
pub async fn run(cluster: &Cluster, command: Delete, format: Format) -> Result<u8> {
    if command.kind != Kind::Recordings {
        let text = if command.deleted {
            trash::ONLY_RECORDINGS
        } else {
            "only recordings and policies can be deleted"
        };
        return Err(coded(USAGE, text));
    }
    let name = command.name.as_deref().unwrap_or_default();
    let selected = match &command.selector {
        Some(selector) if command.deleted => trash::selected(cluster, selector, Purpose::Delete).await?,
        None if command.deleted => vec![recordings::find_in_trash(&cluster.store, name).await?],
        Some(selector) => {
            let mut selected = selected_for(cluster, selector, Purpose::Delete).await?;
            selected.retain(|recording| !report_misspelled_hold(recording));
            selected
        }
        None => match find_target(&cluster.store, name).await? {
            Target::Readable(recording) => vec![*recording],
            Target::Unreadable(id) if command.dry_run => {
                eprintln!("the unreadable recording {} would be deleted", id.short());
                return Ok(OK);
            }
            Target::Unreadable(id) => {
                cluster.store.delete(id).await?;
                eprintln!("deleted unreadable recording {}", id.short());
                return Ok(OK);
            }
        },
    };
    if command.dry_run {
        return print_dry_run(&selected, "deleted", format);
    }
    let deleting = delete_all(cluster, &selected, command.deleted);
    if !command.deleted && selected.len() > UNANNOUNCED_MAX && std::io::stderr().is_terminal() {
        // A question would hang the scripts that run on a terminal.
        let announced = async {
            eprintln!(
                "heddle: deleting {} live recordings for good in {} seconds; press Ctrl-C to cancel",
                selected.len(),
                ANNOUNCEMENT.as_secs()
            );
            tokio::time::sleep(ANNOUNCEMENT).await;
            deleting.await
        };
        tokio::select! {
            biased;
            () = shutdown_signal() => return Ok(INTERRUPTED),
            deleted = announced => deleted?,
        }
    } else {
        deleting.await?;
    }
    print_for_programs(&selected, format).map(|()| OK)
}

async fn delete_all(cluster: &Cluster, recordings: &[Recording], is_purge: bool) -> Result<()> {
    for recording in recordings {
        match is_purge {
            true => cluster.store.purge(recording.id()).await?,
            false => cluster.store.delete(recording.id()).await?,
        }
        answer_cache::forget(recording.id());
        eprintln!("deleted {}", name_and_id(recording));
    }
    Ok(())
}

/// The recording that a name or id refers to.
enum Target {
    Readable(Box<Recording>),
    Unreadable(RecordingId),
}

async fn find_target(store: &StoreClient, name: &str) -> Result<Target> {
    let listing = Listing::fetch(store, v1::ListRequest { name: name.into(), ..Default::default() }).await?;
    let has_unreadable = !listing.unreadable.is_empty();
    let unreadable_id = listing.unreadable_id(name);
    let recording = match find_in(listing, name) {
        Ok(recording) => recording,
        // The name of an unreadable recording is unknown, but the recording can still be deleted by its id.
        Err(error) => {
            let error = recordings::explain_missing(store, name).await.unwrap_or(error);
            return unreadable_id.map(Target::Unreadable).ok_or(error);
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
    Ok(Target::Readable(Box::new(recording)))
}
