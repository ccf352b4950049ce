//! `heddle replica check-recovery` and `resume-deletions`, which follow a recovery from one replica.

use crate::catalog::archive::{readable_error, warn};
use crate::catalog::restore;
use crate::cluster::Cluster;
use crate::exit::{CORRUPT, NOTHING, OK, UNEXPECTED, USAGE, coded};
use crate::output::progress::Progress;
use crate::output::recovery::possible_losses;
use crate::output::{counted, plain};
use anyhow::{Context, Result, ensure};
use heddle_archive::deletion_log::DeletionLog;
use heddle_archive::format::{ManifestSummary, is_incomplete};
use heddle_archive::history::History;
use heddle_archive::names::Name;
use heddle_archive::owner::Ownership;
use heddle_archive::{Archive, Bucket, Catalog, Settings, entries, holds, probe};
use heddle_node::transfer::completeness;
use heddle_proto::recovery::{INCOMPLETE, RECOVERY_NOTE, Recovery, Stage};
use heddle_proto::{Manifest, RecordingId, v1};
use heddle_store::wire::{SEARCH_MAX, TrashScope};
use heddle_store::{Pages, StoreClient, StoreError};
use std::collections::HashMap;

/// Takes the archive over, finds the recordings that are not whole, and gets lost labels and legal holds back.
pub(super) async fn check(cluster: &Cluster) -> Result<u8> {
    let failures = run_checks(cluster).await?;
    let mut total = 0;
    let mut incomplete = 0;
    let mut pages = all_rows(&cluster.store);
    while let Some(rows) = pages.next_page().await? {
        total += rows.len();
        incomplete += report_incomplete(&rows);
    }
    if failures.count > 0 {
        let checks = counted(failures.count, "check");
        return Err(coded(
            UNEXPECTED,
            format!("{checks} failed, so deletions stay paused; correct that and run this command again"),
        ));
    }
    eprintln!(
        "checked {}: {} whole, {incomplete} incomplete",
        counted(total, "recording"),
        total - incomplete
    );
    eprintln!(
        "deletions are still paused; repeat your recent changes of policies, labels and legal holds, and then run \
         `heddle replica resume-deletions`"
    );
    Ok(if incomplete == 0 { OK } else { CORRUPT })
}

/// Ends the recovery.
pub(super) async fn resume_deletions(cluster: &Cluster, is_forced: bool) -> Result<u8> {
    let catalog = &cluster.catalog();
    if unfinished_recovery(catalog).await?.stage != Stage::LabelsChecked {
        if !is_forced {
            return Err(coded(
                USAGE,
                "`heddle replica check-recovery` has not passed yet; if it cannot pass, add --force",
            ));
        }
        // This is the last chance to label the incomplete recordings, which protects their complete copies.
        run_checks(cluster).await?;
    }
    catalog.delete_note(RECOVERY_NOTE).await?;
    eprintln!("deletions are no longer paused");
    if let count @ ..3 = cluster.store.replicas().await.len() {
        warn(&format!("the store has only {}; start the others with --replace", counted(count, "replica")));
    }
    Ok(OK)
}

/// Runs the checks, and stores how far they have passed.
async fn run_checks(cluster: &Cluster) -> Result<Failures> {
    let catalog = &cluster.catalog();
    let mut recovery = unfinished_recovery(catalog).await?;
    possible_losses(&recovery).iter().for_each(|line| eprintln!("{line}"));
    let mut failures = Failures::default();
    let archive = failures
        .note(claim_archive(catalog, &recovery).await.context("cannot take the archive over"))
        .flatten();
    if !check_recordings(catalog, archive.as_ref(), &mut failures).await? {
        return Ok(failures);
    }
    recovery.stage = Stage::RecordingsChecked;
    catalog.set_note(RECOVERY_NOTE, &recovery).await?;

    if let Some(Archive { settings, .. }) = &archive {
        eprintln!(
            "this cluster owns the archive at {}; the old members can no longer change it",
            settings.url
        );
        let code = failures.note(restore::take_over(cluster, &settings.url, false).await);
        failures.count += usize::from(code.is_some_and(|code| code != OK));
    }
    for backup in catalog.backups().await? {
        let context = format!("cannot check the backup at {}", backup.url);
        let checked = check_backup(catalog, backup, &recovery, &mut failures).await;
        failures.note(checked.context(context));
    }
    if failures.count == 0 {
        recovery.stage = Stage::LabelsChecked;
        catalog.set_note(RECOVERY_NOTE, &recovery).await?;
    }
    Ok(failures)
}

async fn unfinished_recovery(catalog: &Catalog) -> Result<Recovery> {
    catalog.recovery().await?.ok_or_else(|| coded(NOTHING, "the store has no unfinished recovery"))
}

/// Counts the checks that have failed.
#[derive(Default)]
struct Failures {
    count: usize,
}

impl Failures {
    /// Prints and counts an error.
    fn note<T>(&mut self, result: Result<T>) -> Option<T> {
        self.count += usize::from(result.is_err());
        result.map_err(|error| warn(&format!("{:#}", readable_error(error)))).ok()
    }
}

/// Locks the old members out of the archive, if the cluster has one.
async fn claim_archive(catalog: &Catalog, recovery: &Recovery) -> Result<Option<Archive>> {
    if catalog.settings().await?.is_none() {
        return Ok(None);
    }
    let archive = catalog.archive().await?.claim_after_recovery(catalog, &recovery.identity).await?;
    probe::replicas_can_read(&catalog.store, &[Name::Owner(archive.settings.epoch)]).await?;
    Ok(Some(archive))
}

