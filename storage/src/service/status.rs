//! Reports the status of this replica, its shards and its peers, and prepares changes to the membership.

use crate::error::Error;
use crate::journal::Segments;
use crate::raft::addresses::Addresses;
use crate::raft::reclaim::Usage;
use crate::service::internal;
use crate::service::shards::Shards;
use crate::state::catalog::Catalog;
use crate::state::command::Command;
use crate::state::schema::DesiredState;
use bytes::Bytes;
use heddle_proto::{v1, wire};
use heddle_store::wire::{CLOCK_KEY, DiskUsage, STAMP_KEY};
use std::sync::Arc;
use tonic::{Response, Status};

/// Measures this replica's disk. Space that compaction is about to free does not count as used, because a policy would
/// otherwise evict more recordings while it waits for that.
pub(crate) fn disk_usage(segments: &Segments, catalog: &Catalog) -> Result<DiskUsage, Error> {
    let live = catalog.live();
    let usage = |(number, length)| Usage { length, live: live.get(&number).copied().unwrap_or(0) };
    let kept: u64 = segments.lengths().into_iter().map(usage).map(Usage::kept_bytes).sum();
    let used = segments.used_bytes()?;
    Ok(DiskUsage {
        used_bytes: (used + kept).saturating_sub(segments.total_bytes()),
        total_bytes: used + segments.free_bytes()?,
        live_bytes: live.values().sum(),
        spare_bytes: segments.spare_bytes(),
    })
}

/// The replicas of the cluster, as this replica knows them.
pub(crate) struct Members {
    cluster: u64,
    shards: Arc<Shards>,
    catalog: Catalog,
    addresses: Arc<Addresses>,
}

impl Members {
    pub(crate) fn new(
        cluster: u64,
        shards: Arc<Shards>,
        catalog: Catalog,
        addresses: Arc<Addresses>,
    ) -> Members {
        Members { cluster, shards, catalog, addresses }
    }

    pub(crate) async fn handle_replicas(&self) -> Result<Response<v1::ReplicasReply>, Status> {
        let status = self.shards.status().await?;
        let members = self.catalog.members().map_err(internal)?;
        let row = |id: u64, address: String| v1::ReplicaRow {
            id,
            address,
            wish: match members.get(&id).map(|row| row.desired_state) {
                Some(DesiredState::Removed) => wire::DesiredState::Removed,
                Some(DesiredState::Drained) => wire::DesiredState::Drained,
                Some(DesiredState::Member) | None => wire::DesiredState::Member,
            }
            .into(),
            ..Default::default()
        };
        let addresses = self.addresses.all();
        let mut me = row(status.id, addresses.get(&status.id).cloned().unwrap_or_default());
        if let Some(meta) = status.groups.first() {
            me.role = meta.role.into();
            me.term = meta.term;
            me.committed = meta.committed;
            me.applied = meta.applied;
        }
        me.journal_bytes = status.journal_bytes;
        me.live_bytes = status.live_bytes;
        me.full = status.is_full;
        let leader = status.groups.first().map_or(0, |meta| meta.leader);
        me.shards = status
            .groups
            .into_iter()
            .map(|group| v1::ShardRow {
                shard: group.group,
                role: group.role.into(),
                leader: group.leader,
                term: group.term,
                committed: group.committed,
                applied: group.applied,
                first: group.first,
                voters: group.voters,
                learners: group.learners,
                fetching: group.is_fetching,
            })
            .collect();
        // Include removed replicas, because their ids cannot be reused.
        let removed = members.iter().filter(|(id, _)| !addresses.contains_key(*id));
        let removed = removed.map(|(id, row)| (*id, row.address.clone()));
        let peers = removed.chain(addresses.clone()).filter(|(id, _)| *id != status.id);
        let peers = peers.map(|(id, address)| row(id, address)).collect();
        let cluster = self.cluster;
        let shards = self.shards.count();
        let mut reply = Response::new(v1::ReplicasReply { me: Some(me), leader, peers, cluster, shards });
        reply.metadata_mut().insert(STAMP_KEY, status.stamp.into());
        reply.metadata_mut().insert(CLOCK_KEY, heddle_link::clock::unix_ms().into());
        Ok(reply)
    }

    /// Ensures that one of the cluster's initial replicas has a member row. Call this before changing the
    /// replica's desired state.
    ///
    /// In a new cluster, the leader periodically proposes the member rows that are missing. If the row were
    /// still missing, such a proposal could be committed after the change and overwrite it.
    pub(crate) async fn ensure_founder_row(&self, id: u64) -> Result<(), Status> {
        self.shards.read_index(0).await?;
        if self.catalog.members().map_err(internal)?.contains_key(&id) {
            return Ok(());
        }
        let status = self.shards.status().await?;
        let votes = status.groups.first().is_some_and(|meta| meta.voters.contains(&id));
        let Some(address) = self.addresses.get(id).filter(|_| votes) else { return Ok(()) };
        self.shards
            .propose(0, Command::Member { id, address, desired_state: DesiredState::Member }, Bytes::new())
            .await?;
        Ok(())
    }
}
