//! Garbage collection: releases the blocks of deleted and abandoned recordings in every shard.
//!
//! A deletion has three steps. The recording is marked as deleted, then each shard drops its references, and
//! finally its row is removed. Every step is idempotent, so a new leader can finish what its predecessor
//! started. A delayed step is refused if the id is in use again (see `placement`).
//!
//! An owner is stored only as a recording id, so the store cannot tell a deleted recording from a new one with that
//! id. A client that opens the id during the deletion is therefore told to retry.

use crate::service::index::Index;
use crate::service::internal;
use crate::service::shards::Shards;
use crate::state::catalog::Catalog;
use crate::state::schema::{Key, OWNED_BLOCKS, OWNED_PACKS, RecordingRow};
use heddle_proto::RecordingId;
use heddle_store::StoreClient;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

/// The interval between checks for unfinished deletions.
const CHECK_INTERVAL: Duration = Duration::from_secs(15);
/// The interval between searches for recordings that uploaded blocks but were never opened. Each search reads
/// all owner rows.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// A recording that owns blocks is abandoned if it has not been opened after this long.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Finishes deletions. It asks the leader of each shard to take the steps, through `peers`.
pub(crate) struct Reconciler {
    shards: Arc<Shards>,
    catalog: Catalog,
    peers: StoreClient,
    index: Index,
}

impl Reconciler {
    pub(crate) fn new(shards: Arc<Shards>, catalog: Catalog, peers: StoreClient, index: Index) -> Reconciler {
        Reconciler { shards, catalog, peers, index }
    }

    /// Releases a deleted recording's blocks in all shards, and then removes its row.
    pub(crate) async fn reconcile(&self, id: RecordingId) -> Result<(), Status> {
        for shard in 1..=self.shards.count() {
            self.peers.drop_owner(shard, id).await.map_err(|e| Status::unavailable(e.to_string()))?;
        }
        self.peers.forget(id).await.map_err(|e| Status::unavailable(e.to_string()))
    }

    /// Periodically finishes deletions, and cleans up after recordings that uploaded blocks but were never
    /// opened, in the shards that this replica leads.
    pub(crate) async fn reconcile_all(self: Arc<Self>) {
        let mut orphans: HashMap<RecordingId, Instant> = HashMap::new();
        let mut owners_seen: HashMap<u32, Instant> = HashMap::new();
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let Ok(status) = self.shards.status().await else { return };
            let led = status.groups.iter().filter(|group| group.role == "leader" && group.group > 0);
            let led: BTreeSet<u32> = led.map(|group| group.group).collect();
            if let Err(status) = self.finish_deletions(&led).await {
                tracing::debug!(%status, "cannot finish deletions; will retry");
            }
            for group in led {
                if owners_seen.get(&group).is_some_and(|seen| seen.elapsed() < ORPHAN_CHECK_INTERVAL) {
                    continue;
                }
                match self.abandon_orphans(group, &mut orphans).await {
                    Ok(()) => drop(owners_seen.insert(group, Instant::now())),
                    Err(status) => {
                        tracing::debug!(%status, group, "cannot clean up abandoned uploads; will retry")
                    }
                }
            }
        }
    }

    async fn finish_deletions(&self, led: &BTreeSet<u32>) -> Result<(), Status> {
        for &shard in led {
            for id in self.index.query(move |rows| rows.deleted(shard)).await.map_err(internal)? {
                self.reconcile(id).await?;
            }
        }
        Ok(())
    }

    /// Marks orphans as deleted once they are older than `ORPHAN_TIMEOUT`. An orphan is a recording that
    /// uploaded blocks but was never opened.
    async fn abandon_orphans(
        &self,
        group: u32,
        orphans: &mut HashMap<RecordingId, Instant>,
    ) -> Result<(), Status> {
        let mut owners = BTreeSet::new();
        for kind in [OWNED_BLOCKS, OWNED_PACKS] {
            let visit = |key: &[u8], _: &[u8]| {
                owners.insert(Key::id_of(key));
                Ok(())
            };
            self.catalog.visit(Key::span_of(group, kind, &[]), visit).map_err(internal)?;
        }
        for owner in owners {
            let shard = self.catalog.get::<u32>(&Key::placement(owner)).map_err(internal)?;
            let is_known = match shard {
                Some(shard) => {
                    let row = self.catalog.get::<RecordingRow>(&Key::recording(shard, owner));
                    row.map_err(internal)?.is_some()
                }
                None => false,
            };
            if is_known {
                orphans.remove(&owner);
            } else if orphans.entry(owner).or_insert_with(Instant::now).elapsed() > ORPHAN_TIMEOUT {
                // Mark the recording as deleted first, so that it cannot be opened during the cleanup.
                self.peers.abandon(owner).await.map_err(|e| Status::unavailable(e.to_string()))?;
                orphans.remove(&owner);
            }
        }
        Ok(())
    }
}
