//! Opens, measures and checks archives, for the commands that work with an archive or a backup.

pub mod cost;
pub mod holds;
pub mod notes;
pub mod restore;

use crate::cluster::Cluster;
use crate::exit::{USAGE, coded, coordinator_error};
use anyhow::Result;
use heddle_archive::{Archive, Bucket, Catalog};
use heddle_proto::v1;
use std::time::Duration;

/// The key of the note (a metadata entry in the cluster) that holds the archive's size in bytes. With this
/// note, users can see the size without credentials to list the archive.
pub const BYTES_NOTE: &str = "archive/bytes";

/// The minimum age at which an unreferenced object is deleted. A newer object may belong to a running upload.
pub const GRACE_PERIOD: Duration = Duration::from_secs(3600);
/// How long `get archives` and `label` wait for a replica to check the archive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Converts a gRPC status from the coordinator, which the archive library passes on unchanged, into a
/// readable error with an exit code. Other errors are returned as they are.
pub fn readable_error(error: anyhow::Error) -> anyhow::Error {
    error.downcast().map_or_else(|other| other, coordinator_error)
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

/// Measures the archive's size in bytes, stores the size in the cluster's metadata, and returns the size.
pub async fn measure(catalog: &Catalog, archive: &Archive) -> Result<u64> {
    let bytes = archive.bytes().await?;
    catalog.set_note(BYTES_NOTE, &bytes).await.map(|()| bytes)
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
