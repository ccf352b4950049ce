//! `heddle backup` and `heddle restore`: copy all of a cluster's data to a separate directory or bucket, and
//! back.

use super::sweep;
use crate::archive::{GRACE_PERIOD, notes, open, restore};
use crate::args::{Backup as Command, Format, Restore};
use crate::cluster::Cluster;
use crate::exit::{OK, UNEXPECTED, USAGE, coded};
use crate::output::{self, counted, grouped, plain};
use crate::progress::Progress;
use anyhow::{Context, Result};
use heddle_archive::backup::{Backup, BackupResult};
use heddle_archive::names::new_owner;
use heddle_archive::owner::{self, Ownership};
use heddle_archive::settings::BACKUP_NOTES;
use heddle_archive::sweep::Options;
use heddle_archive::{Archive, Catalog, Settings, location};
use heddle_node::archive::{pack_loose_blocks, store_emulator};
use heddle_node::blocks::BlockCache;
use heddle_node::qemu::install::discovery;
use heddle_proto::view::BackupView;
use heddle_proto::wire::RecordingState;
use heddle_proto::wire::notes::ENDED;
use heddle_proto::{Hash, Manifest, RecordingId, v1};
use heddle_store::StoreError;
use std::collections::BTreeSet;
use std::time::Instant;

/// The number of recordings that a backup handled, by outcome, and the bytes that it wrote.
#[derive(Default)]
struct Totals {
    recordings: u64,
    new: u64,
    repaired: u64,
    failed: u64,
    bytes: u64,
}

/// Converts a directory path to a `file:` URL. A URL is returned unchanged.
fn to_url(destination: &str) -> Result<String> {
    let is_scheme = |scheme| scheme == "file" || location::SERVICES.contains(&scheme);
    if destination.contains("://") || destination.split_once(':').is_some_and(|(scheme, _)| is_scheme(scheme))
    {
        return Ok(destination.into());
    }
    // Reject two likely mistakes: a `~` that the shell did not expand, and a remote path in scp's form
    // `host:/path`.
    let first = destination.split('/').next().unwrap_or_default();
    if (first == "~" || first.ends_with(':')) && !std::path::Path::new(first).exists() {
        return Err(coded(
            USAGE,
            format!("{destination} is neither a local directory nor the URL of a bucket"),
        ));
    }
    let path =
        std::path::absolute(destination).with_context(|| format!("{destination:?} is not a directory"))?;
    Ok(format!("file:{}", path.display()))
}

/// Opens this cluster's backup at `url`, or starts a new backup there.
///
/// A backup is recognised by the owner name that is stored in it. The URL is not enough, because a user may
/// mount several backup disks at the same path in turn.
async fn open_backup(catalog: &Catalog, url: &str, takes_over: bool) -> Result<Archive> {
    let bucket = open(url)?;
    if let Some(archive) = catalog.settings().await?
        && (location::is_same(&archive.url, url)
            || owner::newest(&bucket).await?.is_some_and(|newest| newest.owner == archive.owner))
    {
        let text =
            format!("{url} is the cluster's archive, or a copy of it; a backup needs a location of its own");
        return Err(coded(USAGE, text));
    }
    let mut known = catalog.backups().await?;
    known.sort_by_key(|settings| !location::is_same(&settings.url, url));
    let unused = Settings { owner: new_owner(), is_backup: true, ..Settings::default() };
    let as_owner = |settings: &Settings| Archive {
        bucket: bucket.clone(),
        settings: Settings { url: url.into(), ..settings.clone() },
    };
    let mut found = None;
    for archive in known.iter().map(as_owner) {
        if matches!(archive.ownership().await?, Ownership::Ours | Ownership::OursUnmarked) {
            found = Some(archive);
            break;
        }
    }
    let archive = found.clone().unwrap_or_else(|| as_owner(known.first().unwrap_or(&unused)));
    if found.is_none() {
        let was_ours = known.first().is_some_and(|settings| location::is_same(&settings.url, url));
        check_new_location(&archive, was_ours, takes_over).await?;
    }
    // Store the owner name in the cluster before writing it to the backup. In the other order, a crash could
    // leave a backup that the cluster does not recognise as its own.
    let Settings { owner, .. } = &archive.settings;
    if !known.iter().any(|settings| settings.url == url && settings.owner == *owner) {
        let key = format!("{BACKUP_NOTES}{}-{owner}", Hash::of(url.as_bytes()).short());
        notes::start_tracking(catalog, &archive).await?;
        catalog
            .set_note(&key, &Settings { epoch: archive.settings.epoch.max(1), ..archive.settings.clone() })
            .await?;
    }
    if found.is_some() { Ok(archive) } else { archive.claim().await }
}

