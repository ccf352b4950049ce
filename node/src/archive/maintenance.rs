//! Runs the maintenance tasks of policies: sweeps, compactions, backups and the checks before a deletion.
//!
//! A task may be dropped at any point and repeated on another node, which is as safe as killing the corresponding
//! command and running it again.

use super::backup::{BackupReport, BackupRun};
use crate::backend::TaskContext;
use crate::host::metrics::METRICS;
use anyhow::{Context, Result, bail};
use heddle_archive::backup::destination::{self, BackupMode};
use heddle_archive::compact::{self, DEFAULT_LEVEL};
use heddle_archive::holds::DeletionCheck;
use heddle_archive::location::Location;
use heddle_archive::sweep::{self, GRACE_PERIOD, KeepDeleted, Options, REPAIR_ADVICE};
use heddle_archive::{Bucket, Catalog, push, quota, results};
use heddle_proto::RecordingId;
use heddle_proto::archive::{Archived, Maintenance};
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tracing::{Instrument, Span};

/// Runs a task until it ends or the returned future is dropped.
///
/// The task gets a thread of its own, because it hashes and indexes much data between its requests. On one of the
/// runtime's threads, that work would delay the node's heartbeats.
pub(crate) async fn run(context: &TaskContext, id: RecordingId, task: Maintenance) -> Result<Archived> {
    let (mut sender, receiver) = oneshot::channel();
    let context = context.clone();
    let runtime = Handle::current();
    let span = Span::current();
    tokio::task::spawn_blocking(move || {
        let performing = Box::pin(perform(&context, id, &task).instrument(span));
        let result = runtime.block_on(async {
            tokio::select! {
                biased;
                () = sender.closed() => None,
                result = performing => Some(result),
            }
        });
        if let Some(result) = result {
            let _ = sender.send(result);
        }
    });
    receiver.await.context("internal error on the node: the maintenance task panicked")?
}

async fn perform(context: &TaskContext, id: RecordingId, task: &Maintenance) -> Result<Archived> {
    let catalog = &context.catalog();
    match task {
        Maintenance::CheckLabels => check_labels(catalog, id).await.map(|()| Archived::default()),
        Maintenance::SaveResults => {
            let archive = catalog.archive().await?;
            results::update_archive(catalog, &archive, log_warning).await?;
            Ok(Archived { bytes: quota::measure(catalog, &archive).await?, ..Archived::default() })
        }
        Maintenance::Sweep => {
            let catalog = &Catalog { is_for_policy: true, ..catalog.clone() };
            let updated = push::update_entries(catalog, &catalog.archive().await?).await;
            sweep(catalog).await.and_then(|swept| updated.map(|()| swept))
        }
        Maintenance::Compact => compact(catalog).await,
        Maintenance::Backup { url, verifies } => back_up(context, url, *verifies).await,
        _ => bail!("this node does not know the maintenance task {task:?}; upgrade the node"),
    }
}

fn log_warning(text: &str) {
    tracing::warn!("{text}");
}

/// Fails unless the archive and the reachable backups agree that the recording may be deleted.
async fn check_labels(catalog: &Catalog, id: RecordingId) -> Result<()> {
    let row = catalog.store.get(id).await?;
    match DeletionCheck::open(catalog, false).await?.objection(&row).await? {
        Some(objection) => bail!("it is not deleted, because {objection}"),
        None => Ok(()),
    }
}

async fn sweep(catalog: &Catalog) -> Result<Archived> {
    let options = Options { grace_period: GRACE_PERIOD, ..Options::default() };
    let archive = catalog.archive().await?;
    let swept = sweep::sweep_and_measure(catalog, &archive, options, log_warning).await?;
    if let Some(damage) = swept.damage.first() {
        bail!("`heddle archive sweep` cannot finish: {damage}; {REPAIR_ADVICE}");
    }
    if let Some(refusal) = &swept.refusal {
        bail!(
            "some unneeded objects remain in {}, because deleting was refused; check that the nodes may delete objects \
             there: {refusal}",
            archive.settings.url
        );
    }
    tracing::info!(
        entries = swept.entries,
        objects = swept.objects,
        bytes = swept.bytes,
        "swept the archive"
    );
    Ok(Archived::default())
}

async fn compact(catalog: &Catalog) -> Result<Archived> {
    let archive = catalog.archive().await?;
    let done = compact::compact(&archive, DEFAULT_LEVEL, |_| {}).await?;
    done.warn_about_skipped(log_warning);
    let bytes = quota::measure(catalog, &archive).await?;
    if let Some(first) = done.damaged.first() {
        bail!(
            "object {first} in {} is corrupt and was not compacted (corrupt objects: {}); run `heddle archive verify -l \
             name` to repair the recordings",
            archive.settings.url,
            done.damaged.len()
        );
    }
    tracing::info!(
        objects = done.objects,
        before = done.bytes_before,
        after = done.bytes_after,
        "compacted the archive"
    );
    Ok(Archived { bytes, moved_bytes: done.bytes_before, ..Archived::default() })
}

async fn back_up(context: &TaskContext, url: &str, verifies: bool) -> Result<Archived> {
    // Creating the directory would put the backup on this node's own disk.
    if let Location::Directory(path) = Location::parse(url)?
        && !path.is_dir()
    {
        bail!(
            "cannot back up to {url}: the directory does not exist on this node. Mount the same directory on every \
             node, or back up to a bucket"
        );
    }
    let catalog = &Catalog { is_for_policy: true, ..context.catalog() };
    let backing_up = async {
        let destination =
            &destination::open(catalog, Bucket::open(url)?, url, BackupMode::Unattended, log_warning).await?;
        let backup = BackupRun {
            catalog,
            destination,
            verifies,
            removes_unreferenced: false,
            deleted: KeepDeleted::default(),
            warn: log_warning,
        };
        backup.run(async |name: &str| context.installed_qemu(name).await, |_| {}).await
    };
    let BackupReport { view, failure, .. } =
        backing_up.await.with_context(|| format!("cannot back up to {url}"))?;
    METRICS.record_repairs("backup", view.repaired);
    match failure {
        Some(failure) if view.failed > 1 => {
            bail!(
                "{} recordings are not in the backup at {url}; the node's log lists them. {failure}",
                view.failed
            )
        }
        Some(failure) => bail!("the backup at {url} is incomplete: {failure}"),
        None => tracing::info!(
            url,
            recordings = view.recordings,
            bytes = view.bytes_written,
            "backed up the cluster"
        ),
    }
    Ok(Archived { moved_bytes: view.bytes_written, mended: view.repaired, ..Archived::default() })
}
