//! `heddle archive take-over`, which takes over an archive, and `heddle restore`, which copies from a backup or
//! an archive without changing it.

use super::archive::warn;
use crate::args::{Format, Restore};
use crate::catalog::recordings::Recording;
use crate::catalog::selection::{self, Purpose};
use crate::catalog::trash;
use crate::catalog::views::recording_view;
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, UNEXPECTED, USAGE, coded};
use crate::output::progress::Progress;
use crate::output::{self, counted};
use anyhow::Result;
use heddle_archive::deletion_log::DeletionLog;
use heddle_archive::format::labels_of;
use heddle_archive::names::{EntryName, OWNERS};
use heddle_archive::objects::Objects;
use heddle_archive::{Bucket, entries, results};
use heddle_link::clock::unix_ms;
use heddle_node::archive::restore::copy;
use heddle_node::archive::restore_all::{Counts, EntryResult, restore_each};
use heddle_node::archive::takeover::{self, Claim};
use heddle_proto::archive::DAMAGED_NOTES;
use heddle_proto::selector::Selector;
use heddle_proto::trash::is_in_trash;
use heddle_proto::view::{RestoreView, View};
use heddle_proto::{RecordingId, v1};

fn summary(counts: &Counts, url: &str) -> String {
    let all = counted(counts.restored + counts.failed, "recording");
    let mut text = format!("restored {} of {all} from {url}", counts.restored);
    if counts.trashed > 0 {
        text += &format!(", {} of them to the trash (see `heddle get recordings --deleted`)", counts.trashed);
    }
    if counts.present > 0 {
        text += &format!("; skipped {} that the cluster already has, without checking them", counts.present);
    }
    if counts.deleted > 0 {
        text += &format!("; skipped {} that a user or a rule deleted", counts.deleted);
    }
    text
}

fn exit_code(counts: &Counts) -> u8 {
    if counts.failed == 0 && !counts.is_incomplete { OK } else { UNEXPECTED }
}

/// Returns the function that shows the progress of a restore until it is dropped.
fn progress() -> impl FnMut(u64, u64) {
    let mut shown = None;
    move |done, total| {
        let progress = shown.get_or_insert_with(|| Progress::new("restoring", total));
        progress.update(done, &format!("{done} of {total}{}", progress.time_left(done)));
    }
}

/// Removes the damage note of a restored recording, if it describes an archived copy that the recording no longer has.
async fn clear_stale_damage(cluster: &Cluster, id: RecordingId) -> Result<()> {
    if cluster.store.get(id).await?.archived.is_none() {
        cluster.catalog().delete_note(&format!("{DAMAGED_NOTES}{id}")).await?;
    }
    Ok(())
}

/// Opens a location that must hold an archive or a backup.
async fn open_source(url: &str) -> Result<Bucket> {
    let bucket = Bucket::open(url).map_err(|error| coded(USAGE, format!("{error:#}")))?;
    if bucket.list(OWNERS).await?.is_empty() && entries::all(&bucket).await?.is_empty() {
        return Err(coded(NOTHING, format!("{url} has no archive and no backup")));
    }
    Ok(bucket)
}

/// Makes this cluster the owner of the archive at `url`, and restores the recordings that the cluster lacks.
/// Running it again resumes an interrupted restore.
pub async fn take_over(cluster: &Cluster, url: &str, takes_back: bool) -> Result<u8> {
    let catalog = &cluster.catalog();
    let archive = match takeover::claim(catalog, open_source(url).await?, url, takes_back).await? {
        Claim::Kept(archive) => archive,
        Claim::Taken(archive) => {
            eprintln!(
                "this cluster now owns the archive at {url}; its previous owner can no longer change it"
            );
            archive
        }
        Claim::Refused(own) => {
            let text = format!(
                "this cluster's archive is at {own}. If {url} is a copy of that archive, run `heddle archive set {url}`; to copy \
                 recordings from {url}, run `heddle restore {url}`"
            );
            return Err(coded(USAGE, text));
        }
    };
    let counts = takeover::restore(catalog, &archive, warn, progress()).await?;
    eprintln!("{}", summary(&counts, url));
    Ok(exit_code(&counts))
}

