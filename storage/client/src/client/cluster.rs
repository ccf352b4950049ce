//! The cluster: how its replicas stand, what they are to be, what they ask of each other.

use super::{Client, Route, StoreClient, StoreError};
use crate::replica_id;
use heddle_link::boxed;
use heddle_link::channel::{is_certificate_error, is_denied};
use heddle_proto::wire::{ReplicaRole, Wish};
use heddle_proto::{RecordingId, v1};
use std::collections::BTreeMap;
use std::time::Duration;

/// A replica that is asked how it stands answers in this time, or is taken for silent.
const ANSWERS: Duration = Duration::from_secs(1);

/// What a replica must know that comes in the place of a lost one.
pub struct Replaced {
    /// Its id.
    pub id: u64,
    /// The cluster's.
    pub cluster: u64,
    /// How many shards hold recordings and blocks.
    pub shards: u32,
    /// The other replicas.
    pub peers: BTreeMap<u64, String>,
}

impl StoreClient {
    /// How each replica stands, asked one by one. Those that others know of are asked, too.
    #[boxed]
    pub async fn replicas(&self) -> Vec<v1::ReplicaRow> {
        self.replicas_and_refusals().await.0
    }

    /// Like [`StoreClient::replicas`], but also returns the errors of the replicas that are listed as unreachable
    /// because they refused the caller or because a certificate was rejected.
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
            let reply = self.try_ask(&address).await.unwrap_or_else(|status| {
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
                if peer.wish != Wish::Removed {
                    to_ask.push(peer.address.clone());
                    others.insert(peer.address.clone(), peer);
                } else {
                    // Another may be at its address by now.
                    others.entry(peer.address.clone()).or_insert(peer);
                }
            }
            rows.extend(reply.me);
        }
        // Who does not answer is known by those who do; who is not is no replica any more.
        let is_answered = rows.iter().any(|row| row.role != ReplicaRole::Unreachable);
        rows.retain_mut(|row| match others.get(&row.address) {
            _ if row.role != ReplicaRole::Unreachable => true,
            Some(known) => {
                (row.id, row.wish) = (known.id, known.wish.clone());
                row.wish != Wish::Removed
            }
            None => !is_answered,
        });
        // One that has moved is not where it was.
        rows.sort_by_key(|row| (row.id, row.role == ReplicaRole::Unreachable));
        rows.dedup_by_key(|row| row.id);
        (rows, refusals)
    }

    /// What a replica of the cluster is to be: `member`, `drained` or `removed`.
    #[boxed]
    pub async fn set_member(&self, id: u64, address: &str, wish: Wish) -> Result<(), StoreError> {
        let request = v1::SetMemberRequest { id, address: address.into(), wish: wish.into() };
        let set = |mut client: Client, request| async move { client.set_member(request).await };
        self.write(Route::Shard(0), request, set).await.map(drop)
    }

    /// Has the cluster take in a replica at `address`, in the place of the one that had this number and has
    /// lost its directory.
    #[boxed]
    pub async fn replace(&self, number: u64, address: &str) -> Result<Replaced, StoreError> {
        let ask = |mut client: Client| async move { client.replicas(v1::ReplicasRequest {}).await };
        let reply = self.call(Route::Shard(0), ask).await?;
        let (lost, others): (Vec<v1::ReplicaRow>, _) =
            reply.peers.into_iter().chain(reply.me).partition(|row| replica_id::number(row.id) == number);
        for row in lost.iter().filter(|row| row.wish != Wish::Removed) {
            let found = self.ask(&row.address).await.and_then(|reply| reply.me);
            if found.is_some_and(|me| me.id == row.id) {
                let what = format!("replica {number} runs at {}, so it is not lost", row.address);
                return Err(StoreError::Invalid(what));
            }
        }
        let id = lost.iter().map(|row| row.id).max().map_or(number, replica_id::next);
        self.set_member(id, address, Wish::Member).await?;
        for row in lost.iter().filter(|row| row.wish != Wish::Removed) {
            self.set_member(row.id, &row.address, Wish::Removed).await?;
        }
        let peers = others.into_iter().filter(|row: &v1::ReplicaRow| row.wish != Wish::Removed);
        let peers = peers.map(|row| (row.id, row.address)).collect();
        Ok(Replaced { id, cluster: reply.cluster, shards: reply.shards, peers })
    }

    /// How the replica at an address stands, if it answers.
    async fn ask(&self, address: &str) -> Option<v1::ReplicasReply> {
        self.try_ask(address).await.ok().flatten()
    }

    /// Like `ask`, but returns a refusal or a certificate error instead of treating it as no answer.
    async fn try_ask(&self, address: &str) -> Result<Option<v1::ReplicasReply>, tonic::Status> {
        let Ok(mut client) = self.at(address) else { return Ok(None) };
        match tokio::time::timeout(ANSWERS, client.replicas(v1::ReplicasRequest {})).await {
            Ok(Ok(reply)) => Ok(Some(reply.into_inner())),
            Ok(Err(status)) if is_denied(&status) || is_certificate_error(&status) => Err(status),
            _ => Ok(None),
        }
    }

    /// The shard of a recording, fixed if it is new: one replica asks this of another.
    #[boxed]
    pub async fn place(&self, id: RecordingId) -> Result<u32, StoreError> {
        let place = |mut client: Client| async move {
            client.place(v1::PlaceRequest { recording: id.to_vec().into() }).await
        };
        Ok(self.call(Route::Shard(0), place).await?.shard)
    }

    /// A deleted recording refers to no block of a shard any more.
    #[boxed]
    pub async fn drop_owner(&self, shard: u32, id: RecordingId) -> Result<(), StoreError> {
        let drop_owner = |mut client: Client| async move {
            client.drop_owner(v1::DropOwnerRequest { shard, owner: id.to_vec().into() }).await
        };
        self.call(Route::Shard(shard), drop_owner).await.map(drop)
    }

    /// Nothing is left of a deleted recording.
    #[boxed]
    pub async fn forget(&self, id: RecordingId) -> Result<(), StoreError> {
        self.forget_step(id, id.into(), "recording").await?;
        self.forget_step(id, Route::Shard(0), "placement").await
    }

    /// A recording that has blocks and was never opened is never to be.
    #[boxed]
    pub async fn abandon(&self, id: RecordingId) -> Result<(), StoreError> {
        self.forget_step(id, id.into(), "abandon").await
    }

    async fn forget_step(&self, id: RecordingId, route: Route, step: &str) -> Result<(), StoreError> {
        let request = v1::ForgetRequest { recording: id.to_vec().into(), step: step.into() };
        let forget = |mut client: Client| {
            let request = request.clone();
            async move { client.forget(request).await }
        };
        self.call(route, forget).await.map(drop)
    }
}
