//! Requests about the cluster: replica status, membership changes, and calls between replicas.

use super::{Client, Route, StoreClient, StoreError};
use crate::replica_id;
use crate::wire::DiskUsage;
use heddle_link::boxed;
use heddle_link::channel::{is_certificate_error, is_denied};
use heddle_proto::wire::{DesiredState, ReplicaRole};
use heddle_proto::{RecordingId, v1};
use std::collections::BTreeMap;
use std::time::Duration;

/// The timeout of a status request. A replica that takes longer is reported as unreachable.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of status requests before a replica is replaced.
const STATUS_ATTEMPTS: u32 = 3;

/// The configuration that a new replica needs to join the cluster in place of a lost replica.
pub struct Replaced {
    /// The new replica's id.
    pub id: u64,
    /// The cluster's id.
    pub cluster: u64,
    /// The number of data shards, which hold recordings and blocks.
    pub shards: u32,
    /// The addresses of the other replicas, by id.
    pub peers: BTreeMap<u64, String>,
}

impl StoreClient {
    /// Queries the status of each replica in turn, including replicas that only their peers know of.
    #[boxed]
    pub async fn replicas(&self) -> Vec<v1::ReplicaRow> {
        self.replicas_and_refusals().await.0
    }

    /// Like [`StoreClient::replicas`], but also returns an error for each replica that refused the caller, or
    /// whose connection failed because a certificate was rejected. The rows list these replicas as
    /// unreachable.
    #[boxed]
    pub async fn replicas_and_refusals(&self) -> (Vec<v1::ReplicaRow>, Vec<(String, tonic::Status)>) {
        let mut refusals = vec![];
        let mut rows: Vec<v1::ReplicaRow> = vec![];
        let mut asked: Vec<String> = vec![];
        let mut to_ask = self.addresses();
        let mut others: BTreeMap<String, v1::ReplicaRow> = BTreeMap::new();
        while let Some(address) = (!to_ask.is_empty()).then(|| to_ask.remove(0)) {
            if asked.contains(&address) {
                continue;
            }
            asked.push(address.clone());
            let reply = self.try_status(&address).await.unwrap_or_else(|status| {
                refusals.push((address.clone(), status));
                None
            });
            let lost = v1::ReplicaRow {
                id: asked.len() as u64,
                address: address.clone(),
                role: ReplicaRole::Unreachable.into(),
                ..Default::default()
            };
            let Some(reply) = reply else {
                rows.push(lost);
                continue;
            };
            for peer in reply.peers {
                if peer.wish != DesiredState::Removed {
                    to_ask.push(peer.address.clone());
                    others.insert(peer.address.clone(), peer);
                } else {
                    // A removed replica must not hide a new replica that uses the same address.
                    others.entry(peer.address.clone()).or_insert(peer);
                }
            }
            rows.extend(reply.me);
        }
        // Fill in the id and desired state of each unreachable replica from what its peers reported. If any
        // replica answered, drop the unreachable addresses that no peer knows.
        let is_answered = rows.iter().any(|row| row.role != ReplicaRole::Unreachable);
        rows.retain_mut(|row| match others.get(&row.address) {
            _ if row.role != ReplicaRole::Unreachable => true,
            Some(known) => {
                row.id = known.id;
                row.wish = known.wish.clone();
                row.wish != DesiredState::Removed
            }
            None => !is_answered,
        });
        // A replica that has moved also appears as unreachable at its old address. Keep only the reachable
        // row.
        rows.sort_by_key(|row| (row.id, row.role == ReplicaRole::Unreachable));
        rows.dedup_by_key(|row| row.id);
        (rows, refusals)
    }

    /// Measures the disks of the replicas that answer.
    #[boxed]
    pub async fn disk_usage(&self) -> Vec<DiskUsage> {
        let mut disks = vec![];
        for row in self.replicas().await {
            let is_member = row.role != ReplicaRole::Unreachable && row.wish != DesiredState::Removed;
            let (true, Ok(mut client)) = (is_member, self.at(&row.address)) else { continue };
            let mut request = tonic::Request::new(v1::ReplicasRequest {});
            DiskUsage::default().add_to(request.metadata_mut());
            if let Some(Ok(reply)) = self.within(&row.address, STATUS_TIMEOUT, client.replicas(request)).await
            {
                disks.extend(DiskUsage::of(reply.metadata()));
            }
        }
        disks
    }

    /// Sets the desired state of a replica: `member`, `drained` or `removed`.
    #[boxed]
    pub async fn set_member(&self, id: u64, address: &str, wish: DesiredState) -> Result<(), StoreError> {
        let request = v1::SetMemberRequest { id, address: address.into(), wish: wish.into() };
        let set = |mut client: Client, request| async move { client.set_member(request).await };
        self.write(Route::Shard(0), request, set).await.map(drop)
    }

