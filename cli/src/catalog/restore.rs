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
use crate::output::{self, counted, plain};
use anyhow::{Context, Result};
use heddle_archive::deletion_log::DeletionLog;
use heddle_archive::format::{Entry, ManifestSummary, is_incomplete, labels_of};
use heddle_archive::history::History;
use heddle_archive::names::{EntryName, OWNERS, new_owner};
use heddle_archive::objects::Objects;
use heddle_archive::owner::{self, Ownership};
use heddle_archive::quota::measure;
use heddle_archive::settings::NOTE;
use heddle_archive::verify::verify;
use heddle_archive::{Archive, Bucket, Settings, entries, location, results, sweep};
use heddle_link::clock::unix_ms;
use heddle_node::archive::restore::{adopt, copy};
use heddle_proto::archive::DAMAGED_NOTES;
use heddle_proto::selector::Selector;
use heddle_proto::trash::is_in_trash;
use heddle_proto::view::{RestoreView, View};
use heddle_proto::{RecordingId, v1};
use heddle_store::wire::TrashScope;
use std::collections::HashMap;

/// The outcome of restoring one recording.
enum EntryResult {
    Restored,
    /// The recording was in the trash, and has been restored to the trash.
    Trashed,
    /// The cluster already has the recording.
    Present,
    /// The recording was skipped because a user or a rule deleted it.
    Deleted,
}

/// The number of recordings with each outcome.
#[derive(Default)]
struct Counts {
    restored: u64,
    /// The number of restored recordings that are in the trash.
    trashed: u64,
    present: u64,
    deleted: u64,
    failed: u64,
    /// Whether labels, results or findings may have been lost.
    is_incomplete: bool,
}

impl Counts {
    fn add(&mut self, name: &str, outcome: Result<EntryResult>) {
        match outcome {
            Ok(EntryResult::Restored) => self.restored += 1,
            Ok(EntryResult::Trashed) => {
                self.restored += 1;
                self.trashed += 1;
            }
            Ok(EntryResult::Present) => self.present += 1,
            Ok(EntryResult::Deleted) => self.deleted += 1,
            Err(error) => {
                self.failed += 1;
                output::eprint_line(format_args!("heddle: {name} is not restored: {error:#}"));
            }
        }
    }

    fn summary(&self, url: &str) -> String {
        let all = counted(self.restored + self.failed, "recording");
        let mut text = format!("restored {} of {all} from {url}", self.restored);
        if self.trashed > 0 {
            text +=
                &format!(", {} of them to the trash (see `heddle get recordings --deleted`)", self.trashed);
        }
        if self.present > 0 {
            text +=
                &format!("; skipped {} that the cluster already has, without checking them", self.present);
        }
        if self.deleted > 0 {
            text += &format!("; skipped {} that a user or a rule deleted", self.deleted);
        }
        text
    }

