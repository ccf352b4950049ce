//! `heddle archive`: manages the cluster's archive, which keeps recordings in an object store.

pub mod cost;
pub mod holds;
pub mod notes;
pub mod restore;
mod rules;
mod set;
pub mod steps;
pub mod sweep;

use super::get::away;
use super::recordings::Recording;
use crate::args::{Archive as Command, Format};
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output::{self, counted};
use crate::progress::Progress;
use anyhow::Result;
use heddle_archive::format::is_current;
use heddle_archive::sweep::Options;
use heddle_archive::{Archive, Bucket, Catalog};
use heddle_proto::archive::ArchiveStep;
use heddle_proto::v1;
use serde_json::{Value, json};
use std::time::Duration;

/// The key of the note that holds the archive's size in bytes. It serves users who have no credentials to
/// list the archive.
const BYTES_NOTE: &str = "archive/bytes";

/// An unreferenced object that is newer than this may belong to a running upload.
pub(super) const GRACE_PERIOD: Duration = Duration::from_secs(3600);
/// How long `get archives` and `label` wait for a replica to check the archive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs a subcommand of `heddle archive`.
pub async fn run(cluster: &Cluster, command: Command, format: Format) -> Result<u8> {
    match command {
        Command::Set(command) => set::run(cluster, command, format).await,
        Command::Push { of, keep_here } => {
            steps::run(cluster, of, ArchiveStep::Push { keeps_here: keep_here }, format).await
        }
        Command::Apply(command) => rules::run(cluster, command, format).await,
        Command::Pull { of } => steps::run(cluster, of, ArchiveStep::Pull, format).await,
        Command::Verify { of } => steps::run(cluster, of, ArchiveStep::Verify, format).await,
        Command::Compact { level, limit } => compact(cluster, level, limit, format).await,
        Command::Sweep { dry_run, older_than, remove_unreferenced } => {
            let options = Options {
                grace_period: older_than,
                removes_unreferenced: remove_unreferenced,
                is_dry_run: dry_run,
            };
            sweep::run(cluster, options, format).await
        }
        Command::Restore { url, take_back } => restore::take_over(cluster, &url, take_back).await,
    }
}

/// Converts a gRPC status from the coordinator, which the archive library passes on unchanged, into a
/// readable error with an exit code. Other errors are returned as they are.
pub(super) fn readable(error: anyhow::Error) -> anyhow::Error {
    error.downcast().map_or_else(|other| other, away)
}

/// Opens the bucket or directory at `url`, and creates a directory that does not exist. An invalid URL is a
/// usage error.
pub(super) fn open(url: &str) -> Result<Bucket> {
    Bucket::make(url).map_err(|error| coded(USAGE, format!("{error:#}")))
}

/// Opens the cluster's archive. Returns a usage error if the cluster has no archive.
pub(super) async fn open_cluster(cluster: &Cluster) -> Result<Archive> {
    cluster.catalog().archive().await.map_err(|error| match error.downcast() {
        Ok(status) => away(status),
        Err(error) => coded(USAGE, format!("{error:#}")),
    })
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
            .get_or_insert_with(|| Progress::new("compacting", done.bytes_wanted))
            .at_byte(done.bytes_before);
    })
    .await?;
    drop(progress);
    for object in &done.damaged {
        output::say(format_args!(
            "heddle: object {object} is corrupt and was not compacted; `heddle archive verify` repairs its recordings"
        ));
    }
    if let Some(first) = done.offline.first() {
        output::say(format_args!(
            "heddle: skipped {}: {first}",
            counted(done.offline.len(), "offline object")
        ));
    }
    let (before, after, all) =
        (done.bytes_before, done.bytes_after, measure(&cluster.catalog(), &archive).await?);
    let value = json!({ "objects": done.objects, "bytes_before": before, "bytes_after": after, "archive_bytes": all });
    let [before, after, all] = [before, after, all].map(output::grouped);
    match format {
        Format::Json | Format::Yaml => output::value(format, &value)?,
        _ => output::line(format!(
            "compacted {} from {before} to {after} bytes; the archive has {all}",
            counted(done.objects, "object")
        ))?,
    }
    Ok(OK)
}

/// Measures the archive's size in bytes, stores the size in a note, and returns it.
async fn measure(catalog: &Catalog, archive: &Archive) -> Result<u64> {
    let bytes = archive.bytes().await?;
    catalog.set_note(BYTES_NOTE, &bytes).await.map(|()| bytes)
}

/// Asks a replica to check the archive, because replicas have the archive's credentials and this machine may
/// not.
async fn probe(cluster: &Cluster, request: v1::ProbeArchiveRequest) -> Result<v1::ProbeArchiveReply> {
    for address in cluster.store.addresses() {
        if let Some(reply) = cluster.store.probe_archive(&address, request.clone(), PROBE_TIMEOUT).await? {
            return Ok(reply);
        }
    }
    Ok(v1::ProbeArchiveReply { state: "unknown".into(), ..Default::default() })
}

/// Returns the row of `heddle get archives`, if the cluster has an archive.
pub async fn rows(cluster: &Cluster) -> Result<Vec<Value>> {
    let catalog = cluster.catalog();
    let Some(settings) = catalog.settings().await.map_err(readable)? else { return Ok(vec![]) };
    let state = probe(cluster, v1::ProbeArchiveRequest::default()).await?;
    let rows = cluster.store.list().await?;
    let archived = || rows.iter().filter_map(|row| Some((row, row.archived.as_ref()?)));
    Ok(vec![json!({
        "name": settings.url,
        "state": state.state,
        "error": Some(state.error).filter(|error| !error.is_empty()),
        "recordings": archived().count(),
        "behind": archived().filter(|(row, _)| !is_current(row)).count(),
        "shelved": archived().filter(|(_, archived)| archived.shelved).count(),
        "bytes": catalog.note::<u64>(BYTES_NOTE).await.map_err(readable)?,
        "not_archived": rows.iter().filter(|row| row.archived.is_none()).count(),
        "owner": settings.owner,
        "epoch": settings.epoch,
        "bytes_per_second": settings.bytes_per_second,
        "quota_bytes": settings.quota_bytes,
    })])
}

/// What is said of a recording's place in the archive.
pub fn of_recording(recording: &Recording) -> Value {
    match &recording.row.archived {
        None => Value::Null,
        Some(archived) => json!({
            "generation": archived.generation,
            "bytes": archived.bytes,
            "unix_ms": archived.unix_ms,
            "is_current": is_current(&recording.row),
            "is_here": !archived.shelved,
        }),
    }
}
