//! `heddle archive set`: configures the cluster's archive, changes its limits, or moves it to another URL.

use super::steps;
use crate::args::{Format, Scheduling, Set};
use crate::catalog::archive::{open, warn};
use crate::catalog::recordings::Recording;
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output::{self, counted, grouped, plain};
use anyhow::Result;
use heddle_archive::format::labels_of;
use heddle_archive::names::{Name, new_owner};
use heddle_archive::owner::{self, Ownership};
use heddle_archive::relocate::{Incomplete, incomplete_recordings};
use heddle_archive::settings::NOTE;
use heddle_archive::{Archive, Bucket, Catalog, Settings, entries, location, probe, results};
use heddle_proto::RecordingId;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::trash::is_in_trash;
use std::collections::HashSet;

/// The maximum number of recordings that an error lists.
const NAMED_MAX: usize = 5;

pub(super) async fn run(cluster: &Cluster, command: Set, format: Format) -> Result<u8> {
    let catalog = &cluster.catalog();
    let url = &command.url;
    let current = catalog.settings().await?;
    let mut settings =
        current.clone().unwrap_or_else(|| Settings { owner: new_owner(), ..Settings::default() });
    settings.bytes_per_second = command.limit.or(settings.bytes_per_second).filter(|bytes| *bytes > 0);
    settings.quota_bytes = command.quota.or(settings.quota_bytes).filter(|bytes| *bytes > 0);
    let is_same_location = current.is_some() && location::is_same(&settings.url, url);
    if is_same_location {
        // Store the limits first, so that they apply even if this machine cannot reach the archive.
        catalog.set_note(NOTE, &settings).await?;
        if command.limit.or(command.quota).is_some() {
            eprintln!("the limits of the archive at {} are set: {}", settings.url, limits(&settings));
            return Ok(OK);
        }
    }
    let archive = Archive { bucket: open(url)?, settings: Settings { url: url.clone(), ..settings } };
    let ownership = archive.ownership().await?;
    if is_same_location && ownership != Ownership::Empty {
        archive.ensure_ours().await?;
        check_permissions(&archive).await?;
        catalog.set_note(NOTE, &archive.settings).await?;
        warn_unless_replicas_can_read(catalog, &archive).await;
        eprintln!("the archive is at {url} already");
        return Ok(OK);
    }
    if ownership == Ownership::Fenced {
        check_foreign_archive(catalog, &archive, command.force).await?;
    }
    check_permissions(&archive).await?;
    match current {
        Some(old) => relocate(cluster, &old, archive, command.force, format).await,
        None => {
            let archive = archive.claim().await?;
            results::start_tracking(catalog, &archive).await?;
            catalog.set_note(NOTE, &archive.settings).await?;
            warn_unless_replicas_can_read(catalog, &archive).await;
            print_location(&archive.settings);
            Ok(OK)
        }
    }
}

/// Confirms the archive's new location, and its limits if it has any.
fn print_location(settings: &Settings) {
    match settings.quota_bytes.or(settings.bytes_per_second) {
        Some(_) => eprintln!("the archive is at {}, with {}", settings.url, limits(settings)),
        None => eprintln!("the archive is at {}", settings.url),
    }
}

/// Describes the archive's quota and rate limit.
fn limits(settings: &Settings) -> String {
    let quota = settings.quota_bytes.map(|bytes| format!("a quota of {} bytes", grouped(bytes)));
    let rate =
        settings.bytes_per_second.map(|bytes| format!("a rate limit of {} bytes per second", grouped(bytes)));
    format!("{} and {}", quota.as_deref().unwrap_or("no quota"), rate.as_deref().unwrap_or("no rate limit"))
}

/// Refuses a location that holds another cluster's recordings.
async fn check_foreign_archive(catalog: &Catalog, archive: &Archive, force: bool) -> Result<()> {
    let url = &archive.settings.url;
    let names = entries::all(&archive.bucket).await?;
    let owner = owner::newest(&archive.bucket).await?.unwrap_or_default().owner;
    if catalog.backups().await?.iter().any(|backup| backup.owner == owner || backup.claimant() == owner) {
        return Err(coded(
            USAGE,
            format!("{url} is a backup of this cluster; the archive needs a location of its own"),
        ));
    }
    if names.is_empty() {
        output::eprint_line(format_args!(
            "heddle: {url} was another cluster's empty archive; that cluster can no longer use it"
        ));
        return Ok(());
    }
    let text = match names.iter().any(|name| name.owner == archive.settings.owner) {
        true if force => return Ok(()),
        true => format!(
            "another cluster has taken the archive at {url} over; pass --force to take it from that cluster"
        ),
        false => format!(
            "the archive at {url} has recordings of another cluster; choose an empty location, or take it over with \
             `heddle archive take-over {url}`"
        ),
    };
    Err(coded(USAGE, text))
}

/// Fails unless this machine can list, create and read objects, and warns if it cannot delete objects.
async fn check_permissions(archive: &Archive) -> Result<()> {
    let url = &archive.settings.url;
    let can_delete = probe::permissions(&archive.bucket).await;
    if !can_delete.map_err(|error| error.context(format!("{url} cannot be used as an archive")))? {
        output::eprint_line(format_args!(
            "heddle: {url} refuses to delete objects. Pushes and restores work, but `archive sweep` and `archive \
             compact` cannot free space"
        ));
    }
    Ok(())
}