/// Copies recordings from the backup or archive at `url` into the cluster, and prints a summary.
pub async fn copy_from(cluster: &Cluster, url: &str, command: &Restore, format: Format) -> Result<u8> {
    let catalog = &cluster.catalog();
    let bucket = open_source(url).await?;
    let mut names = entries::newest(&bucket).await?;
    let mut has_notes = true;
    match &command.selector {
        Some(selector) => names = select(&bucket, names, selector).await?,
        None => has_notes = results::import(catalog, &bucket, warn).await?,
    }
    let objects = Objects::new(bucket.clone());
    let log = DeletionLog::read(&bucket).await?;
    let mut counts = restore_each(&bucket, &names, warn, progress(), async |history, name, entry| {
        if !command.include_deleted && log.has_entry(name, entry.archived_unix_ms) {
            return Ok(EntryResult::Deleted);
        }
        let is_new = copy(catalog, &objects, history, entry).await?;
        if is_new && let Err(error) = clear_stale_damage(cluster, name.recording).await {
            warn(&format!("cannot clear archive_damage of {}: {error:#}", name.recording.short()));
        }
        if !trash::contains(&cluster.store, name.recording).await? {
            return Ok(if is_new { EntryResult::Restored } else { EntryResult::Present });
        }
        // A copy from before the deletion brings the recording back, as it does after `heddle delete`.
        if command.include_deleted || !is_in_trash(&labels_of(entry.manifest.as_bytes())) {
            return trash::undelete(cluster, &[name.recording]).await.map(|()| EntryResult::Restored);
        }
        Ok(if is_new { EntryResult::Trashed } else { EntryResult::Deleted })
    })
    .await;
    counts.is_incomplete |= !has_notes;
    if counts.deleted > 0 {
        output::eprint_line(format_args!("heddle: to restore deleted recordings, pass --include-deleted"));
    }
    match format {
        Format::Json | Format::Yaml => {
            let Counts { restored, present, deleted, failed, .. } = counts;
            let view =
                RestoreView { recordings: restored + present, already_present: present, deleted, failed };
            output::value(format, &view)?;
        }
        _ => output::line(summary(&counts, url))?,
    }
    Ok(exit_code(&counts))
}

/// Returns the entries that match `selector`. If a QEMU recording matches, the entries of all stored
/// emulators are included.
async fn select(bucket: &Bucket, names: Vec<EntryName>, selector: &Selector) -> Result<Vec<EntryName>> {
    let mut selected = vec![];
    let mut emulators = vec![];
    let mut needs_emulators = false;
    let mut views = vec![];
    let mut has_damaged = false;
    for name in names {
        // The selector cannot be evaluated on a damaged entry, but the user may want its recording. Select
        // the entry, so that the restore reports the damage.
        let Ok(entry) = entries::read_one(bucket, &name).await else {
            selected.push(name);
            has_damaged = true;
            continue;
        };
        let row = v1::RecordingRow {
            manifest: entry.manifest.clone().into(),
            state: entry.state.clone(),
            committed_icount: entry.icount,
            bytes_stored: entry.log.iter().map(|part| u64::from(part.bytes)).sum(),
            ..Default::default()
        };
        let recording = Recording::from_row(row)?;
        let view = recording_view(&recording);
        if view.matches(selector, unix_ms()) {
            needs_emulators |= recording.manifest.qemu().is_some();
            selected.push(name);
        } else if recording.manifest.is_stored_emulator() {
            emulators.push(name);
        }
        views.push(view);
    }
    if !has_damaged {
        selection::check_against(selector, &views, "recording in the backup or archive", Purpose::Use)?;
    }
    selected.extend(emulators.into_iter().filter(|_| needs_emulators));
    Ok(selected)
}