/// Checks that this cluster may start a backup at a location, and warns if the location is unexpectedly empty
/// or is being taken over. `was_ours` is true if the cluster has made a backup at this URL before.
async fn check_new_location(archive: &Archive, was_ours: bool, takes_over: bool) -> Result<()> {
    let (url, code) = (&archive.settings.url, if was_ours { UNEXPECTED } else { USAGE });
    if archive.ownership().await? == Ownership::Empty {
        if was_ours {
            output::eprint_line(format_args!(
                "heddle: the previous backup is not at {url}, so a new one is started; is the right disk mounted?"
            ));
        }
        return Ok(());
    }
    let kind = match owner::newest(&archive.bucket).await?.and_then(|owner| owner.is_backup) {
        Some(false) => {
            return Err(coded(
                code,
                format!("{url} is the archive of another cluster; choose an empty location"),
            ));
        }
        Some(true) => "the backup",
        None => "the backup or the archive",
    };
    if !takes_over {
        let text = format!(
            "{url} holds {kind} of another cluster, and nothing was changed there. Choose an empty location. If that \
             cluster is gone and this is its backup, pass --take-over to continue it"
        );
        return Err(coded(code, text));
    }
    output::eprint_line(format_args!(
        "heddle: taking over {kind} at {url}; its previous owner can no longer write there"
    ));
    Ok(())
}

/// Returns the recordings that have ended.
///
/// Before that, this function uploads to the cluster each QEMU binary that made one of these recordings and
/// is installed on this machine. The backup then includes those binaries.
async fn ended_recordings(cluster: &Cluster) -> Result<Vec<v1::RecordingRow>> {
    let mut known = BTreeSet::new();
    for row in cluster.store.list().await? {
        // Skip a recording with an invalid manifest here, because `add_all` reports the error later.
        let Ok(manifest) = Manifest::decode(&row.manifest) else { continue };
        let is_emulator = manifest.labels.contains_key(heddle_node::qemu::install::uploaded::EMULATOR);
        if manifest.qemu().is_some() && !is_emulator && known.insert(manifest.build.clone()) {
            let builds = Vec::from_iter(discovery::named(&manifest.build));
            if let Err(error) = store_emulator(&cluster.store, &builds, &manifest).await {
                output::eprint_line(format_args!(
                    "heddle: {} is not in the backup: {error:#}",
                    manifest.build
                ));
            }
        }
    }
    let mut rows = cluster.store.list().await?;
    rows.retain(|row| row.state != RecordingState::Recording);
    Ok(rows)
}