    fn exit_code(&self) -> u8 {
        if self.failed == 0 && !self.is_incomplete { OK } else { UNEXPECTED }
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
    let archive = claim(cluster, url, takes_back).await?;
    let has_notes = results::update_archive(catalog, &archive, warn).await?;

    // Maps each recording in the store to the generation of its archive entry, or to `None` if it is not
    // archived or must be restored again.
    let mut known = HashMap::new();
    let mut pages = catalog.store.pages_by_id(Default::default(), TrashScope::Included);
    while let Some(rows) = pages.next_page().await? {
        for row in rows {
            known.insert(
                RecordingId::from_slice(&row.recording)?,
                row.archived.filter(|_| !is_incomplete(&row.manifest)).map(|archived| archived.generation),
            );
        }
    }
    let mut names = entries::newest(&archive.bucket).await?;
    let log = DeletionLog::read(&archive.bucket).await?;
    let mut without_entry = known.clone();
    names.retain(|name| {
        without_entry.remove(&name.recording);
        name.owner != archive.settings.owner || known.get(&name.recording) != Some(&Some(name.generation))
    });
    let objects = Objects::new(archive.bucket.clone());
    let mut counts = restore_each(&archive.bucket, &names, async |history, name, entry| {
        if !known.contains_key(&name.recording) && sweep::is_deleted(catalog, &archive, &log, history).await?
        {
            return Ok(EntryResult::Deleted);
        }
        adopt(catalog, &archive, &objects, history, entry).await?;
        Ok(if trash::contains(&cluster.store, name.recording).await? {
            EntryResult::Trashed
        } else {
            EntryResult::Restored
        })
    })
    .await;
    counts.is_incomplete |= !has_notes;
    // The store lists these recordings as archived, but the archive has no entries for them. Either another
    // cluster deleted the entries while it owned the archive, or this cluster deleted them and was then
    // rolled back.
    let backups = catalog.reachable_backups().await?;
    for (id, _) in without_entry.into_iter().filter(|(_, generation)| generation.is_some()) {
        counts.add(&id.short(), verify(catalog, &archive, &backups, id).await.map(|_| EntryResult::Restored));
    }
    measure(catalog, &archive).await?;
    eprintln!("{}", counts.summary(url));
    Ok(counts.exit_code())
}

/// Opens the archive at `url`, and takes ownership of it if necessary.
async fn claim(cluster: &Cluster, url: &str, takes_back: bool) -> Result<Archive> {
    let catalog = cluster.catalog();
    let bucket = open_source(url).await?;
    let settings = match catalog.settings().await? {
        None => Settings { url: url.into(), owner: new_owner(), ..Settings::default() },
        Some(settings) if location::is_same(&settings.url, url) => {
            let mut archive = Archive { bucket: bucket.clone(), settings };
            if !takes_back || archive.ownership().await? != Ownership::Fenced {
                archive.ensure_ours().await?;
                // A cluster that was rolled back may have forgotten its latest ownership epoch, so read the
                // epoch from the archive.
                let epoch = owner::newest(&bucket).await?.map_or(0, |owner| owner.epoch);
                archive.settings.epoch = archive.settings.epoch.max(epoch);
                return catalog.set_note(NOTE, &archive.settings).await.map(|()| archive);
            }
            archive.settings
        }
        Some(settings) => {
            let text = format!(
                "this cluster's archive is at {}. If {url} is a copy of that archive, run `heddle archive set {url}`; to copy \
                 recordings from {url}, run `heddle restore {url}`",
                settings.url
            );
            return Err(coded(USAGE, text));
        }
    };
    let archive = Archive { bucket, settings }.claim().await?;
    catalog.set_note(NOTE, &archive.settings).await?;
    eprintln!("this cluster now owns the archive at {url}; its previous owner can no longer change it");
    Ok(archive)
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
    let mut counts = restore_each(&bucket, &names, async |history, name, entry| {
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
        _ => output::line(counts.summary(url))?,
    }
    Ok(counts.exit_code())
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

/// Calls `restore` for each recording in `names`. The arguments are the history of the recording's archive
/// entries, the name of its current entry, and that entry.
async fn restore_each(
    bucket: &Bucket,
    names: &[EntryName],
    mut restore: impl AsyncFnMut(&History, &EntryName, &Entry) -> Result<EntryResult>,
) -> Counts {
    let total = names.len() as u64;
    let mut counts = Counts::default();
    let mut failures = vec![];
    let mut is_incomplete = false;
    // Returns a description of the recording for messages, and the outcome.
    let mut restore = async |id: RecordingId| {
        let mut description = id.short();
        let outcome = async {
            let history = History::read(bucket, id).await?;
            let damage = history.damage().unwrap_or("its entry is missing");
            let (name, entry) = history.current().with_context(|| damage.to_string())?;
            description = format!("{} ({description})", plain(&ManifestSummary::from_manifest(entry.manifest.as_bytes()).name));
            let outcome = restore(&history, name, entry).await?;
            if history.damage().is_some() && matches!(outcome, EntryResult::Restored | EntryResult::Trashed) {
                is_incomplete = true;
                output::eprint_line(format_args!("heddle: {description} was restored from an older entry (an earlier version of its metadata), so check its labels and legal hold: {damage}"));
            }
            anyhow::Ok(outcome)
        }
        .await;
        (description, outcome)
    };
    let mut progress = Progress::new("restoring", total);
    for (number, name) in (1..).zip(names) {
        match restore(name.recording).await {
            (description, Err(error)) => failures.push((name.recording, description, error, counts.restored)),
            (description, outcome) => counts.add(&description, outcome),
        }
        progress.update(number, &format!("{number} of {total}{}", progress.time_left(number)));
    }
    drop(progress);
    let restored = counts.restored;
    for (id, description, error, restored_before) in failures {
        // Retry a failed recording if other recordings were restored after it failed. Recordings can share
        // data, so one of the others may have supplied an intact copy of the data that the failed recording
        // needs.
        counts.add(&description, if restored_before < restored { restore(id).await.1 } else { Err(error) });
    }
    Counts { is_incomplete, ..counts }
}
