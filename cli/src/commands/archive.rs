//! `heddle archive`: manages the cluster's archive, which keeps recordings in an object store.

pub(super) mod audit;
pub(super) mod backup;
mod periodic;
mod rules;
mod set;
mod steps;
mod sweep;

use crate::args::{Archive as Command, Format};
use crate::catalog::archive::{open_cluster, warn};
use crate::catalog::restore;
use crate::cluster::Cluster;
use crate::exit::OK;
use crate::output::progress::Progress;
use crate::output::{self, counted};
use anyhow::Result;
use heddle_archive::quota::measure;
use heddle_archive::sweep::Options;
use heddle_proto::archive::ArchiveStep;
use heddle_proto::view::CompactionView;

/// Runs a subcommand of `heddle archive`.
pub async fn run(cluster: &Cluster, command: Command, format: Format) -> Result<u8> {
    match command {
        Command::Set(command) => set::run(cluster, command, format).await,
        Command::Push { targets, keep_local } => {
            steps::run(cluster, targets, ArchiveStep::Push { keeps_here: keep_local }, format).await
        }
        Command::Apply(command) => rules::run(cluster, command, format).await,
        Command::Pull { targets } => steps::run(cluster, targets, ArchiveStep::Pull, format).await,
        Command::Verify { targets } => steps::run(cluster, targets, ArchiveStep::Verify, format).await,
        Command::Compact { level, limit } => compact(cluster, level, limit, format).await,
        Command::Sweep { dry_run, older_than, remove_unreferenced } => {
            let options = Options {
                grace_period: older_than,
                removes_unreferenced: remove_unreferenced,
                is_dry_run: dry_run,
            };
            sweep::run(cluster, options, format).await
        }
        Command::TakeOver { url, take_back } => restore::take_over(cluster, &url, take_back).await,
    }
}

/// Recompresses the archive's objects at the zstd level `level`. `limit` overrides the rate limit, in bytes
/// per second.
async fn compact(cluster: &Cluster, level: i32, limit: Option<u64>, format: Format) -> Result<u8> {
    let mut archive = open_cluster(cluster).await?;
    archive.bucket = archive
        .bucket
        .with_rate_limit(limit.or(archive.settings.bytes_per_second).filter(|bytes| *bytes > 0));
    let mut progress = None;
    let done = heddle_archive::compact::compact(&archive, level, |done| {
        progress
            .get_or_insert_with(|| Progress::new("compacting", done.total_bytes))
            .update_bytes(done.bytes_before);
    })
    .await?;
    drop(progress);
    done.warn_about_skipped(warn);
    let view = CompactionView {
        objects: done.objects,
        bytes_before: done.bytes_before,
        bytes_after: done.bytes_after,
        archive_bytes: measure(&cluster.catalog(), &archive).await?,
    };
    let [before, after, total] =
        [view.bytes_before, view.bytes_after, view.archive_bytes].map(output::grouped);
    match format {
        Format::Json | Format::Yaml => output::value(format, &view)?,
        _ => output::line(format!(
            "compacted {} from {before} to {after} bytes; the archive now takes {total} bytes",
            counted(view.objects, "object")
        ))?,
    }
    Ok(OK)
}
