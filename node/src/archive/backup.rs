//! Backs up a whole cluster. The command `heddle backup` and policies share this code.

use super::{pack_loose_blocks, store_emulator};
use crate::files::blocks::BlockCache;
use crate::qemu::install::builds::QemuBuild;
use anyhow::Result;
use futures_util::{StreamExt, stream};
use heddle_archive::backup::{Backup, BackupResult};
use heddle_archive::sweep::{GRACE_PERIOD, KeepDeleted, Options, SweepReport};
use heddle_archive::{Archive, Catalog, Warn, results};
use heddle_link::clock::unix_ms;
use heddle_proto::archive::{LAST_BACKUP_NOTE, was_resumed};
use heddle_proto::finding::escape_controls;
use heddle_proto::view::BackupView;
use heddle_proto::wire::RecordingState;
use heddle_proto::{Manifest, RecordingId, v1};
use heddle_store::StoreError;
use heddle_store::wire::TrashScope;
use std::collections::{BTreeSet, HashSet};
use std::time::Instant;

/// The number of recordings that are backed up at a time. Each may buffer a few objects.
const CONCURRENCY: usize = 8;

/// One run of a backup.
pub struct BackupRun<'a> {
    /// The cluster to back up.
    pub catalog: &'a Catalog,
    /// The backup, as [`heddle_archive::backup::destination::open`] returned it.
    pub destination: &'a Archive,
    /// Whether to also read all data in the backup.
    pub verifies: bool,
    /// Whether to delete the recordings and objects that the cluster neither has nor remembers deleting.
    pub removes_unreferenced: bool,
    /// How long deleted recordings stay in the backup.
    pub deleted: KeepDeleted,
    /// Receives each warning and each failure.
    pub warn: Warn,
}

/// The progress of a backup through the recordings, measured by the size of their logs.
#[derive(Clone, Copy, Debug)]
pub struct BackupProgress {
    /// The size of the recordings that have been handled.
    pub position: u64,
    /// The size of all recordings.
    pub total: u64,
    /// The number of bytes written so far.
    pub bytes_written: u64,
}

/// The result of a backup that ran to its end.
pub struct BackupReport {
    /// The totals.
    pub view: BackupView,
    /// What the backup removed and kept.
    pub swept: SweepReport,
    /// The first failure, or `None` if the backup is complete and intact.
    pub failure: Option<String>,
}

/// The number of recordings that a backup handled, by outcome, and the bytes that it wrote.
#[derive(Default)]
struct Totals {
    recordings: u64,
    new: u64,
    repaired: u64,
    failed: u64,
    bytes: u64,
    first_failure: Option<String>,
}

/// The outcome for one recording.
enum Added {
    Done(BackupResult),
    Skipped,
    Failed(String),
}

