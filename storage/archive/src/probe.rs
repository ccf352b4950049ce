//! Tests whether this process and the replicas have the access to an archive that they need.

use crate::bucket::Bucket;
use crate::delete;
use crate::names::{Name, OWNERS};
use crate::request::{Failure, failure_of};
use anyhow::{Result, bail, ensure};
use heddle_proto::v1;
use heddle_proto::wire::ReplicaRole;
use heddle_store::StoreClient;
use std::time::Duration;
use tokio::task::JoinSet;

/// The timeout for a replica's test read. A replica that needs longer cannot serve replays from the archive.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that this process can list, create and read objects, and that the service does not overwrite an object on a
/// conditional create. Returns whether it can also delete, which only sweeps and compactions need.
pub async fn permissions(bucket: &Bucket) -> Result<bool> {
    bucket.list(OWNERS).await?;
    let name = Name::Probe(rand::random());
    bucket.create(&name, "first".into()).await?;
    let is_overwritten = bucket.create(&name, "second".into()).await.is_ok();
    let read = bucket.get_checked(&name, |bytes| (bytes == "first").then_some(())).await;
    let can_delete = delete::marker(bucket, &name).await?;
    ensure!(!is_overwritten, "this service ignores conditional writes, so it cannot hold an archive safely");
    read.map(|()| can_delete)
}

/// Reads the first byte of an object. A data object may be either plain or compacted.
pub async fn read_first_byte(bucket: &Bucket, name: &Name) -> Result<()> {
    match (bucket.get_range(name, 0, 1).await, name) {
        (Err(error), Name::Data(object)) if failure_of(&error) == Some(Failure::Missing) => {
            bucket.get_range(&Name::Compacted(*object), 0, 1).await.map(drop)
        }
        (result, _) => result.map(drop),
    }
}

/// Fails unless every serving replica can read these objects from the cluster's archive.
pub async fn replicas_can_read(store: &StoreClient, names: &[Name]) -> Result<()> {
    let objects: Vec<String> = names.iter().map(ToString::to_string).collect();
    let mut probes = JoinSet::new();
    // Shard 0 holds the archive's settings. A replica that fetches it cannot answer, and each push would wait in vain.
    let is_serving = |row: &v1::ReplicaRow| {
        row.role != ReplicaRole::Unreachable && !row.shards.first().is_some_and(|shard| shard.fetching)
    };
    for replica in store.replicas().await.into_iter().filter(is_serving) {
        let store = store.clone();
        let request = v1::ProbeArchiveRequest { objects: objects.clone(), ..Default::default() };
        probes.spawn(async move {
            (store.probe_archive(&replica.address, request, REPLICA_TIMEOUT).await, replica)
        });
    }
    let mut confirmed = 0;
    for (reply, replica) in probes.join_all().await {
        // A replica that has stopped in the meantime, or that runs release 0.5.0, gives no reply.
        let Some(reply) = reply? else { continue };
        if reply.state != "ok" {
            bail!("the replica at {} cannot read the archive: {}", replica.address, reply.error);
        }
        confirmed += 1;
    }
    ensure!(
        confirmed > 0,
        "no replica has confirmed that it can read the archive; see `heddle get replicas`"
    );
    Ok(())
}