/// Labels the incomplete recordings. Returns false if a recording that can be copied may be incomplete without a label.
async fn check_recordings(
    catalog: &Catalog,
    archive: Option<&Archive>,
    failures: &mut Failures,
) -> Result<bool> {
    // Without the archive, the blocks of an evicted recording would seem lost.
    let is_in_reach = |row: &&v1::RecordingRow| {
        archive.is_some() || !row.archived.as_ref().is_some_and(|archived| archived.shelved)
    };
    let mut total = 0;
    let mut skipped = 0;
    let mut pages = all_rows(&catalog.store);
    while let Some(rows) = pages.next_page().await? {
        let in_reach = rows.iter().filter(is_in_reach).count();
        total += in_reach as u64;
        skipped += rows.len() - in_reach;
    }
    if skipped > 0 {
        failures.count += 1;
        warn(&format!("cannot check {} without the archive", counted(skipped, "archived recording")));
    }
    let mut is_done = true;
    let mut progress = Progress::new("checking", total);
    let mut number = 0;
    let mut pages = all_rows(&catalog.store);
    while let Some(rows) = pages.next_page().await? {
        for row in rows.iter().filter(is_in_reach) {
            let checked = completeness::check(&catalog.store, archive, row).await;
            if checked.is_err() {
                match catalog.store.get(RecordingId::from_slice(&row.recording)?).await {
                    // The recording was deleted in the meantime.
                    Err(StoreError::NotFound(_)) => {}
                    Err(outage @ StoreError::Unavailable(_)) => return Err(outage.into()),
                    _ => {
                        is_done &= Manifest::decode(&row.manifest).is_err();
                        failures.note(checked.with_context(|| format!("cannot check {}", describe(row))));
                    }
                }
            }
            // Recordings may have been added since they were counted.
            number = total.min(number + 1);
            progress.update(number, &format!("{number} of {total}{}", progress.time_left(number)));
        }
    }
    Ok(is_done)
}

/// Takes a backup over, gets its legal holds back, and reports its other labels and the recordings that the cluster lacks.
async fn check_backup(
    catalog: &Catalog,
    settings: Settings,
    recovery: &Recovery,
    failures: &mut Failures,
) -> Result<()> {
    let backup = Archive { bucket: Bucket::open(&settings.url)?, settings };
    ensure!(backup.ownership().await? != Ownership::Empty, "it is empty; is its disk mounted?");
    if let Err(error) = backup.clone().claim_after_recovery(catalog, &recovery.identity).await {
        if backup.ownership().await? != Ownership::Fenced {
            return Err(error);
        }
        let url = &backup.settings.url;
        warn(&format!(
            "this cluster does not own the backup at {url}; to continue it, run `heddle backup {url} --take-over`"
        ));
    }
    let log = DeletionLog::read(&backup.bucket).await?;
    let mut lacking: usize = 0;
    for names in entries::newest(&backup.bucket).await?.chunks(SEARCH_MAX) {
        let ids = Vec::from_iter(names.iter().map(|name| name.recording));
        let rows = catalog.store.get_many(&ids).await?;
        let rows: HashMap<&[u8], &v1::RecordingRow> =
            rows.iter().map(|row| (&row.recording[..], row)).collect();
        for id in ids {
            let is_lacking = match rows.get(&id.0[..]) {
                Some(row) => check_copy(catalog, &backup, &log, row, failures).await?,
                None => catalog.deletion(id).await?.is_none(),
            };
            lacking += usize::from(is_lacking);
        }
    }
    if lacking > 0 {
        let url = &backup.settings.url;
        warn(&format!(
            "the backup has {} that the cluster lacks in whole or in part; run `heddle restore {url}`",
            counted(lacking, "recording")
        ));
    }
    Ok(())
}

/// Compares a recording with its copy in a backup. Returns whether the cluster lacks a part of the copy.
async fn check_copy(
    catalog: &Catalog,
    backup: &Archive,
    log: &DeletionLog,
    row: &v1::RecordingRow,
    failures: &mut Failures,
) -> Result<bool> {
    let id = RecordingId::from_slice(&row.recording)?;
    let history = History::read(&backup.bucket, id).await?;
    let mut is_lacking = false;
    if let Some((name, entry)) = history.current() {
        if log.has_entry(name, entry.archived_unix_ms) {
            warn(&format!("{} is in the cluster, but the backup lists it as deleted", describe(row)));
        } else if entry.exceeds(row) {
            is_lacking = true;
            // A truncated recording gets the backup's labels when it is restored.
            if row.state != entry.state {
                holds::reinstate(catalog, row, entry).await?;
                return Ok(true);
            }
        }
    }
    let mut row = row.clone();
    // Each round restores one thing, until nothing is lost or only the operator can decide.
    while let Some(loss) = holds::check_backup(catalog, backup, &history, &row, false).await? {
        warn(&format!("{}: {loss}", describe(&row)));
        let before = std::mem::replace(&mut row, catalog.store.get(id).await?);
        if row.manifest == before.manifest {
            failures.count += 1;
            break;
        }
    }
    Ok(is_lacking)
}

/// Lists all recordings, including those in the trash.
fn all_rows(store: &StoreClient) -> Pages {
    store.pages_by_id(Default::default(), TrashScope::Included)
}

/// Lists the recordings that are not whole, and returns their number.
fn report_incomplete(rows: &[v1::RecordingRow]) -> usize {
    let names: Vec<String> = rows.iter().filter(|row| is_incomplete(&row.manifest)).map(describe).collect();
    for name in &names {
        warn(&format!(
            "{name} has lost blocks, and has the label {INCOMPLETE}; restore, import or delete it"
        ));
    }
    names.len()
}

fn describe(row: &v1::RecordingRow) -> String {
    let id = RecordingId::from_slice(&row.recording).unwrap_or_default();
    format!("{} ({})", plain(&ManifestSummary::from_manifest(&row.manifest).name), id.short())
}