impl BackupRun<'_> {
    /// Backs up the cluster's recordings, results and accepted findings. `find_qemu` returns the installed QEMU build
    /// with a given name.
    pub async fn run(
        &self,
        find_qemu: impl AsyncFn(&str) -> Option<QemuBuild>,
        progress: impl FnMut(BackupProgress),
    ) -> Result<BackupReport> {
        let catalog = self.catalog;
        let archive = self.destination;
        let url = &self.destination.settings.url;
        let started = Instant::now();
        let started_unix_ms = unix_ms();
        let backup = Backup::open(catalog, archive, self.verifies).await?;
        results::import_forgotten(catalog, archive, self.warn).await?;
        // Read the results before listing the recordings. Each result then belongs to a recording that is in the
        // list, unless the recording was deleted.
        let notes = results::Staged::read(catalog, archive, true).await?;
        let total = self.store_emulators(find_qemu).await?;
        let mut totals = self.add_all(&backup, total, progress).await?;
        notes.commit(catalog).await?;

        let removes_unreferenced = self.removes_unreferenced;
        let options = Options { grace_period: GRACE_PERIOD, removes_unreferenced, is_dry_run: false };
        let swept = match catalog.recovery().await? {
            Some(recovery) => {
                (self.warn)(&recovery.explain("deletions from backups"));
                SweepReport::default()
            }
            None => backup.sweep(options, &self.deleted).await?,
        };
        let repair = format!("run `heddle backup --verify {url}`");
        swept.warn_about_kept(&format!("heddle restore {url}"), &repair, self.warn);
        for kept in &swept.unreferenced_recordings {
            if let Some(damage) = backup.damage(kept.id) {
                let id = kept.id.short();
                self.add_failure(
                    &mut totals,
                    format!("{id} is damaged in the backup, and there is no other copy of it: {damage}"),
                );
            }
        }
        for id in &swept.kept_deleted {
            if let Some(damage) = backup.damage(*id) {
                (self.warn)(&format!(
                    "the deleted recording {} is damaged in the backup: {damage}",
                    id.short()
                ));
            }
        }
        let Totals { recordings, new, repaired, failed, bytes, first_failure } = totals;
        let failure =
            first_failure.or_else(|| swept.damage.first().map(|damage| format!("{damage}; {repair}")));
        // The backup is complete even if the coordinator refuses this note.
        if failure.is_none()
            && let Err(error) = catalog.set_note(LAST_BACKUP_NOTE, &started_unix_ms).await
        {
            (self.warn)(&format!("cannot record the time of this backup in the cluster: {error:#}"));
        }
        let view = BackupView {
            recordings,
            new,
            repaired,
            failed,
            verified: self.verifies,
            bytes_written: bytes,
            bytes_freed: swept.bytes,
            seconds: started.elapsed().as_secs_f64(),
            kept: swept.kept_view(),
        };
        Ok(BackupReport { view, swept, failure })
    }

    /// Uploads to the cluster each QEMU binary that made a recording and is installed on this machine, so that the
    /// backup includes those binaries. Returns the total of [`BackupProgress`].
    async fn store_emulators(&self, find_qemu: impl AsyncFn(&str) -> Option<QemuBuild>) -> Result<u64> {
        let store = &self.catalog.store;
        let mut known = BTreeSet::new();
        let mut total = 0;
        let mut pages = store.pages_by_id(Default::default(), TrashScope::Included);
        while let Some(rows) = pages.next_page().await? {
            for row in rows {
                total += if row.state == RecordingState::Recording { 0 } else { size(&row) };
                // Skip a recording with an invalid manifest here, because `add_all` reports the error later.
                let Ok(manifest) = Manifest::decode(&row.manifest) else { continue };
                if manifest.qemu().is_some()
                    && !manifest.is_stored_emulator()
                    && known.insert(manifest.build.clone())
                {
                    let build = find_qemu(&manifest.build).await;
                    if let Err(error) = store_emulator(store, build.as_slice(), &manifest).await {
                        (self.warn)(&format!("{} is not in the backup: {error:#}", manifest.build));
                    }
                }
            }
        }
        Ok(total)
    }

    /// Backs up every recording that has ended. A recording that fails is reported and does not stop the others.
    async fn add_all(
        &self,
        backup: &Backup<'_>,
        total: u64,
        mut progress: impl FnMut(BackupProgress),
    ) -> Result<Totals> {
        let store = &self.catalog.store;
        let blocks = BlockCache::new(store.clone());
        let mut totals = Totals::default();
        let mut done = BackupProgress { position: 0, total, bytes_written: 0 };
        progress(done);
        let mut pages = store.pages_by_id(Default::default(), TrashScope::Included);
        while let Some(mut rows) = pages.next_page().await? {
            rows.retain(|row| row.state != RecordingState::Recording);
            let unchanged = backup.unchanged(&rows).await?;
            let mut adding = stream::iter(rows)
                .map(|row| self.add_one(backup, &blocks, &unchanged, row))
                .buffer_unordered(CONCURRENCY);
            while let Some(added) = adding.next().await {
                let (row, result) = added?;
                match result {
                    Added::Done(BackupResult { bytes, is_repaired }) => {
                        totals.recordings += 1;
                        totals.bytes += bytes;
                        totals.new += u64::from(bytes > 0);
                        totals.repaired += u64::from(is_repaired);
                    }
                    Added::Skipped => {}
                    Added::Failed(failure) => self.add_failure(&mut totals, failure),
                }
                done.position += size(&row);
                done.total = done.total.max(done.position);
                done.bytes_written = totals.bytes;
                progress(done);
            }
        }
        Ok(totals)
    }

    async fn add_one(
        &self,
        backup: &Backup<'_>,
        blocks: &BlockCache,
        unchanged: &HashSet<RecordingId>,
        row: v1::RecordingRow,
    ) -> Result<(v1::RecordingRow, Added)> {
        let store = &self.catalog.store;
        let id = RecordingId::from_slice(&row.recording)?;
        if unchanged.contains(&id) {
            return Ok((row, Added::Done(BackupResult::default())));
        }
        let add = async {
            if !backup.has(&row) {
                pack_loose_blocks(store, blocks, &row, Manifest::decode(&row.manifest)?).await?;
            }
            backup.add(&row).await
        };
        let added = match add.await {
            Ok(result) => Added::Done(result),
            Err(error) => match store.get(id).await {
                // The recording was deleted in the meantime.
                Err(StoreError::NotFound(_)) => Added::Skipped,
                // Like any recording that had not ended when this backup began, it is left to the next one.
                Ok(now) if was_resumed(&row, &now) => Added::Skipped,
                Err(outage @ StoreError::Unavailable(_)) => return Err(outage.into()),
                _ => {
                    backup.ensure_usable().await?;
                    let name =
                        Manifest::decode(&row.manifest).map(|manifest| escape_controls(&manifest.name));
                    let name = name.unwrap_or_default();
                    Added::Failed(format!("{name} ({}) is not backed up: {error:#}", id.short()))
                }
            },
        };
        Ok((row, added))
    }

    fn add_failure(&self, totals: &mut Totals, failure: String) {
        (self.warn)(&failure);
        totals.failed += 1;
        totals.first_failure.get_or_insert(failure);
    }
}

/// Returns a recording's share of a backup's progress.
fn size(row: &v1::RecordingRow) -> u64 {
    row.bytes_stored.max(1)
}