/// Backs up the cluster's recordings, results and accepted findings.
pub async fn run(cluster: &Cluster, command: Command, format: Format) -> Result<u8> {
    let (catalog, started) = (&cluster.catalog(), Instant::now());
    let archive = open_backup(catalog, &to_url(&command.to)?, command.take_over).await?;
    let url = &archive.settings.url;
    let mut backup = Backup::open(catalog, &archive, command.verify).await?;
    notes::import_forgotten(catalog, &archive).await?;
    // Read the results before listing the recordings. Each result then belongs to a recording that is in the
    // list, unless the recording was deleted.
    let mut all = notes::read_from_cluster(catalog).await?;
    let ended = heddle_coordinator::service::ended::rows(&cluster.store).await?;
    all.extend(ended.into_iter().map(|row| (format!("{ENDED}{}", row.key), row.value.to_vec())));
    let mut totals = add_all(cluster, &mut backup).await?;
    notes::save(catalog, &archive, &all).await?;

    let options = Options {
        grace_period: GRACE_PERIOD,
        removes_unreferenced: command.remove_unreferenced,
        is_dry_run: false,
    };
    let swept = backup.sweep(options).await?;
    sweep::warn(&swept, &format!("heddle restore {url}"), &format!("run `heddle backup --verify {url}`"));
    for kept in &swept.unreferenced_recordings {
        if let Some(damage) = backup.damage(kept.id) {
            totals.failed += 1;
            output::eprint_line(format_args!(
                "heddle: {} is damaged in the backup, and there is no other copy of it: {damage}",
                kept.id.short()
            ));
        }
    }
    let Totals { recordings, new, repaired, failed, bytes } = totals;
    let view = BackupView {
        recordings,
        new,
        repaired,
        failed,
        verified: command.verify,
        bytes_written: bytes,
        bytes_freed: swept.bytes,
        seconds: started.elapsed().as_secs_f64(),
        kept: sweep::kept_view(&swept),
    };
    match format {
        Format::Json | Format::Yaml => output::value(format, &view)?,
        _ => output::line(format!(
            "{} {} in {url}: {new} new or changed, {repaired} repaired, {failed} failed; {} bytes written, {} freed",
            counted(recordings, "recording"),
            if command.verify { "backed up and verified" } else { "backed up" },
            grouped(bytes),
            grouped(swept.bytes)
        ))?,
    }
    Ok(if failed == 0 && swept.damage.is_empty() { OK } else { UNEXPECTED })
}

/// Backs up every recording. A recording that fails is reported and does not stop the others.
async fn add_all(cluster: &Cluster, backup: &mut Backup<'_>) -> Result<Totals> {
    let (rows, blocks) = (ended_recordings(cluster).await?, BlockCache::new(cluster.store.clone()));
    let mut progress = Progress::new("backup", rows.iter().map(|row| row.bytes_stored.max(1)).sum());
    let (started, mut position, mut totals) = (Instant::now(), 0, Totals::default());
    for row in &rows {
        let id = RecordingId::from_slice(&row.recording)?;
        let add = async {
            if !backup.has(row) {
                pack_loose_blocks(&cluster.store, &blocks, row, Manifest::decode(&row.manifest)?).await?;
            }
            backup.add(row).await
        };
        match add.await {
            Ok(BackupResult { bytes, is_repaired }) => {
                totals.recordings += 1;
                totals.bytes += bytes;
                totals.new += u64::from(bytes > 0);
                totals.repaired += u64::from(is_repaired);
            }
            Err(error) => match cluster.store.get(id).await {
                // The recording was deleted in the meantime.
                Err(StoreError::NotFound(_)) => {}
                Err(outage @ StoreError::Unavailable(_)) => return Err(outage.into()),
                _ => {
                    backup.ensure_usable().await?;
                    totals.failed += 1;
                    let name = Manifest::decode(&row.manifest)
                        .map(|manifest| plain(&manifest.name))
                        .unwrap_or_default();
                    output::eprint_line(format_args!(
                        "heddle: {name} ({}) is not backed up: {error:#}",
                        id.short()
                    ));
                }
            },
        }
        position += row.bytes_stored.max(1);
        let megabytes = totals.bytes as f64 / 1e6;
        let rate = megabytes / started.elapsed().as_secs_f64().max(0.001);
        progress.update(
            position,
            &format!("{megabytes:.1} MB written, {rate:.1} MB/s{}", progress.time_left(position)),
        );
    }
    Ok(totals)
}

/// Copies recordings from a backup or an archive into the cluster.
pub async fn restore(cluster: &Cluster, command: Restore, format: Format) -> Result<u8> {
    restore::copy_from(cluster, &to_url(&command.from)?, &command, format).await
}
