//! `heddle backup` and `heddle restore`: copy all of a cluster's data to a separate directory or bucket, and
//! back.

use crate::args::{Backup as Command, Format, Restore};
use crate::catalog::archive::{open, to_url, warn};
use crate::catalog::restore;
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, UNEXPECTED, USAGE, coded};
use crate::output::progress::Progress;
use crate::output::{self, counted, grouped};
use anyhow::Result;
use heddle_archive::backup::destination::{self, BackupMode, Refusal};
use heddle_archive::sweep::KeepDeleted;
use heddle_node::archive::backup::{BackupProgress, BackupReport, BackupRun};
use heddle_node::qemu::install::discovery;
use heddle_proto::view::BackupView;
use std::time::{Duration, Instant};

/// Backs up the cluster's recordings, results and accepted findings.
pub async fn run(cluster: &Cluster, command: Command, format: Format) -> Result<u8> {
    let catalog = &cluster.catalog();
    let url = &to_url(&command.to)?;
    let mode = if command.take_over { BackupMode::TakeOver } else { BackupMode::Attended };
    let opened = destination::open(catalog, open(url)?, url, mode, warn).await;
    let destination = &opened.map_err(|error| match error.downcast_ref::<Refusal>() {
        Some(refusal) if !refusal.was_ours => coded(USAGE, refusal.to_string()),
        _ => error,
    })?;
    let verifies = command.verify;
    let removes_unreferenced = command.remove_unreferenced;
    let period = command.grace.map_or(KeepDeleted::default().period, Duration::from_secs);
    let deleted = KeepDeleted { period, erased: command.erase.clone() };
    let backup = BackupRun { catalog, destination, verifies, removes_unreferenced, deleted, warn };
    let BackupReport { view, swept, failure } =
        backup.run(async |name: &str| discovery::named(name), show_progress()).await?;
    let BackupView { recordings, new, repaired, failed, .. } = view;
    match format {
        Format::Json | Format::Yaml => output::value(format, &view)?,
        _ => output::line(format!(
            "{} {} in {url}: {new} new or changed, {repaired} repaired, {failed} failed; {} bytes written, {} freed",
            counted(recordings, "recording"),
            if command.verify { "backed up and verified" } else { "backed up" },
            grouped(view.bytes_written),
            grouped(view.bytes_freed)
        ))?,
    }
    if !swept.kept_deleted.is_empty() && !output::is_machine_readable(format) {
        let kept = counted(swept.kept_deleted.len(), "deleted recording");
        eprintln!(
            "the backup also keeps {kept}; see `heddle restore --include-deleted` and `heddle backup --erase`"
        );
    }
    if let Some(name) = command.erase.iter().find(|name| !swept.erased.contains(name)) {
        let text = format!(
            "{name:?} was not erased; it must be in the backup, and deleted from the cluster and its trash"
        );
        return Err(coded(NOTHING, text));
    }
    let is_erased = command.erase.is_empty() || (swept.refusal.is_none() && swept.damage.is_empty());
    if is_erased && !swept.erased.is_empty() {
        let erased = counted(swept.erased.len(), "recording");
        eprintln!("erased {erased}, except for objects that also hold data of other recordings");
    }
    Ok(if failure.is_none() && is_erased { OK } else { UNEXPECTED })
}

/// Returns a function that displays a backup's progress.
fn show_progress() -> impl FnMut(BackupProgress) {
    let mut display = None;
    move |BackupProgress { position, total, bytes_written }| {
        let (progress, started) =
            display.get_or_insert_with(|| (Progress::new("backup", total), Instant::now()));
        let megabytes = bytes_written as f64 / 1e6;
        let rate = megabytes / started.elapsed().as_secs_f64().max(0.001);
        progress.update(
            position,
            &format!("{megabytes:.1} MB written, {rate:.1} MB/s{}", progress.time_left(position)),
        );
    }
}

/// Copies recordings from a backup or an archive into the cluster.
pub async fn restore(cluster: &Cluster, command: Restore, format: Format) -> Result<u8> {
    restore::copy_from(cluster, &to_url(&command.from)?, &command, format).await
}