    /// Adds a replica at `address` to replace the replica with this number, which has lost its data
    /// directory.
    #[boxed]
    pub async fn replace(&self, number: u64, address: &str) -> Result<Replaced, StoreError> {
        let ask = |mut client: Client| async move {
            let reply = client.replicas(v1::ReplicasRequest {}).await?;
            // A replica without a leader may be empty, or left over from before a recovery.
            let has_leader = reply.get_ref().leader != 0;
            has_leader.then_some(reply).ok_or_else(|| tonic::Status::unavailable("shard 0 has no leader"))
        };
        let reply = self.call(Route::Shard(0), ask).await?;
        let (lost, others): (Vec<v1::ReplicaRow>, _) =
            reply.peers.into_iter().chain(reply.me).partition(|row| replica_id::number(row.id) == number);
        for row in lost.iter().filter(|row| row.wish != DesiredState::Removed) {
            let found = self.status(&row.address).await.and_then(|reply| reply.me);
            if found.is_some_and(|me| me.id == row.id) {
                let message =
                    format!("cannot replace replica {number}: it is still running at {}", row.address);
                return Err(StoreError::Invalid(message));
            }
        }
        let id = lost.iter().map(|row| row.id).max().map_or(number, replica_id::next);
        self.set_member(id, address, DesiredState::Member).await?;
        for row in lost.iter().filter(|row| row.wish != DesiredState::Removed) {
            self.set_member(row.id, &row.address, DesiredState::Removed).await?;
        }
        let peers = others.into_iter().filter(|row: &v1::ReplicaRow| row.wish != DesiredState::Removed);
        let peers = peers.map(|row| (row.id, row.address)).collect();
        Ok(Replaced { id, cluster: reply.cluster, shards: reply.shards, peers })
    }

    /// Returns the status of the replica at `address`, or `None` if it does not respond.
    async fn status(&self, address: &str) -> Option<v1::ReplicasReply> {
        // One lost packet must not make a running replica look dead.
        for _ in 0..STATUS_ATTEMPTS {
            if let Some(reply) = self.try_status(address).await.ok()? {
                return Some(reply);
            }
        }
        None
    }

    /// Like `status`, but returns a refusal or a certificate error instead of treating it as no response.
    async fn try_status(&self, address: &str) -> Result<Option<v1::ReplicasReply>, tonic::Status> {
        let Ok(mut client) = self.at(address) else { return Ok(None) };
        match self.within(address, STATUS_TIMEOUT, client.replicas(v1::ReplicasRequest {})).await {
            Some(Ok(reply)) => Ok(Some(reply.into_inner())),
            Some(Err(status)) if is_denied(&status) || is_certificate_error(&status) => Err(status),
            _ => Ok(None),
        }
    }

    /// Returns the shard of a recording, and assigns one if the recording is new. Only replicas call this.
    #[boxed]
    pub async fn place(&self, id: RecordingId) -> Result<u32, StoreError> {
        let place = |mut client: Client| async move {
            client.place(self.introduced(v1::PlaceRequest { recording: id.to_vec().into() })).await
        };
        Ok(self.call(Route::Shard(0), place).await?.shard)
    }

    /// Removes a deleted recording's references to the blocks of one shard.
    #[boxed]
    pub async fn drop_owner(&self, shard: u32, id: RecordingId) -> Result<(), StoreError> {
        let drop_owner = |mut client: Client| async move {
            client
                .drop_owner(self.introduced(v1::DropOwnerRequest { shard, owner: id.to_vec().into() }))
                .await
        };
        self.call(Route::Shard(shard), drop_owner).await.map(drop)
    }

    /// Removes the last traces of a deleted recording: its row and its shard assignment.
    #[boxed]
    pub async fn forget(&self, id: RecordingId) -> Result<(), StoreError> {
        self.forget_step(id, id.into(), "recording").await?;
        self.forget_step(id, Route::Shard(0), "placement").await
    }

    /// Abandons a recording that has uploaded blocks but was never opened, so that it can no longer be
    /// opened.
    #[boxed]
    pub async fn abandon(&self, id: RecordingId) -> Result<(), StoreError> {
        self.forget_step(id, id.into(), "abandon").await
    }

    async fn forget_step(&self, id: RecordingId, route: Route, step: &str) -> Result<(), StoreError> {
        let request = v1::ForgetRequest { recording: id.to_vec().into(), step: step.into() };
        let forget = |mut client: Client| {
            let request = self.introduced(request.clone());
            async move { client.forget(request).await }
        };
        self.call(route, forget).await.map(drop)
    }
}
