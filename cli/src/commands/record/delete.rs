//! `heddle delete`: deletes one recording, or all recordings that match a selector.

use crate::args::{Delete, Format, Kind};
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, OK, USAGE, coded};
use crate::recordings::{find_in, name_and_id, print_dry_run, selected};
use anyhow::Result;
use heddle_coordinator_client::recordings::Listing;
use heddle_store::StoreClient;

/// Deletes the recordings. Blocks that other recordings also use stay in the store.
pub async fn run(cluster: &Cluster, command: Delete, format: Format) -> Result<u8> {
    if command.kind != Kind::Recordings {
        return Err(coded(USAGE, "only recordings can be deleted"));
    }
    let Some(selector) = &command.selector else {
        delete_named(&cluster.store, &command.name.unwrap_or_default()).await?;
        return Ok(OK);
    };
    let selected = selected(cluster, selector).await?;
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