/// Checks that the replicas can read the archive. As a test, they read the archive's newest owner object,
/// which records the cluster that owns the archive.
async fn replicas_can_read(catalog: &Catalog, archive: &Archive) -> Result<()> {
    let epoch = owner::newest(&archive.bucket).await?.map_or(archive.settings.epoch, |owner| owner.epoch);
    probe::replicas_can_read(&catalog.store, &[Name::Owner(epoch)]).await
}

async fn warn_unless_replicas_can_read(catalog: &Catalog, archive: &Archive) {
    if let Err(error) = replicas_can_read(catalog, archive).await {
        output::eprint_line(format_args!(
            "heddle: {error:#}. Until this is fixed, pushed recordings stay on the replicas' disks"
        ));
    }
}

/// Switches the archive to another location. Data that exists only in the old archive must already have been
/// copied there. Data that the replicas still have is uploaded.
async fn relocate(
    cluster: &Cluster,
    old: &Settings,
    new: Archive,
    force: bool,
    format: Format,
) -> Result<u8> {
    let catalog = &cluster.catalog();
    let url = new.settings.url.clone();
    if !force {
        check_complete(catalog, &new).await?;
        check_unreferenced(catalog, old, &new).await?;
    }
    let new = new.claim().await?;
    catalog.set_note(NOTE, &new.settings).await?;
    // Check the new location again. Since the first check, a concurrent push may have moved more data from
    // the replicas to the old archive.
    let recheck = async {
        replicas_can_read(catalog, &new).await?;
        check_complete(catalog, &new).await
    };
    if !force && let Err(error) = recheck.await {
        catalog.set_note(NOTE, old).await?;
        return Err(error.context(format!("the archive stays at {}", old.url)));
    }
    results::update_archive(catalog, &new, warn).await?;
    print_location(&new.settings);

    let incomplete = incomplete_recordings(catalog, &new).await?;
    let archived = incomplete.into_iter().filter(|recording| recording.row.archived.is_some());
    let to_upload =
        archived.map(|recording| Recording::from_row(recording.row)).collect::<Result<Vec<_>, _>>()?;
    if !to_upload.is_empty() {
        eprintln!("uploading {} that {url} lacks", counted(to_upload.len(), "recording"));
    }
    let share = Scheduling { priority: 0, slots: 0 };
    let code =
        steps::apply_step(cluster, to_upload, format!("move to {url}"), ArchiveStep::Verify, &share, format)
            .await?;
    if !location::is_same(&old.url, &url) {
        eprintln!(
            "nothing was deleted at {}; run `heddle archive verify -l name` before you delete the old archive",
            old.url
        );
    }
    Ok(code)
}

/// Fails if some archived data is neither at the new location nor on the replicas.
async fn check_complete(catalog: &Catalog, new: &Archive) -> Result<()> {
    let mut lacking = vec![];
    for Incomplete { row, is_evicted } in incomplete_recordings(catalog, new).await? {
        let id = RecordingId::from_slice(&row.recording)?;
        // After an interrupted `archive pull`, part of the log exists only in the archive, although the
        // recording's row does not say that it is evicted. So try to complete the pull. If that succeeds, the
        // replicas have all of the recording's data.
        if is_evicted || catalog.store.shelve(id, true).await.is_err() {
            let place = if is_in_trash(&labels_of(&row.manifest)) { " in the trash" } else { "" };
            let name = Recording::from_row(row)
                .map_or_else(|_| id.short(), |recording| plain(&recording.manifest.name));
            lacking.push(format!("{name}{place}"));
        }
    }
    if lacking.is_empty() {
        return Ok(());
    }
    let count = counted(lacking.len(), "recording");
    lacking.truncate(NAMED_MAX);
    let text = format!(
        "{} lacks data of {count} that the replicas do not have ({}). Copy the whole archive there, or run `heddle \
         archive pull` first. If the old archive is lost, pass --force: Heddle then restores what it can from backups",
        new.settings.url,
        lacking.join(", ")
    );
    Err(coded(USAGE, text))
}

/// Fails if the old archive has recordings that neither the cluster nor the new location has.
async fn check_unreferenced(catalog: &Catalog, old: &Settings, new: &Archive) -> Result<()> {
    // The old location may be gone, or belong to another cluster by now.
    let Ok(bucket) = Bucket::open(&old.url) else { return Ok(()) };
    let old = Archive { bucket, settings: old.clone() };
    if !matches!(old.ownership().await, Ok(Ownership::Ours | Ownership::OursUnmarked)) {
        return Ok(());
    }
    let copied: HashSet<RecordingId> =
        entries::all(&new.bucket).await?.iter().map(|name| name.recording).collect();
    let options = heddle_archive::sweep::Options { is_dry_run: true, ..Default::default() };
    let mut lacking = heddle_archive::sweep::sweep(catalog, &old, options).await?.unreferenced_recordings;
    lacking.retain(|recording| !copied.contains(&recording.id));
    if lacking.is_empty() {
        return Ok(());
    }
    let text = format!(
        "{} has {} that neither this cluster nor {} has. Copy the whole archive there, or run `heddle archive take-over \
         {}` first; pass --force to leave them behind",
        old.settings.url,
        counted(lacking.len(), "recording"),
        new.settings.url,
        old.settings.url
    );
    Err(coded(USAGE, text))
}
