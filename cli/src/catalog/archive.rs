//! Opens and checks archives, for the commands that work with an archive or a backup.

pub mod progress;

use crate::cluster::Cluster;
use crate::exit::{UNEXPECTED, USAGE, coded, coordinator_error};
use crate::output;
use anyhow::{Context, Result};
use heddle_archive::location::SERVICES;
use heddle_archive::{Archive, Bucket};
use heddle_coordinator_client::Error as ClientError;
use heddle_proto::archive::Archived;
use heddle_proto::v1;
use heddle_proto::verdict::TaskResult;
use heddle_proto::wire::JobState;
use std::time::Duration;

/// How long `get archives` and `label` wait for a replica to check the archive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Converts a gRPC status from the coordinator, which the archive library passes on unchanged, into a
/// readable error with an exit code. Other errors are returned as they are.
pub fn readable_error(error: anyhow::Error) -> anyhow::Error {
    error.downcast().map_or_else(|other| other, coordinator_error)
}

/// Converts a directory path to a `file:` URL. A URL is returned unchanged.
pub fn to_url(destination: &str) -> Result<String> {
    let is_scheme = |scheme| scheme == "file" || SERVICES.contains(&scheme);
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

/// Opens the bucket or directory at `url`. If `url` names a directory that does not exist, creates the
/// directory. An invalid URL is a usage error.
pub fn open(url: &str) -> Result<Bucket> {
    Bucket::open_or_create(url).map_err(|error| coded(USAGE, format!("{error:#}")))
}

/// Opens the cluster's archive. Returns a usage error if the cluster has no archive.
pub async fn open_cluster(cluster: &Cluster) -> Result<Archive> {
    cluster.catalog().archive().await.map_err(|error| match error.downcast() {
        Ok(status) => coordinator_error(status),
        Err(error) => coded(USAGE, format!("{error:#}")),
    })
}

/// Prints a warning of the archive library.
pub fn warn(text: &str) {
    output::eprint_line(format_args!("heddle: {text}"));
}

/// Asks a replica to check the archive, because replicas have the archive's credentials and this machine may
/// not.
pub async fn probe(cluster: &Cluster, request: v1::ProbeArchiveRequest) -> Result<v1::ProbeArchiveReply> {
    for address in cluster.store.addresses() {
        if let Some(reply) = cluster.store.probe_archive(&address, request.clone(), PROBE_TIMEOUT).await? {
            return Ok(reply);
        }
    }
    Ok(v1::ProbeArchiveReply { state: "unknown".into(), ..Default::default() })
}

/// Returns the result of an archive job that has ended.
pub fn job_result(job: &v1::JobRow) -> Result<Archived> {
    if job.state == JobState::Failed {
        return Err(ClientError::from_failed_job(job).into());
    }
    match job.tasks.iter().find_map(|task| serde_json::from_slice(&task.verdict).ok()) {
        Some(TaskResult::Archived(archived)) => Ok(archived),
        _ => Err(coded(UNEXPECTED, format!("job {} ended without an archive result", job.id))),
    }
}
